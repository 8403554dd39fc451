/* Simulates future usage at an account's pace, to find when its balances run out (ADR 57).
 *
 * Each step lasts until the next reset, expiry or start of a grant. The steps don't depend on the end of the
 * month, so the list of accounts, which passes no month, gets the same date as an entitlement. */
#include "metrics/billings.h"
#include "queries/run_out.h"

enum {
    STEPS_MAX = 512, /* more than a year of daily resets */
    DAYS_AHEAD_MAX = 3650,
};

static const int64_t WINDOW_DAYS_MAX[] = {[EVERY_DAY] = 1, [EVERY_MONTH] = 31, [EVERY_YEAR] = 366};

/* One step of the simulation: an interval in which no grant starts, resets or expires. */
typedef struct {
    int64_t start;
    int64_t end;
    bool is_replaced;
    wide left;             /* may be WIDE_UNLIMITED */
    wide overage_capacity; /* may be WIDE_UNLIMITED */
    int64_t windows_end;   /* the latest end of a running window */
    bool has_credits;      /* whether a one-time grant has something left */
    bool is_covered;       /* whether one allowance alone covers the pace, in this and all later windows */
} simulation_step;

bool is_default_replaced(const tm_balance *balances, int64_t count, int64_t time) {
    for (const tm_balance *one = balances; one < balances + count; one++)
        if (one->kind != EVERY_DEFAULT && kind_replaces_default(one->kind) &&
            is_balance_in_force(one, time, false))
            return true;
    return false;
}

/* Whether an amount covers the pace for the longest possible window of a recurring balance. */
static bool covers_pace_for_window(const tm_balance *one, int64_t amount, const tm_forecast *pace) {
    return amount == UNLIMITED || (wide)amount * pace->days >= (wide)pace->cost * WINDOW_DAYS_MAX[one->every];
}

/* Advance a balance to its next window. The time zone is unknown here, so a day is taken as 24 hours. */
static void start_next_window(tm_balance *one) {
    int64_t length = ONE_DAY_NS;
    if (one->next_ends_ns > one->ends_ns)
        length = one->next_ends_ns - one->ends_ns;
    else if (one->every != EVERY_DAY)
        length *= days_of_window(one->ends_ns, one->reset_day, one->every == EVERY_YEAR ? 12 : 1);
    int64_t carried = one->rollover_max == UNLIMITED ? one->left : min_i64(one->left, one->rollover_max);
    one->left = one->next_amount == UNLIMITED ? UNLIMITED
                                              : clamp_to_int64((wide)one->next_amount + max_i64(carried, 0));
    one->overage = 0;
    one->ends_ns += min_i64(length, one->expires_ns - one->ends_ns);
}

static simulation_step begin_step(
    tm_balance *balances, int64_t count, int64_t time, const tm_forecast *pace) {
    simulation_step found = {
        .start = time, .end = TIME_END, .is_replaced = is_default_replaced(balances, count, time)};
    bool is_unlimited = false, has_unlimited_overage = false, default_covers = false,
         will_be_replaced = false;
    for (tm_balance *one = balances; one < balances + count; one++) {
        if (one->starts_ns > time) {
            found.end = min_i64(found.end, one->starts_ns);
            will_be_replaced |= kind_replaces_default(one->kind);
        }
        if (!is_balance_in_force(one, time, found.is_replaced)) continue;
        bool is_new = one->ends_ns <= time;
        while (one->ends_ns <= time) start_next_window(one);
        found.end = min_i64(found.end, one->ends_ns);
        found.left += one->left;
        found.overage_capacity += (wide)one->overage_max - one->overage;
        is_unlimited |= one->left == UNLIMITED;
        has_unlimited_overage |= one->overage_max == UNLIMITED;
        if (one->every || one->kind & EVERY_PLAN)
            found.windows_end = max_i64(found.windows_end, one->ends_ns);
        else
            found.has_credits |= one->left != 0;
        bool covers =
            is_new && one->expires_ns == TIME_END && covers_pace_for_window(one, one->next_amount, pace);
        default_covers |= covers && one->kind == EVERY_DEFAULT;
        found.is_covered |= covers && one->kind != EVERY_DEFAULT;
    }
    found.is_covered |= default_covers && !will_be_replaced;
    if (is_unlimited) found.left = WIDE_UNLIMITED;
    if (has_unlimited_overage) found.overage_capacity = WIDE_UNLIMITED;
    return found;
}

