/* Interface: metrics. */
#ifndef TM_API_METRICS_H
#define TM_API_METRICS_H

#include "api/common.h"

/* ---------------------------------------------------------------- metrics: calendar.h */

enum { CALENDAR_FIXED = 0, CALENDAR_LIFETIME = 1, CALENDAR_TABLE = 2 };

/* How the billing periods or the days of a metric follow each other. */
typedef struct {
    int64_t kind;  /* a CALENDAR_ value */
    int64_t first; /* FIXED: the length in ns, counted from 1970. TABLE: the place of the first boundary in
                      `bounds` */
    int64_t count; /* TABLE: the number of starts; behind the last one is its end */
    int64_t step;  /* TABLE: the average length, to guess by */
} tm_calendar;

/* Whose events a metric has. Only the leader of a partition stores those of a feature's overage and alerts.
 */
enum { ROLE_USAGE, ROLE_OVERAGE, ROLE_ALERTS };

enum {
    MONTHS_IGNORED,
    MONTHS_COUNTED, /* they have cells */
    MONTHS_BILLED   /* they are the billing periods, too: thresholds and seals go by them */
};

typedef struct {
    int64_t aggregation;
    int64_t unique_type;
    int64_t dimensions; /* how many */
    int64_t thresholds;
    int64_t grace_ns; /* -1: a period is never sealed */
    int64_t role;
    int64_t months;       /* what the own months of accounts mean for the metric: a MONTHS_ value */
    int64_t carries_over; /* whether it is an amount over time that doesn't end with each period */
    int64_t is_audit_log; /* see `tm_counters.uncounted_from` */
    tm_calendar period;
    tm_calendar day;
} tm_metric;

typedef struct {
    tm_total value;
    int64_t recurring;
    int64_t retired;
} tm_threshold;

/* The intervals that a metric was asked for last. */
typedef struct {
    tm_interval period;
    tm_interval day;
} tm_last_intervals;

/* The metrics of one partition, by slot. */
typedef struct {
    const tm_metric *metrics;
    const int64_t *bounds; /* tables of boundaries */
    tm_last_intervals *cache;
    const uint64_t *uids;
    const tm_threshold *thresholds; /* THRESHOLD_POSITIONS_MAX for each metric */
    int64_t count;
} tm_schemas;

/* Write the [start, end) of a metric's day or billing period that contains a time of 0 or more. */
TM_QUICK void tm_bounds(
    const tm_schemas *schemas, int64_t metric, int64_t time, bool is_day, int64_t *bounds);

/* ---------------------------------------------------------------- the months of accounts: billings.c */

/* How often a grant resets. */
enum {
    EVERY_DAY = 1, /* 0: the grant doesn't recur */
    EVERY_MONTH = 2,
    EVERY_YEAR = 3,
    EVERY_DEFAULT = 4, /* of a feature's default allowance */
    EVERY_ADDED = 5,   /* not recurring, and beside the default allowance; any other grant takes its place */
    EVERY_PLAN = 8,    /* added to 0 to 3: the grant follows from a subscription */
    EVERY_ADD_ON = 16  /* added to that: the grant is beside the default allowance */
};

/* A billing day, a time of day and a time zone of an account, from an instant on. */
typedef struct {
    uint64_t account;
    int64_t offset; /* of the record that has set them */
    int64_t from_ns;
    uint32_t zone; /* its place among the partition's zones */
    uint32_t day;
    int64_t set_ns;   /* as in Python's `Billing`; -1: the record is from before rules 12 */
    int64_t clock_ns; /* the time of day at which its months begin */
} tm_billing;

typedef struct {
    const tm_billing *rows;
    tm_index index;
    uint64_t seed;
    tm_interval *cache;         /* by row, the month that was asked for last */
    const int64_t *zone_starts; /* by zone, where `zones` has it */
    const int64_t *zones; /* of each zone: the number of its clock changes, their instants, and the offsets */
    int64_t upgraded_ns;  /* stands for the `set_ns` of records from before rules 12 */
} tm_billings;

/* The cell of an account's own month has the month's start with this bit. */
#define OWN_MONTH INT64_MIN

/* Write the rows of an account's billing days, in no order, as far as there is room. Return how many the
 * account has. */
TM_QUICK int64_t tm_find_billings(const tm_billings *billings, uint64_t account, int64_t *rows, int64_t room);
/* Index the billing days [row, end), as `tm_reindex_values` does. */
TM_LONG int64_t tm_index_billings(const tm_billings *billings, int64_t row, int64_t end);
TM_LONG void tm_unindex_billings(const tm_billings *billings, int64_t row, int64_t end);
/* Write the bounds of an account's own month that has an instant. Return false if the account has no billing
 * day then. */
TM_QUICK bool tm_own_month(const tm_billings *billings, uint64_t account, int64_t time, int64_t *bounds);

#endif
