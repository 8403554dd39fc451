/* Spills cell groups to files, and reads them back. `fold/cell_groups.h` describes the file format. */
#ifndef TM_API_CELL_FILES_H
#define TM_API_CELL_FILES_H

#include "api/fold.h"

/* ---------------------------------------------------------------- reading: fold/cell_groups.c
 *
 * A result of -1 or DAMAGED (-2) means that a file is damaged, unless a comment says otherwise. */

/* Reload a cell group from a file. See `load_group` in fold/cell_groups.h. */
TM_LONG int64_t tm_load_group(const tm_fold *fold, int64_t file, int64_t record, int64_t length, int64_t done,
    int64_t combination_count);
/* Load into `copy`, an unindexed fold, the cell groups in a file's records [record, end) that aren't shadowed
 * by memory or a newer file. Only groups of `kind` (-1: any) with a start in [first_start, end_start) are
 * loaded. Return the record at which to resume if `copy` is full. */
TM_LONG int64_t tm_copy_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t file, int64_t record,
    int64_t end, int64_t kind, int64_t first_start, int64_t end_start, int64_t combination_count,
    const tm_fold *copy);
/* For each of the first `rows` cells that starts a group which is also in a file, write two numbers to
 * `counts`: the cells and the set entries of the shadowed copy. Return false if a file is damaged. */
TM_LONG bool tm_count_shadowed_groups(const tm_fold *fold, int64_t rows, int64_t *counts);
/* Return a file's first record that isn't before a group kind and an account; if none, the number of records.
 */
TM_LONG int64_t tm_first_record_of_kind(const tm_cell_file_view *file, int64_t kind, uint64_t account);

/* Return the first damaged block of a file's blocks [first, end), or -1. Padding is checked too. */
TM_LONG int64_t tm_find_damaged_block(const tm_cell_file_view *file, int64_t first, int64_t end);

/* ---------------------------------------------------------------- spilling: eviction.c, cell_files.c */

/* A cell group that was copied to be written to a file. */
typedef struct {
    tm_group_name name;
    int64_t first; /* index of its first record */
    int64_t length;
    int64_t entries; /* size of its set, from `tm_count_set_entries` */
    int64_t found;   /* set entries that `tm_copy_set_entries` has found so far */
    int64_t members; /* index of the first record with set entries */
} tm_cell_group;

/* Selects the cell groups to spill. A group whose period or day has ended by `log_time` is cold if its last
 * change is below the offset `over`; for other groups, `open` applies. The last three fields select groups by
 * age, however recently they changed; 0 selects none. */
typedef struct {
    int64_t log_time;
    int64_t over;
    int64_t open;
    int64_t days_before;       /* days that start before this time */
    int64_t periods_until;     /* periods that have ended by this time */
    int64_t own_months_before; /* billing months of accounts that start before this time */
} tm_cutoff;

/* For each of some cell rows, write the end of its period or day, and the offset of its last change. The end
 * is -1 for free rows, level cells and sets. */
TM_LONG void tm_read_cell_end_times(const tm_fold *fold, const tm_schemas *schemas, const int64_t *rows,
    int64_t count, int64_t *ends, int64_t *touched);
/* Copy the cold cell groups whose first cell is in the rows [first, end). `counts` has the number of records
 * and of groups used so far, and is advanced.
 *
 * Set entries are copied later: `set_groups` maps the row of each set's cell to its group, plus one. Return
 * the row at which to resume, which is below `end` if the output is full. */
TM_LONG int64_t tm_collect_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t first, int64_t end,
    const tm_cutoff *cutoff, tm_cell *records, int64_t record_capacity, tm_cell_group *groups,
    int64_t group_capacity, int64_t group_records_max, const int32_t *set_sizes, int64_t size_count,
    int64_t *set_groups, int64_t *counts);
/* For the set entries [first, end), increment `sizes` at the row of the cell that owns the entry. */
TM_LONG void tm_count_set_entries(
    const tm_fold *fold, int64_t first, int64_t end, int32_t *sizes, int64_t size_count);
/* Copy the set entries [first, end) that belong to collected groups into the groups' records. `entry_rows`
 * gets the row of each copied entry. */
TM_LONG void tm_copy_set_entries(const tm_fold *fold, int64_t first, int64_t end, const int64_t *set_groups,
    int64_t set_count, tm_cell_group *groups, tm_cell *records, int64_t *entry_rows);
/* Evict the groups [first, end) that haven't changed since they were copied. Return how many were evicted. */
TM_LONG int64_t tm_evict_groups(const tm_fold *fold, const tm_schemas *schemas, const tm_cell_group *groups,
    int64_t first, int64_t end, const tm_cell *records, const int64_t *entry_rows);