/* Draw a step's usage from the balances that end first, and any rest as overage under the soft limits. */
static void draw_from_balances(
    tm_balance *balances, int64_t count, const simulation_step *during, wide usage) {
    for (int64_t done_ns = during->start; usage > 0 && done_ns < TIME_END;) {
        int64_t ends_ns = TIME_END;
        for (const tm_balance *one = balances; one < balances + count; one++)
            if (one->ends_ns > done_ns && one->left > 0) ends_ns = min_i64(ends_ns, one->ends_ns);
        for (tm_balance *one = balances; one < balances + count; one++) {
            if (one->ends_ns != ends_ns || !is_balance_in_force(one, during->start, during->is_replaced))
                continue;
            int64_t part = min_i64(one->left, clamp_to_int64(usage));
            one->left -= part;
            usage -= part;
        }
        done_ns = ends_ns;
    }
    for (tm_balance *one = balances; one < balances + count && usage > 0; one++) {
        if (one->overage_max <= one->overage || !is_balance_in_force(one, during->start, during->is_replaced))
            continue;
        int64_t part = min_i64(one->overage_max - one->overage, clamp_to_int64(usage));
        one->overage += part;
        usage -= part;
    }
}

/* Return the earliest run-out time to report. Usage is bursty, so a daily allowance that covers a whole day's
 * pace isn't expected to run out before the day ends. */
static int64_t earliest_run_out_time(
    const tm_balance *balances, int64_t count, int64_t now, const tm_forecast *pace) {
    bool is_replaced = is_default_replaced(balances, count, now);
    for (const tm_balance *one = balances; one < balances + count; one++)
        if (one->every == EVERY_DAY && one->left > 0 && is_balance_in_force(one, now, is_replaced) &&
            covers_pace_for_window(one, one->amount, pace))
            return one->ends_ns;
    return now;
}

void simulate_usage_at_pace(tm_balance *balances, int64_t count, int64_t now, int64_t month_end_ns,
    bool wants_date, tm_forecast *found) {
    int64_t earliest_ns = earliest_run_out_time(balances, count, now, found);
    int64_t origin = now - now % ONE_SECOND_NS, span_ns = found->days * ONE_DAY_NS;
    int64_t horizon = origin + min_i64(DAYS_AHEAD_MAX * ONE_DAY_NS, TIME_END - ONE_DAY_NS - origin);
    int64_t time = now, windows_end = 0;
    wide wanted = 0, refused = 0; /* usage from `origin` to `time`, and the month's refused usage */
    wide in_month =
        month_end_ns > now ? ((wide)found->cost * (month_end_ns - origin) + span_ns / 2) / span_ns : 0;
    for (bool had_credits = false; found->steps < STEPS_MAX && time < horizon; found->steps++) {
        wants_date &= time == now || had_credits || time < windows_end;
        if (!wants_date && time >= month_end_ns) break;
        simulation_step next = begin_step(balances, count, time, found);
        if (time == now || had_credits) windows_end = max_i64(windows_end, next.windows_end);
        if (wants_date) found->searched_ns = next.is_covered ? TIME_END : next.end;
        if (next.is_covered) break;
        int64_t end = min_i64(next.end, horizon);
        wide usage = (wide)found->cost * (end - origin) / span_ns - wanted;
        if (wants_date && time >= earliest_ns && next.left <= usage) {
            wide seconds = (wanted + next.left) * (span_ns / ONE_SECOND_NS) / found->cost;
            int64_t empty_ns = next.left ? max_i64(origin + (int64_t)seconds * ONE_SECOND_NS, time) : time;
            wants_date = empty_ns >= end;
            if (!wants_date) found->runs_out_ns = empty_ns;
        }
        if (time < month_end_ns && next.left < WIDE_UNLIMITED && next.overage_capacity < WIDE_UNLIMITED) {
            wide available = next.left + (next.overage_capacity > 0 ? next.overage_capacity : 0);
            wide asked = end < month_end_ns ? usage : in_month - wanted;
            if (asked > available) refused += asked - available;
        }
        if (next.left < WIDE_UNLIMITED) draw_from_balances(balances, count, &next, usage);
        had_credits = next.has_credits;
        wanted += usage;
        time = end;
    }
    found->allowed = clamp_to_int64(in_month - refused);
    found->wanted = clamp_to_int64(in_month);
}
