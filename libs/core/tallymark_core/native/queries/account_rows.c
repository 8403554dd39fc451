/* What many accounts have of a feature, for the list of customers and for alerts on the pace (ADR 57).
 * Nothing is changed.
 *
 * Windows follow the calendar, which Python knows. Where an account's window is over, its row says so.
 */
#include "api/queries.h"
#include "ledger/grants.h"

enum { BALANCES_MAX = 256 }; /* of an account; Python reads an account that has more */

typedef struct {
    tm_balance all[BALANCES_MAX];
    int64_t count;
    int64_t changes_ns;     /* when a grant starts, or the default allowance may return */
    int64_t plan_resets_ns; /* when the first window of a plan ends */
    bool has_long_window;   /* whether a grant recurs monthly or yearly */
} balances;

int64_t tm_list_accounts(
    const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end, uint64_t *accounts, int64_t room) {
    int64_t count = 0;
    for (; *row < min_i64(end, ledger->counters->grants) && count < room; ++*row) {
        const tm_grant *grant = &ledger->grants[*row];
        if (grant->feature == feature && tm_first_grant(ledger, grant->account, feature) == *row)
            accounts[count++] = grant->account;
    }
    return count;
}

static void add_balance(tm_account_row *found, balances *list, tm_balance one) {
    if (list->count < BALANCES_MAX)
        list->all[list->count++] = one;
    else
        found->known = KNOWN_NOTHING;
}

static bool was_used_up(const tm_ledger *ledger, const tm_grant *grant) {
    const tm_side_row *side_row = side_row_of(ledger, grant - ledger->grants);
    return side_row->past_ns && side_row->past_amount > 0 &&
           to_wide(side_row->past.used) >= side_row->past_amount;
}

static int64_t every_of(const tm_ledger *ledger, const tm_grant *grant) {
    int64_t every = is_default(grant) ? ledger->features[grant->feature].rule : grant->every % EVERY_PLAN;
    return every <= EVERY_YEAR ? every : 0;
}

/* Keep the window in which the account gets one alert. A daily allowance beside a longer one mustn't repeat
 * the alert. */
static void add_window(const tm_grant *grant, int64_t every, tm_account_row *found, balances *list) {
    bool is_long = every > EVERY_DAY;
    if (!every || (list->has_long_window && !is_long)) return;
    if (!found->window.end || is_long != list->has_long_window || grant->window_end < found->window.end)
        found->window = (tm_interval){grant->window_start, grant->window_end};
    list->has_long_window = is_long;
}

static void add_running(
    const tm_ledger *ledger, const tm_grant *grant, tm_account_row *found, balances *list) {
    int64_t amount = amount_of(ledger, grant), used = clamped(to_wide(grant->present.used));
    bool is_unlimited = amount == UNLIMITED || found->amount == UNLIMITED;
    found->amount = is_unlimited ? UNLIMITED : clamped((wide)found->amount + max_i64(amount, used));
    found->used = clamped((wide)found->used + used + to_wide(grant->present.beyond));
    add_balance(found, list,
        (tm_balance){
            .amount = amount,
            .next_amount = amount,
            .left = amount == UNLIMITED ? UNLIMITED : max_i64(amount - used, 0),
            .overage = clamped(to_wide(grant->present.beyond)),
            .overage_max = overage_max_of(ledger, grant),
            .starts_ns = max_i64(grant->window_start, grant->starts_ns),
            .ends_ns = min_i64(grant->window_end, grant->expires_ns),
            .expires_ns = grant->expires_ns,
            .every = every_of(ledger, grant),
            .kind = grant->every,
            .was_used_up =
                used && was_used_up(ledger, grant), /* an unused default allowance may have no row */
        });
    found->overage = clamped((wide)found->overage + to_wide(grant->present.beyond));
    add_window(grant, every_of(ledger, grant), found, list);
    if (replaces_default(grant)) list->changes_ns = min_i64(list->changes_ns, grant->expires_ns);
    if (grant->every & EVERY_PLAN) list->plan_resets_ns = min_i64(list->plan_resets_ns, grant->window_end);
}

