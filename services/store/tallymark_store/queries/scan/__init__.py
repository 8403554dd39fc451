"""Scans over a partition's raw events, for queries that the cells can't answer.

    record_source     the log's records, their bytes, and checksum verification
    archived_rows     the interface between scans and an archive
    erased_events     how reads treat the events of erased accounts
    archived_files    the files of an archive, and the events that it dropped
    scanned_metric    what a scan needs to know about a metric, and the groups it finds
    bucket_plan       how a bucket splits into period cell, day cells and raw events
    scan_fields       the fields of the tables that the core fills
    equal_bytes       vectorised comparison of byte strings
    raw_totals        `TotalsScan`: sums by interval, group and account
    event_pages       `EventsScan`: pages of raw events
    value_pages       `ValuesScan`: the numbers of raw events, as columns
    latest_events     `LatestScan`: the newest events of the log
    refused_events    refused events, counted by reason

The rest of the store uses `queries.reads`.
"""
