/* The own months of accounts with a billing day. */
#ifndef TM_BILLINGS_H
#define TM_BILLINGS_H

#include "api/metrics.h"

/* What holds for an account at an instant. */
typedef struct {
    tm_interval month; /* before the first billing day: from the beginning of time until that day */
    bool is_own;       /* whether the account has a billing day then */
    int64_t set_ns;    /* as in `tm_billing`, and never -1 */
} own_month;

/* `billings` is NULL where no account has a billing day. */
own_month month_at(const tm_billings *billings, uint64_t account, int64_t time);

/* Return the table of the zone that an account's billing day has at an instant; NULL if it has none then. */
const int64_t *zone_at(const tm_billings *billings, uint64_t account, int64_t time);

/* Return the local day that has an instant since 1970, or its week from Monday on. */
tm_interval local_days(const int64_t *table, int64_t time, bool is_week);

/* Return the local calendar month that has an instant, or its year. */
tm_interval local_months(const int64_t *table, int64_t time, bool is_year);

/* Return the window that has an instant, of windows that follow each other from an earlier instant on:
 * `window_of` in Python. */
tm_interval anchored_window(const int64_t *table, int64_t anchor_ns, int64_t every, int64_t time);

/* Whether the fold keeps a cell for a month. */
static inline bool has_cell(own_month found) {
    return found.is_own && found.month.start >= found.set_ns;
}

#endif
