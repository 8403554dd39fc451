"""Repairs the damaged files of a stopped store, for `tallymark check data --repair`.

    inspection         looks for damage before a start
    store_repair       repairs one store's folder
    context            what one partition's repair works with, and its results
    checkpoint_repair  repairs a checkpoint's files, each from the best source
    backup_replay      replaces a whole checkpoint with a backup's
    month_repair       copies month records from a backup's other files
    archive_repair     repairs the archive's files
    archived_events    writes archive files from the log and from a backup's files

Counting again from raw events:

    cell_recount       counts the cell files of one month again
    cell_replay        folds the raw events of that month
    fired_thresholds   reads from alert records which thresholds have fired
    id_recount         counts a file of event ids again
    raw_events         reads the archive and the log in the order of offsets
    event_batches      lays out raw events as the log had them, for the core
    errors             why a recount is refused
"""
