/* The events of metrics that draw on a feature use their accounts' grants up.
 *
 * Without books, an event draws on the grants that are in force when it is appended. With books it draws on
 * those of its own time, and the account's month gets its cost. Windows follow the calendar, which Python
 * knows: the functions here stop, and say in the counters what they need.
 *
 * From rules 12 on, only an event of the running interval draws for good. Any other event makes a recount due
 * (ADR 35).
 */
#include "ledger/grants.h"
#include "ledger/usage_index.h"

/* ---------------------------------------------------------------- what a grant has */

static inline wide left_of(int64_t amount, const tm_window_usage *window) {
    if (amount == UNLIMITED) return ENDLESS;
    wide left = (wide)amount - to_wide(window->used);
    return left > 0 ? left : 0;
}

static inline wide endless_sum(wide sum, wide more) {
    return sum >= ENDLESS || more >= ENDLESS ? ENDLESS : sum + more;
}

static inline wide wide_amount(int64_t amount) {
    return amount == UNLIMITED ? ENDLESS : amount;
}

static void add_to_balance(const tm_ledger *ledger, feature_balance *found, const tm_grant *grant) {
    int64_t amount = amount_of(ledger, grant);
    found->is_granted = true;
    found->left = endless_sum(found->left, left_of(amount, &grant->present));
    found->over += to_wide(grant->present.beyond);
    found->overage_max = endless_sum(found->overage_max, wide_amount(overage_max_of(ledger, grant)));
    if (!recurs(grant)) return;
    found->included = endless_sum(found->included, wide_amount(amount));
    found->used += to_wide(grant->present.used) + to_wide(grant->present.beyond);
    found->period_start = max_i64(found->period_start, grant->window_start);
    if (found->period.end == 0 || grant->window_end < found->period.end)
        found->period = (tm_interval){grant->window_start, grant->window_end};
    if (grant->window_end < grant->expires_ns) found->resets = min_i64(found->resets, grant->window_end);
}

feature_balance balance_of(
    const tm_ledger *ledger, int64_t first, uint64_t account, int64_t feature, int64_t now) {
    const tm_feature *allowance = &ledger->features[feature];
    feature_balance found = {.resets = TIME_END, .turns = TIME_END};
    const tm_grant *own = NULL; /* the default allowance */
    bool is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default(grant)) {
            own = grant;
        } else if (is_in_force(grant, now)) {
            is_replaced |= replaces_default(grant);
            found.is_stale |= now >= renewal_of(ledger, grant);
            found.turns = min_i64(found.turns, min_i64(grant->expires_ns, turns_of(ledger, grant)));
            add_to_balance(ledger, &found, grant);
        } else if (now < grant->starts_ns && grant->starts_ns < grant->expires_ns) {
            found.turns = min_i64(found.turns, grant->starts_ns);
        }
    }
    if (is_replaced || allowance->amount == NOTHING) return found;
    if (own && is_running(own, allowance, now)) {
        add_to_balance(ledger, &found, own);
        return found;
    }
    tm_grant unused = unused_default(ledger, feature);
    found.is_stale |= allowance->tracks_usage && has_billing_day(ledger, account);
    add_to_balance(ledger, &found, &unused);
    return found;
}

void tm_read_balance(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *room) {
    feature_balance found =
        balance_of(ledger, tm_first_grant(ledger, account, feature), account, feature, now);
    room[0] = !found.is_granted ? NOTHING : found.left >= ENDLESS ? UNLIMITED : clamped(found.left);
    room[1] = found.is_stale ? now : found.resets;
    room[2] = clamped(found.over);
    room[3] = found.overage_max >= ENDLESS ? UNLIMITED : clamped(found.overage_max);
}

void tm_read_balances(const tm_ledger *ledger, const uint64_t *accounts, const int64_t *features,
    int64_t count, int64_t now, int64_t *rooms) {
    for (int64_t i = 0; i < count; i++)
        if (features[i] >= 0) tm_read_balance(ledger, accounts[i], features[i], now, &rooms[4 * i]);
}

/* ---------------------------------------------------------------- bringing windows up to date */