/* Return whether a grant's row is out of date only by windows that no event has used. */
static bool is_unused(const tm_ledger *ledger, int64_t first, const tm_grant *grant, int64_t now) {
    if (grant->window_start < grant->window_end) return now >= grant->window_end;
    /* A plan's first window may take over what other grants have covered. */
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row))
        if (ledger->grants[row].window_start < ledger->grants[row].window_end) return false;
    return true;
}

static void add_default(const tm_ledger *ledger, const tm_grant *own, int64_t feature, int64_t now,
    tm_account_row *found, balances *list) {
    const tm_feature *allowance = &ledger->features[feature];
    if (own && is_running(own, allowance, now)) {
        add_running(ledger, own, found, list);
    } else if (allowance->tracks_usage && has_billing_day(ledger, found->account)) {
        found->known = min_i64(found->known, KNOWN_USAGE);
    } else {
        tm_grant unused = unused_default(ledger, feature);
        add_running(ledger, &unused, found, list);
    }
}

static void read_account(
    const tm_ledger *ledger, int64_t feature, int64_t now, tm_account_row *found, balances *list) {
    int64_t first = tm_first_grant(ledger, found->account, feature);
    *found = (tm_account_row){.account = found->account, .known = KNOWN_ALL, .refused_ns = found->refused_ns};
    list->count = 0;
    list->changes_ns = list->plan_resets_ns = TIME_END;
    list->has_long_window = false;
    const tm_grant *own = NULL;
    bool is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default(grant)) {
            own = grant;
            continue;
        }
        if (now < grant->starts_ns && grant->starts_ns < grant->expires_ns)
            list->changes_ns = min_i64(list->changes_ns, grant->starts_ns);
        if (now >= grant->starts_ns && !recurs(grant) && grant->amount > 0)
            found->granted = clamped((wide)found->granted + grant->amount);
        if (!is_in_force(grant, now)) continue;
        is_replaced |= replaces_default(grant);
        found->has_own_grants |= !(grant->every & EVERY_PLAN);
        if (now < renewal_of(ledger, grant))
            add_running(ledger, grant, found, list);
        else
            found->known =
                min_i64(found->known, is_unused(ledger, first, grant, now) ? KNOWN_USAGE : KNOWN_NOTHING);
    }
    if (!is_replaced && ledger->features[feature].amount != NOTHING)
        add_default(ledger, own, feature, now, found, list);
    if (first >= 0 && ledger->features[feature].is_recounted && side_row_of(ledger, first)->history.is_stale)
        found->known = KNOWN_NOTHING;
    for (int64_t row = first < 0 ? -1 : (int64_t)side_row_of(ledger, first)->alerts.month - 1; row >= 0;) {
        const tm_month *month = &ledger->months[row];
        if (to_wide(month->included) || to_wide(month->over))
            found->used_until_ns = max_i64(found->used_until_ns, month->period.end);
        if (to_wide(month->over)) found->over_until_ns = max_i64(found->over_until_ns, month->period.end);
        row = (int64_t)month->next - 1;
    }
    if (found->known != KNOWN_ALL) return;
    feature_balance all = balance_of(ledger, first, found->account, feature, now);
    found->left = all.left >= ENDLESS ? UNLIMITED : clamped(all.left);
    found->has_room = all.left > 0 || all.overage_max > all.over;
    found->recurring_amount = clamped(all.included);
    found->recurring_used = clamped(all.used);
}

int64_t tm_read_accounts(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, int64_t feature,
    int64_t now, tm_account_row *rows, int64_t count, int64_t cells_max) {
    balances list;
    int64_t done = 0;
    for (int64_t cells = 0; done < count && cells < cells_max; done++) {
        tm_account_row *found = &rows[done];
        read_account(ledger, feature, now, found, &list);
        if (source_count == 0) continue;
        tm_recent_costs recent;
        int64_t read = tm_read_recent_costs(
            ledger, fold, schemas, dimensions, sources, source_count, found->account, now, &recent);
        if (read < 0) return -1;
        cells += read;
        tm_forecast forecast;
        tm_estimate(&recent, list.all, list.count, found->refused_ns, now, 0, &forecast);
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
