/* The costs of day cells, and their sums (ADR 69). The code is in `queries`. */
#ifndef TM_API_COSTS_H
#define TM_API_COSTS_H

#include "api/fold.h"
#include "api/ledger.h"

/* ---------------------------------------------------------------- a day's cost: day_costs.c */

/* A metric whose day cells count for a feature. It may be the internal metric of a load or of voided events.
 */
typedef struct {
    int64_t slot;
    int64_t draw;   /* slot of the metric whose rates apply */
    int64_t sign;   /* -1 for voided events, else 1; 0: the metric doesn't count */
    int64_t hidden; /* a bit for each dimension whose undeclared values may have rates of their own */
} tm_cost_source;

/* A feature's rates at all times. The first three fields are those of `tm_ledger`. */
typedef struct {
    const tm_draw *draws;
    const tm_value_rate *value_rates;
    const uint8_t *texts;
    const tm_cost_source *sources; /* by metric slot */
    int64_t source_count;
    int64_t feature;
} tm_feature_rates;

/* The bits of `tm_cost.flags`. */
enum {
    COST_INEXACT = 1,      /* only raw events can tell the day's cost */
    COST_AFTER_CHANGE = 2, /* a rate changed in the hour before: an event timed ahead has the earlier one */
    COST_ENDS_FREE = 4,    /* `last_ns` may be the time of an event with the value 0 */
};

/* The cost of a day cell, or of one event. All cells of a metric's day have the same times and flags. */
typedef struct {
    uint64_t account;
    int64_t first_ns; /* the start of the day */
    int64_t last_ns;  /* no event drew later */
    int64_t slot;
    int64_t group; /* the cell's combination; -1 minus the slot if the metric has no dimensions */
    int64_t amount;
    int64_t flags;
} tm_cost;

/* Write the costs of one account's days of a metric that start in [first, end), from memory and from files.
 * Return their number, which exceeds `capacity` if they don't fit, or -1 if a file is damaged. */
TM_LONG int64_t tm_account_day_costs(const tm_feature_rates *rates, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, uint64_t account, int64_t slot, int64_t first,
    int64_t end, tm_cost *found, int64_t capacity);
/* Write the costs of all accounts' days that start in [first, end), from the cell `*row` on, and advance
 * `*row`. Return their number. `capacity` must hold the longest day. Files aren't read. */
TM_LONG int64_t tm_all_day_costs(const tm_feature_rates *rates, const tm_fold *fold,
    const tm_dimensions *dimensions, int64_t first, int64_t end, int64_t *row, tm_cost *found,
    int64_t capacity);

/* ---------------------------------------------------------------- spend: spend_sums.c */

/* A range of time in which an account's costs count. */
typedef struct {
    uint64_t account;
    int64_t start_ns;
    int64_t end_ns;
    tm_total sum; /* of all groups and buckets */
} tm_spend_range;

typedef struct {
    int64_t range; /* 0 unless `keeps_ranges` */
    int64_t bucket;
    int64_t group;
    tm_total sum;
} tm_spend_sum;

typedef struct {
    tm_spend_range *ranges; /* disjoint, and sorted by account and time */
    int64_t range_count;
    int32_t *recent;     /* by a hash of the account, the range that was found last; zeros at first */
    int64_t recent_size; /* a power of two */
    int64_t keeps_ranges;
    const int64_t *bounds; /* ascending; bucket k is from bound k to the next one */
    int64_t bound_count;   /* at least 1 */
    tm_spend_sum *sums;
    int32_t *index;     /* a hash table of the rows of `sums`, plus one */
    int64_t index_size; /* a power of two, above the capacity of `sums` */
} tm_spend;

/* Add costs to their ranges, and unless their group is negative, to their buckets and groups. `sums` has
 * `sum_count` rows, and room for `count` more; return its new number of rows. A cost that is in doubt, or
 * spans a bound, isn't added, and has flags afterwards. All other costs have none. */
TM_LONG int64_t tm_add_spend(const tm_spend *spend, int64_t sum_count, tm_cost *costs, int64_t count);
/* Fill an empty index. */
TM_LONG void tm_index_spend(const tm_spend *spend, int64_t sum_count);
/* Write the number of the range that has each cost's `first_ns`; -1: there is none. */
TM_LONG void tm_find_spend_ranges(const tm_spend *spend, const tm_cost *costs, int64_t count, int64_t *found);

#endif
