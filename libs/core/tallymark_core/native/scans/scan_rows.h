/* The result rows of a scan over raw events: one row for each (bucket, account, group).
 *
 * A **group** is one code for each group-by dimension: CODE_MISSING, CODE_OTHER, or CODE_VALUES plus the
 * number of a value. A COUNT_UNIQUE metric has a second table, which maps (row, value) to the latest
 * operation. When a table is full, the scan returns a SCAN_NEEDS_ status without applying the current event.
 * The caller grows the table, and the scan resumes at the position in `tm_scan_state`. */
#ifndef TM_SCAN_ROWS_H
#define TM_SCAN_ROWS_H

#include "api/scans.h"
#include "chunks/columns.h"
#include "metrics/event_order.h"

/* These values are returned instead of a group number. */
enum { GROUP_FILTERED_OUT = -1, GROUP_UNKNOWN = -2, GROUPS_FULL = -3, VALUES_FULL = -4 };

static inline event_order scan_event_order(const tm_scan *scan) {
    return (event_order){scan->request->ordered_from, scan->request->ordered_since};
}

/* Return the index of the scan's interval that contains `time`, or -1. The intervals are sorted and disjoint,
 * and `last` is tried first. */
static inline int64_t interval_containing(const tm_scan *scan, int64_t time, int64_t last) {
    if (last < scan->interval_count && scan->starts[last] <= time && time < scan->ends[last]) return last;
    int64_t low = 0, high = scan->interval_count;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        if (scan->ends[middle] <= time)
            low = middle + 1;
        else
            high = middle;
    }
    return low < scan->interval_count && scan->starts[low] <= time ? low : -1;
}

/* Return the bucket of the account's time span that contains an event, or -1. */
static inline int64_t bucket_in_spans(const tm_scan *scan, uint64_t account, int64_t time, int64_t offset) {
    const tm_scan_span *spans = scan->spans;
    int64_t low = 0, high = scan->span_count - 1;
    if (account < spans[low].account || account > spans[high].account) return -1;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        if (spans[middle].account < account ||
            (spans[middle].account == account && spans[middle].end <= time))
            low = middle + 1;
        else
            high = middle;
    }
    const tm_scan_span *found = &spans[low];
    bool holds = found->account == account && found->start <= time && time < found->end;
    return holds && offset < found->end_offset ? found->bucket : -1;
}

/* Return the bucket of an event, or -1. `interval` caches the interval of the previous event. */
static inline int64_t find_bucket(
    const tm_scan *scan, uint64_t account, int64_t time, int64_t offset, int64_t *interval) {
    if (scan->span_count > 0) return bucket_in_spans(scan, account, time, offset);
    int64_t found = interval_containing(scan, time, *interval);
    if (found < 0) return -1;
    *interval = found;
    return scan->buckets[found];
}

/* Whether a correction has excluded the event at an offset. */
static inline bool is_excluded_by_correction(const tm_scan *scan, int64_t offset) {
    int64_t low = 0, high = scan->skipped_count;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        if (scan->skipped[middle] == offset) return true;
        if (scan->skipped[middle] < offset)
            low = middle + 1;
        else
            high = middle;
    }
    return false;
}

static inline bool is_unique_table_full(const tm_scan *scan) {
    return scan->request->aggregation == SCAN_UNIQUES &&
           4 * (scan->state->uniques + 1) > 3 * scan->unique_capacity;
}

/* Return a property set's group; GROUP_FILTERED_OUT if a filter excludes it; or GROUPS_FULL, VALUES_FULL. */
int64_t resolve_scan_group(const tm_scan *scan, const uint8_t *data, span set, int64_t offset);

/* Find or create the row of a bucket, account and group. Return NULL if the table is full. */
tm_scan_row *find_scan_row(const tm_scan *scan, int64_t bucket, int64_t account, int64_t group);

/* Return the first index from `i` on at which an array of 64-bit numbers equals `number`, or `count`. */
int64_t find_next_equal(const uint8_t *numbers, int64_t i, int64_t count, uint64_t number);

#define ROW_REDUCED (-2) /* `last_offset` of a row from which a cell was subtracted */

/* Add a number of 128 bits to a row's sum. */
static inline void add_to_sum(tm_scan_row *row, uint64_t lo, int64_t hi) {
    row->lo += lo;
    row->hi += hi + (row->lo < lo);
}

/* Whether an event is later than all events of a row. `time` is its order time. */
static inline bool is_latest_in_row(const tm_scan_row *row, int64_t time, int64_t offset, event_order order) {
    return row->last_offset < 0 || is_later_event(time, offset, row->last_time, row->last_offset, order);
}

/* Return the time that scan rows store: the order time, or the event time for a time-weighted metric. */
static inline int64_t time_for_scan_row(
    const tm_scan *scan, int64_t time, int64_t offset, int64_t append_ns) {
    if (scan->request->aggregation == SCAN_CHANGES) return time;
    return min_i64(time, order_time_limit(offset, append_ns, scan_event_order(scan)));
}

/* Add an event to a row; `time` comes from `time_for_scan_row`. */
void add_to_scan_row(const tm_scan *scan, tm_scan_row *row, int64_t value, int64_t time, int64_t offset);

/* Apply an add or remove operation to a row's set, unless the value belongs to another pass or a later
 * operation is already recorded. */
void add_or_remove_set_value(
    const tm_scan *scan, tm_scan_row *row, tm_key value, int64_t time, int64_t offset, int64_t operation);

#endif
