/* Counts and enforces caps: how much of a feature each account, or each value of a dimension, has used in the
 * running window (ADR 38).
 *
 * A count is keyed by the cap's shape, not by its amount, so it survives a change of the amount or of the
 * plan. Counts are never deleted here: an expired count reads as 0, and Python drops it when it compacts the
 * table with `tm_copy_counts`. Python decides which caps an account has. When that is unknown, a function
 * returns and describes the request in `tm_cap_state`. */
#include <stddef.h>

#include "ledger/caps.h"
#include "metrics/billings.h"

/* ---------------------------------------------------------------- counts */

static cap_text count_text_at(const tm_caps *caps, uint32_t position) {
    if (position >= TEXT_SHARED) return (cap_text){position, NULL, 0};
    const uint8_t *at = caps->texts + position;
    return (cap_text){0, at + 2, at[0] | at[1] << 8};
}

static uint64_t count_hash(const tm_caps *caps, uint64_t account, tm_shape shape, cap_text value) {
    uint64_t inner = multiply_and_xor(
        ((uint64_t)value.kind << 32 | (uint64_t)shape.checksum) ^ shape.lo ^ caps->seed, TM_GOLDEN);
    uint64_t hash = multiply_and_xor(account ^ inner, TM_GOLDEN ^ (caps->seed | 1));
    return value.kind ? hash : mix64(hash_bytes(value.bytes, value.length, hash));
}

static bool is_same_text(cap_text one, cap_text other) {
    return one.kind == other.kind && one.length == other.length &&
           (one.length == 0 || memcmp(one.bytes, other.bytes, (size_t)one.length) == 0);
}

static tm_shape shape_of(const tm_count *count) {
    return (tm_shape){count->checksum, count->lo, count->hi};
}

static bool is_same_shape(tm_shape one, tm_shape other) {
    return one.checksum == other.checksum && one.lo == other.lo && one.hi == other.hi;
}

tm_count *find_count(const tm_caps *caps, uint64_t account, tm_shape shape, cap_text value) {
    index_search search = begin_search(&caps->index, count_hash(caps, account, shape, value));
    for (int64_t row; (row = next_match(&search)) >= 0;) {
        tm_count *count = &caps->counts[row];
        if (count->account == account && is_same_shape(shape_of(count), shape) &&
            is_same_text(count_text_at(caps, count->text), value))
            return count;
    }
    return NULL;
}

/* Add an empty, already expired count. The caller has checked that there is space. */
tm_count *new_count(const tm_caps *caps, uint64_t account, tm_shape shape, cap_text value) {
    tm_cap_state *state = caps->state;
    uint32_t position = value.kind;
    if (!position) {
        uint8_t *at = caps->texts + state->text_bytes;
        position = (uint32_t)state->text_bytes;
        at[0] = (uint8_t)value.length;
        at[1] = (uint8_t)(value.length >> 8);
        memcpy(at + 2, value.bytes, (size_t)value.length);
        state->text_bytes += 2 + value.length;
    }
    int64_t row = state->counts++;
    caps->counts[row] =
        (tm_count){account, {0, 0, 0}, (uint32_t)shape.checksum, position, shape.lo, shape.hi};
    index_row(&caps->index, count_hash(caps, account, shape, value), row);
    return &caps->counts[row];
}

void write_count(const tm_caps *caps, int64_t offset, tm_count *count, tm_tally tally) {
    caps->changes[caps->state->changes++] = (tm_count_change){offset, count - caps->counts, count->tally};
    count->tally = tally;
}

static bool has_space_for_counts(const tm_caps *caps, int64_t counts) {
    const tm_cap_state *state = caps->state;
    return state->counts + counts <= caps->counts_capacity &&
           state->changes + counts <= caps->changes_capacity &&
           state->text_bytes + counts * (2 + PROPERTY_VALUE_BYTES_MAX) <= caps->texts_capacity &&
           !is_index_full(&caps->index);
}

