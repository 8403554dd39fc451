/* Computes totals, rankings, balances and estimates from cells and the ledger. The code is in `queries`. */
#ifndef TM_API_QUERIES_H
#define TM_API_QUERIES_H

#include "api/fold.h"
#include "api/ledger.h"

/* ---------------------------------------------------------------- cells: cell_queries.c, state_digest.c */

/* One result row of a group-by query: the merged statistics of its cells. */
typedef struct {
    int64_t combination; /* of any one merged cell; -1: the row only reports that a day has overflowed */
    int64_t day;         /* start of the day, if the query is by day or the day has overflowed */
    int64_t count;
    uint64_t lo;
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* for a time-weighted metric */
    };
    int64_t last_time;
    int64_t last_offset;
} tm_merged;

/* Write the [start, end) of the billing period that contains `time`, followed by the fields of the account's
 * period cell, starting at `tm_cell.count`. If the cell isn't in memory, write only the period and return
 * false. */
TM_DIRECT bool tm_running_total(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, int64_t *found);
/* Copy a period cell's fields, starting at `tm_cell.count`, from memory or a file to `found`. Return 1, or 0
 * if there is no such cell, or -1 if a file is damaged. */
TM_DIRECT int64_t tm_period_cell(
    const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, int64_t *found);
/* Read a time-weighted metric's running period, from memory or files. Return false if a file is damaged.
 * `found` gets:
 *
 * - the [start, end) of the billing period that contains `time`
 * - the account's level at the period's start, in two words; 0 unless `carries_over`
 * - the number of changes that are summed in that level
 * - the fields of the period's cell, starting at `tm_cell.count`; or zeros */
TM_DIRECT bool tm_read_time_weighted_period(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, bool carries_over, int64_t *found);
/* Merge an account's day cells for the days that start in [first, end), from memory and files. Group them by
 * the dimensions `by`, and by day if `per_day` is set. If `first` is LEVEL_START, merge the account's chain
 * of level cells instead.
 *
 * `capacity` is a power of two, and `groups` is scratch with twice that many entries. Return the number of
 * rows, or more than `capacity` if they don't fit, or -1 if a file is damaged. */
TM_LONG int64_t tm_merge_days(const tm_fold *fold, const tm_schemas *schemas, const tm_dimensions *dimensions,
    uint64_t account, int64_t metric, int64_t first, int64_t end, const tm_filter_code *choices,
    int64_t choice_count, const int64_t *by, int64_t by_count, bool per_day, int64_t *groups,
    tm_merged *merged, int64_t capacity);
/* Write to `heap` the rows of the `capacity` cells of one period that have the largest totals. Return how
 * many were written. */
TM_LONG int64_t tm_rank_period_cells(
    const tm_fold *fold, int64_t metric, int64_t start, int64_t rank_by, int64_t *heap, int64_t capacity);
/* Write the rows of all accounts' day cells in [first, end) that pass the filters. The head of an overflowed
 * day is also listed, as -1 - row. Return the total number, even if it exceeds `capacity`. */
TM_LONG int64_t tm_scan_days(const tm_fold *fold, const tm_combination *combinations, int64_t metric,
    int64_t first, int64_t end, const tm_filter_code *choices, int64_t choice_count, int64_t *found,
    int64_t capacity);
/* List the accounts from `lowest` on that may have an event or a non-zero level in [start, end). An account
 * may be listed several times. `firsts` has, by metric slot, the start of the period that contains `start`,
 * or TIME_END to skip the metric. Return the total number, even if it exceeds `capacity`. */
TM_LONG int64_t tm_scan_accounts(const tm_fold *fold, const tm_schemas *schemas, const int64_t *firsts,
    int64_t start, int64_t end, uint64_t lowest, uint64_t *found, int64_t capacity);
/* Write the rows of all accounts' cells for the billing periods that start in [first, end). Return the total
 * number, even if it exceeds `capacity`. */
TM_LONG int64_t tm_scan_periods(
    const tm_fold *fold, int64_t metric, int64_t first, int64_t end, int64_t *found, int64_t capacity);
/* Return the sum of the digests of all cells, set entries, thresholds and alert records. */
TM_LONG uint64_t tm_digest_state(const tm_fold *fold, const tm_dimensions *dimensions, const uint64_t *uids);

/* ------------------------------------------------------ estimates: estimates.c, run_out.c, account_rows.c */

#define RECENT_DAYS 14

/* A metric whose day cells count towards a feature's pace. It may be the internal metric of a load or of
 * voided events. */
typedef struct {
    int64_t slot;
    int64_t draw; /* slot of the metric whose rates apply */
    int64_t sign; /* -1 for voided events, else 1 */
} tm_cost_source;

/* The daily cost of an account's events on the last complete days, at the feature's current rates. */
typedef struct {
    int64_t today_ns;           /* start of the current day */
    int64_t costs[RECENT_DAYS]; /* newest first, starting with yesterday */
} tm_recent_costs;

