/* Estimates what follows from an account's pace and the sums of its present balances (ADR 57).
 *
 * This file knows neither the order of draws nor later windows. Where the answer depends on them, it gives a
 * lower bound for the run-out date, and Python draws the pace through the ledger's own rules. */
#include "queries/pace.h"

enum { BREAK_DAYS_MIN = 3 }; /* this many idle days, more than a weekend, count as being blocked */
enum { ENFORCED_DAYS = 31 }; /* for this long, a refusal shows that the account's usage comes in takes */

/* An account's balances, and their sums. */
typedef struct {
    const tm_balance *first;
    const tm_balance *end;
    const tm_estimate_request *asked;
    wide left;             /* of the grants; this and the next field may be WIDE_UNLIMITED */
    wide overage_capacity; /* overage that soft limits still allow */
    int64_t began_ns;      /* the latest start of a grant or a window; 0: nothing is in force */
    int64_t steady_ns;     /* no grant starts, changes, resets or expires before this instant */
    int64_t search_ns;     /* the end of the longest running window; TIME_END while credits are left */
    bool was_used_up;      /* whether some grant was exhausted in this window or the previous one */
    bool is_unenforced;    /* overage exceeds its maximum without a refusal: no limit stops the account */
    bool has_long_cap;     /* whether a cap or a budget has windows of several days */
} balance_sums;

static wide add_amount(wide sum, int64_t amount) {
    return amount == UNLIMITED || sum >= WIDE_UNLIMITED ? WIDE_UNLIMITED : sum + amount;
}

static balance_sums sum_balances(
    const tm_balance *balances, int64_t count, const tm_estimate_request *asked) {
    balance_sums all = {
        .first = balances, .end = balances + count, .asked = asked, .steady_ns = asked->grants_change_ns};
    wide overage = 0;
    for (const tm_balance *one = all.first; one < all.end; one++) {
        if (one->kind >= BALANCE_CAP) {
            all.has_long_cap |= one->window_days > 1;
            continue;
        }
        all.began_ns = max_i64(all.began_ns, one->starts_ns);
        all.steady_ns = min_i64(all.steady_ns, one->ends_ns);
        if (one->kind == BALANCE_ALLOWANCE) all.search_ns = max_i64(all.search_ns, one->ends_ns);
        if (one->kind == BALANCE_CREDITS && one->left) all.search_ns = TIME_END;
        all.left = add_amount(all.left, one->left);
        all.was_used_up |= one->was_used_up || one->left == 0;
        all.overage_capacity = add_amount(all.overage_capacity, one->overage_max);
        overage += one->overage;
    }
    all.is_unenforced = overage > all.overage_capacity && max_i64(asked->refused_ns, asked->capped_ns) <
                                                              asked->now_ns - ENFORCED_DAYS * ONE_DAY_NS;
    if (all.is_unenforced)
        all.overage_capacity = WIDE_UNLIMITED;
    else if (all.overage_capacity < WIDE_UNLIMITED)
        all.overage_capacity = overage < all.overage_capacity ? all.overage_capacity - overage : 0;
    return all;
}

/* Return what the grants have left plus some overage, up to INT64_MAX. */
static int64_t left_with_overage(const balance_sums *all, wide overage) {
    return clamp_to_int64((wide)clamp_to_int64(all->left) + overage);
}

/* ---------------------------------------------------------------- blocked accounts */

/* Return the range of consecutive days without usage around `day`; it is empty if `day` has usage. */
static tm_interval idle_days_around(const int64_t *costs, int64_t day) {
    if (day >= RECENT_DAYS || costs[day]) return (tm_interval){0, 0};
    tm_interval run = {day, day + 1};
    while (run.start > 0 && !costs[run.start - 1]) run.start--;
    while (run.end < RECENT_DAYS && !costs[run.end]) run.end++;
    return run;
}

/* Return until when a limit blocks the account, or 0. A limit blocks if nothing is left of it, or if a take
 * was refused and less than a day's usage is left. */
static int64_t blocked_until(const tm_recent_costs *recent, const balance_sums *all) {
    int64_t last = idle_days_around(recent->costs, 0).end, until_ns = 0;
    int64_t day_cost = last < RECENT_DAYS ? recent->costs[last] : 1;
    int64_t needed = all->asked->refused_ns >= all->began_ns ? day_cost : 1;
    if (all->began_ns && left_with_overage(all, all->overage_capacity) < needed) until_ns = all->steady_ns;
    needed = all->asked->capped_ns >= recent->today_ns - (last + 1) * ONE_DAY_NS ? day_cost : 1;
    for (const tm_balance *one = all->first; one < all->end; one++) {
        int64_t ends_ns = min_i64(one->ends_ns, all->asked->caps_change_ns);
        if (one->kind == BALANCE_CAP && one->window_days > 1 && one->left < needed)
            until_ns = max_i64(until_ns, ends_ns);
        if (one->kind == BALANCE_BUDGET && left_with_overage(all, one->left) < needed)
            until_ns = max_i64(until_ns, min_i64(ends_ns, all->steady_ns));
    }
    return until_ns;
}