void tm_roll_back_counts(const tm_caps *caps, int64_t offset) {
    tm_cap_state *state = caps->state;
    for (; state->changes > 0 && caps->changes[state->changes - 1].offset >= offset; state->changes--) {
        const tm_count_change *change = &caps->changes[state->changes - 1];
        caps->counts[change->row].tally = change->before;
    }
}

int64_t tm_copy_counts(const tm_count *counts, const uint8_t *texts, const int64_t *rows, int64_t count,
    tm_count *kept, uint8_t *kept_texts) {
    int64_t bytes = 0;
    for (int64_t i = 0; i < count; i++) {
        kept[i] = counts[rows[i]];
        if (kept[i].text >= TEXT_SHARED) continue;
        const uint8_t *at = texts + kept[i].text;
        size_t length = 2 + (size_t)(at[0] | at[1] << 8);
        memcpy(kept_texts + bytes, at, length);
        kept[i].text = (uint32_t)bytes;
        bytes += (int64_t)length;
    }
    return bytes;
}

int64_t tm_index_counts(const tm_caps *caps, int64_t row) {
    for (; row < caps->state->counts && !is_index_full(&caps->index); row++) {
        const tm_count *count = &caps->counts[row];
        index_row(&caps->index,
            count_hash(caps, count->account, shape_of(count), count_text_at(caps, count->text)), row);
    }
    return row;
}

uint64_t tm_digest_counts(const tm_count *counts, const uint8_t *texts, int64_t count) {
    uint64_t total = 0;
    for (int64_t row = 0; row < count; row++) {
        tm_count one = counts[row];
        if (one.text < TEXT_SHARED) {
            const uint8_t *at = texts + one.text;
            one.text = (uint32_t)hash_bytes(at + 2, at[0] | at[1] << 8, TM_GOLDEN);
        }
        total += hash_bytes((const uint8_t *)&one, offsetof(tm_count, lo), TM_GOLDEN ^ one.lo);
    }
    return total;
}

/* ---------------------------------------------------------------- which caps an account has */

bool tm_assign_caps(const tm_caps *caps, uint64_t account, int64_t feature, int64_t rule, int64_t until_ns) {
    cap_text assigned = {TEXT_ASSIGNED, NULL, 0};
    tm_count *count = find_count(caps, account, (tm_shape){feature, 0, 0}, assigned);
    if (!count && !has_space_for_counts(caps, 1)) return false;
    if (!count) count = new_count(caps, account, (tm_shape){feature, 0, 0}, assigned);
    count->tally =
        (tm_tally){.since_ns = until_ns, .end_ns = TIME_END, .used = caps->state->generation << 32 | rule};
    return true;
}

/* Return the first of an account's cap rules, or NULL if Python has to assign them first. */
static const tm_cap *find_cap_rules(const tm_caps *caps, const tm_ledger *ledger, const feature_use *event) {
    const tm_count *count = find_count(
        caps, event->account, (tm_shape){event->feature, 0, 0}, (cap_text){TEXT_ASSIGNED, NULL, 0});
    /* Every subscriber has a billing day, so this account has no plan. */
    if (!count && !has_billing_day(ledger, event->account)) return &caps->rules[caps->common[event->feature]];
    if (count && count->tally.used >> 32 == caps->state->generation &&
        event->append_ns < count->tally.since_ns)
        return &caps->rules[count->tally.used & 0xFFFFFFFF];
    caps->state->account = event->account;
    caps->state->feature = event->feature;
    return NULL;
}

int64_t tm_assigned_caps(const tm_caps *caps, const tm_ledger *ledger, uint64_t account, int64_t feature,
    int64_t now, int64_t *until_ns) {
    feature_use event = {.append_ns = now, .account = account, .feature = feature};
    const tm_cap *rules = find_cap_rules(caps, ledger, &event);
    const tm_count *count =
        find_count(caps, account, (tm_shape){feature, 0, 0}, (cap_text){TEXT_ASSIGNED, NULL, 0});
    *until_ns = count ? count->tally.since_ns : TIME_END;
    return rules ? rules - caps->rules : -1;
}

