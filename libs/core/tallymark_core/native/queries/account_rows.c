/* Reads the balances of many accounts, for the list of accounts and for pace alerts (ADR 57). It changes no
 * state.
 *
 * Only Python can renew windows. If an account's window has ended, the `known` field of its row says which
 * figures are still valid. */
#include "api/queries.h"
#include "ledger/grants.h"
#include "ledger/usage_index.h"
#include "metrics/billings.h"
#include "queries/pace.h"

enum { BALANCES_MAX = 256 }; /* per account; Python itself reads an account that has more grants */

static const int64_t WINDOW_DAYS_MAX[] = {[EVERY_DAY] = 1, [EVERY_MONTH] = 31, [EVERY_YEAR] = 366};

typedef struct {
    tm_balance all[BALANCES_MAX];
    int64_t count;
    tm_estimate_request asked;
    bool has_long_window; /* whether a grant recurs monthly or yearly */
    int64_t period_every; /* the reset schedule of the longest allowance, whose window is the next field */
    tm_interval period;
    int64_t ended_every;  /* the same for the allowances whose rows are out of date */
    wide allowances_used; /* with overage, in their running windows */
    wide allowances_overage;
} balance_list;

bool tm_read_period_usage(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now,
    int64_t every, int64_t start, int64_t end, int64_t *sums) {
    int64_t first = tm_first_grant(ledger, account, feature);
    if (first < 0 || every == EVERY_YEAR || !ledger->features[feature].tracks_usage) return false;
    int64_t month_row = tm_find_month(ledger, first, now);
    const tm_month *month = month_row < 0 ? &(tm_month){0} : &ledger->months[month_row];
    wide used = 0, over = 0;
    if (!every || (every == EVERY_MONTH && month->period.start <= start && month->period.end == end)) {
        over = to_wide(month->over);
        used = to_wide(month->included) + over;
    } else {
        if (!ledger->features[feature].is_recounted) return false;
        for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row)) {
            const tm_usage *usage = &ledger->usages[row];
            if (usage->last_ns < start) continue;
            /* Only Python knows whether a load counts, or usage that may be older than the feature. */
            if (usage->source || usage->period.start < ledger->features[feature].changed_ns) return false;
            used += to_wide(usage->cost);
            over += to_wide(usage->over);
        }
    }
    sums[0] = clamp_to_int64(used);
    sums[1] = clamp_to_int64(over);
    return true;
}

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

static void add_to_period(const tm_grant *grant, int64_t every, balance_list *list) {
    if (!every) return;
    list->allowances_used += to_wide(grant->present.used) + to_wide(grant->present.beyond);
    list->allowances_overage += to_wide(grant->present.beyond);
    if (every < list->period_every ||
        (every == list->period_every && grant->window_start >= list->period.start))
        return;
    list->period_every = every;
    list->period = (tm_interval){grant->window_start, grant->window_end};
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
            .left = amount == UNLIMITED ? UNLIMITED : max_i64(amount - used, 0),
            .overage = clamp_to_int64(to_wide(grant->present.beyond)),
            .overage_max = grant_overage_max(ledger, grant),
            .starts_ns = max_i64(grant->window_start, grant->starts_ns),
            .ends_ns = min_i64(grant->window_end, grant->expires_ns),
            .expires_ns = grant->expires_ns,
            .window_days = WINDOW_DAYS_MAX[reset_schedule(ledger, grant)],
            .kind = reset_schedule(ledger, grant) || grant->every & EVERY_PLAN ? BALANCE_ALLOWANCE
                                                                               : BALANCE_CREDITS,
            /* An unused default allowance may have no row. */
            .was_used_up = used && was_previous_window_used_up(ledger, grant),
        });
    found->overage = clamp_to_int64((wide)found->overage + to_wide(grant->present.beyond));
    choose_alert_window(grant, reset_schedule(ledger, grant), found, list);
    add_to_period(grant, reset_schedule(ledger, grant), list);
    list->asked.grants_change_ns = min_i64(list->asked.grants_change_ns, terms_change_time(ledger, grant));
}

/* Return the most days that a cap's window has; 0 if it is shorter than a day. */
static int64_t cap_window_days(const tm_cap *rule) {
    if (rule->window == WINDOW_CLOCK || rule->window == WINDOW_FIRST_USE)
        return rule->length_ns < ONE_DAY_NS ? 0 : (rule->length_ns + ONE_DAY_NS - 1) / ONE_DAY_NS;
    return rule->window == WINDOW_DAY ? 1 : rule->window == WINDOW_WEEK ? 7 : WINDOW_DAYS_MAX[EVERY_MONTH];
}