/* The grants that an event may draw on. */
typedef struct {
    int64_t first;     /* of the chain; -1: the account has no grant, and needs none */
    int64_t own;       /* the default allowance; -1 where there is none, or a grant has taken its place */
    int64_t in_force;  /* the instant at which grants have to be in force */
    bool has_tranches; /* whether plan grants are drawn on by their tranches */
} chain;

static bool needs_window(const tm_ledger *ledger, int64_t row) {
    ledger->counters->need = row;
    ledger->counters->need_ns = -1;
    return false;
}

static bool has_room(const tm_ledger *ledger, int64_t length) {
    const tm_ledger_counters *counters = ledger->counters;
    /* Each grant changes once. Some change once more: for a new row, window, month or usage row, for overage,
     * and for two reviews. */
    return counters->changes + length + 10 <= ledger->changes_capacity &&
           counters->grants < ledger->grants_capacity && !is_full(&ledger->index) &&
           counters->months < ledger->months_capacity &&
           counters->month_changes + 3 <= ledger->month_changes_capacity &&
           counters->usages < ledger->usages_capacity &&
           counters->usage_changes + 2 <= ledger->usage_changes_capacity &&
           counters->pending_events + 1 + 4 * (int64_t)FEATURE_THRESHOLDS_MAX <=
               ledger->pending_events_capacity;
}

/* Begin the feature's window in the row of a default allowance. `windows.renewed` in Python does the same. */
static void renew_default(const tm_ledger *ledger, const use *event, int64_t row) {
    const tm_feature *feature = &ledger->features[event->feature];
    tm_grant *own = &ledger->grants[row];
    tm_save_grant(ledger, event->offset, row);
    if (feature->tracks_usage) {
        tm_side_row *side_row = side_row_of(ledger, row);
        bool is_same_rule = own->terms == 0 || own->terms == feature->rule;
        bool is_next =
            is_same_rule && own->window_start < own->window_end && own->window_end == feature->window.start;
        side_row->past = is_next ? own->present : (tm_window_usage){0};
        side_row->past_ns = is_next        ? own->window_end - own->window_start
                            : is_same_rule ? feature->past_ns
                                           : 0;
        side_row->past_amount = is_next && own->terms ? own->amount : feature->amount;
        own->amount = feature->amount;
        own->terms = (uint32_t)feature->rule;
    }
    own->window_start = feature->window.start;
    own->window_end = feature->window.end;
    own->present = (tm_window_usage){0};
}

/* Find an account's grants, each in its last window that has begun. Return false if the event has to wait:
 * for room, or a window. */
static bool find_chain(const tm_ledger *ledger, const use *event, chain *found) {
    const tm_feature *feature = &ledger->features[event->feature];
    int64_t now = event->append_ns, own = -1, length = 0;
    *found = (chain){tm_first_grant(ledger, event->account, event->feature), -1,
        feature->tracks_usage ? event->time : now, false};
    bool was_replaced = false, is_replaced = false;
    for (int64_t row = found->first; row >= 0; row = next_grant(ledger, row), length++) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default(grant)) own = row;
        if (is_default(grant) || now < grant->starts_ns) continue;
        was_replaced |= replaces_default(grant) && is_in_force(grant, found->in_force);
        is_replaced |= replaces_default(grant) && is_in_force(grant, now);
        bool is_over = min_i64(now, grant->expires_ns - 1) >= renewal_of(ledger, grant);
        if (is_over && (feature->tracks_usage || is_in_force(grant, now))) return needs_window(ledger, row);
    }
    if (!has_room(ledger, length)) return false;
    bool has_default = feature->amount != NOTHING && !(was_replaced && is_replaced);
    if (own < 0 && (has_default || (feature->tracks_usage && found->first < 0))) {
        own = tm_add_default(ledger, event->account, event->feature, event->offset);
        if (found->first < 0) found->first = own;
    }
    if (!has_default) return true;
    if (!is_running(&ledger->grants[own], feature, now)) {
        if (feature->tracks_usage && has_billing_day(ledger, event->account))
            return needs_window(ledger, own);
        renew_default(ledger, event, own);
    }
    if (!was_replaced) found->own = own;
    return true;
}

/* ---------------------------------------------------------------- drawing */