/* ---------------------------------------------------------------- windows */

static tm_interval month_window(const tm_ledger *ledger, const feature_use *event) {
    own_month own = account_month_at(ledger->billings, event->account, event->append_ns);
    tm_interval calendar = ledger->features[event->feature].month;
    return own.is_own ? own.month : (tm_interval){calendar.start, min_i64(calendar.end, own.month.end)};
}

static bool is_monthly(const tm_cap *rule) {
    return rule->window == WINDOW_MONTH || rule->window == WINDOW_PLAN_MONTH;
}

/* Return a cap's window that contains an event's append time. A first-use window starts at that time. */
tm_interval cap_window(
    const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule, const feature_use *event) {
    int64_t now = event->append_ns;
    if (rule->window == WINDOW_FIRST_USE) return (tm_interval){now, now + rule->length_ns};
    if (rule->window == WINDOW_MONTH) return month_window(ledger, event);
    if (rule->window == WINDOW_PLAN_MONTH) return rule->plan_month;
    const int64_t *zone = account_zone_at(ledger->billings, event->account, now);
    tm_interval days =
        local_day_or_week(zone ? zone : caps->zones + rule->zone, now, rule->window == WINDOW_WEEK);
    if (rule->window != WINDOW_CLOCK) return days;
    int64_t start = now - (now - days.start) % rule->length_ns;
    return (tm_interval){start, min_i64(start + rule->length_ns, days.end)};
}

/* Return an account's usage in its running billing month, according to the ledger; for a cap on overage, only
 * the overage. */
int64_t month_usage(const tm_ledger *ledger, const tm_cap *rule, const feature_use *event) {
    int64_t first = tm_first_grant(ledger, event->account, event->feature);
    int64_t row = first < 0 ? -1 : tm_find_month(ledger, first, event->append_ns);
    if (row < 0) return 0;
    const tm_month *month = &ledger->months[row];
    return clamp_to_int64(to_wide(month->over) + (rule->is_of_overage ? 0 : to_wide(month->included)));
}

/* Return an account's usage in the window of a monthly rule, which must begin with a billing month. */
static int64_t window_usage(const tm_ledger *ledger, const tm_cap *rule, const feature_use *event) {
    if (rule->window == WINDOW_MONTH) return month_usage(ledger, rule, event);
    int64_t first = tm_first_grant(ledger, event->account, event->feature);
    int64_t row = first < 0 ? -1 : (int64_t)side_row_of(ledger, first)->alerts.month - 1;
    wide used = 0;
    for (; row >= 0; row = (int64_t)ledger->months[row].next - 1) {
        const tm_month *month = &ledger->months[row];
        if (rule->plan_month.start <= month->period.start && month->period.start <= event->append_ns)
            used += to_wide(month->over) + to_wide(month->included);
    }
    return clamp_to_int64(used);
}

static bool awaits_recount(const tm_ledger *ledger, const feature_use *event) {
    int64_t first = tm_first_grant(ledger, event->account, event->feature);
    return first >= 0 && side_row_of(ledger, first)->recount.is_stale;
}

static bool is_count_running(
    const tm_ledger *ledger, const tm_cap *rule, const feature_use *event, const tm_count *count) {
    if (!count || count->tally.end_ns <= event->append_ns) return false;
    if (rule->window == WINDOW_PLAN_MONTH) return count->tally.since_ns >= rule->plan_month.start;
    return rule->window != WINDOW_MONTH || count->tally.since_ns >= month_window(ledger, event).start;
}

/* Return a rule's count for a dimension value, or NULL. A count from before rules version 13 is keyed only by
 * the shape's checksum, and is used until its window ends. */