/* Delete the cell groups below new retention floors from memory. The caller then installs these floors in the
 * fold. Copies of such groups in files count as spilled until the files are deleted, unless they are
 * damaged. */
TM_LONG void tm_drop_groups(const tm_fold *fold, const tm_floors *floors, int64_t floor_count);
/* Delete the entries in rows [first, end) of the sets of some accounts, which are ascending. The sets' cells
 * keep their sizes. */
TM_LONG void tm_drop_set_entries_of(
    const tm_fold *fold, int64_t first, int64_t end, const uint64_t *accounts, int64_t count);
/* Copy the cells, set entries and threshold rows that are in use to compact arrays. `new_rows` is scratch,
 * with an entry for each cell row. Return the number of threshold rows. */
TM_LONG int64_t tm_copy_used_rows(
    const tm_fold *fold, tm_cell *cells, tm_member *members, tm_total *rows, uint32_t *new_rows);

/* The running totals of a cell file that is being written. */
typedef struct {
    int64_t records;
    int64_t groups;
    tm_group_name last; /* the last group written; its kind is initially -1 */
    int64_t first_start[2];
    int64_t last_start[2];
    int64_t salt; /* as in `tm_cell_file_view` */
} tm_cell_file_stats;

/* Copy the records of the groups `order[first:end]` to `out`, in that order, while they fit. Return the index
 * in `order` at which to resume. */
TM_LONG int64_t tm_gather_groups(const tm_cell_group *groups, const int64_t *order, int64_t first,
    int64_t end, const tm_cell *records, tm_cell *out, int64_t capacity, int64_t *count);
/* Append sorted records to a file's blocks, index and filter. `blocks` starts at the block number
 * `first_block`. The caller has sized all arrays. */
TM_LONG void tm_pack_groups(const tm_cell *records, int64_t count, tm_cell_block *blocks, int64_t first_block,
    tm_cell_file_stats *stats, tm_group_name *index, uint64_t *filter, int64_t filter_lines);
/* Write the count and the checksum of the last, partly filled block. */
TM_LONG void tm_finish_last_block(
    tm_cell_block *blocks, int64_t first_block, const tm_cell_file_stats *stats);
/* Merge the cell groups of files, which are listed newest first, until `out` is full. Only the newest copy of
 * a group is kept. Return the number of records written.
 *
 * By file, `cursors` has the next record, `lengths` the length of the group there, and `checked` the last
 * verified block. In the last two arrays -1 means unknown. */
TM_LONG int64_t tm_merge_groups(const tm_cell_file_view *files, int64_t file_count, int64_t *cursors,
    int64_t *lengths, int64_t *checked, tm_cell *out, int64_t capacity);

/* ---------------------------------------------------------------- prefetching: fold/prefetch.c */

/* A range of cell groups to read from one file: those of one kind and account, from `first` up to and
 * including the start `last_start`. */
typedef struct {
    int64_t file;
    tm_group_name first;
    int64_t last_start;
} tm_wanted_groups;

/* The next three functions list the cell groups that `tm_running_total`, `tm_fold_events` and `tm_fold_run`
 * would miss in memory, given the same arguments. A group is listed once for each file that may contain it.
 * They read no file, write at most `capacity` entries, and return the total number of entries. */
TM_DIRECT int64_t tm_list_period_reads(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, tm_wanted_groups *wanted, int64_t capacity);
TM_QUICK int64_t tm_list_event_reads(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t append_ns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t capacity);
TM_QUICK int64_t tm_list_run_reads(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t capacity);
/* Set `is_damaged` for each event whose cell groups can't be read from the files. Events whose slot is
 * negative, or whose time the judge rejects, are skipped. Return whether any event was flagged. */
TM_QUICK bool tm_find_unreadable_events(const uint8_t *data, const tm_columns *columns, int64_t append_ns,
    const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold, const tm_billings *billings,
    bool *is_damaged);
/* A time for which the leader is about to change an account's cells of one metric. */
typedef struct {
    int64_t metric;
    uint64_t account;
    int64_t time;
} tm_cell_change;

/* Return whether the cell groups of the day, the period and the billing month of each change can be read. */
TM_LONG bool tm_are_changes_readable(const tm_cell_change *changes, int64_t count, const tm_schemas *schemas,
    const tm_fold *fold, const tm_billings *billings);
/* For each entry of `wanted`, write the range of blocks that a lookup would read, using the file's index. */
TM_LONG void tm_blocks_of_groups(
    const tm_cell_file_view *files, const tm_wanted_groups *wanted, int64_t count, tm_interval *blocks);

#endif