/* A grant in the window that has an event's time. */
typedef struct {
    int64_t row;             /* -1: there is no such grant */
    tm_window_usage *window; /* NULL: the window isn't remembered */
    int64_t
        amount; /* with tranches, the usage at which the first tranche that has something left is used up */
    int64_t end;
    int64_t expires; /* of that tranche */
    int64_t seniority;
} source;

static inline bool applies(const tm_grant *grant, int64_t row, chain grants) {
    return is_default(grant) ? row == grants.own : is_in_force(grant, grants.in_force);
}

static source source_of(const tm_ledger *ledger, int64_t row, int64_t time) {
    tm_grant *grant = &ledger->grants[row];
    if (time >= grant->window_start) {
        int64_t end = min_i64(grant->window_end, grant->expires_ns);
        return (source){row, &grant->present, amount_of(ledger, grant), end, end, grant->starts_ns};
    }
    tm_side_row *side_row = side_row_of(ledger, row);
    int64_t end = grant->window_start;
    if (time >= end - side_row->past_ns)
        return (source){row, &side_row->past, side_row->past_amount, end, end, grant->starts_ns};
    return (source){.row = row, .amount = amount_of(ledger, grant)};
}

static inline bool is_in_tranches(const tm_ledger *ledger, int64_t row) {
    return ledger->grants[row].every & EVERY_PLAN && ledger->grants[row].window_start >= ledger->tranches_ns;
}

/* Have an event of the running interval draw by tranches, if it has several grants. Return false if some
 * lack. */
static bool find_tranches(const tm_ledger *ledger, const use *event, chain *grants) {
    int64_t count = 0;
    bool lacks_tranches = false;
    for (int64_t row = grants->first; row >= 0; row = next_grant(ledger, row)) {
        if (!applies(&ledger->grants[row], row, *grants)) continue;
        count++;
        lacks_tranches |= is_in_tranches(ledger, row) &&
                          (row >= ledger->tranche_start_count || !ledger->tranche_starts[row]);
    }
    grants->has_tranches = count > 1;
    if (!grants->has_tranches || !lacks_tranches) return true;
    ledger->counters->need = grants->first;
    ledger->counters->need_ns = event->time;
    ledger->counters->needs_tranches = 1;
    return false;
}

static void narrow_to_tranche(const tm_ledger *ledger, source *one) {
    const tm_tranche *tranche = &ledger->tranches[ledger->tranche_starts[one->row] - 1];
    while (!tranche->is_last && to_wide(one->window->used) >= tranche->until) tranche++;
    if (!tranche->is_last) one->amount = min_i64(one->amount, tranche->until);
    one->expires = tranche->expires_ns;
    one->seniority = tranche->seniority;
}

/* Compare grants by `draw_order.Rank`. */
static bool ranks_before(const tm_ledger *ledger, source one, source other) {
    if (one.end != other.end) return one.end < other.end;
    if (one.seniority != other.seniority) return one.seniority < other.seniority;
    return ledger->grants[one.row].offset < ledger->grants[other.row].offset;
}

/* Grants are drawn on in the order of `draw_order.shares_of`. */
static bool is_before(const tm_ledger *ledger, source one, source other) {
    if (other.row < 0) return true;
    return one.expires != other.expires ? one.expires < other.expires : ranks_before(ledger, one, other);
}

/* With books, overage stays with a recurring grant rather than another, and then with a soft one: so it ends
 * with the plan's window. */
static bool keeps_overage_before(const tm_ledger *ledger, source one, source other) {
    if (other.row < 0) return true;
    const tm_grant *a = &ledger->grants[one.row], *b = &ledger->grants[other.row];
    if (ledger->features[a->feature].tracks_usage) {
        if (recurs(a) != recurs(b)) return recurs(a);
        bool is_soft = overage_max_of(ledger, a) != 0;
        if (is_soft != (overage_max_of(ledger, b) != 0)) return is_soft;
    }
    return ranks_before(ledger, one, other);
}

/* Use up grants, the first one first, and return the rest of a cost. `month` gets the prepaid part, unless it
 * is NULL. */