static tm_count *find_count_for_rule(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, cap_text value) {
    tm_count *count = find_count(caps, event->account, rule->shape, value);
    if (count && count->tally.end_ns > event->append_ns) return count;
    tm_count *former = find_count(caps, event->account, (tm_shape){rule->shape.checksum, 0, 0}, value);
    return is_count_running(ledger, rule, event, former) ? former : count;
}

/* Return the current state of a count, which is empty once its window has ended. An unfiltered monthly cap
 * counts at least the month's usage in the ledger, which includes usage from before the cap was set. */
static tm_tally current_tally(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, const tm_count *count) {
    if (rule->is_of_overage) return budget_tally(caps, ledger, rule, event);
    bool is_of_month =
        (rule->window == WINDOW_MONTH || rule->has_all_usage) && !rule->per.end && !rule->where_key.end;
    if (is_count_running(ledger, rule, event, count)) {
        tm_tally tally = count->tally;
        bool has_digest = rule->shape.lo || rule->shape.hi;
        if (has_digest && is_monthly(rule)) /* a new anchor may have moved the month's end */
            tally.end_ns = cap_window(caps, ledger, rule, event).end;
        if (is_of_month && !awaits_recount(ledger, event))
            tally.used = max_i64(tally.used, window_usage(ledger, rule, event));
        if (is_of_month && rule->has_all_usage) /* a backdated anchor may have moved the month's start */
            tally.since_ns = rule->plan_month.start;
        return tally;
    }
    tm_interval window = cap_window(caps, ledger, rule, event);
    if (!is_of_month) return (tm_tally){event->append_ns, window.end, 0};
    /* A recount may lower the month's usage, and a count only rises to that usage. */
    bool is_outdated = ledger->has_v14_alerts && awaits_recount(ledger, event);
    return (tm_tally){window.start, window.end, is_outdated ? 0 : window_usage(ledger, rule, event)};
}

/* Whether an event, stored at `stored_ns`, happened too long before a count's window to be counted in it. */
static bool is_too_late_for_window(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, int64_t stored_ns, tm_tally tally) {
    if (event->time >= stored_ns - CAP_SLACK_NS) return false;
    int64_t start =
        rule->window == WINDOW_FIRST_USE ? tally.since_ns : cap_window(caps, ledger, rule, event).start;
    return event->time < start - CAP_SLACK_NS;
}

/* ---------------------------------------------------------------- matching events to caps */

static cap_text rule_text(const tm_caps *caps, tm_interval range) {
    return (cap_text){0, caps->rule_texts + range.start, range.end - range.start};
}

/* An event's own property set, and a fallback set for the properties that it lacks. */
typedef struct {
    const uint8_t *data[2];
    span set[2];
} property_sets;

/* Return the value of an event's property, or TEXT_SHARED if the property is missing or empty. */
static cap_text property_value(const property_sets *event, cap_text key) {
    for (int k = 0; k < 2; k++)
        for (int64_t position = event->set[k].start; position < event->set[k].end;) {
            const uint8_t *data = event->data[k];
            property found = property_at(data, position);
            position = found.value.end;
            cap_text own = {0, data + found.key.start, found.key.end - found.key.start};
            if (is_same_text(own, key) && found.value.end > found.value.start)
                return (cap_text){0, data + found.value.start, found.value.end - found.value.start};
        }
    return (cap_text){TEXT_SHARED, NULL, 0};
}

static int64_t cap_amount_for_value(const tm_caps *caps, const tm_cap *rule, cap_text value) {
    if (value.kind) return rule->amount;
    for (int64_t low = rule->amounts.start, high = rule->amounts.end; low < high;) {
        int64_t middle = low + (high - low) / 2;
        cap_text named =
            rule_text(caps, (tm_interval){caps->amounts[middle].start, caps->amounts[middle].end});
        int64_t order = value.length - named.length;
        if (order == 0) order = memcmp(value.bytes, named.bytes, (size_t)value.length);
        if (order == 0) return caps->amounts[middle].rate;
        if (order < 0)
            high = middle;
        else
            low = middle + 1;
    }
    return rule->amount;
}

