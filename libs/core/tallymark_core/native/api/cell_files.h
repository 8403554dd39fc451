/* Interface: cell_files. */
#ifndef TM_API_CELL_FILES_H
#define TM_API_CELL_FILES_H

#include "api/fold.h"

/* ---------------------------------------------------------------- groups in files: groups.c
 *
 * Where these functions return -1 or DAMAGED (-2), a file is damaged. */

/* Bring a group back as `load_group` in cell_groups.h does. */
TM_LONG int64_t tm_load_group(const tm_fold *fold, int64_t file, int64_t record, int64_t length, int64_t done,
    int64_t combination_count);
/* Copy a file's groups [record, end) that neither memory nor a newer file has, of `kind` (-1: any) and with a
 * start in [first_start, end_start). `copy` is a state without an index. Return the record to go on with if
 * it is full. */
TM_LONG int64_t tm_copy_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t file, int64_t record,
    int64_t end, int64_t kind, int64_t first_start, int64_t end_start, int64_t combination_count,
    const tm_fold *copy);
/* Write two numbers for each of the first rows of cells that begins a group which a file has, too: the cells
 * and the entries of its set there. Return false if a file is damaged. */
TM_LONG bool tm_count_hidden_groups(const tm_fold *fold, int64_t rows, int64_t *counts);
/* Return a file's first record of `kind` or a later kind; the number of its records if there is none. */
TM_LONG int64_t tm_first_of_kind(const tm_cell_file_view *file, int64_t kind);

/* Return the first of the blocks [first, end) of a file that is damaged, also in its padding; -1 if none is.
 */
TM_LONG int64_t tm_find_damaged_block(const tm_cell_file_view *file, int64_t first, int64_t end);

/* ---------------------------------------------------------------- moving groups out of memory: eviction.c,
 * cell_files.c */

/* A group that was copied for a file. */
typedef struct {
    tm_group_name name;
    int64_t first; /* its first record */
    int64_t length;
    int64_t entries; /* of its set, as counted before */
    int64_t found;   /* entries of the set found so far */
    int64_t members; /* the first record of its entries */
} tm_cell_group;

/* Which groups are cold: those last touched below an offset. Those whose interval is over by log time have
 * one of their own. */
typedef struct {
    int64_t log_time;
    int64_t over;
    int64_t open;
    int64_t days_before;       /* also cold, however they were touched: days that start before this time, */
    int64_t periods_until;     /* periods that have ended by this time, */
    int64_t own_months_before; /* and own months that start before this time; 0: none */
} tm_cutoff;

/* Write for some rows when their period or day ends, and the offset that last touched them; -1: they must
 * stay. */
TM_LONG void tm_ends_of_cells(const tm_fold *fold, const tm_schemas *schemas, const int64_t *rows,
    int64_t count, int64_t *ends, int64_t *touched);
/* Copy the cold groups whose first cell is in the rows [first, end). `counts` has the used records and
 * groups, and rises.
 *
 * The entries of sets are copied later: `set_groups` gets the group, plus one, of each set's row. Return the
 * row to go on with, before `end` if there is no room for the next group. */
TM_LONG int64_t tm_collect_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t first, int64_t end,
    const tm_cutoff *cut, tm_cell *records, int64_t record_capacity, tm_cell_group *groups,
    int64_t group_capacity, int64_t group_records_max, const int32_t *set_sizes, int64_t size_count,
    int64_t *set_groups, int64_t *counts);
/* Count the set entries [first, end) by the row of the cell that owns their set. */
TM_LONG void tm_count_set_entries(
    const tm_fold *fold, int64_t first, int64_t end, int32_t *sizes, int64_t size_count);
/* Copy the set entries [first, end) whose sets are among the groups, and note the row of each. */
TM_LONG void tm_copy_set_entries(const tm_fold *fold, int64_t first, int64_t end, const int64_t *set_groups,
    int64_t set_count, tm_cell_group *groups, tm_cell *records, int64_t *entry_rows);
/* Remove those of the groups [first, end) that are unchanged since they were copied. Return how many. */
TM_LONG int64_t tm_evict_groups(const tm_fold *fold, const tm_schemas *schemas, const tm_cell_group *groups,
    int64_t first, int64_t end, const tm_cell *records, const int64_t *entry_rows);

/* Remove the groups below some floors from memory, for good. The caller then makes these floors the fold's.
 * The copies of such groups in files count as spilled until their files go. Return false, with nothing
 * changed, if a file is damaged. */
TM_LONG bool tm_drop_groups(const tm_fold *fold, const tm_floors *floors, int64_t floor_count);
/* Copy the cells, entries of sets and rows of thresholds that are in use, without the freed ones between
 * them. `new_rows` is room for a number for each row of cells. Return the number of rows of thresholds. */
TM_LONG int64_t tm_copy_used_rows(
    const tm_fold *fold, tm_cell *cells, tm_member *members, tm_total *rows, uint32_t *new_rows);

/* What a file that is being made has so far. */
typedef struct {
    int64_t records;
    int64_t groups;
    tm_group_name last; /* its kind is -1 before the first group */
    int64_t first_start[2];
    int64_t last_start[2];
} tm_cell_file_stats;

/* Copy the records of the groups `order[first:end]` in this order, as far as there is room. Return the place
 * to go on with. */
TM_LONG int64_t tm_gather_groups(const tm_cell_group *groups, const int64_t *order, int64_t first,
    int64_t end, const tm_cell *records, tm_cell *out, int64_t room, int64_t *count);
/* Append sorted records to a file's blocks, of which `blocks` has those from number `first_block` on. All
 * arrays have room. */
TM_LONG void tm_pack_groups(const tm_cell *records, int64_t count, tm_cell_block *blocks, int64_t first_block,
    tm_cell_file_stats *stats, tm_group_name *index, uint64_t *filter, int64_t filter_lines);
/* Seal the last block, which isn't full. */
TM_LONG void tm_seal_last_block(tm_cell_block *blocks, int64_t first_block, const tm_cell_file_stats *stats);
/* Merge groups of files, the newest file first, as far as there is room. Return the number of records.
 *
 * `cursors` has each file's next record, `lengths` the length of the group there, and `checked` the block
 * that was checked last; -1 is not known. Of several copies of a group the newest one is taken. */
TM_LONG int64_t tm_merge_groups(const tm_cell_file_view *files, int64_t file_count, int64_t *cursors,
    int64_t *lengths, int64_t *checked, tm_cell *out, int64_t room);

/* ---------------------------------------------------------------- groups that work will look for:
 * wanted_groups.c */

/* The groups of one kind and account in a file, from `first` to the start `last_start`, inclusive. */
typedef struct {
    int64_t file;
    tm_group_name first;
    int64_t last_start;
} tm_wanted_groups;

/* These three list the groups that aren't in memory, once for each file that may have them. They read no
 * file, write at most `room` entries, and return the number of all entries. Their other arguments are those
 * of `tm_running_total`, `tm_fold_events` and `tm_fold_run`. */
TM_DIRECT int64_t tm_list_period_reads(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, tm_wanted_groups *wanted, int64_t room);
TM_QUICK int64_t tm_list_event_reads(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t append_ns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t room);
TM_QUICK int64_t tm_list_run_reads(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t room);
/* Write for each entry the blocks of its file that a look-up reads. This reads the files' indexes. */
TM_LONG void tm_blocks_of_groups(
    const tm_cell_file_view *files, const tm_wanted_groups *wanted, int64_t count, tm_interval *blocks);

#endif
