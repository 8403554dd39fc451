/* Draws the cost of events from their accounts' grants.
 *
 * If a feature doesn't track usage, an event draws on the grants in force at its append time. If it does, the
 * event draws on the grants in force at its event time, and its cost is added to the account's month. Most
 * windows need calendar rules that only Python has. When the core needs such a window, it returns to Python
 * with a request in `counters->need`.
 *
 * From rules version 12 on, a draw is final only for an event in the **running interval**: the time since the
 * account's grants, windows or billing month last changed. Any other event triggers a recount (ADR 35).
 *
 * Python has some of these rules too. `test_core_rules.py` checks that both give the same results. */
#include "ledger/grants.h"
#include "ledger/usage_index.h"

/* ---------------------------------------------------------------- balances */

static inline wide amount_left_in_window(int64_t amount, const tm_window_usage *window) {
    if (amount == UNLIMITED) return WIDE_UNLIMITED;
    wide left = (wide)amount - to_wide(window->used);
    return left > 0 ? left : 0;
}

static inline wide saturating_sum(wide sum, wide more) {
    return sum >= WIDE_UNLIMITED || more >= WIDE_UNLIMITED ? WIDE_UNLIMITED : sum + more;
}

static inline wide wide_amount(int64_t amount) {
    return amount == UNLIMITED ? WIDE_UNLIMITED : amount;
}

static void add_to_balance(const tm_ledger *ledger, feature_balance *found, const tm_grant *grant) {
    int64_t amount = grant_amount(ledger, grant);
    found->is_granted = true;
    found->left = saturating_sum(found->left, amount_left_in_window(amount, &grant->present));
    found->over += to_wide(grant->present.beyond);
    found->overage_max = saturating_sum(found->overage_max, wide_amount(grant_overage_max(ledger, grant)));
    if (!is_recurring(grant)) return;
    found->included = saturating_sum(found->included, wide_amount(amount));
    found->used += to_wide(grant->present.used) + to_wide(grant->present.beyond);
    found->period_start = max_i64(found->period_start, grant->window_start);
    if (found->period.end == 0 || grant->window_end < found->period.end)
        found->period = (tm_interval){grant->window_start, grant->window_end};
    if (grant->window_end < grant->expires_ns) found->resets = min_i64(found->resets, grant->window_end);
}

feature_balance sum_feature_balance(
    const tm_ledger *ledger, int64_t first, uint64_t account, int64_t feature, int64_t now) {
    const tm_feature *allowance = &ledger->features[feature];
    feature_balance found = {.resets = TIME_END, .next_change = TIME_END};
    const tm_grant *default_grant = NULL;
    bool is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant)) {
            default_grant = grant;
        } else if (is_in_force(grant, now)) {
            is_replaced |= replaces_default(grant);
            found.is_stale |= now >= grant_renewal_time(ledger, grant);
            found.next_change =
                min_i64(found.next_change, min_i64(grant->expires_ns, terms_change_time(ledger, grant)));
            add_to_balance(ledger, &found, grant);
        } else if (now < grant->starts_ns && grant->starts_ns < grant->expires_ns) {
            found.next_change = min_i64(found.next_change, grant->starts_ns);
        }
    }
    if (is_replaced || allowance->amount == NOTHING) return found;
    if (default_grant && is_default_window_current(default_grant, allowance, now)) {
        add_to_balance(ledger, &found, default_grant);
        return found;
    }
    tm_grant unused = unused_default_allowance(ledger, feature);
    found.is_stale |= allowance->tracks_usage && has_billing_day(ledger, account);
    add_to_balance(ledger, &found, &unused);
    return found;
}

void tm_read_balance(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *balance) {
    feature_balance found =
        sum_feature_balance(ledger, tm_first_grant(ledger, account, feature), account, feature, now);
    balance[0] = !found.is_granted              ? NOTHING
                 : found.left >= WIDE_UNLIMITED ? UNLIMITED
                                                : clamp_to_int64(found.left);
    balance[1] = found.is_stale ? now : found.resets;
    balance[2] = clamp_to_int64(found.over);
    balance[3] = found.overage_max >= WIDE_UNLIMITED ? UNLIMITED : clamp_to_int64(found.overage_max);
}