typedef struct {
    bool applies;
    bool lacks_dimension;
    cap_text value; /* the dimension value under which the event is counted */
} cap_match;

static cap_match match_event_to_cap(const tm_caps *caps, const tm_cap *rule, const property_sets *sets) {
    cap_match found = {true, false, {TEXT_SHARED, NULL, 0}};
    if (rule->where_key.end) {
        cap_text value = property_value(sets, rule_text(caps, rule->where_key));
        found.lacks_dimension = value.kind != 0;
        found.applies = found.lacks_dimension || is_same_text(value, rule_text(caps, rule->where_value));
    }
    if (rule->per.end) {
        found.value = property_value(sets, rule_text(caps, rule->per));
        found.lacks_dimension |= found.value.kind != 0;
    }
    return found;
}

/* Return how many distinct dimension values an account has used under a rule in the running window. Set
 * `count` to the row that stores this number, or NULL. */
static tm_tally distinct_values_tally(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, tm_count **count) {
    *count = find_count_for_rule(caps, ledger, rule, event, (cap_text){TEXT_VALUES, NULL, 0});
    return current_tally(caps, ledger, rule, event, *count);
}

/* ---------------------------------------------------------------- judging and counting */

/* Describe a cap that allows an event in `state`, unless another cap refuses or has room for fewer equal
 * events. Of two caps with the same room, the cap whose window ends later is the nearer. */
static void note_nearest_cap(
    tm_cap_state *state, int64_t rule, int64_t amount, int64_t left, int64_t end_ns, int64_t cost) {
    if (state->retry_ns || cost <= 0) return;
    if (state->rule >= 0) {
        int64_t more = left / cost - state->left / cost;
        if (more > 0 || (more == 0 && end_ns <= state->end_ns)) return;
    }
    state->rule = rule;
    state->amount = amount;
    state->left = left;
    state->end_ns = end_ns;
}

/* Return why a cap refuses an event (a REFUSED_ value), or 0. Set `tally` to the count that decided. */
static int64_t cap_refusal_reason(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, cap_match found, tm_tally *tally) {
    int64_t amount = cap_amount_for_value(caps, rule, found.value);
    if (!found.applies || (rule->is_of_overage && event->added_overage == 0)) return 0;
    if (found.lacks_dimension && !rule->has_common_count) return REFUSED_MISSING;
    if (amount == UNLIMITED) return 0;
    tm_count *count =
        rule->is_of_overage ? NULL : find_count_for_rule(caps, ledger, rule, event, found.value);
    *tally = current_tally(caps, ledger, rule, event, count);
    if (is_too_late_for_window(caps, ledger, rule, event, event->append_ns, *tally)) return REFUSED_LATE;
    if (rule->is_of_overage && event->time < tally->since_ns)
        return REFUSED_LATE; /* the overage would belong to an earlier month */
    wide cost = rule->is_of_overage ? event->added_overage : event->cost;
    if (cost > amount && !rule->is_of_overage) return REFUSED_TOO_LARGE;
    if (tally->used + cost > amount) return REFUSED_FULL;
    note_nearest_cap(caps->state, rule - caps->rules, amount,
        clamp_to_int64((wide)amount - tally->used - cost), tally->end_ns, clamp_to_int64(event->cost));
    if (found.value.kind || is_count_running(ledger, rule, event, count)) return 0;
    *tally = distinct_values_tally(caps, ledger, rule, event, &count);
    return tally->used >= rule->values_max ? REFUSED_VALUES : 0;
}

