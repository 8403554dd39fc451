/* Cell groups in files. A **cell group** is the fold's whole state for one account and metric in one billing
 * period or one day.
 *
 * In a file, a group is a sequence of records that are laid out like cells. The first three words of each
 * record identify the group. A period's records are:
 *
 * - the cell, whose `links` keep only the fired thresholds and the number of thresholds
 * - one record with the combination THRESHOLDS_RECORD for every four thresholds
 * - one record with the combination MEMBERS_RECORD for every two entries of its set
 *
 * A day's records are its head cell, with its flags, and then the cells of the other combinations.
 *
 * Files are sorted by group. A block's checksum is verified on every use. A lookup finds the files of the
 * group's month by binary search. It then checks each file's range of start times, its Bloom filter, and its
 * index of each block's first group. */
#ifndef TM_CELL_GROUPS_H
#define TM_CELL_GROUPS_H

#include "api/cell_files.h"
#include "fold/sets.h"
#include "fold/thresholds.h"

enum { DAMAGED = -2 }; /* returned instead of a record number or a file number */

/* Return the name of a record's cell group. Its `kind` is twice the metric's slot, plus one for a period. */
static inline tm_group_name cell_group_name(const tm_cell *record) {
    int64_t is_period = record->combination >= MEMBERS_RECORD;
    return (tm_group_name){(int64_t)record->metric << 1 | is_period, record->account, record->start};
}

static inline bool is_same_group(tm_group_name a, tm_group_name b) {
    return a.kind == b.kind && a.account == b.account && a.start == b.start;
}

static inline bool is_group_before(tm_group_name a, tm_group_name b) {
    if (a.kind != b.kind) return a.kind < b.kind;
    if (a.account != b.account) return a.account < b.account;
    return a.start < b.start;
}

static inline bool is_own_month(int64_t start) {
    return start < OWN_MONTH / 2;
}

/* Whether a cell group starts below its metric's retention floor, and therefore counts as deleted. */
static inline bool is_below_floors(const tm_floors *floors, int64_t count, tm_group_name group) {
    if (group.kind >> 1 >= count) return false;
    const tm_floors *own = &floors[group.kind >> 1];
    if (is_own_month(group.start)) return (group.start & INT64_MAX) < own->own_months;
    return max_i64(group.start, 0) < (group.kind & 1 ? own->periods : own->days);
}

static inline bool is_dropped_by_retention(const tm_fold *fold, tm_group_name group) {
    return is_below_floors(fold->floors, fold->floor_count, group);
}

/* The Bloom filters in files are built with this hash, so it must never change. */
static inline uint64_t group_hash(tm_group_name group) {
    return mix64(mix64(mix64((uint64_t)group.kind + TM_GOLDEN) ^ group.account) ^ (uint64_t)group.start);
}

static inline const tm_cell *file_record(const tm_cell_file_view *file, int64_t record) {
    return &file->blocks[record / CELL_BLOCK_RECORDS].records[record % CELL_BLOCK_RECORDS];
}

/* Return the part of a record that follows the group's name: statistics, thresholds or set entries. */
static inline void *record_content(const tm_cell *record) {
    return (uint8_t *)record + offsetof(tm_cell, count);
}

/* The size of a cell's statistics: its fields from `count` up to `links`. */
enum { STATISTICS_BYTES = offsetof(tm_cell, links) - offsetof(tm_cell, count) };

/* Return the 512-bit line of a Bloom filter that holds the six bits of a hash. */
static inline uint64_t *group_filter_line(const uint64_t *filter, int64_t lines, uint64_t hash) {
    return (uint64_t *)filter + (((hash >> 32) * (uint64_t)lines) >> 32) * 8;
}

void add_to_group_filter(uint64_t *filter, int64_t lines, uint64_t hash);

int64_t block_checksum(const tm_cell_block *block, int64_t number);

bool is_block_intact(const tm_cell_file_view *file, int64_t block);

/* Return whether a file may contain a cell group, judging by its range of start times and by its Bloom
 * filter, if that is loaded. */
bool may_have_group(const tm_cell_file_view *file, tm_group_name group);

/* Use a file's index to find the first block whose first cell group doesn't sort before `group`. */
int64_t first_block_from(const tm_cell_file_view *file, tm_group_name group);

/* Return the range of the files that aren't limited to one month, among the first `count` files. */
tm_interval mixed_month_files(const tm_cell_file_view *files, int64_t count);

/* Return the range of the files of a cell group's month, among the first `count` files. The group may also be
 * in one of the `mixed_month_files`. */
tm_interval month_files_of_group(const tm_cell_file_view *files, int64_t count, tm_group_name group);

/* Return the number of the newest file that contains a cell group, and set `record` to the group's first
 * record. Return -1 if no file contains it. If a damaged block prevents the answer, return DAMAGED and set
 * `record` to the file's number. */
int64_t find_group_in_files(const tm_fold *fold, tm_group_name group, int64_t *record);

/* If `row` is the first cell of a group in memory that shadows an older copy in a file, add the number of
 * that copy's cells to `counts[0]`, and of its set entries to `counts[1]`. Return false if a file is
 * damaged. */
bool count_shadowed_group(const tm_fold *fold, int64_t row, int64_t *counts);

/* Return the number of records of the cell group that starts at `record`, whose block is already verified.
 * Return DAMAGED if a further block of the group is damaged. */
int64_t group_length(const tm_cell_file_view *file, int64_t record);

/* Load the records [done, length) of a cell group into memory. The caller has verified the blocks and
 * reserved space in the arrays. Without `is_indexed`, the rows aren't added to the indexes, so only scans see
 * them.
 *
 * Return how many of the group's records are now loaded: fewer than `length` if an index has to grow first,
 * or -1 if a record is invalid. */
int64_t load_group(const tm_fold *fold, const tm_cell_file_view *file, int64_t record, int64_t length,
    int64_t done, int64_t combination_count, bool is_indexed);

/* Return the row of a cell group's first cell, or -1 if the group isn't in memory. */
int64_t find_group_in_memory(const tm_fold *fold, const tm_schemas *schemas, tm_group_name group);

/* Reload a cell group into memory if a file contains it. Return false if Python has to take over, because the
 * group is large or damaged; `counters->need` and the fields after it then describe the group. */
bool reload_group(const tm_fold *fold, const tm_dimensions *dimensions, tm_group_name group, bool is_set);

#endif