void tm_read_balances(const tm_ledger *ledger, const uint64_t *accounts, const int64_t *features,
    int64_t count, int64_t now, int64_t *balances) {
    for (int64_t i = 0; i < count; i++)
        if (features[i] >= 0) tm_read_balance(ledger, accounts[i], features[i], now, &balances[4 * i]);
}

/* ---------------------------------------------------------------- renewing windows */

/* The grants that an event may draw on. */
typedef struct {
    int64_t first;       /* first grant of the account's chain; -1: the account has no grant and needs none */
    int64_t default_row; /* row of the default allowance; -1 if there is none, or a grant replaces it */
    int64_t in_force;    /* only the grants in force at this instant apply */
    bool has_tranches;   /* whether plan grants are drawn tranche by tranche */
} drawable_grants;

static bool request_window_renewal(const tm_ledger *ledger, int64_t row) {
    ledger->counters->need = row;
    ledger->counters->need_ns = -1;
    return false;
}

/* Ask Python to save a chain's alert state if a plan grant has ended since the last alert check, because the
 * end may be a scheduled pause. Return whether Python has to act. */
static bool request_saved_alert_state(const tm_ledger *ledger, int64_t first, int64_t now) {
    int64_t due_ns = first < 0 ? 0 : side_row_of(ledger, first)->alerts.due_ns;
    if (!due_ns || now < due_ns || !ledger->has_v14_alerts) return false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (!(grant->every & EVERY_PLAN) || grant->expires_ns < due_ns || now < grant->expires_ns) continue;
        ledger->counters->need = first;
        ledger->counters->need_ns = -2;
        return true;
    }
    return false;
}

static bool has_space_for_draw(const tm_ledger *ledger, int64_t length) {
    const tm_ledger_counters *counters = ledger->counters;
    /* Reserve one undo entry for each grant of the chain, and ten more: for a new grant row, window, month or
     * usage row, for overage, and for two alert checks. */
    return counters->changes + length + 10 <= ledger->changes_capacity &&
           counters->grants < ledger->grants_capacity && !is_index_full(&ledger->index) &&
           counters->months < ledger->months_capacity &&
           counters->month_changes + 3 <= ledger->month_changes_capacity &&
           counters->usages < ledger->usages_capacity &&
           counters->usage_changes + 2 <= ledger->usage_changes_capacity &&
           counters->pending_events + 1 + 4 * (int64_t)FEATURE_THRESHOLDS_MAX <=
               ledger->pending_events_capacity;
}

/* Reset an account's default allowance to the current window, like `GrantWindows.advanced_windows`. */
static void renew_default_allowance(const tm_ledger *ledger, const feature_use *event, int64_t row) {
    const tm_feature *feature = &ledger->features[event->feature];
    tm_grant *default_grant = &ledger->grants[row];
    tm_save_grant(ledger, event->offset, row);
    if (feature->tracks_usage) {
        tm_side_row *side_row = side_row_of(ledger, row);
        bool is_same_rule = default_grant->terms == 0 || default_grant->terms == feature->rule;
        bool is_next = is_same_rule && default_grant->window_start < default_grant->window_end &&
                       default_grant->window_end == feature->window.start;
        side_row->past = is_next ? default_grant->present : (tm_window_usage){0};
        side_row->past_ns = is_next        ? default_grant->window_end - default_grant->window_start
                            : is_same_rule ? feature->past_ns
                                           : 0;
        side_row->past_amount = is_next && default_grant->terms ? default_grant->amount : feature->amount;
        default_grant->amount = feature->amount;
        default_grant->terms = (uint32_t)feature->rule;
    }
    default_grant->window_start = feature->window.start;
    default_grant->window_end = feature->window.end;
    default_grant->present = (tm_window_usage){0};
}

/* Whether a grant that isn't a default allowance has to advance to a later window before a draw. */
static bool is_renewal_due(const tm_ledger *ledger, const tm_grant *grant, int64_t now) {
    bool is_over = min_i64(now, grant->expires_ns - 1) >= grant_renewal_time(ledger, grant);
    return is_over && (ledger->features[grant->feature].tracks_usage || is_in_force(grant, now));
}

