/* Interface: queries. */
#ifndef TM_API_QUERIES_H
#define TM_API_QUERIES_H

#include "api/fold.h"
#include "api/ledger.h"

/* ---------------------------------------------------------------- queries over cells: cell_queries.c,
 * state_digest.c */

/* Statistics merged from the cells of a group. */
typedef struct {
    int64_t combination; /* of one of these cells; -1: the day has overflowed, and there are no statistics */
    int64_t day;         /* if days are kept apart, or the day has overflowed */
    int64_t count;
    uint64_t lo;
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* of a metric over time */
    };
    int64_t last_time;
    int64_t last_offset;
} tm_merged;

/* Write the [start, end) of the billing period that contains a time, and the words of the account's cell
 * there from `count` on. Return false if no cell is in memory; then only the period is written. */
TM_DIRECT bool tm_running_total(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, int64_t *found);
/* Write the words of a period's cell without its name, from memory or a file. Return 1, 0 if there is no
 * cell, -1 for damage. */
TM_DIRECT int64_t tm_period_cell(
    const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, int64_t *found);
/* Write the billing period as `tm_running_total` does, then two words with the account's amount at its start,
 * the number of the changes in that amount, and then the words of the cell, or zeros. Amount and number are 0
 * unless the amount `carries_over`. Cells may lie in files; return false if one of these is damaged. */
TM_DIRECT bool tm_running_amount(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, bool carries_over, int64_t *found);
/* Merge an account's day cells of the days that begin in [first, end), from memory and files, by the
 * dimensions `by` and, if asked to, by day. With `first` LEVEL_START, merge its chain of level cells. `room`
 * is a power of two, and `groups` is scratch for twice as many numbers. Return the number of rows; more than
 * `room` if there is no room for all, -1 for damage. */
TM_LONG int64_t tm_merge_days(const tm_fold *fold, const tm_schemas *schemas, const tm_dimensions *dimensions,
    uint64_t account, int64_t metric, int64_t first, int64_t end, const tm_filter_code *choices,
    int64_t choice_count, const int64_t *by, int64_t by_count, bool per_day, int64_t *groups,
    tm_merged *merged, int64_t room);
/* Find the cells of one period with the largest numbers, as many as `heap` has room for. Return how many. */
TM_LONG int64_t tm_rank_period(
    const tm_fold *fold, int64_t metric, int64_t start, int64_t rank_by, int64_t *heap, int64_t room);
/* Find all accounts' matching day cells of the days in [first, end). Return their number, even if there is no
 * room for all. The head of an overflowed day is also listed as -1 - row. */
TM_LONG int64_t tm_scan_days(const tm_fold *fold, const tm_combination *combinations, int64_t metric,
    int64_t first, int64_t end, const tm_filter_code *choices, int64_t choice_count, int64_t *found,
    int64_t room);
/* Find the accounts whose cells may have an event or an amount other than 0 in [start, end). `firsts` has by
 * metric the start of the period that has `start`, or TIME_END to leave the metric out. Only accounts from
 * `lowest` on are found, and an account may be found several times. Return the number, even if there is no
 * room for all. */
TM_LONG int64_t tm_scan_accounts(const tm_fold *fold, const tm_schemas *schemas, const int64_t *firsts,
    int64_t start, int64_t end, uint64_t lowest, uint64_t *found, int64_t room);
/* Find all accounts' period cells of the billing periods that begin in [first, end). Return their number, as
 * above. */
TM_LONG int64_t tm_scan_periods(
    const tm_fold *fold, int64_t metric, int64_t first, int64_t end, int64_t *found, int64_t room);
/* Add up the digests of all cells, set entries, thresholds and alert records. */
TM_LONG uint64_t tm_digest_state(const tm_fold *fold, const tm_dimensions *dimensions, const uint64_t *uids);

/* ---------------------------------------------------------------- estimates: estimates.c, run_out.c,
 * account_rows.c */

#define RECENT_DAYS 14

/* A metric, a load or the voided events whose day cells count for a feature's pace. */
typedef struct {
    int64_t slot;
    int64_t draw; /* the slot of the metric, whose rates apply */
    int64_t sign; /* -1 for voided events */
} tm_cost_source;

