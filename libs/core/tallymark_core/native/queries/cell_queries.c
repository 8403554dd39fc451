/* Answers queries from cells: an account's totals, its days merged by group, and the top accounts. */
#include "api/queries.h"
#include "fold/cell_groups.h"
#include "fold/dimensions.h"
#include "fold/levels.h"
#include "metrics/calendar.h"

bool tm_running_total(const tm_fold *fold, const tm_schemas *schemas, int64_t metric, uint64_t account,
    int64_t time, int64_t *found) {
    tm_interval period = metric_period_at(schemas, metric, time);
    *found++ = period.start;
    *found++ = period.end;
    int64_t key = cell_key(metric, PERIOD);
    int64_t row =
        find_cell(fold, cell_hash(account, period.start, key, fold->seed), account, period.start, key);
    if (row < 0) return false;
    const tm_cell *cell = &fold->cells[row];
    memcpy(found, &cell->count, sizeof *cell - offsetof(tm_cell, count));
    return true;
}

/* Return an account's period cell from memory or from a file, or NULL. Set `is_damaged` if a damaged file
 * prevents the answer. */
static const tm_cell *find_period_cell(
    const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, bool *is_damaged) {
    int64_t key = cell_key(metric, PERIOD);
    int64_t row = find_cell(fold, cell_hash(account, start, key, fold->seed), account, start, key);
    if (row >= 0) return &fold->cells[row];
    if (fold->file_count == 0 || start == LEVEL_START) return NULL;
    int64_t file = find_group_in_files(fold, (tm_group_name){metric << 1 | 1, account, start}, &row);
    *is_damaged |= file == DAMAGED;
    return file < 0 ? NULL : file_record(&fold->files[file], row);
}

int64_t tm_period_cell(const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, int64_t *found) {
    bool is_damaged = false;
    const tm_cell *cell = find_period_cell(fold, metric, account, start, &is_damaged);
    if (cell) memcpy(found, &cell->count, sizeof *cell - offsetof(tm_cell, count));
    return is_damaged ? -1 : cell != NULL;
}

bool tm_read_time_weighted_period(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, bool carries_over, int64_t *found) {
    const tm_calendar *calendar = &schemas->metrics[metric].period;
    tm_interval period = find_interval(calendar, schemas->bounds, time);
    bool is_damaged = false;
    wide amount = 0;
    int64_t count = 0;
    int64_t from = fold->counters->changes_from, until = carries_over ? period.start : 0, sign = 1;
    if (has_level_cells(fold, &schemas->metrics[metric]) &&
        from < until) { /* start from the sum of all changes, and subtract those from this period on */
        int64_t key = cell_key(metric, PERIOD);
        int64_t row =
            find_cell(fold, cell_hash(account, LEVEL_START, key, fold->seed), account, LEVEL_START, key);
        tm_cell level = row < 0 ? (tm_cell){0} : fold->cells[row];
        amount = to_wide((tm_total){level.lo, level.hi});
        count = level.count;
        from = period.start;
        until = level.last_time + 1;
        sign = -1;
    }
    while (from < until) {
        tm_interval other = find_interval(calendar, schemas->bounds, from);
        const tm_cell *cell = find_period_cell(fold, metric, account, other.start, &is_damaged);
        if (cell) {
            amount += sign * to_wide((tm_total){cell->lo, cell->hi});
            count += sign * cell->count;
        }
        from = other.end;
    }
    const tm_cell *cell = find_period_cell(fold, metric, account, period.start, &is_damaged), none = {0};
    *found++ = period.start;
    *found++ = period.end;
    *found++ = (int64_t)amount;
    *found++ = (int64_t)(amount >> 64);
    *found++ = count;
    memcpy(found, record_content(cell ? cell : &none), sizeof none - offsetof(tm_cell, count));
    return !is_damaged;
}

/* ---------------------------------------------------------------- merging */

static void merge_cell(tm_merged *merged, const tm_cell *cell, bool are_changes, event_order order) {
    merged->lo += cell->lo;
    merged->hi += cell->hi + (merged->lo < cell->lo);
    merged->count += cell->count;
    if (are_changes) {
        add_to_moment_sum(&merged->moment, cell->moment);
    } else {
        merged->min = min_i64(merged->min, cell->min);
        merged->max = max_i64(merged->max, cell->max);
    }
    if (!is_later_event(cell->last_time, cell->last_offset, merged->last_time, merged->last_offset, order))
        return;
    if (!are_changes) merged->last_value = cell->last_value;
    merged->last_time = cell->last_time;
    merged->last_offset = cell->last_offset;
}