/* Whether `find_drawable_grants` would ask Python to renew one of the windows that an account has. */
static bool needs_renewal(const tm_ledger *ledger, uint64_t account, int64_t feature_index, int64_t now) {
    const tm_feature *feature = &ledger->features[feature_index];
    bool is_default_over = false, is_replaced = false;
    for (int64_t row = tm_first_grant(ledger, account, feature_index); row >= 0;
        row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant)) {
            is_default_over = !is_default_window_current(grant, feature, now);
        } else if (now >= grant->starts_ns) {
            if (is_renewal_due(ledger, grant, now)) return true;
            is_replaced |= replaces_default(grant) && is_in_force(grant, now);
        }
    }
    return is_default_over && !is_replaced && feature->amount != NOTHING && feature->tracks_usage &&
           has_billing_day(ledger, account);
}

/* Find an account's grants, and make sure that each is in its latest window. Return false if Python first has
 * to grow a table or renew a window. */
static bool find_drawable_grants(const tm_ledger *ledger, const feature_use *event, drawable_grants *found) {
    const tm_feature *feature = &ledger->features[event->feature];
    int64_t now = event->append_ns, default_row = -1, length = 0;
    *found = (drawable_grants){tm_first_grant(ledger, event->account, event->feature), -1,
        feature->tracks_usage ? event->time : now, false};
    if (feature->thresholds_hash && request_saved_alert_state(ledger, found->first, now)) return false;
    bool was_replaced = false, is_replaced = false;
    for (int64_t row = found->first; row >= 0; row = next_grant(ledger, row), length++) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant)) default_row = row;
        if (is_default_allowance(grant) || now < grant->starts_ns) continue;
        was_replaced |= replaces_default(grant) && is_in_force(grant, found->in_force);
        is_replaced |= replaces_default(grant) && is_in_force(grant, now);
        if (is_renewal_due(ledger, grant, now)) return request_window_renewal(ledger, row);
    }
    if (!has_space_for_draw(ledger, length)) return false;
    bool has_default = feature->amount != NOTHING && !(was_replaced && is_replaced);
    if (default_row < 0 && (has_default || (feature->tracks_usage && found->first < 0))) {
        default_row = tm_add_default_allowance(ledger, event->account, event->feature, event->offset);
        if (found->first < 0) found->first = default_row;
    }
    if (!has_default) return true;
    if (!is_default_window_current(&ledger->grants[default_row], feature, now)) {
        if (feature->tracks_usage && has_billing_day(ledger, event->account))
            return request_window_renewal(ledger, default_row);
        renew_default_allowance(ledger, event, default_row);
    }
    if (!was_replaced) found->default_row = default_row;
    return true;
}

/* ---------------------------------------------------------------- drawing */

/* A grant that an event can draw on, in the window that contains the event time. */
typedef struct {
    int64_t row;             /* -1: no grant */
    tm_window_usage *window; /* NULL: the window is too old, and its usage is no longer known */
    /* The window's amount; with tranches, the usage at which the current tranche is exhausted. */
    int64_t amount;
    int64_t end;
    int64_t expires; /* when the current tranche expires */
    int64_t seniority;
} grant_window;

static inline bool grant_applies(const tm_grant *grant, int64_t row, drawable_grants grants) {
    return is_default_allowance(grant) ? row == grants.default_row : is_in_force(grant, grants.in_force);
}

static grant_window grant_window_at(const tm_ledger *ledger, int64_t row, int64_t time) {
    tm_grant *grant = &ledger->grants[row];
    if (time >= grant->window_start) {
        int64_t end = min_i64(grant->window_end, grant->expires_ns);
        return (grant_window){row, &grant->present, grant_amount(ledger, grant), end, end, grant->starts_ns};
    }
    tm_side_row *side_row = side_row_of(ledger, row);
    int64_t end = grant->window_start;
    if (time >= end - side_row->past_ns)
        return (grant_window){row, &side_row->past, side_row->past_amount, end, end, grant->starts_ns};
    return (grant_window){.row = row, .amount = grant_amount(ledger, grant)};
}

