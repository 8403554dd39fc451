"""A partition is split into its successors, for a move to more partitions (ADR 32).

partition_split   follows a partition's log, and writes the successors' files
successors        which successor has an account, or an offset
raw_events        the archive
event_ids         the files of remembered ids
totals            cells, sets, thresholds and dimension values
account_state     names, grants, corrections and erasures
"""