static wide draw(const tm_ledger *ledger, const use *event, chain grants, wide cost, tm_month *month) {
    while (cost > 0) {
        source next = {.row = -1},
               keeper = {.row = -1}; /* the first grant that has something left; that of overage */
        for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
            if (!applies(&ledger->grants[row], row, grants)) continue;
            source one = source_of(ledger, row, event->time);
            if (!one.window) continue;
            if (grants.has_tranches && is_in_tranches(ledger, row)) narrow_to_tranche(ledger, &one);
            if (keeps_overage_before(ledger, one, keeper)) keeper = one;
            if (left_of(one.amount, one.window) > 0 && is_before(ledger, one, next)) next = one;
        }
        if (keeper.row < 0) break;
        tm_save_grant(ledger, event->offset, next.row < 0 ? keeper.row : next.row);
        if (next.row < 0) {
            add_to(&keeper.window->beyond, cost);
            break;
        }
        wide left = left_of(next.amount, next.window), part = cost < left ? cost : left;
        add_to(&next.window->used, part);
        cost -= part;
        if (month && !recurs(&ledger->grants[next.row])) month->prepaid = clamped(month->prepaid + part);
    }
    return cost;
}

/* Whether a late event lies in a window that isn't remembered, of a grant without a limit. */
static bool was_unlimited(const tm_ledger *ledger, const use *event, chain grants) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        if (!applies(&ledger->grants[row], row, grants)) continue;
        source one = source_of(ledger, row, event->time);
        if (!one.window && one.amount == UNLIMITED) return true;
    }
    return false;
}

/* Note an event in its month if no grant was in force for it: no window has its overage. */
static void note_if_bare(const tm_ledger *ledger, const use *event, chain grants, tm_month *month) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row))
        if (applies(&ledger->grants[row], row, grants)) return;
    if (month->bare.end == 0) month->bare.start = event->place;
    month->bare.end = event->place + 1;
}

/* A default allowance's row notes the feature's amount, which is its `past_amount` in the next window. */
static void note_amount(const tm_ledger *ledger, const use *event, int64_t own) {
    const tm_feature *feature = &ledger->features[event->feature];
    if (own < 0 || (ledger->grants[own].amount == feature->amount && ledger->grants[own].terms)) return;
    tm_save_grant(ledger, event->offset, own);
    ledger->grants[own].amount = feature->amount;
    ledger->grants[own].terms = (uint32_t)feature->rule;
}

/* Return when a grant of a chain, a window or the default allowance changed last. */
static int64_t last_change(const tm_ledger *ledger, const use *event, chain grants) {
    int64_t now = event->append_ns;
    int64_t found = max_i64(
        ledger->features[event->feature].changed_ns, side_row_of(ledger, grants.first)->history.changed_ns);
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default(grant) ? row != grants.own : now < grant->starts_ns) continue;
        found = max_i64(found, grant->expires_ns <= now ? grant->expires_ns : grant->window_start);
        found = max_i64(found, grant->starts_ns);
    }
    return found;
}

/* Whether the account has agreed to pay for overage. `account_grants.is_payable` has the same rule. */
static bool is_payable(const tm_ledger *ledger, chain grants) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        bool is_trial = (grant->every & EVERY_PLAN) && grant->terms;
        if (applies(grant, row, grants) && overage_max_of(ledger, grant) && !is_trial) return true;
    }
    return false;
}

/* Draw for an event of a feature that is recounted. Return false if the event has to wait, as for
 * `find_chain`. */