static inline bool is_drawn_by_tranches(const tm_ledger *ledger, int64_t row) {
    return ledger->grants[row].every & EVERY_PLAN && ledger->grants[row].window_start >= ledger->tranches_ns;
}

/* Enable drawing by tranches for an event of the running interval, if several grants apply. Return false if
 * Python has to compute the tranches first. */
static bool enable_tranches(const tm_ledger *ledger, const feature_use *event, drawable_grants *grants) {
    int64_t count = 0;
    bool lacks_tranches = false;
    for (int64_t row = grants->first; row >= 0; row = next_grant(ledger, row)) {
        if (!grant_applies(&ledger->grants[row], row, *grants)) continue;
        count++;
        lacks_tranches |= is_drawn_by_tranches(ledger, row) &&
                          (row >= ledger->tranche_start_count || !ledger->tranche_starts[row]);
    }
    grants->has_tranches = count > 1;
    if (!grants->has_tranches || !lacks_tranches) return true;
    ledger->counters->need = grants->first;
    ledger->counters->need_ns = event->time;
    ledger->counters->needs_tranches = 1;
    return false;
}

static void narrow_to_tranche(const tm_ledger *ledger, grant_window *one) {
    const tm_tranche *tranche = &ledger->tranches[ledger->tranche_starts[one->row] - 1];
    while (!tranche->is_last && to_wide(one->window->used) >= tranche->until) tranche++;
    if (!tranche->is_last) one->amount = min_i64(one->amount, tranche->until);
    one->expires = tranche->expires_ns;
    one->seniority = tranche->seniority;
}

/* Compare two grants by window end, priority, seniority and offset, as Python's `draw_order.Rank` does. */
static bool grant_ranks_before(const tm_ledger *ledger, grant_window one, grant_window other) {
    const tm_grant *a = &ledger->grants[one.row], *b = &ledger->grants[other.row];
    if (one.end != other.end) return one.end < other.end;
    if (a->priority != b->priority) return a->priority < b->priority;
    if (one.seniority != other.seniority) return one.seniority < other.seniority;
    return a->offset < b->offset;
}

/* Whether one grant is drawn on before another. The order is that of Python's `draw_order.split_cost`. */
static bool is_drawn_before(const tm_ledger *ledger, grant_window one, grant_window other) {
    if (other.row < 0) return true;
    if (one.expires != other.expires) return one.expires < other.expires;
    const tm_grant *a = &ledger->grants[one.row], *b = &ledger->grants[other.row];
    return a->priority != b->priority ? a->priority < b->priority : grant_ranks_before(ledger, one, other);
}

/* Whether overage is recorded on one grant rather than another. With usage tracking, recurring grants are
 * preferred, and then soft limits, so that the overage resets with the plan's window. */
static bool is_preferred_for_overage(const tm_ledger *ledger, grant_window one, grant_window other) {
    if (other.row < 0) return true;
    const tm_grant *a = &ledger->grants[one.row], *b = &ledger->grants[other.row];
    if (ledger->features[a->feature].tracks_usage) {
        if (is_recurring(a) != is_recurring(b)) return is_recurring(a);
        bool is_soft = grant_overage_max(ledger, a) != 0;
        if (is_soft != (grant_overage_max(ledger, b) != 0)) return is_soft;
    }
    return grant_ranks_before(ledger, one, other);
}

/* Draw a cost from the grants in order, and return the uncovered rest, which is overage. If `month` isn't
 * NULL, add the part drawn from one-time grants to `month->prepaid`. */