/* Return what is left of a cap that has refused an event; -1 if the refusal isn't about amounts. */
static int64_t amount_left_of_cap(
    int64_t amount, const tm_cap *rule, const feature_use *event, int64_t reason, tm_tally tally) {
    if (reason != REFUSED_FULL && reason != REFUSED_TOO_LARGE) return -1;
    /* The overage of reservations and of earlier events in the payload isn't counted yet. */
    wide pending =
        rule->is_of_overage && event->added_overage > event->cost ? event->added_overage - event->cost : 0;
    wide left = (wide)amount - tally.used - pending;
    return left > 0 ? clamp_to_int64(left) : 0;
}

/* Whether all caps allow an event. `caps->state` describes the refusal that lasts longest, or the nearest
 * cap. */
static bool all_caps_allow(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, const property_sets *sets) {
    tm_cap_state *state = caps->state;
    state->rule = state->full_budget = -1;
    for (state->retry_ns = 0; rule->shape.checksum; rule++) {
        tm_tally tally = {0};
        cap_match found = match_event_to_cap(caps, rule, sets);
        int64_t reason = cap_refusal_reason(caps, ledger, rule, event, found, &tally);
        int64_t retry_ns = reason == REFUSED_FULL || reason == REFUSED_VALUES ? tally.end_ns : TIME_END;
        if (reason == REFUSED_FULL && rule->is_of_overage &&
            (state->full_budget < 0 || rule->amount < state->full_budget))
            state->full_budget = rule->amount;
        if (!reason || retry_ns <= state->retry_ns) continue;
        state->rule = rule - caps->rules;
        state->reason = reason;
        state->retry_ns = retry_ns;
        state->amount = cap_amount_for_value(caps, rule, found.value);
        state->left = amount_left_of_cap(state->amount, rule, event, reason, tally);
    }
    return state->retry_ns == 0;
}

/* Add an event to its count for a rule's shape. Return the count, and set `before` to its previous usage.
 * Return NULL if the event is late, or would exceed the limit on distinct values. */
static tm_count *add_event_to_count(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, cap_text value, int64_t *before) {
    tm_shape shape = rule->shape;
    tm_count *count = find_count_for_rule(caps, ledger, rule, event, value), *values;
    tm_tally tally = current_tally(caps, ledger, rule, event, count);
    if (is_too_late_for_window(caps, ledger, rule, event, event->append_ns, tally)) return NULL;
    if (!value.kind && !is_count_running(ledger, rule, event, count)) {
        tm_tally known = distinct_values_tally(caps, ledger, rule, event, &values);
        if (known.used >= rule->values_max) return NULL;
        known.used += 1 + (rule->value_bytes ? value.length / rule->value_bytes : 0);
        if (!values) values = new_count(caps, event->account, shape, (cap_text){TEXT_VALUES, NULL, 0});
        write_count(caps, event->offset, values, known);
    }
    if (!count) count = new_count(caps, event->account, shape, value);
    *before = tally.used;
    tally.used = clamp_to_int64(tally.used + event->cost);
    write_count(caps, event->offset, count, tally);
    return count;
}

/* Count an alert against the account's daily limit of cap alerts. Return false if the limit is reached. */
bool try_count_alert(const tm_caps *caps, const tm_cap *rule, const feature_use *event) {
    cap_text alerts = {TEXT_VALUES, NULL, 0};
    tm_count *count = find_count(caps, event->account, (tm_shape){0, 0, 0}, alerts);
    if (!count) count = new_count(caps, event->account, (tm_shape){0, 0, 0}, alerts);
    tm_tally tally = count->tally;
    if (tally.end_ns <= event->append_ns)
        tally = (tm_tally){event->append_ns, event->append_ns + CAP_ALERTS_NS, 0};
    if (tally.used++ >= rule->alerts_max) return false;
    write_count(caps, event->offset, count, tally);
    return true;
}

