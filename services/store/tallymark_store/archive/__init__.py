"""The archive: a partition's committed, accepted events as sorted Parquet files, beside its log.

What happens, and when:

    archiver           when partitions are archived, and files merged
    archiving          whether the store has an archiver yet
    archives           which archive each partition has, and whether it can be used
    partition_archive  one archive, and each step that changes it
    snapshot_archives  how archives take part in snapshots
    local_files        the files on this disk; files at the archive's home are fetched for readers
    home_keeper        sends final files to the home
    threads            threads for long work, which end early when the store closes

What it is decided by:

    merge_policy       which files are merged, and when archiving makes way for new events
    retention_plan     which file to look into next for events whose time is over
    pinned_files       which files stay because somebody reads them
    home_cache         which files of the home are here as well
    shared_cache       what memory keeps of files, within a bound

Files, written and read by threads:

    slices             a part of the log as a file
    merge              several files as one, in bounded memory
    retention          a file without the events whose time is over
    blanking           a file without the content of erased events
    cut                a part of a file as a file of its own
    manifest           which files there are; switched atomically
    incoming_archive   an archive that comes in with a snapshot
    home               a place elsewhere for final files
    reading            mapped files, and views of an archive for queries
    archived_events    events as queries list them

Columns:

    decoded_columns    row groups as the arrays that queries take
    event_columns      events of the log as sorted Arrow tables; the layout of the files
    column_fields      the tables through which events go on their way there
    metric_names       what metric codes mean at which offset
    parquet_files      tables as files, and back
    lazy_arrow         pyarrow, imported when it is first used

docs/archive.md describes the files for people who read them with other tools.
"""
