/* Finds, creates and updates cells. `tm_cell` in api/fold.h describes their fields. */
#ifndef TM_CELLS_H
#define TM_CELLS_H

#include "api/fold.h"
#include "common/hash_index.h"
#include "metrics/aggregations.h"
#include "metrics/event_order.h"

static inline int64_t cell_key(int64_t metric, uint32_t combination) {
    return (int64_t)((uint64_t)combination << 32 | (uint32_t)metric);
}

/* Hash a cell's start and key, which are the same for many accounts. The seed prevents hash flooding. */
static inline uint64_t start_and_key_hash(int64_t start, int64_t key, uint64_t seed) {
    return multiply_and_xor((uint64_t)start ^ seed, (uint64_t)key ^ TM_GOLDEN);
}

static inline uint64_t account_hash(uint64_t account, uint64_t inner, uint64_t seed) {
    return multiply_and_xor(account ^ inner, TM_GOLDEN ^ (seed | 1));
}

static inline uint64_t cell_hash(uint64_t account, int64_t start, int64_t key, uint64_t seed) {
    return account_hash(account, start_and_key_hash(start, key, seed), seed);
}

static inline bool cell_has_key(const tm_cell *cell, uint64_t account, int64_t start, int64_t key) {
    return cell->key == key && cell->start == start && cell->account == account;
}

/* Return the row of a cell, or -1 if the cell isn't in memory. */
static inline int64_t find_cell(
    const tm_fold *fold, uint64_t hash, uint64_t account, int64_t start, int64_t key) {
    index_search search = begin_search(&fold->cell_index, hash);
    int64_t row;
    do row = next_match(&search);
    while (row >= 0 && !cell_has_key(&fold->cells[row], account, start, key));
    return row;
}

/* Return the row of the head of a day's chain of cells, or -1. `hash` must be computed with HEAD_KEY. */
static inline int64_t find_day_head(
    const tm_fold *fold, uint64_t hash, uint64_t account, int64_t start, int64_t metric) {
    index_search search = begin_search(&fold->cell_index, hash);
    for (;;) {
        int64_t row = next_match(&search);
        if (row < 0) return row;
        /* The day's other cells and the period's cell may have the same tag, so the flag is checked too. */
        const tm_cell *cell = &fold->cells[row];
        if (cell->account == account && cell->start == start && cell->metric == metric &&
            cell->combination != PERIOD && (cell->aux & CELL_HEAD))
            return row;
    }
}

/* Return the first row whose tag matches a hash, which is probably the wanted cell, and prefetch it. Return
 * -1 if no tag matches. */
static inline int64_t guess_cell_row(const tm_fold *fold, uint64_t hash) {
    index_search search = begin_search(&fold->cell_index, hash);
    int64_t row = next_match(&search);
    if (row >= 0) {
        TM_PREFETCH(&fold->cells[row].account);
        TM_PREFETCH(&fold->cells[row].links);
    }
    return row;
}

/* Return the row of the next cell in a day's chain, or -1 at the end. */
static inline int64_t next_cell_in_day(const tm_cell *cell) {
    return (int64_t)cell->next - 1;
}

/* If an event is the latest of a cell, record its order time and offset there, and return true. */
static inline bool update_latest_event(tm_cell *cell, int64_t time, int64_t offset, event_order order) {
    if (cell->count != 0 && !is_new_latest(time, cell->last_time, cell->last_offset, order)) return false;
    cell->last_time = time;
    cell->last_offset = offset;
    return true;
}

static inline void add_value_to_cell(
    tm_cell *cell, int64_t value, int64_t time, int64_t offset, event_order order) {
    cell->lo += (uint64_t)value;
    cell->hi += (value >> 63) + (cell->lo < (uint64_t)value);
    cell->min = cell->count == 0 ? value : min_i64(cell->min, value);
    cell->max = cell->count == 0 ? value : max_i64(cell->max, value);
    if (update_latest_event(cell, time, offset, order)) cell->last_value = value;
    cell->count++;
}

/* Add an event of a time-weighted metric, whose value is a change of the level. `time` is its event time. */
static inline void add_change_to_cell(
    tm_cell *cell, int64_t value, int64_t time, int64_t offset, event_order order) {
    cell->lo += (uint64_t)value;
    cell->hi += (value >> 63) + (cell->lo < (uint64_t)value);
    add_to_moment_sum(&cell->moment, value_times_time(value, time));
    update_latest_event(cell, time, offset, order);
    cell->count++;
}

/* Add an event to a cell of a COUNT metric, which ignores values. */
static inline void count_event_in_cell(tm_cell *cell, int64_t time, int64_t offset, event_order order) {
    update_latest_event(cell, time, offset, order);
    cell->count++;
}

/* Allocate a row for a new cell, from the free list if possible. The caller sets its account, start and key;
 * the other words are zero. */
static inline int64_t new_cell_row(const tm_fold *fold) {
    tm_counters *counters = fold->counters;
    int64_t row = counters->free_cell - 1;
    if (row < 0) return counters->cells++; /* rows that were never used are zero */
    counters->free_cell = (int64_t)fold->cells[row].account;
    counters->free_cells--;
    return row;
}

/* Create and index a cell, and return its row. The caller has checked that the index isn't full. */
static inline int64_t new_cell(
    const tm_fold *fold, uint64_t hash, uint64_t account, int64_t start, int64_t key) {
    int64_t row = new_cell_row(fold);
    tm_cell *cell = &fold->cells[row];
    cell->account = account;
    cell->start = start;
    cell->key = key;
    index_row(&fold->cell_index, hash, row);
    return row;
}

/* Link a new cell into the chain of its day. If `head` is -1, the cell becomes the head. */
static inline void link_into_day_chain(const tm_fold *fold, int64_t head, int64_t row) {
    tm_cell *cell = &fold->cells[row];
    if (head < 0) {
        int64_t key = cell_key(cell->metric, HEAD_KEY);
        index_row(&fold->cell_index, cell_hash(cell->account, cell->start, key, fold->seed), row);
        cell->aux = CELL_HEAD | 1;
    } else {
        cell->next = fold->cells[head].next;
        fold->cells[head].next = (uint32_t)(row + 1);
        fold->cells[head].aux++;
    }
}

/* Put a cell's row on the free list. The caller has already removed its index entries. */
static inline void free_cell_row(const tm_fold *fold, int64_t row) {
    fold->cells[row] = (tm_cell){.account = (uint64_t)fold->counters->free_cell, .key = FREE_CELL};
    fold->counters->free_cell = row + 1;
    fold->counters->free_cells++;
}

static inline event_order fold_event_order(const tm_fold *fold) {
    return (event_order){fold->counters->ordered_from, fold->counters->ordered_since};
}

#endif
