/* Computes totals, rankings, balances and estimates from cells and the ledger. The code is in `queries`. */
#ifndef TM_API_QUERIES_H
#define TM_API_QUERIES_H

#include "api/caps.h"
#include "api/costs.h"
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
 * rows, or more than `capacity` if they don't fit, or -1 if a cell file is damaged. */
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
TM_LONG int64_t tm_scan_days(const tm_fold *fold, const tm_dimensions *dimensions, int64_t metric,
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
/* Return the sum of the digests of all cells, set entries, thresholds and alert records. If the dimension
 * file is damaged, return DIMENSIONS_DAMAGED as an unsigned number. */
TM_LONG uint64_t tm_digest_state(const tm_fold *fold, const tm_dimensions *dimensions, const uint64_t *uids);
/* Return the part of that sum that is of the set entries of some accounts, which are ascending. */
TM_LONG uint64_t tm_digest_set_entries_of(
    const tm_fold *fold, const uint64_t *uids, const uint64_t *accounts, int64_t count);

/* --------------------------------------------------------- estimates: pace.c, estimates.c, account_rows.c */

#define RECENT_DAYS 14
#define PACE_DAYS 7 /* a whole week, so that one weekend is included */
#define DAYS_AHEAD_MAX 3650

/* The daily cost of an account's events on the last complete days, at the feature's current rates. */
typedef struct {
    int64_t today_ns;           /* start of the current day */
    int64_t costs[RECENT_DAYS]; /* newest first, starting with yesterday */
    int64_t slot;               /* of the metric whose days these are */
    int64_t has_two_weeks;      /* whether the oldest of these days, or one of the six before it, has usage */
} tm_recent_costs;

/* The usage that an account is expected to ask for. It is spread evenly within each day. */
typedef struct {
    int64_t cost;               /* the average day has `cost` / `days` */
    int64_t days;               /* 0: too little usage to compute a pace */
    int64_t weights[PACE_DAYS]; /* by weekday, starting with today: the day's usage times `divisor` */
    int64_t divisor;
    int64_t slot; /* this and the next field are as in `tm_recent_costs` */
    int64_t today_ns;
    tm_interval range; /* from now until DAYS_AHEAD_MAX later */
} tm_pace;

/* Credits are one-time grants that no plan gives. Caps and budgets are those on the whole account whose
 * windows last a day or longer. */
enum { BALANCE_ALLOWANCE, BALANCE_CREDITS, BALANCE_CAP, BALANCE_BUDGET };

/* The running window of a grant in force, or of a cap. */
typedef struct {
    int64_t kind;   /* a BALANCE_ value */
    int64_t amount; /* the least amount of a later window; a grant's amounts may be UNLIMITED */
    int64_t left;
    int64_t window_days; /* the most days that a window has; 0: the balance doesn't reset */
    int64_t ends_ns;     /* the earlier of the expiry and the window's end */
    int64_t expires_ns;
    /* The later of the grant's start and the window's start. A cap has 0 in this and the following fields. */
    int64_t starts_ns;
    int64_t overage;
    int64_t overage_max;
    int64_t was_used_up; /* whether the previous window was exhausted */
} tm_balance;

typedef struct {
    int64_t now_ns;
    int64_t month_end_ns;     /* 0: only the run-out date is wanted */
    int64_t refused_ns;       /* when a take was last refused because too little was left, or 0 */
    int64_t capped_ns;        /* when a cap last refused a take, or 0 */
    int64_t grants_change_ns; /* when the next grant starts, or a plan's terms next change */
    int64_t caps_change_ns;   /* when the account may next get other caps */
} tm_estimate_request;

typedef struct {
    tm_pace pace;
    int64_t
        has_run_out;    /* nothing is left of the grants or of a cap, or too little for the account's takes */
    int64_t blocked_ns; /* until when takes are refused; 0: they aren't */
    int64_t runs_out_ns;       /* 0: there is no run-out date */
    int64_t is_date_bound;     /* the date, if there is one, is `runs_out_ns` or later */
    int64_t relies_on_amounts; /* whether the two fields above depend on the amounts of later windows */
    int64_t horizon_ns;        /* a date is given only before this instant */
    tm_interval search;        /* the range in which the grants may give a date */
    int64_t wanted;            /* usage at the pace until the end of the month */
    int64_t allowed;           /* the part of `wanted` that the limits allow; -1: the sums don't tell */
} tm_estimate;

/* Which fields of an account row are valid. KNOWN_USAGE means that a window has ended, and only `used` and
 * `overage` are valid. */
enum { KNOWN_NOTHING, KNOWN_USAGE, KNOWN_ALL };

/* An account's balance of a feature, from its grants in force. Caps count only for the run-out date, and
 * reservations don't count. */
typedef struct {
    uint64_t account;
    int64_t known;
    int64_t amount; /* this and the next field may be UNLIMITED */
    int64_t left;
    int64_t used; /* including overage */
    int64_t overage;
    int64_t period_used;      /* as in an entitlement; -1: only Python knows it and the next field */
    int64_t period_amount;    /* valid if `amount` is */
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
    int64_t runs_out_ns;   /* the run-out date; 0: none */
    int64_t is_date_bound; /* this and the next two fields are as in `tm_estimate` */
    int64_t relies_on_amounts;
    int64_t has_run_out;
    int64_t over_until_ns; /* end of the last month with overage; always valid */
    int64_t refused_ns;    /* this and the next field are input, as in `tm_estimate_request` */
    int64_t capped_ns;
} tm_account_row;

/* Write the usage and the overage of an account's running period to `sums` (`reads/period_usage.py`).
 * `every`, `start` and `end` describe the window of its longest allowance; an `every` of 0: it has none.
 * Return false if the ledger's rows don't tell. */
TM_QUICK bool tm_read_period_usage(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now,
    int64_t every, int64_t start, int64_t end, int64_t *sums);
/* List the accounts whose chain for a feature starts in the grant rows [*row, end), and return their number.
 * `*row` is advanced to the row at which to resume. */
TM_QUICK int64_t tm_list_accounts(const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end,
    uint64_t *accounts, int64_t capacity);
/* Fill account rows, in which the caller has set `account` and the input fields. `caps` may be NULL. Without
 * `sources`, the pace is skipped. Return the number of rows filled, which is below `count` if `cells_max`
 * cells were read; or -1 if a file is damaged. */
TM_LONG int64_t tm_read_accounts(const tm_ledger *ledger, const tm_caps *caps, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, int64_t feature, int64_t now, tm_account_row *rows, int64_t count,
    int64_t cells_max);
/* Compute an account's pace, and what follows from it and the sums of the account's balances. */
TM_DIRECT void tm_estimate_from_sums(const tm_schemas *schemas, const tm_recent_costs *recent,
    const tm_estimate_request *asked, const tm_balance *balances, int64_t count, tm_estimate *found);
/* Return the usage from now until `time`, rounded, at a pace whose cost isn't 0. */
TM_DIRECT int64_t tm_usage_at_pace(const tm_schemas *schemas, const tm_pace *pace, int64_t time);
/* Return the second in which the usage from now on exceeds `usage`, at a pace whose cost isn't 0. */
TM_DIRECT int64_t tm_time_at_pace(const tm_schemas *schemas, const tm_pace *pace, int64_t usage);
/* Compute an account's recent daily costs from cells in memory and in files. Return the number of cells read,
 * or -1 if a file is damaged. */
TM_DIRECT int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, uint64_t account, int64_t now, tm_recent_costs *found);

#endif
