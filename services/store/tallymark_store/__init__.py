"""The store: it judges every event once, logs it on a quorum of machines, counts it and answers queries.

Each folder is a room, which imports only from rooms below it:

    (here)         one store: how it starts, is put together, serves and ends
    calls/         answers calls: reads, status, backups
    correcting/    takes events out of the totals, and puts them back
    splitting/     takes a partition apart, for a move to more partitions
    verify/        reads a stopped store again
    copies/        brings a partition's files to another store or a backup
    checkpoints/   all that a restart needs besides the log's end
    archive/       raw events as Parquet
    engine/        orders append, sync, commit and fold
    queries/       answers from cells and raw events
    replication/   agrees with other stores on one log
    partition/     judges events at the end of the log
    fold/          a partition's totals as of an offset
    wal/           one durable log for all partitions
"""