static wide draw_from_grants(
    const tm_ledger *ledger, const feature_use *event, drawable_grants grants, wide cost, tm_month *month) {
    while (cost > 0) {
        /* `next` is the grant to draw on, and `overage_grant` the grant that records any overage. */
        grant_window next = {.row = -1}, overage_grant = {.row = -1};
        for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
            if (!grant_applies(&ledger->grants[row], row, grants)) continue;
            grant_window one = grant_window_at(ledger, row, event->time);
            if (!one.window) continue;
            if (grants.has_tranches && is_drawn_by_tranches(ledger, row)) narrow_to_tranche(ledger, &one);
            if (is_preferred_for_overage(ledger, one, overage_grant)) overage_grant = one;
            if (amount_left_in_window(one.amount, one.window) > 0 && is_drawn_before(ledger, one, next))
                next = one;
        }
        if (overage_grant.row < 0) break;
        tm_save_grant(ledger, event->offset, next.row < 0 ? overage_grant.row : next.row);
        if (next.row < 0) {
            add_to_total(&overage_grant.window->beyond, cost);
            break;
        }
        wide left = amount_left_in_window(next.amount, next.window), part = cost < left ? cost : left;
        add_to_total(&next.window->used, part);
        cost -= part;
        if (month && !is_recurring(&ledger->grants[next.row]))
            month->prepaid = clamp_to_int64(month->prepaid + part);
    }
    return cost;
}

/* Whether a late event falls into a window of an unlimited grant that is too old to be known. */
static bool was_window_unlimited(const tm_ledger *ledger, const feature_use *event, drawable_grants grants) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        if (!grant_applies(&ledger->grants[row], row, grants)) continue;
        grant_window one = grant_window_at(ledger, row, event->time);
        if (!one.window && one.amount == UNLIMITED) return true;
    }
    return false;
}

/* If no grant was in force for an event, no window records its overage. Extend the month's `bare` range of
 * offsets to include the event. */
static void record_if_no_grant_applies(
    const tm_ledger *ledger, const feature_use *event, drawable_grants grants, tm_month *month) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row))
        if (grant_applies(&ledger->grants[row], row, grants)) return;
    if (month->bare.end == 0) month->bare.start = event->event_offset;
    month->bare.end = event->event_offset + 1;
}

/* Copy the feature's current default amount to the account's default allowance row. It becomes `past_amount`
 * when the window resets. */
static void update_default_amount(const tm_ledger *ledger, const feature_use *event, int64_t default_row) {
    const tm_feature *feature = &ledger->features[event->feature];
    if (default_row < 0 ||
        (ledger->grants[default_row].amount == feature->amount && ledger->grants[default_row].terms))
        return;
    tm_save_grant(ledger, event->offset, default_row);
    ledger->grants[default_row].amount = feature->amount;
    ledger->grants[default_row].terms = (uint32_t)feature->rule;
}

/* Return when one of a chain's grants, one of its windows or the default allowance last changed. */
static int64_t last_chain_change_time(
    const tm_ledger *ledger, const feature_use *event, drawable_grants grants) {
    int64_t now = event->append_ns;
    int64_t found = max_i64(
        ledger->features[event->feature].changed_ns, side_row_of(ledger, grants.first)->recount.changed_ns);
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (is_default_allowance(grant) ? row != grants.default_row : now < grant->starts_ns) continue;
        found = max_i64(found, grant->expires_ns <= now ? grant->expires_ns : grant->window_start);
        found = max_i64(found, grant->starts_ns);
    }
    return found;
}

static inline bool is_trial(const tm_grant *grant) {
    return (grant->every & EVERY_PLAN) && grant->terms;
}

/* Whether the account's overage is payable: a soft limit applies outside a trial. Python's
 * `replay_state.is_payable` has the same rule. */
static bool is_overage_payable(const tm_ledger *ledger, drawable_grants grants) {
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (grant_applies(grant, row, grants) && grant_overage_max(ledger, grant) && !is_trial(grant))
            return true;
    }
    return false;
}

/* Add excess over a hard limit to a month's debt, unless a trial applies. Python's `DebtReplay.incur` has the
 * same rule. Only a recount pays debt, so a one-time grant that has yet to start makes a recount due. */
static void incur_debt(
    const tm_ledger *ledger, const feature_use *event, drawable_grants grants, tm_month *month, wide excess) {
    bool has_later_credits = false;
    for (int64_t row = grants.first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (grant_applies(grant, row, grants) && is_trial(grant)) return;
        has_later_credits |= (grant->every == EVERY_ADDED || !grant->every) &&
                             event->time < grant->starts_ns && grant->amount > 0;
    }
    if (month->debt.incurred_inverted >= 0) month->debt = (tm_month_debt){.incurred_inverted = ~0ll};
    month->debt.incurred_inverted = ~clamp_to_int64(~month->debt.incurred_inverted + excess);
    if (has_later_credits) flag_chain_stale(ledger, event->offset, grants.first);
}