static bool draw_recounted(const tm_ledger *ledger, const use *event, chain grants) {
    int64_t since = last_change(ledger, event, grants), month_row = -1;
    if (event->source == 0 && event->time >= since) {
        month_row = month_of(ledger, event, grants.first);
        if (month_row < 0) return false;
        tm_interval month = ledger->months[month_row].period;
        since = event->append_ns < month.end ? max_i64(since, month.start) : TIME_END;
    }
    bool is_running = month_row >= 0 && event->time >= since;
    bool is_stale = side_row_of(ledger, grants.first)->history.is_stale;
    if (is_running && !is_stale && !find_tranches(ledger, event, &grants)) return false;
    int64_t row = is_running ? running_usage(ledger, event, grants.first, since)
                             : usage_of(ledger, event, grants.first);
    if (row < 0) return false;
    note_amount(ledger, event, grants.own);
    bool has_marks = ledger->features[event->feature].thresholds_hash != 0;
    if (has_marks) check_alerts(ledger, event, grants.first, true);
    if (!is_running || is_stale) {
        add_to_usage(ledger, event, row, 0);
        if (event->is_staged) return true;
        make_stale(ledger, event->offset, grants.first);
        draw(ledger, event, grants, event->cost, NULL); /* provisionally, for alerts */
        return true;
    }
    wide over = draw(ledger, event, grants, event->cost, NULL);
    add_to_usage(ledger, event, row, over);
    tm_save_month(ledger, event->offset, month_row);
    tm_month *month = &ledger->months[month_row];
    add_to(&month->included, event->cost - over);
    if (over) {
        add_to(&month->over, over);
        int64_t hard = is_payable(ledger, grants) ? 0 : (int64_t)over;
        int64_t withheld = event->time >= ledger->features[event->feature].withholds_ns ? hard : 0;
        month->hard = clamped((wide)month->hard + hard);
        if (withheld) ledger->usages[row].is_withheld = 1;
        tm_queue_overage(
            ledger, event->offset, event->account, event->feature, event->time, (int64_t)over, withheld);
    }
    if (has_marks) check_alerts(ledger, event, grants.first, false);
    return true;
}

/* Return false if the event has to wait, as for `find_chain`. */
static bool draw_event(const tm_ledger *ledger, use *event) {
    const tm_feature *feature = &ledger->features[event->feature];
    if (feature->tracks_usage) {
        event->time = min_i64(event->time, event->append_ns);
    }
    chain grants;
    if (!find_chain(ledger, event, &grants)) return false;
    if (feature->is_recounted) return draw_recounted(ledger, event, grants);
    if (!feature->tracks_usage) {
        draw(ledger, event, grants, event->cost, NULL);
        return true;
    }
    int64_t row = month_of(ledger, event, grants.first);
    if (row < 0) return false;
    note_amount(ledger, event, grants.own);
    if (feature->thresholds_hash) check_alerts(ledger, event, grants.first, true);
    tm_save_month(ledger, event->offset, row);
    tm_month *month = &ledger->months[row];
    bool is_covered = event->time < event->append_ns && was_unlimited(ledger, event, grants);
    wide over = is_covered ? 0 : draw(ledger, event, grants, event->cost, month);
    if (over) note_if_bare(ledger, event, grants, month);
    add_to(&month->included, event->cost - over);
    add_to(&month->over, over);
    if (over)
        tm_queue_overage(
            ledger, event->offset, event->account, event->feature, event->time, (int64_t)over, 0);
    if (feature->thresholds_hash) check_alerts(ledger, event, grants.first, false);
    return true;
}

bool tm_draw_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t cost, int64_t time,
    int64_t place, int64_t offset, int64_t append_ns) {
    return draw_event(ledger, &(use){offset, append_ns, time, account, feature, cost, place, 0, false, NULL});
}

bool tm_add_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t source, int64_t cost,
    int64_t time, int64_t offset, int64_t append_ns) {
    use event = {offset, append_ns, time, account, feature, cost, offset, source, false, NULL};
    chain grants;
    if (!find_chain(ledger, &event, &grants)) return false;
    int64_t row = usage_of(ledger, &event, grants.first);
    if (row < 0) return false;
    add_to_usage(ledger, &event, row, 0);
    make_stale(ledger, offset, grants.first);
    return true;
}

bool tm_find_changes(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset,
    int64_t append_ns, int64_t *instants) {
    use event = {offset, append_ns, append_ns, account, feature, 0, offset, 0, false, NULL};
    chain grants;
    if (!find_chain(ledger, &event, &grants)) return false;
    feature_balance found = balance_of(ledger, grants.first, account, feature, append_ns);
    instants[0] = last_change(ledger, &event, grants);
    instants[1] = min_i64(found.resets, found.turns);
    return true;
}

int64_t tm_last_change(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now) {
    int64_t first = tm_first_grant(ledger, account, feature);
    if (first < 0) return 0;
    int64_t found =
        max_i64(ledger->features[feature].changed_ns, side_row_of(ledger, first)->history.changed_ns);
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        int64_t instants[] = {
            grant->starts_ns, grant->expires_ns, grant->window_start, renewal_of(ledger, grant)};
        for (size_t k = 0; k < sizeof instants / sizeof *instants; k++)
            if (instants[k] <= now) found = max_i64(found, instants[k]);
    }
    return found;
}

