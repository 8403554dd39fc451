/* Adds the cells of all accounts to the rows of a scan. */
#include "fold/cells.h"
#include "scans/scan_rows.h"

/* Return the index of the range that contains a day, or -1. The range `last` is tried first. */
static int64_t range_containing_day(const tm_day_ranges *ranges, int64_t day, int64_t last) {
    if (ranges->starts[last] <= day && day < ranges->ends[last]) return last;
    int64_t low = 0, high = ranges->count;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        if (ranges->ends[middle] <= day)
            low = middle + 1;
        else
            high = middle;
    }
    return low < ranges->count && ranges->starts[low] <= day ? low : -1;
}

static bool contains_day(const int64_t *days, int64_t count, int64_t day) {
    for (int64_t i = 0; i < count; i++)
        if (days[i] == day) return true;
    return false;
}

/* Add a cell to a scan row, or subtract it, which makes the row's minimum, maximum and last event unknown. */
static void add_cell_to_row(const tm_scan *scan, tm_scan_row *row, const tm_cell *cell, int64_t sign) {
    if (sign < 0) {
        add_to_sum(row, ~cell->lo + 1, ~cell->hi + (cell->lo == 0));
        row->count -= cell->count;
        row->last_offset = ROW_REDUCED;
        return;
    }
    bool are_changes = scan->request->aggregation == SCAN_CHANGES;
    if (are_changes) {
        add_to_moment_sum(&row->moment, cell->moment);
    } else {
        row->min = row->count == 0 ? cell->min : min_i64(row->min, cell->min);
        row->max = row->count == 0 ? cell->max : max_i64(row->max, cell->max);
    }
    if (is_latest_in_row(row, cell->last_time, cell->last_offset, scan_event_order(scan))) {
        row->last_time = cell->last_time;
        row->last_offset = cell->last_offset;
        if (!are_changes) row->last_value = cell->last_value;
    }
    add_to_sum(row, cell->lo, cell->hi);
    row->count += cell->count;
}

int64_t tm_add_days_to_rows(const tm_scan *scan, const tm_fold *fold, const tm_day_ranges *ranges,
    const int64_t *signs, int64_t metrics, const int64_t *groups, int64_t begin, int64_t *lacking) {
    bool has_accounts = scan->request->keep_accounts != 0;
    int64_t first = ranges->starts[0], end = ranges->ends[ranges->count - 1], range = 0;
    for (int64_t row = begin; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->combination == PERIOD || cell->start < first || cell->start >= end) continue;
        if ((int64_t)cell->metric >= metrics || !signs[cell->metric]) continue;
        int64_t found = range_containing_day(ranges, cell->start, range);
        if (found < 0 || contains_day(ranges->skipped, ranges->skipped_count, cell->start)) continue;
        range = found;
        if ((cell->aux & CELL_HEAD) && (cell->aux & CELL_OVERFLOW) &&
            !contains_day(lacking + 1, lacking[0], cell->start))
            lacking[++lacking[0]] = cell->start;
        int64_t group = groups[cell->combination];
        if (group < 0 || cell->count == 0) continue;
        tm_scan_row *sum =
            find_scan_row(scan, ranges->buckets[range], has_accounts ? (int64_t)cell->account : 0, group);
        if (!sum) return row;
        add_cell_to_row(scan, sum, cell, signs[cell->metric]);
    }
    return fold->counters->cells;
}

int64_t tm_add_periods_to_rows(const tm_scan *scan, const tm_fold *fold, const int64_t *signs,
    int64_t metrics, const int64_t *starts, const int64_t *buckets, int64_t count, int64_t begin) {
    bool has_accounts = scan->request->keep_accounts != 0;
    for (int64_t row = begin; row < fold->counters->cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->combination != PERIOD || (int64_t)cell->metric >= metrics || !signs[cell->metric]) continue;
        int64_t low = 0, high = count;
        while (low < high) {
            int64_t middle = (low + high) >> 1;
            if (starts[middle] < cell->start)
                low = middle + 1;
            else
                high = middle;
        }
        if (low == count || starts[low] != cell->start || cell->count == 0) continue;
        tm_scan_row *sum = find_scan_row(scan, buckets[low], has_accounts ? (int64_t)cell->account : 0, 0);
        if (!sum) return row;
        add_cell_to_row(scan, sum, cell, signs[cell->metric]);
    }
    return fold->counters->cells;
}