static void record_threshold_crossings(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, const tm_count *count, int64_t before) {
    int64_t amount = cap_amount_for_value(caps, rule, count_text_at(caps, count->text));
    for (int k = 0; amount > 0 && k < FEATURE_THRESHOLDS_MAX && rule->percents[k]; k++) {
        wide threshold = (wide)amount * rule->percents[k];
        if ((wide)before * 100 >= threshold || (wide)count->tally.used * 100 < threshold) continue;
        if (rule->alerts_max && !try_count_alert(caps, rule, event)) return;
        int64_t start = rule->window == WINDOW_FIRST_USE ? count->tally.since_ns
                                                         : cap_window(caps, ledger, rule, event).start;
        caps->crossings[caps->state->crossings++] = (tm_crossing){rule - caps->rules, count - caps->counts,
            event->feature, rule->percents[k], count->tally.used, amount, {start, count->tally.end_ns}};
    }
}

/* Count an event under all of an account's caps. Caps of the same shape are adjacent and use one count. */
static void count_event_for_caps(const tm_caps *caps, const tm_ledger *ledger, const tm_cap *rule,
    const feature_use *event, const property_sets *sets) {
    const tm_count *count = NULL;
    int64_t before = 0;
    for (tm_shape shape = {0, 0, 0}; rule->shape.checksum; shape = rule->shape, rule++) {
        if (rule->is_of_overage) {
            if (event->offset != TENTATIVE) prepare_budget_for_draw(caps, ledger, rule, event);
            continue;
        }
        if (!is_same_shape(rule->shape, shape)) {
            cap_match found = match_event_to_cap(caps, rule, sets);
            count =
                found.applies ? add_event_to_count(caps, ledger, rule, event, found.value, &before) : NULL;
        }
        if (count && event->offset != TENTATIVE)
            record_threshold_crossings(caps, ledger, rule, event, count, before);
    }
}

/* Find an account's cap rules, and check that an event's counts fit. Return 0, or a CAPS_NEED_ value. */
int64_t find_rules_and_check_space(
    const tm_caps *caps, const tm_ledger *ledger, const feature_use *event, const tm_cap **rules) {
    *rules = find_cap_rules(caps, ledger, event);
    if (!*rules) return CAPS_NEED_RULES;
    int64_t count = 0, alerts = 0;
    for (; (*rules)[count].shape.checksum; count++)
        alerts += (*rules)[count].alerts_max ? FEATURE_THRESHOLDS_MAX : 0;
    bool has_space = has_space_for_counts(caps, 2 * count + alerts) &&
                     caps->state->crossings + count * FEATURE_THRESHOLDS_MAX <= caps->crossings_capacity;
    return has_space ? 0 : CAPS_NEED_SPACE;
}

int64_t tm_judge_caps(
    const tm_caps *caps, const tm_ledger *ledger, const uint8_t *asked, const uint8_t *set, int64_t length) {
    tm_cap_request request;
    memcpy(&request, asked, sizeof request);
    feature_use event = {TENTATIVE, request.now_ns, request.time, request.account, request.feature,
        request.cost, {request.over}, 0, false, NULL};
    const tm_cap *rules;
    int64_t need = find_rules_and_check_space(caps, ledger, &event, &rules);
    if (need) return need;
    if (request.checks &&
        !all_caps_allow(caps, ledger, rules, &event, &(property_sets){{set}, {{0, length}}}))
        return CAPS_REFUSED;
    if (request.counts)
        count_event_for_caps(caps, ledger, rules, &event, &(property_sets){{set}, {{0, length}}});
    return 0;
}

int64_t tm_count_events_for_caps(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const uint8_t *others, int64_t length, const tm_ledger *ledger, const tm_caps *caps) {
    for (int64_t i = first; i < last; i++) {
        feature_use event;
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        if (!read_feature_use(data, columns, i, base_offset, append_ns, slots, ledger, &event)) continue;
        if (event.source || event.cost <= 0 || caps->common[event.feature] < 0) continue;
        const tm_cap *rules;
        caps->state->need = find_rules_and_check_space(caps, ledger, &event, &rules);
        if (caps->state->need) return i;
        span own = property_set_span(data, columns, event_set_number(data, columns, i));
        count_event_for_caps(
            caps, ledger, rules, &event, &(property_sets){{data, others}, {own, {0, length}}});
    }
    return last;
}