int64_t tm_check_alerts(const tm_ledger *ledger, const uint64_t *accounts, int64_t first, int64_t last,
    int64_t feature, int64_t offset, int64_t append_ns, bool arms) {
    for (; first < last; first++) {
        use event = {offset, append_ns, append_ns, accounts[first], feature, 0, offset, 0, false, NULL};
        chain grants;
        if (tm_first_grant(ledger, event.account, feature) < 0) continue;
        if (!find_chain(ledger, &event, &grants)) break;
        check_alerts(ledger, &event, grants.first, arms);
    }
    return first;
}

/* ---------------------------------------------------------------- what events cost */

/* Compare a text of a payload with a text of the ledger, in the order of prices. */
static int compare_texts(
    const uint8_t *data, span text, const tm_ledger *ledger, int64_t start, int64_t end) {
    int64_t length = text.end - text.start;
    if (length != end - start) return length < end - start ? -1 : 1;
    return length ? memcmp(data + text.start, ledger->texts + start, (size_t)length) : 0;
}

int64_t rate_of_value(const uint8_t *data, span value, const tm_draw *rule, const tm_ledger *ledger) {
    for (int64_t low = rule->first_value_rate, high = rule->end_value_rate; low < high;) {
        int64_t middle = low + (high - low) / 2;
        const tm_value_rate *price = &ledger->value_rates[middle];
        int order = compare_texts(data, value, ledger, price->start, price->end);
        if (order == 0) return price->rate;
        if (order < 0)
            high = middle;
        else
            low = middle + 1;
    }
    return rule->rate;
}

static int64_t rate_of(const uint8_t *data, const tm_columns *columns, int64_t event, const tm_draw *rule,
    const tm_ledger *ledger) {
    if (rule->first_value_rate == rule->end_value_rate) return rule->rate;
    span set = property_set_of(data, columns, properties_of(data, columns, event));
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        if (compare_texts(data, found.key, ledger, rule->key_start, rule->key_end) == 0)
            return rate_of_value(data, found.value, rule, ledger);
        position = found.value.end;
    }
    return rule->rate;
}

bool use_of(const uint8_t *data, const tm_columns *columns, int64_t position, int64_t base_offset,
    int64_t append_ns, const int64_t *slots, const tm_ledger *ledger, use *event) {
    const tm_draw *newest = &ledger->draws[slots[metric_of(data, columns, position)]], *rule = newest;
    int64_t time = time_of(data, columns, position, append_ns);
    while (time < rule->since_ns) rule = &ledger->draws[rule->earlier];
    if (rule->feature < 0) return false;
    int64_t rate = rate_of(data, columns, position, rule, ledger);
    *event = (use){
        .offset = base_offset,
        .append_ns = append_ns,
        .time = time,
        .account = account_of(data, columns, position),
        .feature = rule->feature,
        .cost = (wide)rate * (rule->counts ? 1 : value_of(data, columns, position)),
        .place = base_offset + position,
        .source = newest->source,
        .is_staged = newest->is_staged,
    };
    return true;
}

int64_t tm_cost_of_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t append_ns, const int64_t *slots, uint64_t account, int64_t feature,
    const tm_ledger *ledger) {
    int64_t cost = 0;
    for (int64_t i = first; i < last; i++) {
        use event;
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        if (!use_of(data, columns, i, 0, append_ns, slots, ledger, &event)) continue;
        if (event.account == account && event.feature == feature && event.cost > 0)
            cost = clamped(cost + event.cost);
    }
    return cost;
}

int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, int64_t first,
    int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots, const int64_t *kept,
    const tm_ledger *ledger) {
    usage_indexes indexes = {0};
    int64_t i = first;
    for (; i < last; i++) {
        use event;
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        if (!use_of(data, columns, i, base_offset, append_ns, slots, ledger, &event)) continue;
        if (event.cost > 0 && ledger->features[event.feature].tracks_usage)
            event.cost = clamped(event.cost) - (kept ? kept[i] : 0);
        event.indexes = &indexes;
        if (event.cost > 0 && !draw_event(ledger, &event)) break;
    }
    free_indexes(&indexes);
    return min_i64(i, last);
}