/* Add the balances of an account's caps. Return false if the core doesn't know its caps. */
static bool add_caps(const tm_ledger *ledger, const tm_caps *caps, int64_t feature, tm_account_row *found,
    balance_list *list) {
    if (!caps || caps->common[feature] < 0) return true;
    int64_t now = list->asked.now_ns;
    int64_t row = tm_assigned_caps(caps, ledger, found->account, feature, now, &list->asked.caps_change_ns);
    for (; row >= 0 && caps->rules[row].shape.checksum; row++) {
        const tm_cap *rule = &caps->rules[row];
        if (rule->per.end || rule->where_key.end || rule->amount == UNLIMITED || !cap_window_days(rule))
            continue;
        int64_t count[3]; /* the usage, and the window's end and start */
        tm_read_cap(caps, ledger, row, found->account, feature, now, count);
        add_balance(found, list,
            (tm_balance){
                .kind = rule->is_of_overage ? BALANCE_BUDGET : BALANCE_CAP,
                .amount = rule->amount,
                .left = max_i64(rule->amount - count[0], 0),
                .window_days = cap_window_days(rule),
                .ends_ns = count[1] ? count[1] : now + rule->length_ns,
                .expires_ns = TIME_END,
            });
    }
    return row >= 0;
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
        list->ended_every = max_i64(list->ended_every, allowance->rule <= EVERY_YEAR ? allowance->rule : 0);
    } else {
        tm_grant unused = unused_default_allowance(ledger, feature);
        add_running_grant(ledger, &unused, found, list);
    }
}

/* Fill in the figures of the running period, by the rule of Python's `period_usage`. */
static void fill_period(
    const tm_ledger *ledger, int64_t feature, int64_t now, tm_account_row *found, const balance_list *list) {
    found->period_used = -1;
    if (found->known != KNOWN_ALL) {
        /* Any usage would have renewed the windows, but the billing month may have begun before them. */
        bool is_idle = list->ended_every == EVERY_DAY || (found->used_until_ns <= now && !found->used);
        if (found->known == KNOWN_USAGE && is_idle && !list->period_every) found->period_used = 0;
        return;
    }
    int64_t sums[2] = {0, 0};
    if (!tm_read_period_usage(ledger, found->account, feature, now, list->period_every, list->period.start,
            list->period.end, sums) &&
        found->used > list->allowances_used)
        return;
    int64_t overage = min_i64(max_i64(sums[1], clamp_to_int64(list->allowances_overage)), found->overage);
    found->period_used = max_i64(sums[0], clamp_to_int64(list->allowances_used));
    found->period_amount =
        found->amount > 0 ? clamp_to_int64((wide)found->period_used - overage + found->left) : found->amount;
}

static void fill_account_row(
    const tm_ledger *ledger, int64_t feature, int64_t now, tm_account_row *found, balance_list *list) {
    int64_t first = tm_first_grant(ledger, found->account, feature);
    list->asked = (tm_estimate_request){now, 0, found->refused_ns, found->capped_ns, TIME_END, TIME_END};
    *found = (tm_account_row){.account = found->account, .known = KNOWN_ALL};
    list->count = 0;
    list->has_long_window = false;
    list->period = (tm_interval){0};
    list->period_every = list->ended_every = 0;
    list->allowances_used = list->allowances_overage = 0;
    const tm_grant *default_grant = NULL;
    bool is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant)) {
            default_grant = grant;
            continue;
        }
        if (now < grant->starts_ns && grant->starts_ns < grant->expires_ns)
            list->asked.grants_change_ns = min_i64(list->asked.grants_change_ns, grant->starts_ns);
        if (now < grant->starts_ns && !is_recurring(grant) && to_wide(grant->present.used))
            found->known = KNOWN_NOTHING; /* it has paid debt in advance, which is overage until it starts */
        if (now >= grant->starts_ns && !is_recurring(grant) && grant->amount > 0)
            found->granted = clamp_to_int64((wide)found->granted + grant->amount);
        if (!is_in_force(grant, now)) continue;
        is_replaced |= replaces_default(grant);
        found->has_own_grants |= !(grant->every & EVERY_PLAN);
        if (now < grant_renewal_time(ledger, grant)) {
            add_running_grant(ledger, grant, found, list);
            continue;
        }
        found->known =
            min_i64(found->known, is_window_unused(ledger, first, grant, now) ? KNOWN_USAGE : KNOWN_NOTHING);
        list->ended_every = max_i64(list->ended_every, reset_schedule(ledger, grant));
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

int64_t tm_read_accounts(const tm_ledger *ledger, const tm_caps *caps, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, int64_t feature, int64_t now, tm_account_row *rows, int64_t count,
    int64_t cells_max) {
    balance_list list;
    int64_t done = 0;
    for (int64_t cells = 0; done < count && cells < cells_max; done++) {
        tm_account_row *found = &rows[done];
        fill_account_row(ledger, feature, now, found, &list);
        fill_period(ledger, feature, now, found, &list);
        if (source_count == 0) continue;
        tm_recent_costs recent;
        int64_t read = tm_read_recent_costs(
            ledger, fold, schemas, dimensions, sources, source_count, found->account, now, &recent);
        if (read < 0) return read;
        cells += read;
        bool knows_caps = add_caps(ledger, caps, feature, found, &list);
        tm_estimate estimate;
        tm_estimate_from_sums(schemas, &recent, &list.asked, list.all, list.count, &estimate);
        cells += list.count;
        found->has_pace = estimate.pace.days > 0;
        if (found->known != KNOWN_ALL || !found->has_pace) continue;
        found->has_run_out = estimate.has_run_out;
        found->runs_out_ns = knows_caps ? estimate.runs_out_ns : now;
        found->is_date_bound = estimate.is_date_bound || !knows_caps;
        found->relies_on_amounts = estimate.relies_on_amounts;
    }
    return done;
}
