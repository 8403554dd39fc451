/* Reads the balances of many accounts, for the list of accounts and for pace alerts (ADR 57). It changes no
 * state.
 *
 * Only Python can renew windows. If an account's window has ended, the `known` field of its row says which
 * figures are still valid. */
#include "api/queries.h"
#include "ledger/grants.h"
#include "metrics/billings.h"
#include "queries/run_out.h"

enum { BALANCES_MAX = 256 }; /* per account; Python itself reads an account that has more grants */

typedef struct {
    tm_balance all[BALANCES_MAX];
    int64_t count;
    int64_t changes_ns;     /* the next time at which the balances may change in a way that rows don't show */
    int64_t plan_resets_ns; /* the earliest end of a plan grant's window */
    bool has_long_window;   /* whether a grant recurs monthly or yearly */
} balance_list;

int64_t tm_list_accounts(const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end,
    uint64_t *accounts, int64_t capacity) {
    int64_t count = 0;
    for (; *row < min_i64(end, ledger->counters->grants) && count < capacity; ++*row) {
        const tm_grant *grant = &ledger->grants[*row];
        if (grant->feature == feature && tm_first_grant(ledger, grant->account, feature) == *row)
            accounts[count++] = grant->account;
    }
    return count;
}

static void add_balance(tm_account_row *found, balance_list *list, tm_balance one) {
    if (list->count < BALANCES_MAX)
        list->all[list->count++] = one;
    else
        found->known = KNOWN_NOTHING;
}

static bool was_previous_window_used_up(const tm_ledger *ledger, const tm_grant *grant) {
    const tm_side_row *side_row = side_row_of(ledger, grant - ledger->grants);
    return side_row->past_ns && side_row->past_amount > 0 &&
           to_wide(side_row->past.used) >= side_row->past_amount;
}

static int64_t reset_schedule(const tm_ledger *ledger, const tm_grant *grant) {
    int64_t every =
        is_default_allowance(grant) ? ledger->features[grant->feature].rule : grant->every % EVERY_PLAN;
    return every <= EVERY_YEAR ? every : 0;
}

/* Choose the window within which the account gets at most one pace alert. Monthly and yearly windows are
 * preferred, so that a daily allowance doesn't repeat the alert every day. */
static void choose_alert_window(
    const tm_grant *grant, int64_t every, tm_account_row *found, balance_list *list) {
    bool is_long = every > EVERY_DAY;
    if (!every || (list->has_long_window && !is_long)) return;
    if (!found->window.end || is_long != list->has_long_window || grant->window_end < found->window.end)
        found->window = (tm_interval){grant->window_start, grant->window_end};
    list->has_long_window = is_long;
}

/* Return the day of the month on which a grant's monthly or yearly windows end. Near the turn of a month that
 * day depends on the time zone, which only Python has, so the list then holds only until the second reset.
 * A new billing day changes the length of the next window, so the list then holds only until the first. */
static int64_t assumed_reset_day(const tm_ledger *ledger, const tm_grant *grant, balance_list *list) {
    int64_t every = reset_schedule(ledger, grant), end_ns = grant->window_end;
    if (every < EVERY_MONTH || end_ns >= grant->expires_ns) return 1;
    if (has_billing_after(ledger->billings, grant->account, max_i64(grant->window_start, grant->starts_ns)))
        list->changes_ns = min_i64(list->changes_ns, end_ns);
    if (end_ns == ledger->features[grant->feature].month.end && !has_billing_day(ledger, grant->account))
        return 1;
    int64_t day = utc_day_of_month(end_ns), shortest_ns = (every == EVERY_YEAR ? 365 : 28) * ONE_DAY_NS;
    if (day == 1 || day >= 27)
        list->changes_ns = min_i64(list->changes_ns, end_ns + min_i64(shortest_ns, TIME_END - end_ns) - 1);
    return day;
}

static void add_running_grant(
    const tm_ledger *ledger, const tm_grant *grant, tm_account_row *found, balance_list *list) {
    int64_t amount = grant_amount(ledger, grant), used = clamp_to_int64(to_wide(grant->present.used));
    bool is_unlimited = amount == UNLIMITED || found->amount == UNLIMITED;
    found->amount = is_unlimited ? UNLIMITED : clamp_to_int64((wide)found->amount + max_i64(amount, used));
    found->used = clamp_to_int64((wide)found->used + used + to_wide(grant->present.beyond));
    add_balance(found, list,
        (tm_balance){
            .amount = amount,
            .next_amount = amount,
            .left = amount == UNLIMITED ? UNLIMITED : max_i64(amount - used, 0),
            .overage = clamp_to_int64(to_wide(grant->present.beyond)),
            .overage_max = grant_overage_max(ledger, grant),
            .starts_ns = max_i64(grant->window_start, grant->starts_ns),
            .ends_ns = min_i64(grant->window_end, grant->expires_ns),
            .expires_ns = grant->expires_ns,
            .every = reset_schedule(ledger, grant),
            .reset_day = assumed_reset_day(ledger, grant, list),
            .kind = grant->every,
            /* An unused default allowance may have no row. */
            .was_used_up = used && was_previous_window_used_up(ledger, grant),
        });
    found->overage = clamp_to_int64((wide)found->overage + to_wide(grant->present.beyond));
    choose_alert_window(grant, reset_schedule(ledger, grant), found, list);
    if (replaces_default(grant)) list->changes_ns = min_i64(list->changes_ns, grant->expires_ns);
    if (grant->every & EVERY_PLAN) list->plan_resets_ns = min_i64(list->plan_resets_ns, grant->window_end);
}

