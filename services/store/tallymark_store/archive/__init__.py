"""The archive: a partition's committed, accepted events as sorted Parquet files, kept alongside its log.

Scheduling and state:

    archiver           decides when partitions are archived and files are merged
    switch             whether the store has an archiver yet
    archives           each partition's archive, and whether it is usable
    partition_archive  one archive, and the steps that change it
    snapshot_archives  the archive's part in snapshots and backups
    local_files        the files on this disk; fetches remote files for readers
    uploader           uploads final files to remote storage
    threads            threads for long work, which stop early at shutdown

Policies and caches:

    merge_policy       which files to merge, and when archiving yields to ingestion
    retention_plan     which file to scan next for expired events
    remote_cache       which remote files are also cached locally
    shared_cache       in-memory caches of file contents, with a shared limit

Files, written and read in threads:

    slices             writes a range of the log as a file
    merge              merges several files into one, in bounded memory
    retention          rewrites a file without its expired events
    redaction          rewrites a file without the content of erased events
    redaction_passes   chooses the next file to redact
    cut                writes an offset range of a file to a new file
    manifest           the list of files; replaced atomically
    manifest_check     whether the manifest on disk is the right one
    listing            what a lost manifest listed, from the files
    stored_file        a listed file, with reads that the manifest vouches for
    incoming_archive   an archive that arrives with a snapshot
    remote_storage     remote storage for final files
    reader             opens files, and decodes their row groups
    view               a query's view of one manifest
    archived_events    lists archived events for queries

Columns:

    decoded_columns    decodes row groups to the arrays that queries use
    event_columns      converts logged events to sorted Arrow tables; defines the file schema
    column_fields      the fields of the intermediate tables of that conversion
    metric_names       which metric a code refers to at each offset
    name_column        the column of account names
    parquet_files      writes tables to files, and reads them back
    lazy_arrow         imports pyarrow on first use

docs/reference/archive.md describes the files for people who read them with other tools.
"""
