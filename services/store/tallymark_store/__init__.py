"""The store: judges each event once, logs it on a quorum, adds it to the totals, and answers queries.

Each subpackage imports only from the subpackages listed below it:

    (here)         the store process: startup, wiring, serving and shutdown
    calls/         request handlers: reads, status, backups
    capacity/      counts memory and disk, and restricts partitions near the limit
    corrections/   removes events from the totals, and restores them
    split/         splits a partition, for a move to more partitions
    repair/        mends the damaged files of a stopped store
    verify/        verifies the files of a stopped store
    coordinator_copy/
                   the store's copy of the coordinator's records
    replicas/      hosts replicas, and transfers their files to another store or a backup
    checkpoints/   everything that a restart needs besides the tail of the log
    archive/       raw events as Parquet files
    engine/        sequences append, sync, commit and fold
    queries/       answers queries from cells and raw events
    replication/   consensus with other stores on each partition's log
    partition/     judges events as they are appended to the log
    ledger/        grants, subscriptions, reservations and caps
    fold/          a partition's totals as of an offset
    wal/           the write-ahead log, shared by all partitions

`immutable_files` has the life cycle that the files of checkpoints and archives share, and `pins` keeps such
files while something reads them. `erasure_requests` follows the erasures that the coordinator has.
"""