/* Return the past days on which a limit blocked the account, until a reset, a top-up or a change of plan
 * unblocked it. */
static tm_interval earlier_blocked_days(const tm_recent_costs *recent, const balance_sums *all) {
    int64_t day_before = (max_i64(recent->today_ns - all->began_ns, 0) + ONE_DAY_NS - 1) / ONE_DAY_NS;
    int64_t refused_ns = max_i64(all->asked->refused_ns, all->has_long_cap ? all->asked->capped_ns : 0);
    tm_interval run = idle_days_around(recent->costs, day_before);
    bool has_resumed = run.start > 0,
         was_refused = refused_ns >= recent->today_ns - (run.end + 1) * ONE_DAY_NS;
    bool was_stopped = was_refused || (all->was_used_up && all->overage_capacity < WIDE_UNLIMITED);
    return has_resumed && was_stopped && run.end - run.start >= BREAK_DAYS_MIN ? run : (tm_interval){0, 0};
}

/* ---------------------------------------------------------------- bounds that hold in any order of draws */

/* Return when the pace has used an amount up, or `end_ns` if the amount lasts until then. */
static int64_t lasts_until(const tm_schemas *schemas, const tm_pace *pace, wide amount, int64_t end_ns) {
    if (amount >= tm_usage_at_pace(schemas, pace, end_ns)) return end_ns;
    return tm_time_at_pace(schemas, pace, (int64_t)amount);
}

/* Whether each later window of a balance covers the pace, however long it is and whenever it starts. */
static bool covers_later_windows(const tm_balance *one, const tm_pace *pace) {
    if (!one->window_days || one->expires_ns < TIME_END) return false;
    for (int64_t first = 0; first < PACE_DAYS && one->amount != UNLIMITED; first++)
        if (one->amount < usage_of_days(pace, first, one->window_days)) return false;
    return true;
}

/* Return an instant up to which the running windows cover the pace. Before `steady_ns` it is exact. */
static int64_t windows_last_until(const tm_schemas *schemas, const tm_pace *pace, const balance_sums *all) {
    int64_t until_ns = lasts_until(schemas, pace, all->left, all->steady_ns);
    wide credits = 0; /* that never expire */
    for (const tm_balance *one = all->first; one < all->end; one++)
        if (one->kind < BALANCE_CAP && one->ends_ns == TIME_END) credits = add_amount(credits, one->left);
    for (const tm_balance *one = all->first; one < all->end; one++) {
        if (one->kind >= BALANCE_CAP || one->ends_ns <= until_ns) continue;
        wide left = one->ends_ns == TIME_END ? credits : add_amount(credits, one->left);
        until_ns = max_i64(until_ns, lasts_until(schemas, pace, left, one->ends_ns));
    }
    return min_i64(until_ns, all->asked->grants_change_ns);
}

/* Return the reset from which one allowance alone covers the pace, unless grants change; TIME_END: none. */
static int64_t covered_from(const tm_pace *pace, const balance_sums *all) {
    int64_t from_ns = TIME_END;
    for (const tm_balance *one = all->first; one < all->end; one++)
        if (one->kind == BALANCE_ALLOWANCE && covers_later_windows(one, pace))
            from_ns = min_i64(from_ns, one->ends_ns);
    return from_ns;
}

/* Return an instant up to which a cap on usage refuses nothing, unless caps change. */
static int64_t cap_lasts_until(const tm_schemas *schemas, const tm_pace *pace, const tm_balance *cap) {
    int64_t until_ns = lasts_until(schemas, pace, cap->left, cap->ends_ns);
    return until_ns == cap->ends_ns && covers_later_windows(cap, pace) ? TIME_END : until_ns;
}

/* ---------------------------------------------------------------- the estimate */

/* Return the range in which grants that run out give a date. Usage is bursty, so a daily allowance that
 * covers a whole day's pace isn't expected to run out before the day ends.
 *
 * The range includes the windows of the caps that may give a date, which end at `caps_end_ns`. Otherwise a
 * cap's date could hide an earlier date of the grants. */
static tm_interval grants_search_range(
    const tm_estimate *found, const balance_sums *all, int64_t caps_end_ns) {
    int64_t end_ns = max_i64(all->left >= WIDE_UNLIMITED ? 0 : all->search_ns, caps_end_ns);
    tm_interval range = {all->asked->now_ns, min_i64(end_ns, found->horizon_ns)};
    for (const tm_balance *one = all->first; one < all->end; one++)
        if (one->kind == BALANCE_ALLOWANCE && one->window_days == 1 && one->left > 0 &&
            one->amount >= usage_of_days(&found->pace, 0, 1))
            range.start = min_i64(one->ends_ns, all->asked->grants_change_ns);
    return range;
}

