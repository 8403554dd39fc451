/* Level cells: the sums of all changes of an account's level (see `LEVEL_START` in api/fold.h).
 *
 * Every change that is added to a day cell, or to the cell of one of the metric's own periods, is also added
 * to the level cell with the same key. */
#ifndef TM_LEVELS_H
#define TM_LEVELS_H

#include "fold/cells.h"

static inline bool has_level_cells(const tm_fold *fold, const tm_metric *metric) {
    return metric->carries_over && fold->counters->keeps_levels;
}

/* Whether a cell's changes are added to a level cell. Billing months of accounts, and days without
 * dimensions, aren't: the metric's period cells already contain the same changes. */
static inline bool adds_to_level_cell(const tm_cell *cell) {
    if (cell->start == LEVEL_START || cell->combination == NO_COMBINATION) return false;
    return cell->combination != PERIOD || cell->start >= OWN_MONTH / 2;
}

/* Raise `counters->levels_until` above the latest change in a level cell. */
static inline void raise_levels_until(const tm_fold *fold, const tm_cell *level) {
    int64_t until = min_i64(level->last_time, TIME_END - 1) + 1;
    fold->counters->levels_until = max_i64(fold->counters->levels_until, until);
}

/* Add the changes in `more` to its level cell, or subtract them. The index needs room for two entries. */
void add_to_level_cell(const tm_fold *fold, const tm_cell *more, bool subtracts);

/* Flag an account's chain of level cells as incomplete, because one of its days had too many combinations. */
void flag_level_overflow(const tm_fold *fold, uint64_t account, int64_t metric);

#endif
