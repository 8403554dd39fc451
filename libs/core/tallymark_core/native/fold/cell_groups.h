/* Units: all that the fold knows of an account's metric in one billing period or one day, as it lies in
 * files.
 *
 * In a file a unit is a run of records in the form of cells. The first three words of each name the unit:
 *
 *     of a period   the cell; of its links only the fired thresholds and the number of thresholds
 *                   a record with the combination THRESHOLDS_RECORD for every four thresholds
 *                   a record with the combination MEMBERS_RECORD for every two entries of its set
 *     of a day      the head's cell, with its flags; then the cells of the other combinations
 *
 * Files are sorted by units. Every use of a block checks its checksum. A look-up finds the files of the
 * unit's month by binary search, and goes through each file's range of starts, its filter, and an index of
 * the blocks' first units.
 */
#ifndef TM_UNITS_H
#define TM_UNITS_H

#include "api/cell_files.h"
#include "fold/sets.h"
#include "fold/thresholds.h"

enum { DAMAGED = -2 }; /* stands in place of a record or of a file's number */

/* The unit that a record belongs to. The kind is twice the metric's slot, plus one for a period. */
static inline tm_unit_name name_of(const tm_cell *record) {
    int64_t is_period = record->combination >= MEMBERS_RECORD;
    return (tm_unit_name){(int64_t)record->metric << 1 | is_period, record->account, record->start};
}

static inline bool is_same_unit(tm_unit_name a, tm_unit_name b) {
    return a.kind == b.kind && a.account == b.account && a.start == b.start;
}

static inline bool is_unit_before(tm_unit_name a, tm_unit_name b) {
    if (a.kind != b.kind) return a.kind < b.kind;
    if (a.account != b.account) return a.account < b.account;
    return a.start < b.start;
}

static inline bool is_own_month(int64_t start) {
    return start < OWN_MONTH / 2;
}

/* Whether retention has deleted a unit. */
static inline bool is_below_floors(const tm_floors *floors, int64_t count, tm_unit_name unit) {
    if (unit.kind >> 1 >= count) return false;
    const tm_floors *own = &floors[unit.kind >> 1];
    if (is_own_month(unit.start)) return (unit.start & INT64_MAX) < own->own_months;
    return max_i64(unit.start, 0) < (unit.kind & 1 ? own->periods : own->days);
}

static inline bool is_dropped(const tm_fold *fold, tm_unit_name unit) {
    return is_below_floors(fold->floors, fold->floor_count, unit);
}

/* Files hold it in their filters: it must not change. */
static inline uint64_t unit_hash(tm_unit_name unit) {
    return mix64(mix64(mix64((uint64_t)unit.kind + TM_GOLDEN) ^ unit.account) ^ (uint64_t)unit.start);
}

static inline const tm_cell *record_of(const tm_unit_file *file, int64_t record) {
    return &file->blocks[record / UNIT_BLOCK_RECORDS].records[record % UNIT_BLOCK_RECORDS];
}

/* The content of a record of thresholds or of set entries: the words behind the unit's name. */
static inline void *content_of(const tm_cell *record) {
    return (uint8_t *)record + offsetof(tm_cell, count);
}

enum { STATISTICS_BYTES = offsetof(tm_cell, links) - offsetof(tm_cell, count) }; /* of a cell's content */

/* Where a hash's six bits lie in a filter: its line, and each bit's word and place. */
static inline uint64_t *filter_line(const uint64_t *filter, int64_t lines, uint64_t hash) {
    return (uint64_t *)filter + (((hash >> 32) * (uint64_t)lines) >> 32) * 8;
}

void add_to_unit_filter(uint64_t *filter, int64_t lines, uint64_t hash);

int64_t block_checksum(const tm_unit_block *block, int64_t number);

bool is_sound(const tm_unit_file *file, int64_t block);

/* Return whether a file's range of starts, and its filter if that is in memory, allow that it has a unit. */
bool may_have_unit(const tm_unit_file *file, tm_unit_name unit);

/* Return the first block that, by the file's index, doesn't begin before a unit. */
int64_t first_block_from(const tm_unit_file *file, tm_unit_name unit);

/* Return the numbers of the unsorted files among the first `count` files. */
tm_interval unsorted_files(const tm_unit_file *files, int64_t count);

/* Return the numbers of the files of a unit's month, among the first `count` files. Unsorted files may have
 * the unit, too. */
tm_interval files_of_unit(const tm_unit_file *files, int64_t count, tm_unit_name unit);

/* Return the newest file that has a unit, -1 if none has; DAMAGED if a damaged block hides the answer.
 * `record` becomes the unit's first record there; for DAMAGED the file's number. */
int64_t find_filed_unit(const tm_fold *fold, tm_unit_name unit, int64_t *record);

/* Add to two counts the cells and the entries of sets that files have of the unit whose first cell is in
 * memory at a row. Return false if a file is damaged. */
bool count_hidden_unit(const tm_fold *fold, int64_t row, int64_t *counts);

/* Return how many records the unit has that begins with `record`, in a block that was checked; DAMAGED as
 * above. */
int64_t unit_length(const tm_unit_file *file, int64_t record);

/* Bring a unit of `length` records into memory, except for its `done` first ones. Its blocks are sound, and
 * the dense arrays have room. Return how many records are in memory: fewer than `length` if an index is due
 * to grow, -1 if a record is invalid. Without `is_indexed`, make a copy that only scans will see. */
int64_t load_unit(const tm_fold *fold, const tm_unit_file *file, int64_t record, int64_t length, int64_t done,
    int64_t combination_count, bool is_indexed);

/* Return the row of a unit's first cell, -1 if it isn't in memory. */
int64_t find_unit_in_memory(const tm_fold *fold, const tm_schemas *schemas, tm_unit_name unit);

/* Bring back a unit if a file has it. Return false if the caller in Python has to do it: the counters name
 * the unit. */
bool bring_unit(const tm_fold *fold, const tm_dimensions *dimensions, tm_unit_name unit, bool is_set);

#endif
