/* Computes a metric's total from the statistics of its events. `tallymark_protocol.arithmetic.aggregations`
 * does the same in Python. */
#ifndef TM_AGGREGATIONS_H
#define TM_AGGREGATIONS_H

#include "api/metrics.h"

typedef __int128 wide;

static inline wide to_wide(tm_total total) {
    return (wide)((unsigned __int128)(uint64_t)total.hi << 64 | total.lo);
}

static inline tm_total to_total(wide number) {
    return (tm_total){(uint64_t)number, (int64_t)(number >> 64)};
}

enum { QUOTIENT_SCALE = 1000000 }; /* see `tallymark_protocol.arithmetic.quotients` */

static inline bool is_time_weighted(int64_t aggregation) {
    return aggregation == AGGREGATION_TIME_SUM || aggregation == AGGREGATION_TIME_AVERAGE;
}

/* Divide by a positive divisor, and round towards minus infinity. */
static inline wide floor_divide(wide dividend, wide divisor) {
    return dividend / divisor - (dividend % divisor < 0);
}

/* Return an average multiplied by QUOTIENT_SCALE, rounded half to even. */
static inline wide scaled_average(wide sum, int64_t count) {
    wide whole = floor_divide(sum, count), rest = (sum - whole * count) * QUOTIENT_SCALE;
    wide scaled = whole * QUOTIENT_SCALE + rest / count;
    return scaled + (2 * (rest % count) + (scaled & 1) > count);
}

/* The statistics from which the total of any aggregation is computed. */
typedef struct {
    int64_t count;
    tm_total sum;
    int64_t min;
    int64_t max;
    int64_t latest;
    int64_t distinct;
} event_stats;

/* Return the total that is compared with a metric's thresholds. Time-weighted totals depend on the clock, so
 * the leader computes them instead (fold/reached_totals.c). */
static inline wide total_from_stats(int64_t aggregation, event_stats of) {
    switch ((enum tm_aggregation)aggregation) { /* the cast makes the compiler warn of a missing case */
        case AGGREGATION_COUNT: return of.count;
        case AGGREGATION_SUM: return to_wide(of.sum);
        case AGGREGATION_MAX: return of.max;
        case AGGREGATION_LATEST: return of.latest;
        case AGGREGATION_COUNT_UNIQUE: return of.distinct;
        case AGGREGATION_MIN: return of.min;
        case AGGREGATION_AVERAGE: return of.count > 0 ? floor_divide(to_wide(of.sum), of.count) : 0;
        case AGGREGATION_TIME_SUM:
        case AGGREGATION_TIME_AVERAGE: return 0;
    }
    __builtin_unreachable();
}

/* Return the sort key by which accounts are ranked: the total, but with more precision for an average. */
static inline wide ranking_key(int64_t aggregation, event_stats of) {
    if (aggregation == AGGREGATION_AVERAGE && of.count > 0) return scaled_average(to_wide(of.sum), of.count);
    return total_from_stats(aggregation, of);
}

static inline void add_to_moment_sum(tm_moment_sum *sum, tm_moment_sum more) {
    unsigned __int128 low = (unsigned __int128)sum->mid << 64 | sum->lo;
    unsigned __int128 added = low + ((unsigned __int128)more.mid << 64 | more.lo);
    *sum = (tm_moment_sum){(uint64_t)added, (uint64_t)(added >> 64), sum->hi + more.hi + (added < low)};
}

static inline tm_moment_sum value_times_time(int64_t value, int64_t time) {
    wide product = (wide)value * time;
    return (tm_moment_sum){(uint64_t)product, (uint64_t)(product >> 64), (uint64_t)(product >> 127)};
}

#endif