/* Whether the current window of an out-of-date grant row is known to have no usage. */
static bool is_window_unused(const tm_ledger *ledger, int64_t first, const tm_grant *grant, int64_t now) {
    if (grant->window_start < grant->window_end) return now >= grant->window_end;
    /* A plan's first window may inherit usage that other grants have covered. */
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row))
        if (ledger->grants[row].window_start < ledger->grants[row].window_end) return false;
    return true;
}

static void add_default_allowance(const tm_ledger *ledger, const tm_grant *default_grant, int64_t feature,
    int64_t now, tm_account_row *found, balance_list *list) {
    const tm_feature *allowance = &ledger->features[feature];
    if (default_grant && is_default_window_current(default_grant, allowance, now)) {
        add_running_grant(ledger, default_grant, found, list);
    } else if (allowance->tracks_usage && has_billing_day(ledger, found->account)) {
        found->known = min_i64(found->known, KNOWN_USAGE);
    } else {
        tm_grant unused = unused_default_allowance(ledger, feature);
        add_running_grant(ledger, &unused, found, list);
    }
}

static void fill_account_row(
    const tm_ledger *ledger, int64_t feature, int64_t now, tm_account_row *found, balance_list *list) {
    int64_t first = tm_first_grant(ledger, found->account, feature);
    *found = (tm_account_row){.account = found->account, .known = KNOWN_ALL, .refused_ns = found->refused_ns};
    list->count = 0;
    list->changes_ns = list->plan_resets_ns = TIME_END;
    list->has_long_window = false;
    const tm_grant *default_grant = NULL;
    bool is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant)) {
            default_grant = grant;
            continue;
        }
        if (now < grant->starts_ns && grant->starts_ns < grant->expires_ns)
            list->changes_ns = min_i64(list->changes_ns, grant->starts_ns);
        if (now >= grant->starts_ns && !is_recurring(grant) && grant->amount > 0)
            found->granted = clamp_to_int64((wide)found->granted + grant->amount);
        if (!is_in_force(grant, now)) continue;
        is_replaced |= replaces_default(grant);
        found->has_own_grants |= !(grant->every & EVERY_PLAN);
        if (now < grant_renewal_time(ledger, grant))
            add_running_grant(ledger, grant, found, list);
        else
            found->known = min_i64(
                found->known, is_window_unused(ledger, first, grant, now) ? KNOWN_USAGE : KNOWN_NOTHING);
    }
    if (!is_replaced && ledger->features[feature].amount != NOTHING)
        add_default_allowance(ledger, default_grant, feature, now, found, list);
    if (first >= 0 && ledger->features[feature].is_recounted && side_row_of(ledger, first)->recount.is_stale)
        found->known = KNOWN_NOTHING;
    for (int64_t row = first < 0 ? -1 : (int64_t)side_row_of(ledger, first)->alerts.month - 1; row >= 0;) {
        const tm_month *month = &ledger->months[row];
        if (to_wide(month->included) || to_wide(month->over))
            found->used_until_ns = max_i64(found->used_until_ns, month->period.end);
        if (to_wide(month->over)) found->over_until_ns = max_i64(found->over_until_ns, month->period.end);
        row = (int64_t)month->next - 1;
    }
    if (found->known != KNOWN_ALL) return;
    feature_balance all = sum_feature_balance(ledger, first, found->account, feature, now);
    found->left = all.left >= WIDE_UNLIMITED ? UNLIMITED : clamp_to_int64(all.left);
    found->allows_take = all.left > 0 || all.overage_max > all.over;
    found->recurring_amount = clamp_to_int64(all.included);
    found->recurring_used = clamp_to_int64(all.used);
}

int64_t tm_read_accounts(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, int64_t feature,
    int64_t now, tm_account_row *rows, int64_t count, int64_t cells_max) {
    balance_list list;
    int64_t done = 0;
    for (int64_t cells = 0; done < count && cells < cells_max; done++) {
        tm_account_row *found = &rows[done];
        fill_account_row(ledger, feature, now, found, &list);
        if (source_count == 0) continue;
        tm_recent_costs recent;
        int64_t read = tm_read_recent_costs(
            ledger, fold, schemas, dimensions, sources, source_count, found->account, now, &recent);
        if (read < 0) return -1;
        cells += read;
        tm_forecast forecast;
        tm_estimate_run_out(&recent, list.all, list.count, found->refused_ns, now, 0, &forecast);
        cells += forecast.steps;
        found->has_run_out = found->known == KNOWN_ALL && forecast.days > 0 && forecast.has_run_out;
        found->has_pace = forecast.days > 0;
        if (found->known != KNOWN_ALL) continue;
        found->runs_out_ns = forecast.runs_out_ns;
        if (forecast.searched_ns > list.plan_resets_ns) found->date_basis = DATE_OF_STEADY_PLANS;
        if (forecast.searched_ns > list.changes_ns) found->date_basis = DATE_UNKNOWN;
    }
    return done;
}
