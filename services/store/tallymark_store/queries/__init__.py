"""Executes queries: from cells where possible, and from raw events otherwise.

    answers          the queries of one partition
    stepped_reads    queries that read raw events, in steps
    deleted_months   refuses what retention has deleted
    row_order        the sort order of result rows
    scan/            scans over raw events

The rest of the store uses `answers.Reads`.
"""
