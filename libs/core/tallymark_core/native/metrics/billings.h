/* Billing months of accounts that have a billing day, and calendar windows in a time zone. */
#ifndef TM_BILLINGS_H
#define TM_BILLINGS_H

#include "api/metrics.h"

/* The billing month of an account at some instant. */
typedef struct {
    tm_interval month; /* before the account's first billing day: from INT64_MIN until that day */
    bool is_own;       /* whether the account has a billing day at that instant */
    int64_t set_ns;    /* as in `tm_billing`, with -1 replaced by `upgraded_ns` */
} own_month;

/* Return an account's billing month that contains `time`. `billings` is NULL if no account has a billing
 * day. */
own_month month_at(const tm_billings *billings, uint64_t account, int64_t time);

/* Return the time zone table of the billing day that an account has at `time`, or NULL if it has none
 * then. */
const int64_t *zone_at(const tm_billings *billings, uint64_t account, int64_t time);

/* Return the local day that contains `time`, or the local week, which starts on Monday. `time` isn't
 * negative. */
tm_interval local_days(const int64_t *table, int64_t time, bool is_week);

/* Return the local calendar month, or the local year, that contains `time`. */
tm_interval local_months(const int64_t *table, int64_t time, bool is_year);

/* Return the window that contains `time`, of daily, monthly or yearly windows that start at an earlier
 * anchor. Python's `window_of` does the same. */
tm_interval anchored_window(const int64_t *table, int64_t anchor_ns, int64_t every, int64_t time);

/* Whether the fold keeps cells for a billing month: only if the month started after its billing day was
 * set. */
static inline bool has_cell(own_month found) {
    return found.is_own && found.month.start >= found.set_ns;
}

#endif
