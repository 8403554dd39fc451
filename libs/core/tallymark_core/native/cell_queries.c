/* Queries over cells: an account's days, days merged by group, and the largest accounts. */
#include "calendar.h"
#include "dimensions.h"
#include "units.h"

bool tm_running_total(
    const tm_fold *fold, const tm_schemas *schemas, int64_t metric, uint64_t account, int64_t time, int64_t *found) {
    tm_interval period = period_of(schemas, metric, time);
    *found++ = period.start;
    *found++ = period.end;
    int64_t key = cell_key(metric, PERIOD);
    int64_t row = find_cell(fold, cell_hash(account, period.start, key, fold->seed), account, period.start, key);
    if (row < 0) return false;
    const tm_cell *cell = &fold->cells[row];
    memcpy(found, &cell->count, sizeof *cell - offsetof(tm_cell, count));
    return true;
}

/* Return an account's period cell, in memory or in a file; NULL if there is none, or if `is_damaged` is set. */
static const tm_cell *period_cell(
    const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, bool *is_damaged) {
    int64_t key = cell_key(metric, PERIOD);
    int64_t row = find_cell(fold, cell_hash(account, start, key, fold->seed), account, start, key);
    if (row >= 0) return &fold->cells[row];
    if (fold->file_count == 0) return NULL;
    int64_t file = find_unit(fold->files, 0, fold->file_count, (tm_unit_name){metric << 1 | 1, account, start}, &row);
    *is_damaged |= file == DAMAGED;
    return file < 0 ? NULL : record_of(&fold->files[file], row);
}

int64_t tm_period_cell(const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, int64_t *found) {
    bool is_damaged = false;
    const tm_cell *cell = period_cell(fold, metric, account, start, &is_damaged);
    if (cell) memcpy(found, &cell->count, sizeof *cell - offsetof(tm_cell, count));
    return is_damaged ? -1 : cell != NULL;
}

bool tm_running_amount(const tm_fold *fold, const tm_schemas *schemas, int64_t metric, uint64_t account, int64_t time,
    bool carries_over, int64_t *found) {
    const tm_calendar *calendar = &schemas->metrics[metric].period;
    tm_interval period = find_interval(calendar, schemas->bounds, time);
    bool is_damaged = false;
    wide amount = 0;
    int64_t count = 0;
    for (int64_t at = fold->counters->changes_from; carries_over && at < period.start;) {
        tm_interval earlier = find_interval(calendar, schemas->bounds, at);
        const tm_cell *cell = period_cell(fold, metric, account, earlier.start, &is_damaged);
        if (cell) {
            amount += to_wide((tm_total){cell->lo, cell->hi});
            count += cell->count;
        }
        at = earlier.end;
    }
    const tm_cell *cell = period_cell(fold, metric, account, period.start, &is_damaged), none = {0};
    *found++ = period.start;
    *found++ = period.end;
    *found++ = (int64_t)amount;
    *found++ = (int64_t)(amount >> 64);
    *found++ = count;
    memcpy(found, content_of(cell ? cell : &none), sizeof none - offsetof(tm_cell, count));
    return !is_damaged;
}

void tm_collect_days(const tm_fold *fold, const tm_schemas *schemas, const tm_combination *combinations,
    uint64_t account, int64_t metric, int64_t first, int64_t end, const tm_choice *choices, int64_t choice_count,
    int64_t *found, int64_t found_room, int64_t *overflowed, int64_t overflowed_room, int64_t *counts) {
    bool has_dimensions = schemas->metrics[metric].dimensions > 0;
    int64_t key = cell_key(metric, has_dimensions ? HEAD_KEY : NO_COMBINATION);
    counts[0] = counts[1] = 0;
    for (int64_t day = first; day < end; day = day_of(schemas, metric, day).end) {
        uint64_t hash = cell_hash(account, day, key, fold->seed);
        int64_t row =
            has_dimensions ? find_head(fold, hash, account, day, metric) : find_cell(fold, hash, account, day, key);
        if (row >= 0 && (fold->cells[row].aux & CELL_OVERFLOW)) {
            if (counts[1] < overflowed_room) overflowed[counts[1]] = day;
            counts[1]++;
            continue;
        }
        for (; row >= 0; row = next_in_day(&fold->cells[row])) {
            if (!is_selected(&combinations[fold->cells[row].combination], choices, choice_count)) continue;
            if (counts[0] < found_room) found[counts[0]] = row;
            counts[0]++;
        }
    }
}

/* ---------------------------------------------------------------- merging */

static void begin_merged(tm_merged *merged, const tm_cell *cell, int64_t row, int64_t day) {
    *merged = (tm_merged){.row = row, .day = day};
    memcpy((uint8_t *)merged + offsetof(tm_merged, count), content_of(cell), STATISTICS_BYTES);
}