/* Draw the cost of an event whose feature keeps usage rows for recounts. Return false if Python has to act
 * first (see `find_drawable_grants`). */
static bool draw_with_usage_rows(const tm_ledger *ledger, const feature_use *event, drawable_grants grants) {
    int64_t since = last_chain_change_time(ledger, event, grants), month_row = -1;
    int64_t calendar_start = ledger->features[event->feature].month.start;
    if (calendar_start > ledger->histories_ns) since = max_i64(since, calendar_start);
    if (event->source == 0 && event->time >= since) {
        month_row = find_or_add_month(ledger, event, grants.first);
        if (month_row < 0) return false;
        tm_interval month = ledger->months[month_row].period;
        since = event->append_ns < month.end ? max_i64(since, month.start) : TIME_END;
    }
    bool is_running = month_row >= 0 && event->time >= since;
    bool is_stale = side_row_of(ledger, grants.first)->recount.is_stale;
    if (is_running && !is_stale && !enable_tranches(ledger, event, &grants)) return false;
    int64_t row = is_running ? running_usage_row(ledger, event, grants.first, since)
                             : find_or_add_usage_row(ledger, event, grants.first);
    if (row < 0) return false;
    update_default_amount(ledger, event, grants.default_row);
    bool has_thresholds = ledger->features[event->feature].thresholds_hash != 0;
    if (has_thresholds) check_alerts(ledger, event, grants.first, true);
    if (!is_running || is_stale) {
        add_to_usage_row(ledger, event, row, 0);
        if (event->is_staged) return true;
        flag_chain_stale(ledger, event->offset, grants.first);
        /* This draw is provisional until the recount, but the alert thresholds need it. */
        draw_from_grants(ledger, event, grants, event->cost, NULL);
        return true;
    }
    wide over = draw_from_grants(ledger, event, grants, event->cost, NULL);
    add_to_usage_row(ledger, event, row, over);
    tm_save_month(ledger, event->offset, month_row);
    tm_month *month = &ledger->months[month_row];
    add_to_total(&month->included, event->cost - over);
    if (over) {
        add_to_total(&month->over, over);
        int64_t hard = is_overage_payable(ledger, grants) ? 0 : (int64_t)over;
        int64_t withheld = event->time >= ledger->features[event->feature].withholds_ns ? hard : 0;
        month->hard = clamp_to_int64((wide)month->hard + hard);
        if (withheld) ledger->usages[row].is_withheld = 1;
        if (hard && ledger->features[event->feature].carries_debt)
            incur_debt(ledger, event, grants, month, hard);
        tm_queue_overage(
            ledger, event->offset, event->account, event->feature, event->time, (int64_t)over, withheld);
    }
    if (has_thresholds) check_alerts(ledger, event, grants.first, false);
    return true;
}

/* Draw an event's cost. Return false if Python has to act first (see `find_drawable_grants`). */
static bool draw_event(const tm_ledger *ledger, feature_use *event) {
    const tm_feature *feature = &ledger->features[event->feature];
    if (feature->tracks_usage) {
        event->time = min_i64(event->time, event->append_ns);
    }
    drawable_grants grants;
    if (!find_drawable_grants(ledger, event, &grants)) return false;
    if (feature->is_recounted) return draw_with_usage_rows(ledger, event, grants);
    if (!feature->tracks_usage) {
        draw_from_grants(ledger, event, grants, event->cost, NULL);
        return true;
    }
    int64_t row = find_or_add_month(ledger, event, grants.first);
    if (row < 0) return false;
    update_default_amount(ledger, event, grants.default_row);
    if (feature->thresholds_hash) check_alerts(ledger, event, grants.first, true);
    tm_save_month(ledger, event->offset, row);
    tm_month *month = &ledger->months[row];
    bool is_covered = event->time < event->append_ns && was_window_unlimited(ledger, event, grants);
    wide over = is_covered ? 0 : draw_from_grants(ledger, event, grants, event->cost, month);
    if (over) record_if_no_grant_applies(ledger, event, grants, month);
    add_to_total(&month->included, event->cost - over);
    add_to_total(&month->over, over);
    if (over)
        tm_queue_overage(
            ledger, event->offset, event->account, event->feature, event->time, (int64_t)over, 0);
    if (feature->thresholds_hash) check_alerts(ledger, event, grants.first, false);
    return true;
}