static bool has_same_dimension_codes(
    const tm_combination *a, const tm_combination *b, const int64_t *dimensions, int64_t count) {
    for (int64_t d = 0; d < count; d++)
        if (a->codes[dimensions[d]] != b->codes[dimensions[d]]) return false;
    return true;
}

/* The arguments and the partial result of `tm_merge_days`. */
typedef struct {
    const tm_dimensions *dimensions;
    const tm_filter_code *choices;
    int64_t choice_count;
    const int64_t *by;
    int64_t by_count;
    bool per_day;
    bool are_changes;
    event_order order;
    int64_t *groups;
    tm_merged *merged;
    int64_t capacity;
    int64_t count;   /* rows used; exceeds `capacity` once a row didn't fit */
    bool is_damaged; /* whether a combination couldn't be read */
} merge_state;

/* Return a combination, as far as the merge looks at it. Without filters and groups it needs none. */
static const tm_combination *combination_to_merge(merge_state *m, int64_t number) {
    static const tm_combination unread = {0};
    const tm_combination *found =
        m->choice_count || m->by_count ? combination_at(m->dimensions, number) : &unread;
    m->is_damaged |= !found;
    return found ? found : &unread;
}

static void merge_into_result_row(merge_state *m, const tm_cell *cell) {
    const tm_combination *combination = combination_to_merge(m, cell->combination);
    if (m->count > m->capacity || cell->count == 0 ||
        !passes_filters(combination, m->choices, m->choice_count))
        return;
    int64_t day = m->per_day ? cell->start : 0, mask = 2 * m->capacity - 1;
    uint64_t hash = mix64((uint64_t)day);
    for (int64_t d = 0; d < m->by_count; d++)
        hash = mix64(hash ^ (uint64_t)(int64_t)combination->codes[m->by[d]]) + TM_GOLDEN;
    int64_t at = (int64_t)(hash & (uint64_t)mask);
    for (; m->groups[at] >= 0; at = (at + 1) & mask) {
        tm_merged *group = &m->merged[m->groups[at]];
        const tm_combination *other = combination_to_merge(m, group->combination);
        if (group->day != day || !has_same_dimension_codes(combination, other, m->by, m->by_count)) continue;
        merge_cell(group, cell, m->are_changes, m->order);
        return;
    }
    if (m->count++ == m->capacity) return;
    tm_merged *group = &m->merged[m->groups[at] = m->count - 1];
    *group = (tm_merged){.combination = cell->combination, .day = day};
    memcpy((uint8_t *)group + offsetof(tm_merged, count), record_content(cell), STATISTICS_BYTES);
}

/* If a day had too many combinations, add a row that reports this, and return true. */
static bool report_if_day_overflowed(merge_state *m, const tm_cell *head) {
    if (!(head->aux & CELL_OVERFLOW)) return false;
    if (m->count++ < m->capacity)
        m->merged[m->count - 1] = (tm_merged){.combination = -1, .day = head->start};
    return true;
}

/* Merge a day's cells from the newest file that contains them. Return false if a file is damaged. */
static bool merge_day_from_file(merge_state *m, const tm_fold *fold, tm_group_name group) {
    int64_t first;
    int64_t number = find_group_in_files(fold, group, &first);
    if (number < 0) return number != DAMAGED;
    const tm_cell_file_view *file = &fold->files[number];
    int64_t length = group_length(file, first);
    if (length < 0) return false;
    if (report_if_day_overflowed(m, file_record(file, first))) return true;
    for (int64_t record = first; record < first + length; record++) {
        if (file_record(file, record)->combination >= m->dimensions->counters->combinations) return false;
        merge_into_result_row(m, file_record(file, record));
    }
    return true;
}

/* Merge a day's cells from memory. Return false if the day isn't in memory. */
static bool merge_day_from_memory(
    merge_state *m, const tm_fold *fold, const tm_schemas *schemas, tm_group_name group) {
    int64_t row = find_group_in_memory(fold, schemas, group);
    if (row < 0) return false;
    if (report_if_day_overflowed(m, &fold->cells[row])) return true;
    for (; row >= 0; row = next_cell_in_day(&fold->cells[row])) merge_into_result_row(m, &fold->cells[row]);
    return true;
}

int64_t tm_merge_days(const tm_fold *fold, const tm_schemas *schemas, const tm_dimensions *dimensions,
    uint64_t account, int64_t metric, int64_t first, int64_t end, const tm_filter_code *choices,
    int64_t choice_count, const int64_t *by, int64_t by_count, bool per_day, int64_t *groups,
    tm_merged *merged, int64_t capacity) {
    merge_state m = {dimensions, choices, choice_count, by, by_count, per_day,
        is_time_weighted(schemas->metrics[metric].aggregation), fold_event_order(fold), groups, merged,
        capacity, 0, false};
    memset(groups, 0xFF, 2 * (size_t)capacity * sizeof *groups);
    if (first == LEVEL_START)
        merge_day_from_memory(&m, fold, schemas, (tm_group_name){metric << 1, account, LEVEL_START});
    for (int64_t day = first; day < end && m.count <= capacity;
        day = metric_day_at(schemas, metric, day).end) {
        tm_group_name group = {metric << 1, account, day};
        if (!merge_day_from_memory(&m, fold, schemas, group) && fold->file_count > 0 &&
            !merge_day_from_file(&m, fold, group))
            return -1;
    }
    return m.is_damaged ? DIMENSIONS_DAMAGED : m.count;
}

