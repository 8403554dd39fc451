/* Detects threshold crossings at the exact event that causes them.
 *
 * If a metric has thresholds, each of its period cells owns consecutive threshold rows, one for each
 * threshold. A row holds the total at which the threshold fires next: the next multiple for a recurring
 * threshold, and NEVER_FIRES once any other threshold has fired. When the metric gains thresholds, the cell's
 * next event reallocates the rows. Totals are below 2^126, so they never reach NEVER_FIRES, which also
 * replaces a multiple that would overflow. */
#ifndef TM_THRESHOLDS_H
#define TM_THRESHOLDS_H

#include "chunks/columns.h"
#include "fold/cells.h"
#include "metrics/aggregations.h"

/* Return a cell's statistics. For a COUNT_UNIQUE metric, `lo` holds the size of the set instead of a sum. */
static inline event_stats cell_stats(const tm_cell *cell) {
    return (event_stats){
        cell->count, {cell->lo, cell->hi}, cell->min, cell->max, cell->last_value, (int64_t)cell->lo};
}

/* Allocate `count` consecutive threshold rows, from a free list if possible. Return the first row. */
static inline int64_t new_threshold_rows(const tm_fold *fold, int64_t count) {
    tm_counters *counters = fold->counters;
    int64_t first = counters->free_rows[count - 1] - 1;
    if (first >= 0) {
        counters->free_rows[count - 1] = (int64_t)fold->rows[first].lo;
    } else {
        first = counters->rows;
        counters->rows += count;
    }
    return first;
}

static inline void free_threshold_rows(const tm_fold *fold, int64_t first, int64_t count) {
    fold->rows[first].lo = (uint64_t)fold->counters->free_rows[count - 1];
    fold->counters->free_rows[count - 1] = first + 1;
}

/* Whether a total is below all thresholds of a cell, so that `check_thresholds` can be skipped. */
static inline bool is_below_thresholds(
    const tm_fold *fold, const tm_cell *cell, int64_t count, wide aggregate) {
    if (cell->thresholds != count) return false;
    const tm_total *row = &fold->rows[(int64_t)cell->threshold_row - 1];
    bool is_below = true;
    for (int64_t t = 0; t < count; t++) is_below &= aggregate < to_wide(row[t]);
    return is_below;
}

/* The fields of an alert record that come from the event, not from the cell or the threshold. */
typedef struct {
    tm_interval period;
    int64_t offset;
    int64_t append_ns;
} crossing;

/* Write an alert record for each of a metric's thresholds that a period cell's total has reached. */
void check_thresholds(const tm_fold *fold, tm_cell *cell, const tm_threshold *thresholds, int64_t count,
    wide aggregate, crossing event);

/* Convert an event of a feature's internal alerts metric to an alert record. The record's fields are reused:
 *
 * - `threshold`: the kind of alert, a PENDING_ value
 * - `value`: the used amount
 * - `first_multiple`: the alert threshold, or the time at which the grants run out
 * - `last_multiple`: the included amount in `lo`; in `hi` the amount left, or the label of a cap */
void record_feature_alert(const tm_fold *fold, const tm_cell *cell, const uint8_t *data,
    const tm_columns *columns, int64_t event, crossing at);

#endif