bool tm_draw_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t cost, int64_t time,
    int64_t event_offset, int64_t offset, int64_t append_ns) {
    return draw_event(ledger,
        &(feature_use){offset, append_ns, time, account, feature, cost, {event_offset}, 0, false, NULL});
}

bool tm_add_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t source, int64_t cost,
    int64_t time, int64_t offset, int64_t append_ns) {
    feature_use event = {offset, append_ns, time, account, feature, cost, {offset}, source, false, NULL};
    drawable_grants grants;
    if (!find_drawable_grants(ledger, &event, &grants)) return false;
    int64_t row = find_or_add_usage_row(ledger, &event, grants.first);
    if (row < 0) return false;
    add_to_usage_row(ledger, &event, row, 0);
    flag_chain_stale(ledger, offset, grants.first);
    return true;
}

bool tm_find_grant_change_times(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset,
    int64_t append_ns, int64_t *instants) {
    feature_use event = {offset, append_ns, append_ns, account, feature, 0, {offset}, 0, false, NULL};
    drawable_grants grants;
    if (!find_drawable_grants(ledger, &event, &grants)) return false;
    feature_balance found = sum_feature_balance(ledger, grants.first, account, feature, append_ns);
    instants[0] = last_chain_change_time(ledger, &event, grants);
    instants[1] = min_i64(found.resets, found.next_change);
    return true;
}

int64_t tm_last_grant_change_time(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now) {
    int64_t first = tm_first_grant(ledger, account, feature);
    if (first < 0) return 0;
    int64_t found =
        max_i64(ledger->features[feature].changed_ns, side_row_of(ledger, first)->recount.changed_ns);
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        int64_t instants[] = {
            grant->starts_ns, grant->expires_ns, grant->window_start, grant_renewal_time(ledger, grant)};
        for (size_t k = 0; k < sizeof instants / sizeof *instants; k++)
            if (instants[k] <= now) found = max_i64(found, instants[k]);
    }
    return found;
}

int64_t tm_renew_windows(const tm_ledger *ledger, const uint64_t *accounts, int64_t first, int64_t last,
    int64_t feature, int64_t offset, int64_t append_ns, bool arms) {
    for (; first < last; first++) {
        feature_use event = {
            offset, append_ns, append_ns, accounts[first], feature, 0, {offset}, 0, false, NULL};
        drawable_grants grants;
        if (tm_first_grant(ledger, event.account, feature) < 0) continue;
        if (!find_drawable_grants(ledger, &event, &grants)) break;
        if (ledger->features[feature].thresholds_hash) check_alerts(ledger, &event, grants.first, arms);
    }
    return first;
}

int64_t tm_list_renewals(const uint8_t *data, const tm_columns *columns, const int64_t *slots, int64_t now,
    const tm_ledger *ledger, uint64_t *accounts, int64_t *features) {
    int64_t count = 0;
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t slot = slots[event_metric_index(data, columns, i)];
        int64_t feature = slot < 0 ? -1 : ledger->draws[slot].feature;
        uint64_t account = event_account(data, columns, i);
        if (feature < 0 || !needs_renewal(ledger, account, feature, now)) continue;
        accounts[count] = account;
        features[count++] = feature;
    }
    return count;
}

int64_t tm_count_within_renewals(const tm_ledger *ledger, const uint64_t *accounts, int64_t count,
    int64_t feature, int64_t now, int64_t most) {
    for (int64_t i = 0; i < count; i++)
        if (needs_renewal(ledger, accounts[i], feature, now) && most-- == 0) return i;
    return count;
}

/* ---------------------------------------------------------------- the cost of events */

