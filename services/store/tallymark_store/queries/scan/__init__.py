"""Scans over the raw events of a partition: what queries need beyond the cells.

    record_source     which records the log has, their bytes, and whether the bytes are what was written
    archived_rows     what a scan asks of an archive
    erased_events     what reads do about the events of erased accounts
    archived_files    the files of an archive, and what the archive has dropped
    scanned_metric    what a scan has to know of a metric, and the groups it finds
    bucket_plan       how a bucket parts into period cell, day cells and raw events
    scan_fields       the fields of the tables that the core fills
    raw_totals        `TotalsScan`: sums by interval, group and account
    event_pages       `EventsScan`: pages of raw events
    refused_events    refused events, counted by reason

`queries.answers` is what the rest of the store uses.
"""
