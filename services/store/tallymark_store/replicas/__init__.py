"""Copies of partitions: which ones a store has, and how their files get to another store or a backup.

    hosting           takes copies up, and removes them
    placement         which partitions this store shall have
    loans             keep a partition's files while another store or a backup reads them
    backups           the store's part of `tallymark cluster backup`; `packed_records` is the log in a backup
    snapshots         which snapshots are sent and taken
    sending           offers a snapshot, and sends its pieces
    fetching          fetches the files of a snapshot (`transfers`)
    installing        puts a snapshot in the place of a copy's log and state

Snapshots and backups have messages of their own, and lend files by the same loans.
"""
