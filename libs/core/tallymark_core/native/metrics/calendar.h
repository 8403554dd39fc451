/* Finds a metric's billing period or day that contains an instant.
 *
 * The last result is cached for each metric, because most events fall into the same interval as the previous
 * event. */
#ifndef TM_CALENDAR_H
#define TM_CALENDAR_H

#include "api/metrics.h"

static inline tm_interval find_interval(const tm_calendar *calendar, const int64_t *bounds, int64_t time) {
    if (calendar->kind == CALENDAR_FIXED) {
        int64_t length = calendar->first;
        int64_t start = time / length * length;
        return (tm_interval){start, start <= TIME_END - length ? start + length : TIME_END};
    }
    if (calendar->kind == CALENDAR_LIFETIME) return (tm_interval){0, TIME_END};
    const int64_t *starts = bounds + calendar->first;
    int64_t last = calendar->count - 1;
    int64_t i = max_i64(min_i64((time - starts[0]) / calendar->step, last), 0);
    while (i > 0 && starts[i] > time) i--;
    while (i < last && starts[i + 1] <= time) i++;
    return (tm_interval){starts[i], starts[i + 1]};
}

static inline tm_interval metric_period_at(const tm_schemas *schemas, int64_t metric, int64_t time) {
    tm_interval *known = &schemas->cache[metric].period;
    if (time < known->start || time >= known->end)
        *known = find_interval(&schemas->metrics[metric].period, schemas->bounds, time);
    return *known;
}

static inline tm_interval metric_day_at(const tm_schemas *schemas, int64_t metric, int64_t time) {
    tm_interval *known = &schemas->cache[metric].day;
    if (time < known->start || time >= known->end)
        *known = find_interval(&schemas->metrics[metric].day, schemas->bounds, time);
    return *known;
}

#endif
