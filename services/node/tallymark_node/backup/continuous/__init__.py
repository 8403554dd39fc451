"""The continuous backup of a server with one process (ADR 68).

    service       wires the modules below to a real server
    port          shows the backup to the roles
    folder_repair repairs a damaged folder before a start
    repair_source offers full backups and increments to a repair
    mender        fetches a running server's damaged files
    start         decides whether a folder is served, restored from the bucket, or refused
    folder_history  what a folder has of the bucket's history
    directory     the data directory, as a start needs it
    replay        restores a full backup and the increments after it
    set_aside     saves what a replaced folder has beyond the bucket
    new_history   gives a restored folder the bucket's last erasures and revocations
    former_archives  deletes the files of earlier writers at `archive_url`
    states        reads a moment's keys, and finds the last moment before damage
    moments       finds the increment of a time
    full_backups  takes full backups when they are due
    upkeep        verifies the bucket, and has it expire
    expiry        deletes the increments that no kept moment needs
    copier        copies the running server's changes
    questions     asks whether the bucket's writer lives, and answers for it
    claims        one writer's right to add increments
    folder_mark   the file that says which increments a folder contains
    chain         the increments in a bucket
    increments    the format of an increment

Only `service`, `directory`, `folder_repair`, `new_history` and `former_archives` know the real machine, so
the simulator runs the rest.
"""
