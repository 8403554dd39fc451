"""Backup and restore of a cluster.

    continuous    the continuous backup of a server with one process
    scheduled     the scheduled backups of several processes, or of a cluster
    cuts          a consistent point in time across the coordinator and all partitions
    writer        writes a backup of one cut
    reuse         reads back the objects that a backup reuses
    pruning       deletes old backups, and the objects that no backup lists
    deletions     protects a running backup's objects from pruning
    history       finds a cluster's backups
    requests      makes a target's calls from the event loop
    layout        the objects of a backup, and their names in the target
    format_marks  keeps the servers of earlier formats out of a bucket
    restore       creates a data directory from a backup
    erasures      finds the erasures that a restore must repeat
    store_restore writes a backup's partitions to a store's folder
    new_cluster   the new cluster that a restore or a move creates
    keys          writes a restored cluster's keys to a running coordinator

The **target** is the folder or the bucket that holds the backups.
"""