/* Compare a payload's string with one in `ledger->texts`, in `value_rates` order: by length, then bytes. */
static int compare_texts(
    const uint8_t *data, span text, const tm_ledger *ledger, int64_t start, int64_t end) {
    int64_t length = text.end - text.start;
    if (length != end - start) return length < end - start ? -1 : 1;
    return length ? memcmp(data + text.start, ledger->texts + start, (size_t)length) : 0;
}

int64_t rate_for_value(const uint8_t *data, span value, const tm_draw *rule, const tm_ledger *ledger) {
    for (int64_t low = rule->first_value_rate, high = rule->end_value_rate; low < high;) {
        int64_t middle = low + (high - low) / 2;
        const tm_value_rate *entry = &ledger->value_rates[middle];
        int order = compare_texts(data, value, ledger, entry->start, entry->end);
        if (order == 0) return entry->rate;
        if (order < 0)
            high = middle;
        else
            low = middle + 1;
    }
    return -1;
}

/* Return the rate for the value that a property set has under a key in `ledger->texts`; -1: it has none. */
static int64_t rate_for_key(
    const uint8_t *data, span set, span key, const tm_draw *rule, const tm_ledger *ledger) {
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        if (compare_texts(data, found.key, ledger, key.start, key.end) == 0)
            return rate_for_value(data, found.value, rule, ledger);
        position = found.value.end;
    }
    return -1;
}

static int64_t event_rate(const uint8_t *data, const tm_columns *columns, int64_t event, const tm_draw *rule,
    const tm_ledger *ledger) {
    if (rule->first_value_rate == rule->end_value_rate) return rule->rate;
    span set = property_set_span(data, columns, event_set_number(data, columns, event));
    int64_t rate = rate_for_key(data, set, (span){rule->key_start, rule->key_end}, rule, ledger);
    if (rate < 0 && rule->else_key_start < rule->else_key_end)
        rate = rate_for_key(data, set, (span){rule->else_key_start, rule->else_key_end}, rule, ledger);
    return rate < 0 ? rule->rate : rate;
}

bool read_feature_use(const uint8_t *data, const tm_columns *columns, int64_t position, int64_t base_offset,
    int64_t append_ns, const int64_t *slots, const tm_ledger *ledger, feature_use *event) {
    const tm_draw *newest = &ledger->draws[slots[event_metric_index(data, columns, position)]],
                  *rule = newest;
    int64_t time = event_time(data, columns, position, append_ns);
    while (time < rule->since_ns) rule = &ledger->draws[rule->earlier];
    if (rule->feature < 0) return false;
    int64_t rate = event_rate(data, columns, position, rule, ledger);
    for (int64_t row = rule->ceiling; row; row = ledger->draws[row].ceiling)
        rate = min_i64(rate, event_rate(data, columns, position, &ledger->draws[row], ledger));
    *event = (feature_use){
        .offset = base_offset,
        .append_ns = append_ns,
        .time = time,
        .account = event_account(data, columns, position),
        .feature = rule->feature,
        .cost = (wide)rate * (rule->counts ? 1 : event_value(data, columns, position)),
        .event_offset = base_offset + position,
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
        feature_use event;
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        if (!read_feature_use(data, columns, i, 0, append_ns, slots, ledger, &event)) continue;
        if (event.account == account && event.feature == feature && event.cost > 0)
            cost = clamp_to_int64(cost + event.cost);
    }
    return cost;
}

int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, int64_t first,
    int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots, const int64_t *kept,
    const tm_ledger *ledger) {
    usage_indexes indexes = {0};
    int64_t i = first;
    for (; i < last; i++) {
        feature_use event;
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        if (!read_feature_use(data, columns, i, base_offset, append_ns, slots, ledger, &event)) continue;
        if (event.cost > 0 && ledger->features[event.feature].tracks_usage)
            event.cost = clamp_to_int64(event.cost) - (kept ? kept[i] : 0);
        event.indexes = &indexes;
        if (event.cost > 0 && !draw_event(ledger, &event)) break;
    }
    free_indexes(&indexes);
    return min_i64(i, last);
}
