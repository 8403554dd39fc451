/* Threshold crossings, found at the very event that causes them.
 *
 * A period cell of a metric with thresholds owns a run of rows, one for each threshold: the total at which it
 * fires next. The next total of a recurring threshold is the next multiple; of any other, once it has fired,
 * a number that no total reaches. The run is as long as the metric had thresholds when it was made; the
 * cell's next event moves it to a longer one. Aggregates are below 2^126, so none reaches NEVER_FIRES, which
 * also stands for a multiple that doesn't fit.
 */
#ifndef TM_THRESHOLDS_H
#define TM_THRESHOLDS_H

#include "chunks/columns.h"
#include "fold/cells.h"
#include "metrics/aggregations.h"

/* A set's cell has its members in place of a sum. */
static inline stats figures_of(const tm_cell *cell) {
    return (stats){
        cell->count, {cell->lo, cell->hi}, cell->min, cell->max, cell->last_value, (int64_t)cell->lo};
}

/* Return the first of `count` free rows. */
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

/* Whether an aggregate reaches no threshold, so that `check_thresholds` would change nothing. */
static inline bool is_below_thresholds(
    const tm_fold *fold, const tm_cell *cell, int64_t count, wide aggregate) {
    if (cell->thresholds != count) return false;
    const tm_total *row = &fold->rows[(int64_t)cell->threshold_row - 1];
    bool is_below = true;
    for (int64_t t = 0; t < count; t++) is_below &= aggregate < to_wide(row[t]);
    return is_below;
}

/* What the alert records of an event say besides the cell and the thresholds. */
typedef struct {
    tm_interval period;
    int64_t offset;
    int64_t append_ns;
} crossing;

/* Compare a period cell's aggregate with its metric's thresholds, and write an alert record for each one it
 * reaches. */
void check_thresholds(const tm_fold *fold, tm_cell *cell, const tm_threshold *thresholds, int64_t count,
    wide aggregate, crossing event);

/* Write the alert record that an event of a feature's alerts stands for. The record's `threshold` is the
 * posting's kind, `value` is what was used, `first_multiple` the mark, and `last_multiple` has what is
 * included in `lo` and what is left in `hi`. */
void record_feature_alert(const tm_fold *fold, const tm_cell *cell, const uint8_t *data,
    const tm_columns *columns, int64_t event, crossing at);

#endif