int64_t tm_find_uncounted_values(const uint8_t *data, const tm_columns *columns, int64_t first,
    int64_t append_ns, const int64_t *features, const tm_ledger *ledger, const tm_caps *caps,
    int64_t short_bytes, int64_t *sizes, uint64_t *keys) {
    for (int64_t i = first; i < columns->events; i++) {
        feature_use event = {.append_ns = append_ns,
            .account = event_account(data, columns, i),
            .feature = features[event_metric_index(data, columns, i)]};
        span set = property_set_span(data, columns, event_set_number(data, columns, i));
        if (event.feature < 0 || set.end - set.start <= short_bytes) continue;
        const tm_cap *rule = find_cap_rules(caps, ledger, &event);
        if (!rule) return i;
        for (tm_shape shape = {0, 0, 0}; rule->shape.checksum; shape = rule->shape, rule++) {
            cap_match found = match_event_to_cap(caps, rule, &(property_sets){{data}, {set}});
            if (is_same_shape(rule->shape, shape) || !found.applies || found.value.length <= short_bytes)
                continue;
            const tm_count *count = find_count(caps, event.account, rule->shape, found.value);
            if (count && count->tally.end_ns > append_ns) continue;
            sizes[i] += (int64_t)sizeof(tm_count) + found.value.length;
            keys[i] += mix64(hash_bytes(found.value.bytes, found.value.length, mix64(event.account)));
        }
    }
    return columns->events;
}

bool tm_correct_counts(const tm_caps *caps, const tm_ledger *ledger, int64_t first_rule, const uint8_t *asked,
    const uint8_t *set, int64_t length, int64_t stored_ns, int64_t offset) {
    tm_cap_request request;
    memcpy(&request, asked, sizeof request);
    feature_use event = {.offset = offset,
        .append_ns = request.now_ns,
        .time = request.time,
        .account = request.account,
        .feature = request.feature};
    const tm_cap *rule = &caps->rules[first_rule];
    int64_t rules = 0;
    while (rule[rules].shape.checksum) rules++;
    if (caps->state->changes + rules > caps->changes_capacity) return false;
    for (tm_shape shape = {0, 0, 0}; rule->shape.checksum; shape = rule->shape, rule++) {
        cap_match found = match_event_to_cap(caps, rule, &(property_sets){{set}, {{0, length}}});
        if (is_same_shape(rule->shape, shape) || !found.applies) continue;
        tm_count *count = find_count_for_rule(caps, ledger, rule, &event, found.value);
        if (!is_count_running(ledger, rule, &event, count) || stored_ns < count->tally.since_ns) continue;
        tm_tally tally = count->tally;
        tally.used = max_i64(clamp_to_int64((wide)tally.used + request.cost), 0);
        if (!is_too_late_for_window(caps, ledger, rule, &event, stored_ns, tally))
            write_count(caps, offset, count, tally);
    }
    return true;
}

void tm_read_cap(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t feature, int64_t now, int64_t *found) {
    feature_use event = {.append_ns = now, .account = account, .feature = feature};
    const tm_cap *own = &caps->rules[rule];
    const tm_count *count = find_count_for_rule(caps, ledger, own, &event, (cap_text){TEXT_SHARED, NULL, 0});
    tm_tally tally = current_tally(caps, ledger, own, &event, count);
    found[0] = tally.used;
    found[1] =
        own->window == WINDOW_FIRST_USE && !is_count_running(ledger, own, &event, count) ? 0 : tally.end_ns;
    found[2] = is_monthly(own) ? cap_window(caps, ledger, own, &event).start : 0;
}

void tm_find_cap_window(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t time, int64_t *found) {
    tm_interval window =
        cap_window(caps, ledger, &caps->rules[rule], &(feature_use){.append_ns = time, .account = account});
    found[0] = window.start;
    found[1] = window.end;
}