static void find_run_out_date(
    const tm_schemas *schemas, const balance_sums *all, int64_t lasts_ns, tm_estimate *found) {
    const tm_estimate_request *asked = all->asked;
    /* Until `free_ns` the account gets all that it asks for. */
    int64_t free_ns = min_i64(lasts_ns, asked->caps_change_ns), date_ns = TIME_END;
    int64_t caps_bound_ns = TIME_END, caps_end_ns = 0;
    for (const tm_balance *cap = all->first; cap < all->end; cap++) {
        if (cap->kind != BALANCE_CAP) continue;
        int64_t full_ns = min_i64(cap_lasts_until(schemas, &found->pace, cap), asked->caps_change_ns);
        free_ns = min_i64(free_ns, full_ns);
        if (cap->window_days == 1 || full_ns >= min_i64(cap->ends_ns, found->horizon_ns)) continue;
        caps_bound_ns = min_i64(caps_bound_ns, full_ns);
        caps_end_ns = max_i64(caps_end_ns, cap->ends_ns);
        if (full_ns < asked->caps_change_ns) date_ns = min_i64(date_ns, full_ns);
    }
    found->search = grants_search_range(found, all, caps_end_ns);
    int64_t bound_ns = max_i64(lasts_ns, found->search.start), covered_ns = covered_from(&found->pace, all);
    if (bound_ns < found->search.end && covered_ns <= bound_ns) {
        found->relies_on_amounts = true;
        bound_ns = asked->grants_change_ns;
    }
    if (asked->grants_change_ns == TIME_END) found->search.end = min_i64(found->search.end, covered_ns);
    if (bound_ns >= found->search.end) {
        bound_ns = TIME_END;
        found->search.end = 0;
    }
    if (bound_ns < all->steady_ns) date_ns = min_i64(date_ns, bound_ns);
    bound_ns = min_i64(bound_ns, caps_bound_ns);
    if (bound_ns == TIME_END) return;
    found->runs_out_ns = max_i64(bound_ns, asked->now_ns);
    found->is_date_bound = date_ns > min_i64(bound_ns, free_ns);
}

/* Return how much of the usage until the month's end the limits allow, or -1 if the sums don't tell. */
static int64_t allowed_in_month(
    const tm_schemas *schemas, const balance_sums *all, int64_t lasts_ns, const tm_estimate *found) {
    int64_t end_ns = all->asked->month_end_ns, allowed = found->wanted;
    if (all->is_unenforced) return allowed;
    if (found->blocked_ns) return found->blocked_ns >= end_ns ? 0 : -1;
    if (covered_from(&found->pace, all) <= lasts_ns) lasts_ns = all->asked->grants_change_ns;
    if (max_i64(lasts_ns, all->steady_ns) < end_ns || all->asked->caps_change_ns < end_ns) return -1;
    if (lasts_ns < end_ns) allowed = min_i64(allowed, left_with_overage(all, all->overage_capacity));
    for (const tm_balance *one = all->first; one < all->end; one++) {
        bool is_budget = one->kind == BALANCE_BUDGET;
        if (one->kind < BALANCE_CAP) continue;
        if ((is_budget ? lasts_ns : cap_lasts_until(schemas, &found->pace, one)) >= end_ns) continue;
        if (one->ends_ns < end_ns) return -1;
        allowed = min_i64(allowed, is_budget ? left_with_overage(all, one->left) : one->left);
    }
    return allowed;
}

void tm_estimate_from_sums(const tm_schemas *schemas, const tm_recent_costs *recent,
    const tm_estimate_request *asked, const tm_balance *balances, int64_t count, tm_estimate *found) {
    balance_sums all = sum_balances(balances, count, asked);
    *found = (tm_estimate){.blocked_ns = blocked_until(recent, &all)};
    found->has_run_out = found->blocked_ns || (all.began_ns && all.left == 0);
    found->pace = compute_pace(recent,
        found->blocked_ns ? idle_days_around(recent->costs, 0) : earlier_blocked_days(recent, &all),
        asked->now_ns);
    if (!found->pace.cost) return;
    int64_t lasts_ns = windows_last_until(schemas, &found->pace, &all);
    if (!found->has_run_out && all.left > 0) {
        /* Part of a week says little about the other weekdays. */
        int64_t ahead_ns = (found->pace.days < PACE_DAYS ? PACE_DAYS : DAYS_AHEAD_MAX) * ONE_DAY_NS + 1;
        found->horizon_ns = asked->now_ns + min_i64(ahead_ns, found->pace.range.end - asked->now_ns);
        find_run_out_date(schemas, &all, lasts_ns, found);
    }
    if (!asked->month_end_ns) return;
    found->wanted = tm_usage_at_pace(schemas, &found->pace, asked->month_end_ns);
    found->allowed = allowed_in_month(schemas, &all, lasts_ns, found);
}
