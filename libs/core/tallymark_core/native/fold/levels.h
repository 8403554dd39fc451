/* Level cells: the sums of all changes of an account's amount (see `LEVEL_START`).
 *
 * Whatever is added to a period cell of the metric's calendar, or to a day cell, is added to the level cell
 * of the same key.
 */
#ifndef TM_LEVELS_H
#define TM_LEVELS_H

#include "fold/cells.h"

static inline bool has_levels(const tm_fold *fold, const tm_metric *metric) {
    return metric->carries_over && fold->counters->keeps_levels;
}

/* Whether a cell has a level cell of its key. Own months repeat the calendar, and so do days without
 * dimensions. */
static inline bool counts_for_level(const tm_cell *cell) {
    if (cell->start == LEVEL_START || cell->combination == NO_COMBINATION) return false;
    return cell->combination != PERIOD || cell->start >= OWN_MONTH / 2;
}

/* Have `levels_until` cover a level cell. */
static inline void note_level(const tm_fold *fold, const tm_cell *level) {
    int64_t until = min_i64(level->last_time, TIME_END - 1) + 1;
    fold->counters->levels_until = max_i64(fold->counters->levels_until, until);
}

/* Add the changes of `more` to its level cell, or subtract them. The index has room for two entries. */
void add_to_level(const tm_fold *fold, const tm_cell *more, bool subtracts);

/* Note that a day of an account had too many combinations, so that its chain of level cells lacks some
 * changes. */
void mark_level_overflow(const tm_fold *fold, uint64_t account, int64_t metric);

#endif
