/* Units: all that the fold knows of an account's metric in one billing period or one day, as it lies in
 * files.
 *
 * In a file a group is a run of records in the form of cells. The first three words of each name the group:
 *
 *     of a period   the cell; of its links only the fired thresholds and the number of thresholds
 *                   a record with the combination THRESHOLDS_RECORD for every four thresholds
 *                   a record with the combination MEMBERS_RECORD for every two entries of its set
 *     of a day      the head's cell, with its flags; then the cells of the other combinations
 *
 * Files are sorted by groups. Every use of a block checks its checksum. A look-up finds the files of the
 * group's month by binary search, and goes through each file's range of starts, its filter, and an index of
 * the blocks' first groups.
 */
#ifndef TM_CELL_GROUPS_H
#define TM_CELL_GROUPS_H

#include "api/cell_files.h"
#include "fold/sets.h"
#include "fold/thresholds.h"

enum { DAMAGED = -2 }; /* stands in place of a record or of a file's number */

/* The group that a record belongs to. The kind is twice the metric's slot, plus one for a period. */
static inline tm_group_name name_of(const tm_cell *record) {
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

/* Whether retention has deleted a group. */
static inline bool is_below_floors(const tm_floors *floors, int64_t count, tm_group_name group) {
    if (group.kind >> 1 >= count) return false;
    const tm_floors *own = &floors[group.kind >> 1];
    if (is_own_month(group.start)) return (group.start & INT64_MAX) < own->own_months;
    return max_i64(group.start, 0) < (group.kind & 1 ? own->periods : own->days);
}

static inline bool is_dropped(const tm_fold *fold, tm_group_name group) {
    return is_below_floors(fold->floors, fold->floor_count, group);
}

/* Files hold it in their filters: it must not change. */
static inline uint64_t group_hash(tm_group_name group) {
    return mix64(mix64(mix64((uint64_t)group.kind + TM_GOLDEN) ^ group.account) ^ (uint64_t)group.start);
}

static inline const tm_cell *record_of(const tm_cell_file_view *file, int64_t record) {
    return &file->blocks[record / CELL_BLOCK_RECORDS].records[record % CELL_BLOCK_RECORDS];
}

/* The content of a record of thresholds or of set entries: the words behind the group's name. */
static inline void *content_of(const tm_cell *record) {
    return (uint8_t *)record + offsetof(tm_cell, count);
}

enum { STATISTICS_BYTES = offsetof(tm_cell, links) - offsetof(tm_cell, count) }; /* of a cell's content */

/* Where a hash's six bits lie in a filter: its line, and each bit's word and place. */
static inline uint64_t *filter_line(const uint64_t *filter, int64_t lines, uint64_t hash) {
    return (uint64_t *)filter + (((hash >> 32) * (uint64_t)lines) >> 32) * 8;
}

void add_to_group_filter(uint64_t *filter, int64_t lines, uint64_t hash);

int64_t block_checksum(const tm_cell_block *block, int64_t number);

bool is_sound(const tm_cell_file_view *file, int64_t block);

/* Return whether a file's range of starts, and its filter if that is in memory, allow that it has a group. */
bool may_have_group(const tm_cell_file_view *file, tm_group_name group);

/* Return the first block that, by the file's index, doesn't begin before a group. */
int64_t first_block_from(const tm_cell_file_view *file, tm_group_name group);

/* Return the numbers of the unsorted files among the first `count` files. */
tm_interval unsorted_files(const tm_cell_file_view *files, int64_t count);

/* Return the numbers of the files of a group's month, among the first `count` files. Unsorted files may have
 * the group, too. */
tm_interval files_of_group(const tm_cell_file_view *files, int64_t count, tm_group_name group);

/* Return the newest file that has a group, -1 if none has; DAMAGED if a damaged block hides the answer.
 * `record` becomes the group's first record there; for DAMAGED the file's number. */
int64_t find_filed_group(const tm_fold *fold, tm_group_name group, int64_t *record);

/* Add to two counts the cells and the entries of sets that files have of the group whose first cell is in
 * memory at a row. Return false if a file is damaged. */
bool count_hidden_group(const tm_fold *fold, int64_t row, int64_t *counts);

/* Return how many records the group has that begins with `record`, in a block that was checked; DAMAGED as
 * above. */
int64_t group_length(const tm_cell_file_view *file, int64_t record);

/* Bring a group of `length` records into memory, except for its `done` first ones. Its blocks are sound, and
 * the dense arrays have room. Return how many records are in memory: fewer than `length` if an index is due
 * to grow, -1 if a record is invalid. Without `is_indexed`, make a copy that only scans will see. */
int64_t load_group(const tm_fold *fold, const tm_cell_file_view *file, int64_t record, int64_t length,
    int64_t done, int64_t combination_count, bool is_indexed);

/* Return the row of a group's first cell, -1 if it isn't in memory. */
int64_t find_group_in_memory(const tm_fold *fold, const tm_schemas *schemas, tm_group_name group);

/* Bring back a group if a file has it. Return false if the caller in Python has to do it: the counters name
 * the group. */
bool bring_group(const tm_fold *fold, const tm_dimensions *dimensions, tm_group_name group, bool is_set);

#endif
