"""Splits a partition into its successor partitions, for a move to more partitions (ADR 32).

    partition_split   follows a partition's log, and writes the successors' files
    successors        maps accounts and offsets to successors
    raw_events        splits the archive
    event_ids         splits the files of remembered event ids
    totals            splits cells, sets, thresholds and dimension values
    month_records     splits the month files
    account_state     splits names, grants, corrections and erasures

The first successor keeps the old partition's number, and inherits its alerts.
"""
