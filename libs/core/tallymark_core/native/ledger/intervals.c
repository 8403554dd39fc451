/* The interval around an instant in which no grant, window or month of an account changes (ADR 35).
 *
 * `AccountGrants.interval_at` has the same rules for Python. The rows of most accounts' grants say all that
 * these rules need. Python writes an outline of any other account, once for all events of a record
 * (`outlines.py`).
 */
#include "ledger/ledger.h"
#include "metrics/billings.h"

typedef struct {
    const tm_ledger *ledger;
    uint64_t account;
    int64_t time;
    bool has_own_month; /* whether the account has a billing day at that time */
    bool is_replaced;   /* whether a grant has taken the place of the default allowance */
    tm_interval found;  /* so far */
} search;

static inline void cut_at(search *at, int64_t instant) {
    if (instant <= at->time)
        at->found.start = max_i64(at->found.start, instant);
    else
        at->found.end = min_i64(at->found.end, instant);
}

static inline void cut_to(search *at, tm_interval window) {
    cut_at(at, window.start);
    cut_at(at, window.end);
}

/* Return the window of a grant in force. The account's month and the grant's start may cut the window
 * further. */
static tm_interval window_of(const search *at, const tm_boundary_rule *term) {
    const tm_billings *billings = at->ledger->billings;
    const int64_t *zone = at->ledger->zones + term->zone;
    int64_t every = term->every % EVERY_PLAN;
    bool is_plan = term->every & EVERY_PLAN;
    if (every < EVERY_DAY || every > EVERY_YEAR || (every == EVERY_MONTH && at->has_own_month))
        return (tm_interval){0, TIME_END};
    if (every == EVERY_DAY && at->has_own_month)
        return local_days(zone_at(billings, at->account, at->time), at->time, false);
    if (is_plan && every == EVERY_YEAR) {
        const int64_t *own = zone_at(billings, at->account, term->anchor_ns);
        if (own) zone = own;
        return anchored_window(zone, local_days(zone, term->anchor_ns, false).start, every, at->time);
    }
    if (!is_plan && term->kind == BOUNDARY_GRANT)
        return anchored_window(zone, term->anchor_ns, every, at->time);
    return every == EVERY_DAY ? local_days(zone, at->time, false)
                              : local_months(zone, at->time, every == EVERY_YEAR);
}

/* `kept` are the `count` windows of the grant that don't follow from the calendar. */
static void cut_by_grant(
    search *at, const tm_boundary_rule *term, const tm_boundary_rule *kept, int64_t count) {
    if (at->time < term->period.start || at->time >= term->period.end) return;
    if (term->kind == BOUNDARY_DEFAULT && at->is_replaced) return;
    at->is_replaced |= term->kind == BOUNDARY_GRANT && takes_place_of_default(term->every);
    int64_t floor = 0;
    while (count-- > 0) {
        tm_interval window = kept[count].period;
        if (window.end <= at->time) {
            floor = max_i64(floor, window.end);
        } else if (window.start <= at->time) {
            cut_to(at, window);
            return;
        }
    }
    if (floor && !(term->every & EVERY_PLAN) && has_billing_day(at->ledger, at->account)) cut_at(at, floor);
    cut_to(at, window_of(at, term));
}

static void cut_by_terms(search *at, tm_interval range) {
    const tm_boundary_rule *terms = at->ledger->boundary_rules;
    for (int64_t i = range.start, windows = 0; i < range.end; i++) {
        if (terms[i].kind == BOUNDARY_INSTANT)
            cut_at(at, terms[i].period.start);
        else if (terms[i].kind != BOUNDARY_WINDOW)
            cut_by_grant(at, &terms[i], &terms[i - windows], windows);
        windows = terms[i].kind == BOUNDARY_WINDOW ? windows + 1 : 0;
    }
}

static void cut_by_rows(search *at, int64_t first, const tm_feature_boundaries *feature) {
    int64_t applies_ns = feature->begins_ns;
    for (int64_t row = first; row >= 0; row = next_grant(at->ledger, row)) {
        const tm_grant *grant = &at->ledger->grants[row];
        if (grant->every == EVERY_DEFAULT) continue;
        tm_boundary_rule term = {BOUNDARY_GRANT, {grant->starts_ns, grant->expires_ns}, grant->every,
            grant->starts_ns, feature->zone};
        applies_ns = min_i64(applies_ns, grant->starts_ns);
        cut_to(at, term.period);
        cut_by_grant(at, &term, NULL, 0);
    }
    cut_at(at, applies_ns);
    cut_by_terms(at, feature->terms);
}

static bool is_listed(const uint64_t *numbers, int64_t count, uint64_t number) {
    int64_t low = 0;
    for (int64_t high = count; low < high;) {
        int64_t middle = low + (high - low) / 2;
        if (numbers[middle] < number)
            low = middle + 1;
        else
            high = middle;
    }
    return low < count && numbers[low] == number;
}

/* Whether the rows of a chain's grants lack something. A plan's steps up to now are in `changed_ns`, since
 * its row is renewed. */
static bool needs_outline(const tm_ledger *ledger, int64_t first) {
    if (side_row_of(ledger, first)->history.changed_ns) return true;
    if (is_listed(ledger->irregular_accounts, ledger->irregular_account_count, ledger->grants[first].account))
        return true;
    int64_t yearly = 0; /* a plan's year may go on from an earlier grant */
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row))
        yearly += ledger->grants[row].every % EVERY_ADD_ON == EVERY_PLAN + EVERY_YEAR;
    if (yearly > 1) return true;
    if (!ledger->partial_load_count) return false;
    for (int64_t row = first_usage(ledger, first); row >= 0; row = next_usage(ledger, row))
        if (is_listed(ledger->partial_loads, ledger->partial_load_count, ledger->usages[row].source))
            return true;
    return false;
}

bool interval_of(const tm_ledger *ledger, int64_t first, int64_t time, tm_interval *found) {
    if (!ledger->counters->has_boundary_rules) return false;
    tm_chain_boundaries outline =
        first < ledger->chain_boundary_count ? ledger->chain_boundaries[first] : (tm_chain_boundaries){0};
    if (!outline.terms.end && needs_outline(ledger, first)) return false;
    const tm_grant *head = &ledger->grants[first];
    const tm_feature_boundaries *feature = &ledger->feature_boundaries[head->feature];
    own_month month = month_at(ledger->billings, head->account, time);
    search at = {ledger, head->account, time, month.is_own, false, {0, TIME_END}};
    cut_to(&at, month.month);
    if (!month.is_own) cut_to(&at, local_months(ledger->zones + feature->zone, time, false));
    cut_by_terms(&at, outline.terms);
    if (!outline.is_whole) cut_by_rows(&at, first, feature);
    *found = at.found;
    return true;
}

void forget_outline(const tm_ledger *ledger, int64_t first, int64_t source) {
    if (first < ledger->chain_boundary_count &&
        is_listed(ledger->partial_loads, ledger->partial_load_count, (uint64_t)source))
        ledger->chain_boundaries[first] = (tm_chain_boundaries){0};
}