/* ---------------------------------------------------------------- all accounts */

/* Whether cell `a` ranks before cell `b`: it has a larger total, or an equal total and a lower account id. */
static bool cell_ranks_before(const tm_fold *fold, int64_t a, int64_t b, int64_t rank_by) {
    wide number_a = ranking_key(rank_by, cell_stats(&fold->cells[a]));
    wide number_b = ranking_key(rank_by, cell_stats(&fold->cells[b]));
    return number_a != number_b ? number_a > number_b : fold->cells[a].account < fold->cells[b].account;
}

int64_t tm_rank_period_cells(
    const tm_fold *fold, int64_t metric, int64_t start, int64_t rank_by, int64_t *heap, int64_t capacity) {
    int64_t key = cell_key(metric, PERIOD), n = 0;
    /* The heap's root is the worst cell kept so far, so most cells need only one comparison. */
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        if (fold->cells[row].key != key || fold->cells[row].start != start || fold->cells[row].count == 0)
            continue;
        int64_t at = 0;
        if (n < capacity) {
            for (at = n++; at > 0 && cell_ranks_before(fold, heap[(at - 1) >> 1], row, rank_by);
                at = (at - 1) >> 1)
                heap[at] = heap[(at - 1) >> 1];
            heap[at] = row;
        } else if (n > 0 && cell_ranks_before(fold, row, heap[0], rank_by)) {
            while (2 * at + 1 < n) {
                int64_t child = 2 * at + 1;
                if (child + 1 < n && cell_ranks_before(fold, heap[child], heap[child + 1], rank_by)) child++;
                if (cell_ranks_before(fold, heap[child], row, rank_by)) break;
                heap[at] = heap[child];
                at = child;
            }
            heap[at] = row;
        }
    }
    return n;
}

int64_t tm_scan_accounts(const tm_fold *fold, const tm_schemas *schemas, const int64_t *firsts, int64_t start,
    int64_t end, uint64_t lowest, uint64_t *found, int64_t capacity) {
    int64_t n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->combination != PERIOD || cell->key == FREE_CELL || cell->account < lowest) continue;
        int64_t first = firsts[cell->metric];
        if (first == TIME_END || cell->start < first || cell->count == 0) continue;
        /* `last_time` is an order time, which may precede the event time. A set's cell has none. */
        bool is_recent = cell->last_time >= start - TIME_FUTURE_NS_MAX ||
                         schemas->metrics[cell->metric].aggregation == AGGREGATION_COUNT_UNIQUE;
        if (cell->start == LEVEL_START) {
            if (!is_recent && cell->lo == 0 && cell->hi == 0) continue;
        } else if (cell->start >= end ||
                   (!is_recent && !is_time_weighted(schemas->metrics[cell->metric].aggregation))) {
            continue;
        }
        if (n < capacity) found[n] = cell->account;
        n++;
    }
    return n;
}

int64_t tm_scan_periods(
    const tm_fold *fold, int64_t metric, int64_t first, int64_t end, int64_t *found, int64_t capacity) {
    int64_t key = cell_key(metric, PERIOD), n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->key != key || cell->start < first || cell->start >= end || cell->count == 0) continue;
        if (n < capacity) found[n] = row;
        n++;
    }
    return n;
}

int64_t tm_scan_days(const tm_fold *fold, const tm_dimensions *dimensions, int64_t metric, int64_t first,
    int64_t end, const tm_filter_code *choices, int64_t choice_count, int64_t *found, int64_t capacity) {
    int64_t n = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->metric != metric || cell->combination == PERIOD || cell->start < first ||
            cell->start >= end)
            continue;
        if ((cell->aux & CELL_HEAD) && (cell->aux & CELL_OVERFLOW)) {
            if (n < capacity) found[n] = -1 - row;
            n++;
        }
        if (choice_count) {
            const tm_combination *combination = combination_at(dimensions, cell->combination);
            if (!combination) return DIMENSIONS_DAMAGED;
            if (!passes_filters(combination, choices, choice_count)) continue;
        }
        if (n < capacity) found[n] = row;
        n++;
    }
    return n;
}
