"""Checkpoints: everything that a restart needs besides the tail of the log.

On disk:

    checkpoint              a partition's newest checkpoint: its folder, manifest and file names
    checkpoint_contents     which parts of a partition's state and totals a checkpoint contains
    container               the format of state files and manifests
    writer                  writes the files of a new checkpoint
    id_files                files of event ids
    spilled_files           files of cells and alert records
    month_writer            files of month records
    dimension_writer        the dimension file, when it is due (`dimension_budget`)
    legacy_record_bins      splits the cell files of earlier releases by month
    incoming_checkpoint     the files of an incoming snapshot
    wal_start               the saved log state at which recovery begins
    listed_files            opens the files that a manifest lists, each as its kind
    offline_checkpoint      takes a checkpoint of a partition that no store is serving
    replaced_files          the files that a repair has replaced

At startup:

    recovery                recovers the partitions from a data directory
    loader                  loads one partition from a checkpoint

While the store is serving:

    manifests               publishes checkpoints, and removes unused files
    store_files             the store, its manifests, pins and archive: what most modules here need
    checkpointer            takes checkpoints when they are due (`schedule`)
    partition_checkpoint    takes the checkpoint of one partition
    snapshot_publisher      publishes an installed snapshot as the replica's newest checkpoint
    file_verifier           verifies all files now and then, and damaged files again and again
    damaged_files           puts a backup's copies in the place of damaged files
    log_recycler            drops the part of the log that checkpoints and archives cover
    erasure_purge           removes the data of erased accounts from the store's files
    id_spiller              spills event ids (`id_budget`); `id_merger` merges their files
    spiller                 spills cells and alert records, by age and for memory (`spill_writer`);
                            `spill_merger` merges their files
"""