/* What an account's events of the last complete days would cost of a feature at its present rates. */
typedef struct {
    int64_t today_ns;           /* the start of the running day */
    int64_t costs[RECENT_DAYS]; /* yesterday's comes first */
} tm_recent_costs;

/* A grant or a default allowance in its running window; a grant that will start, in its first window. */
typedef struct {
    int64_t amount; /* of the window; UNLIMITED, as the next three fields */
    int64_t left;
    int64_t next_amount;  /* of each later window */
    int64_t rollover_max; /* how much a window may leave to the next one */
    int64_t overage;
    int64_t overage_max;
    int64_t starts_ns;   /* the later of the starts of the grant and the window */
    int64_t ends_ns;     /* the earlier of their ends */
    int64_t expires_ns;  /* of the grant */
    int64_t every;       /* 0, EVERY_DAY, EVERY_MONTH or EVERY_YEAR */
    int64_t kind;        /* `every` of the grant's row */
    int64_t was_used_up; /* in the window before */
} tm_balance;

typedef struct {
    int64_t cost;        /* of the days on which the pace rests */
    int64_t days;        /* 0: there is too little to go by */
    int64_t runs_out_ns; /* 0: there is no date, or the grants have run out already */
    int64_t has_run_out; /* nothing is left, or too little for the account's takes */
    int64_t wanted;      /* at the pace, until the month's end */
    int64_t allowed;     /* of that, by the limits */
    int64_t searched_ns; /* no grant or window that begins at this instant or later changes the date */
    int64_t steps;       /* a measure of the work */
} tm_forecast;

/* What a row's run-out date rests on. Rows know neither a plan's later amounts nor grants that aren't in
 * force. */
enum { DATE_OF_ROWS, DATE_OF_STEADY_PLANS, DATE_UNKNOWN };

/* Which stats of an account its rows tell. With KNOWN_USAGE a window is over, and only `used` and `overage`
 * hold. */
enum { KNOWN_NOTHING, KNOWN_USAGE, KNOWN_ALL };

/* What an account has of a feature by its grants in force, without reservations and caps. */
typedef struct {
    uint64_t account;
    int64_t known;
    int64_t amount; /* UNLIMITED, as the next field */
    int64_t left;
    int64_t used; /* with the overage */
    int64_t overage;
    int64_t has_room;         /* whether a take may be allowed */
    int64_t recurring_amount; /* of the recurring grants, as the next two fields */
    int64_t recurring_used;
    tm_interval window;     /* that ends first, but a day only if all are days; empty: no grant recurs */
    int64_t granted;        /* by all one-time grants that have started; a top-up raises it */
    int64_t has_own_grants; /* whether a grant in force follows from no plan */
    int64_t used_until_ns;  /* the end of the last month with usage; holds whatever `known` is, as the next
                               field */
    int64_t has_pace;
    int64_t runs_out_ns; /* as in `tm_forecast` */
    int64_t date_basis;
    int64_t has_run_out;
    int64_t over_until_ns; /* as `used_until_ns`, of overage */
    int64_t refused_ns;    /* the caller gives it, as for `tm_estimate` */
} tm_account_row;

/* Write the accounts whose chains of a feature begin in the grants from `*row` up to `end`, and return their
 * number.
 * `*row` becomes the row to go on with. */
TM_QUICK int64_t tm_list_accounts(
    const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end, uint64_t *accounts, int64_t room);
/* Fill rows that have their accounts; without sources, leave out the pace. Return how many rows are filled,
 * which is fewer than `count` once `cells_max` cells were read; -1 for damage. */
TM_LONG int64_t tm_read_accounts(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, int64_t feature,
    int64_t now, tm_account_row *rows, int64_t count, int64_t cells_max);
/* Find an account's pace, and when its balances run out at that pace. `refused_ns` is the time of its last
 * take that was refused because too little was left; 0: none. `month_end_ns` may be 0. The balances are
 * changed. */
TM_DIRECT void tm_estimate(const tm_recent_costs *recent, tm_balance *balances, int64_t count,
    int64_t refused_ns, int64_t now, int64_t month_end_ns, tm_forecast *found);
/* Write an account's recent costs, from memory and files. Return the number of cells that were read, -1 for
 * damage. */
TM_DIRECT int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, uint64_t account, int64_t now, tm_recent_costs *found);

#endif
