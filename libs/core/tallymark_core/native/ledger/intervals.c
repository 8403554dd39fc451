/* Finds the longest interval around an instant in which none of an account's grants, windows or months
 * changes. A usage row covers such an interval (ADR 35).
 *
 * Python's `interval_at` has the same rules. For most accounts, the grant rows contain all the boundaries.
 * For the other accounts, Python supplies additional boundary rules, once for all events of a record
 * (`boundary_rules.py`). */
#include "ledger/ledger.h"
#include "metrics/billings.h"

typedef struct {
    const tm_ledger *ledger;
    uint64_t account;
    int64_t time;
    bool has_own_month; /* whether the account has a billing day at `time` */
    bool is_replaced;   /* whether a grant replaces the default allowance */
    tm_interval found;  /* the interval, narrowed by the boundaries seen so far */
} interval_search;

static inline void narrow_at_boundary(interval_search *at, int64_t instant) {
    if (instant <= at->time)
        at->found.start = max_i64(at->found.start, instant);
    else
        at->found.end = min_i64(at->found.end, instant);
}

static inline void narrow_to_window(interval_search *at, tm_interval window) {
    narrow_at_boundary(at, window.start);
    narrow_at_boundary(at, window.end);
}

/* Return a grant's window that contains the searched time. The caller also narrows the result to the
 * account's month and to the grant's lifetime. */
static tm_interval regular_window(const interval_search *at, const tm_boundary_rule *rule) {
    const tm_billings *billings = at->ledger->billings;
    const int64_t *zone = at->ledger->zones + rule->zone;
    int64_t every = rule->every % EVERY_PLAN;
    bool is_plan = rule->every & EVERY_PLAN;
    if (every < EVERY_DAY || every > EVERY_YEAR || (every == EVERY_MONTH && at->has_own_month))
        return (tm_interval){0, TIME_END};
    if (every == EVERY_DAY && at->has_own_month)
        return local_day_or_week(account_zone_at(billings, at->account, at->time), at->time, false);
    if (is_plan && every == EVERY_YEAR) {
        const int64_t *own = account_zone_at(billings, at->account, rule->anchor_ns);
        if (own) zone = own;
        return anchored_window(zone, local_day_or_week(zone, rule->anchor_ns, false).start, every, at->time);
    }
    if (!is_plan && rule->kind == BOUNDARY_GRANT)
        return anchored_window(zone, rule->anchor_ns, every, at->time);
    return every == EVERY_DAY ? local_day_or_week(zone, at->time, false)
                              : local_month_or_year(zone, at->time, every == EVERY_YEAR);
}

/* Narrow the interval to a grant's window. `irregular` lists the grant's `count` windows that don't follow
 * the calendar. */
static void narrow_by_grant(
    interval_search *at, const tm_boundary_rule *rule, const tm_boundary_rule *irregular, int64_t count) {
    if (at->time < rule->period.start || at->time >= rule->period.end) return;
    if (rule->kind == BOUNDARY_DEFAULT && at->is_replaced) return;
    at->is_replaced |= rule->kind == BOUNDARY_GRANT && kind_replaces_default(rule->every);
    int64_t floor = 0;
    while (count-- > 0) {
        tm_interval window = irregular[count].period;
        if (window.end <= at->time) {
            floor = max_i64(floor, window.end);
        } else if (window.start <= at->time) {
            narrow_to_window(at, window);
            return;
        }
    }
    if (floor && !(rule->every & EVERY_PLAN) && has_billing_day(at->ledger, at->account))
        narrow_at_boundary(at, floor);
    narrow_to_window(at, regular_window(at, rule));
}

static void narrow_by_rules(interval_search *at, tm_interval range) {
    const tm_boundary_rule *rules = at->ledger->boundary_rules;
    for (int64_t i = range.start, windows = 0; i < range.end; i++) {
        if (rules[i].kind == BOUNDARY_INSTANT)
            narrow_at_boundary(at, rules[i].period.start);
        else if (rules[i].kind != BOUNDARY_WINDOW)
            narrow_by_grant(at, &rules[i], &rules[i - windows], windows);
        windows = rules[i].kind == BOUNDARY_WINDOW ? windows + 1 : 0;
    }
}

static void narrow_by_grant_rows(interval_search *at, int64_t first, const tm_feature_boundaries *feature) {
    int64_t applies_ns = feature->begins_ns;
    for (int64_t row = first; row >= 0; row = next_grant(at->ledger, row)) {
        const tm_grant *grant = &at->ledger->grants[row];
        if (grant->every == EVERY_DEFAULT) continue;
        tm_boundary_rule rule = {BOUNDARY_GRANT, {grant->starts_ns, grant->expires_ns}, grant->every,
            grant->starts_ns, feature->zone};
        applies_ns = min_i64(applies_ns, grant->starts_ns);
        narrow_to_window(at, rule.period);
        narrow_by_grant(at, &rule, NULL, 0);
    }
    narrow_at_boundary(at, applies_ns);
    narrow_by_rules(at, feature->rules);
}

/* Whether a chain has boundaries that its grant rows don't show. Past changes of a plan's terms set
 * `changed_ns` when the row is renewed. */
static bool needs_boundary_rules(const tm_ledger *ledger, int64_t first) {
    if (side_row_of(ledger, first)->recount.changed_ns) return true;
    if (sorted_array_contains(
            ledger->irregular_accounts, ledger->irregular_account_count, ledger->grants[first].account))
        return true;
    int64_t yearly = 0; /* a yearly plan grant may continue the year of an earlier grant */
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row))
        yearly += ledger->grants[row].every % EVERY_ADD_ON == EVERY_PLAN + EVERY_YEAR;
    if (yearly > 1) return true;
    if (!ledger->partial_load_count) return false;
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row))
        if (sorted_array_contains(
                ledger->partial_loads, ledger->partial_load_count, ledger->usages[row].source))
            return true;
    return false;
}

bool find_usage_interval(const tm_ledger *ledger, int64_t first, int64_t time, tm_interval *found) {
    if (!ledger->counters->has_boundary_rules) return false;
    tm_chain_boundaries boundaries =
        first < ledger->chain_boundary_count ? ledger->chain_boundaries[first] : (tm_chain_boundaries){0};
    if (!boundaries.rules.end && needs_boundary_rules(ledger, first)) return false;
    const tm_grant *head = &ledger->grants[first];
    const tm_feature_boundaries *feature = &ledger->feature_boundaries[head->feature];
    own_month month = account_month_at(ledger->billings, head->account, time);
    interval_search at = {ledger, head->account, time, month.is_own, false, {0, TIME_END}};
    narrow_to_window(&at, month.month);
    tm_interval calendar = local_month_or_year(ledger->zones + feature->zone, time, false);
    if (!month.is_own || calendar.start > ledger->histories_ns) narrow_at_boundary(&at, calendar.start);
    if (!month.is_own || calendar.end > ledger->histories_ns) narrow_at_boundary(&at, calendar.end);
    narrow_by_rules(&at, boundaries.rules);
    if (!boundaries.is_whole) narrow_by_grant_rows(&at, first, feature);
    *found = at.found;
    return true;
}

void forget_boundary_rules(const tm_ledger *ledger, int64_t first, int64_t source) {
    if (first < ledger->chain_boundary_count &&
        sorted_array_contains(ledger->partial_loads, ledger->partial_load_count, (uint64_t)source))
        ledger->chain_boundaries[first] = (tm_chain_boundaries){0};
}