/* The balance of a grant or default allowance in its running window, or in a future grant's first window. */
typedef struct {
    int64_t amount; /* the window's amount; this and the next three fields may be UNLIMITED */
    int64_t left;
    int64_t next_amount;  /* the amount of each later window */
    int64_t rollover_max; /* the most that a window can carry into the next */
    int64_t overage;
    int64_t overage_max;
    int64_t starts_ns;    /* the later of the grant's start and the window's start */
    int64_t ends_ns;      /* the earlier of the grant's expiry and the window's end */
    int64_t next_ends_ns; /* the end of the next window; 0 if it has the usual length */
    int64_t expires_ns;   /* the grant's expiry */
    int64_t every;        /* 0, EVERY_DAY, EVERY_MONTH or EVERY_YEAR */
    int64_t reset_day;    /* the local day of the month, 1 to 31, on which monthly or yearly windows end */
    int64_t kind;         /* the `every` field of the grant's row, with its flags */
    int64_t was_used_up;  /* whether the previous window was exhausted */
} tm_balance;

typedef struct {
    int64_t cost;        /* the pace is `cost` / `days` */
    int64_t days;        /* 0: too little usage to compute a pace */
    int64_t runs_out_ns; /* 0: no run-out date is found, or the grants have already run out */
    int64_t has_run_out; /* nothing is left, or too little for the account's takes */
    int64_t wanted;      /* usage at the pace until the end of the month */
    int64_t allowed;     /* the part of `wanted` that the limits allow */
    int64_t searched_ns; /* grants and windows that start at or after this instant don't affect the date */
    int64_t steps;       /* simulation steps, as a measure of the work done */
} tm_forecast;

/* How reliable an account row's run-out date is: exact, exact only if the plans' later amounts don't change,
 * or unknown. Grant rows don't show a plan's later amounts, grants that aren't in force yet, or time zones.
 */
enum { DATE_OF_ROWS, DATE_OF_STEADY_PLANS, DATE_UNKNOWN };

/* Which fields of an account row are valid. KNOWN_USAGE means that a window has ended, and only `used` and
 * `overage` are valid. */
enum { KNOWN_NOTHING, KNOWN_USAGE, KNOWN_ALL };

/* An account's balance of a feature, from its grants in force. Reservations and caps aren't considered. */
typedef struct {
    uint64_t account;
    int64_t known;
    int64_t amount; /* this and the next field may be UNLIMITED */
    int64_t left;
    int64_t used; /* including overage */
    int64_t overage;
    int64_t allows_take;      /* whether the grants and soft limits may allow a take */
    int64_t recurring_amount; /* this and the next two fields cover only recurring grants */
    int64_t recurring_used;
    /* The window that ends first, ignoring daily ones if there are others; empty: no grant recurs. */
    tm_interval window;
    int64_t granted;        /* sum of all one-time grants that have started; a top-up raises it */
    int64_t has_own_grants; /* whether a grant in force doesn't come from a plan */
    /* End of the last month with usage; this and the next field are valid whatever `known` is. */
    int64_t used_until_ns;
    int64_t has_pace;
    int64_t runs_out_ns; /* when the grants run out at the pace; 0: no date, or they have run out */
    int64_t date_basis;
    int64_t has_run_out;
    int64_t over_until_ns; /* end of the last month with overage; always valid */
    int64_t refused_ns;    /* input: when a take was last refused because too little was left, or 0 */
} tm_account_row;

/* List the accounts whose chain for a feature starts in the grant rows [*row, end), and return their number.
 * `*row` is advanced to the row at which to resume. */
TM_QUICK int64_t tm_list_accounts(const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end,
    uint64_t *accounts, int64_t capacity);
/* Fill account rows, in which the caller has set `account` and `refused_ns`. Without `sources`, the pace is
 * skipped. Return the number of rows filled, which is below `count` if `cells_max` cells were read; or -1 if
 * a file is damaged. */
TM_LONG int64_t tm_read_accounts(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, int64_t feature,
    int64_t now, tm_account_row *rows, int64_t count, int64_t cells_max);
/* Compute an account's pace, and when its balances will run out at that pace. `refused_ns` is the time of the
 * account's last take that was refused because too little was left, or 0. `month_end_ns` may be 0. This
 * modifies the balances. */
TM_DIRECT void tm_estimate_run_out(const tm_recent_costs *recent, tm_balance *balances, int64_t count,
    int64_t refused_ns, int64_t now, int64_t month_end_ns, tm_forecast *found);
/* Compute an account's recent daily costs from cells in memory and in files. Return the number of cells read,
 * or -1 if a file is damaged. */
TM_DIRECT int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, uint64_t account, int64_t now, tm_recent_costs *found);

#endif
