/* Simulates future usage at an account's pace. See run_out.c. */
#ifndef TM_RUN_OUT_H
#define TM_RUN_OUT_H

#include "api/queries.h"
#include "ledger/ledger.h"

#define ONE_SECOND_NS 1000000000ll
#define ONE_DAY_NS (86400 * ONE_SECOND_NS)

/* Whether a balance is in force at `time`. `is_replaced`: a grant replaces the default allowance then. */
static inline bool is_balance_in_force(const tm_balance *one, int64_t time, bool is_replaced) {
    return one->starts_ns <= time && time < one->expires_ns && !(is_replaced && one->kind == EVERY_DEFAULT);
}

bool is_default_replaced(const tm_balance *balances, int64_t count, int64_t time);

/* Given a forecast with a pace, fill in its run-out date and its usage until the end of the month. This
 * modifies the balances. */
void simulate_usage_at_pace(tm_balance *balances, int64_t count, int64_t now, int64_t month_end_ns,
    bool wants_date, tm_forecast *found);

#endif
