"""The replicas that a store hosts, and the transfer of their files to another store or a backup.

    hosted               creates, resets and removes replicas
    placement            which partitions this store should host
    damage               takes a replica out of service when a read finds damage
    pin_sets             pins a partition's files while another store or a backup reads them
    backups              the store's side of `tallymark cluster backup`
    log_feed             the store's side of a continuous backup
    packed_records       the format of log records in a backup
    snapshots            decides which snapshots are sent and accepted
    snapshot_sender      offers a snapshot, and sends its pieces
    snapshot_fetcher     fetches the files of a snapshot (`transfers` tracks the pieces)
    snapshot_installer   replaces a replica's log and state with a snapshot

Snapshots and backups use separate messages, but both pin files through `pin_sets`.
"""
