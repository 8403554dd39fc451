/* Accessors for the amount, the limit and the window of a grant row, which may be a default allowance. */
#ifndef TM_GRANTS_H
#define TM_GRANTS_H

#include "ledger/ledger.h"

static inline bool is_default_allowance(const tm_grant *grant) {
    return grant->every == EVERY_DEFAULT;
}

static inline bool replaces_default(const tm_grant *grant) {
    return kind_replaces_default(grant->every);
}

static inline int64_t terms_change_time(const tm_ledger *ledger, const tm_grant *grant) {
    int64_t turns = grant->every & EVERY_PLAN ? side_row_of(ledger, grant - ledger->grants)->turns_ns : 0;
    return turns ? turns : TIME_END;
}

/* Return when a grant's row must be renewed: at the end of its window, or when its plan's terms change. */
static inline int64_t grant_renewal_time(const tm_ledger *ledger, const tm_grant *grant) {
    return min_i64(grant->window_end, terms_change_time(ledger, grant));
}

static inline bool is_recurring(const tm_grant *grant) {
    return grant->window_end < TIME_END;
}

static inline int64_t grant_amount(const tm_ledger *ledger, const tm_grant *grant) {
    return is_default_allowance(grant) ? ledger->features[grant->feature].amount : grant->amount;
}

static inline int64_t grant_overage_max(const tm_ledger *ledger, const tm_grant *grant) {
    return is_default_allowance(grant) ? ledger->features[grant->feature].overage_max
                                       : side_row_of(ledger, grant - ledger->grants)->overage_max;
}

/* Whether an account's default allowance row is still in the window that contains `now`. */
static inline bool is_default_window_current(const tm_grant *grant, const tm_feature *feature, int64_t now) {
    if (grant->terms) return grant->terms == feature->rule && now < grant->window_end;
    return grant->window_start == feature->window.start && grant->window_end == feature->window.end;
}

/* Return the grant row of a default allowance that an account hasn't used yet in the current window. */
static inline tm_grant unused_default_allowance(const tm_ledger *ledger, int64_t feature) {
    tm_grant unused = {.feature = (uint32_t)feature, .every = EVERY_DEFAULT, .expires_ns = TIME_END};
    unused.window_start = ledger->features[feature].window.start;
    unused.window_end = ledger->features[feature].window.end;
    return unused;
}

#endif
