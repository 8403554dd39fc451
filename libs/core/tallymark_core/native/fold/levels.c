/* Updates and scans level cells. See levels.h. */
#include "fold/levels.h"

static int64_t find_level_head(const tm_fold *fold, uint64_t account, int64_t metric) {
    uint64_t hash = cell_hash(account, LEVEL_START, cell_key(metric, HEAD_KEY), fold->seed);
    return find_day_head(fold, hash, account, LEVEL_START, metric);
}

/* Find or create the level cell with the account and key of `cell`. The index needs room for two entries. */
static tm_cell *find_or_add_level_cell(const tm_fold *fold, const tm_cell *cell) {
    uint64_t hash = cell_hash(cell->account, LEVEL_START, cell->key, fold->seed);
    int64_t row = find_cell(fold, hash, cell->account, LEVEL_START, cell->key);
    if (row >= 0) return &fold->cells[row];
    int64_t head = cell->combination == PERIOD ? -1 : find_level_head(fold, cell->account, cell->metric);
    row = new_cell(fold, hash, cell->account, LEVEL_START, cell->key);
    if (cell->combination != PERIOD) link_into_day_chain(fold, head, row);
    return &fold->cells[row];
}

static tm_moment_sum negate_moment_sum(tm_moment_sum moment) {
    tm_moment_sum opposite = {~moment.lo, ~moment.mid, ~moment.hi};
    add_to_moment_sum(&opposite, (tm_moment_sum){1, 0, 0});
    return opposite;
}

void add_to_level_cell(const tm_fold *fold, const tm_cell *more, bool subtracts) {
    if (more->count == 0) return;
    tm_cell *level = find_or_add_level_cell(fold, more);
    uint64_t lo = subtracts ? ~more->lo + 1 : more->lo;
    level->lo += lo;
    level->hi += (subtracts ? ~more->hi + (more->lo == 0) : more->hi) + (level->lo < lo);
    level->count += subtracts ? -more->count : more->count;
    add_to_moment_sum(&level->moment, subtracts ? negate_moment_sum(more->moment) : more->moment);
    level->last_time = max_i64(level->last_time, more->last_time);
    raise_levels_until(fold, level);
}

void flag_level_overflow(const tm_fold *fold, uint64_t account, int64_t metric) {
    int64_t head = find_level_head(fold, account, metric);
    if (head >= 0) fold->cells[head].aux |= CELL_OVERFLOW;
}

int64_t tm_add_to_levels(
    const tm_fold *fold, const tm_schemas *schemas, const tm_cell *cells, int64_t first, int64_t end) {
    for (; first < end && !is_index_full(&fold->cell_index); first++) {
        const tm_cell *cell = &cells[first];
        if (cell->key == FREE_CELL || !schemas->metrics[cell->metric].carries_over ||
            !adds_to_level_cell(cell))
            continue;
        add_to_level_cell(fold, cell, false);
        if (cell->combination == PERIOD || !(cell->aux & CELL_HEAD) || !(cell->aux & CELL_OVERFLOW)) continue;
        find_or_add_level_cell(
            fold, cell); /* creates the chain's head even if corrections have emptied the day's head */
        flag_level_overflow(fold, cell->account, cell->metric);
    }
    return first;
}

int64_t tm_scan_levels(const tm_fold *fold, int64_t metric, bool by_combination, bool keeps_zero,
    int64_t *found, int64_t capacity) {
    int64_t n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->start != LEVEL_START || cell->metric != metric) continue;
        if ((cell->combination != PERIOD) != by_combination) continue;
        if (by_combination && (cell->aux & CELL_HEAD) && (cell->aux & CELL_OVERFLOW)) return -1;
        if (cell->count == 0 || (!keeps_zero && cell->lo == 0 && cell->hi == 0)) continue;
        if (n < capacity) found[n] = row;
        n++;
    }
    return n;
}