static void merge_cell(tm_merged *merged, const tm_cell *cell, bool are_changes, event_order order) {
    merged->lo += cell->lo;
    merged->hi += cell->hi + (merged->lo < cell->lo);
    merged->count += cell->count;
    if (are_changes) {
        add_moment(&merged->moment, cell->moment);
    } else {
        merged->min = min_i64(merged->min, cell->min);
        merged->max = max_i64(merged->max, cell->max);
    }
    if (!is_later(cell->last_time, cell->last_offset, merged->last_time, merged->last_offset, order)) return;
    if (!are_changes) merged->last_value = cell->last_value;
    merged->last_time = cell->last_time;
    merged->last_offset = cell->last_offset;
}

static bool is_same_group(const tm_combination *a, const tm_combination *b, const int64_t *dimensions, int64_t count) {
    for (int64_t d = 0; d < count; d++)
        if (a->codes[dimensions[d]] != b->codes[dimensions[d]]) return false;
    return true;
}

int64_t tm_merge_days(const tm_fold *fold, const tm_combination *combinations, const int64_t *found,
    int64_t found_count, const int64_t *dimensions, int64_t dimension_count, bool per_day, bool are_changes,
    int64_t *groups, int64_t group_room, tm_merged *merged) {
    int64_t count = 0, mask = group_room - 1;
    for (int64_t i = 0; i < found_count; i++) {
        const tm_cell *cell = &fold->cells[found[i]];
        if (cell->count == 0) continue;
        const tm_combination *combination = &combinations[cell->combination];
        int64_t day = per_day ? cell->start : 0;
        uint64_t hash = mix64((uint64_t)day);
        for (int64_t d = 0; d < dimension_count; d++)
            hash = mix64(hash ^ (uint64_t)(int64_t)combination->codes[dimensions[d]]) + TM_GOLDEN;
        int64_t at = (int64_t)(hash & (uint64_t)mask);
        for (; groups[at] >= 0; at = (at + 1) & mask) {
            const tm_merged *group = &merged[groups[at]];
            const tm_combination *other = &combinations[fold->cells[group->row].combination];
            if (group->day == day && is_same_group(combination, other, dimensions, dimension_count)) break;
        }
        if (groups[at] >= 0) {
            merge_cell(&merged[groups[at]], cell, are_changes, order_of(fold));
        } else {
            groups[at] = count;
            begin_merged(&merged[count++], cell, found[i], day);
        }
    }
    return count;
}

/* ---------------------------------------------------------------- all accounts */

/* Whether cell a has the larger number, or an equal number and the lower account id. */
static bool ranks_before(const tm_fold *fold, int64_t a, int64_t b, int64_t rank_by) {
    wide number_a = rank_of(rank_by, figures_of(&fold->cells[a]));
    wide number_b = rank_of(rank_by, figures_of(&fold->cells[b]));
    return number_a != number_b ? number_a > number_b : fold->cells[a].account < fold->cells[b].account;
}

int64_t tm_rank_period(
    const tm_fold *fold, int64_t metric, int64_t start, int64_t rank_by, int64_t *heap, int64_t room) {
    int64_t key = cell_key(metric, PERIOD), n = 0;
    /* The heap's root ranks last, so most cells cost one comparison. */
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        if (fold->cells[row].key != key || fold->cells[row].start != start || fold->cells[row].count == 0) continue;
        int64_t at = 0;
        if (n < room) {
            for (at = n++; at > 0 && ranks_before(fold, heap[(at - 1) >> 1], row, rank_by); at = (at - 1) >> 1)
                heap[at] = heap[(at - 1) >> 1];
            heap[at] = row;
        } else if (n > 0 && ranks_before(fold, row, heap[0], rank_by)) {
            while (2 * at + 1 < n) {
                int64_t child = 2 * at + 1;
                if (child + 1 < n && ranks_before(fold, heap[child], heap[child + 1], rank_by)) child++;
                if (ranks_before(fold, heap[child], row, rank_by)) break;
                heap[at] = heap[child];
                at = child;
            }
            heap[at] = row;
        }
    }
    return n;
}

int64_t tm_scan_periods(const tm_fold *fold, int64_t metric, int64_t first, int64_t end, int64_t *found, int64_t room) {
    int64_t key = cell_key(metric, PERIOD), n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->key != key || cell->start < first || cell->start >= end || cell->count == 0) continue;
        if (n < room) found[n] = row;
        n++;
    }
    return n;
}

int64_t tm_scan_days(const tm_fold *fold, const tm_combination *combinations, int64_t metric, int64_t first,
    int64_t end, const tm_choice *choices, int64_t choice_count, int64_t *found, int64_t room) {
    int64_t n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->metric != metric || cell->combination == PERIOD || cell->start < first || cell->start >= end)
            continue;
        if ((cell->aux & CELL_HEAD) && (cell->aux & CELL_OVERFLOW)) {
            if (n < room) found[n] = -1 - row;
            n++;
        }
        if (!is_selected(&combinations[cell->combination], choices, choice_count)) continue;
        if (n < room) found[n] = row;
        n++;
    }
    return n;
}
