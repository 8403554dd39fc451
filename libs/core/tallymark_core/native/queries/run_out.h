/* Draws an account's pace from its balances, forward in time (ADR 57). */
#ifndef TM_RUN_OUT_H
#define TM_RUN_OUT_H

#include "api/queries.h"
#include "ledger/ledger.h"

#define ONE_SECOND_NS 1000000000ll
#define ONE_DAY_NS (86400 * ONE_SECOND_NS)

/* Return whether a balance is in force at an instant. `is_replaced`: a grant takes the default allowance's
 * place then. */
static inline bool is_usable(const tm_balance *one, int64_t time, bool is_replaced) {
    return one->starts_ns <= time && time < one->expires_ns && !(is_replaced && one->kind == EVERY_DEFAULT);
}

bool is_default_replaced(const tm_balance *balances, int64_t count, int64_t time);

/* Write the date and the month's usage into a forecast that has a pace. The balances are changed. */
void draw_pace(tm_balance *balances, int64_t count, int64_t now, int64_t month_end_ns, bool wants_date,
    tm_forecast *found);

#endif
