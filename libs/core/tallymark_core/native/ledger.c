/* What accounts may still use: the events of metrics that draw on a feature use their accounts' grants up.
 *
 * The grants of an account and a feature form a chain, which begins with the grant that the index has. Each change of a grant
 * is kept until its record is committed, so that a store that stops leading can take it back.
 */
#include "columns.h"
#include "hash_index.h"
#include "thresholds.h"

static uint64_t chain_hash(const tm_ledger *ledger, uint64_t account, uint64_t feature) {
    uint64_t inner = fold_multiply(feature ^ ledger->seed, TM_GOLDEN);
    return fold_multiply(account ^ inner, TM_GOLDEN ^ (ledger->seed | 1));
}

static inline int64_t next_grant(const tm_ledger *ledger, int64_t row) {
    return (int64_t)ledger->grants[row].next - 1;
}

int64_t tm_first_grant(const tm_ledger *ledger, uint64_t account, int64_t feature) {
    index_search search = begin_search(&ledger->index, chain_hash(ledger, account, (uint64_t)feature));
    for (int64_t row; (row = next_match(&search)) >= 0;) {
        const tm_grant *grant = &ledger->grants[row];
        if (grant->account == account && grant->feature == feature) return row;
    }
    return -1;
}

void tm_keep_grant(const tm_ledger *ledger, int64_t offset, int64_t row) {
    ledger->changes[ledger->counters->changes++] = (tm_grant_change){offset, row, ledger->grants[row]};
}

/* Put a grant into the chain of its account. */
static void link_grant(const tm_ledger *ledger, int64_t row) {
    tm_grant *grant = &ledger->grants[row];
    int64_t first = tm_first_grant(ledger, grant->account, grant->feature);
    grant->next = 0;
    if (first < 0) {
        index_row(&ledger->index, chain_hash(ledger, grant->account, grant->feature), row);
        return;
    }
    grant->next = ledger->grants[first].next;
    ledger->grants[first].next = (uint32_t)(row + 1);
}

/* There is room for the grant, and for two changes. */
static int64_t add_grant(const tm_ledger *ledger, int64_t offset, const tm_grant *grant) {
    tm_ledger_counters *counters = ledger->counters;
    int64_t first = tm_first_grant(ledger, grant->account, grant->feature);
    if (first >= 0) tm_keep_grant(ledger, offset, first);
    int64_t row = counters->grants++;
    ledger->grants[row] = *grant;
    ledger->changes[counters->changes++] = (tm_grant_change){.offset = offset, .row = ~row};
    link_grant(ledger, row);
    return row;
}

/* ---------------------------------------------------------------- granting */

static inline bool makes_grant(const uint8_t *data, const tm_columns *columns, int64_t event) {
    span id = id_of(data, columns, event);
    return id.end > id.start && value_of(data, columns, event) >= 0;
}

static tm_grant grant_of(
    const uint8_t *data, const tm_columns *columns, int64_t event, const tm_grant *pattern, const tm_ledger *ledger) {
    tm_grant grant = *pattern;
    grant.account = account_of(data, columns, event);
    span id = id_of(data, columns, event);
    uint64_t uid = ledger->features[grant.feature].uid;
    tm_key key = blake2b_128(grant.account, uid, data + id.start, id.end - id.start);
    grant.id_lo = key.lo;
    grant.id_hi = key.hi;
    int64_t value = value_of(data, columns, event);
    if (grant.amount != UNLIMITED) grant.amount = value;
    span set = property_set_of(data, columns, properties_of(data, columns, event));
    grant.terms = (uint32_t)mix64(hash_bytes(data + set.start, set.end - set.start, mix64((uint64_t)value)));
    return grant;
}

void tm_judge_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events, const int64_t *pattern_of,
    int64_t count, const tm_grant *patterns, const tm_ledger *ledger, uint8_t *verdicts) {
    for (int64_t i = 0; i < count; i++) {
        if (!makes_grant(data, columns, events[i])) {
            verdicts[events[i]] = INVALID_GRANT;
            continue;
        }
        tm_grant grant = grant_of(data, columns, events[i], &patterns[pattern_of[i]], ledger);
        /* A grant that would be over before it begins is refused, unless the account has had it. */
        if (grant.expires_ns <= grant.starts_ns) verdicts[events[i]] = INVALID_GRANT;
        int64_t row = tm_first_grant(ledger, grant.account, grant.feature);
        for (; row >= 0; row = next_grant(ledger, row)) {
            const tm_grant *known = &ledger->grants[row];
            if (known->id_lo != grant.id_lo || known->id_hi != grant.id_hi) continue;
            verdicts[events[i]] = known->terms == grant.terms ? GRANTED_BEFORE : GRANT_CONFLICT;
            break;
        }
    }
}

int64_t tm_make_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events, const int64_t *pattern_of,
    int64_t done, int64_t count, const tm_grant *patterns, int64_t base_offset, const tm_ledger *ledger) {
    const tm_ledger_counters *counters = ledger->counters;
    for (; done < count; done++) {
        if (counters->grants >= ledger->grants_room || counters->changes + 2 > ledger->changes_room) break;
        if (is_full(&ledger->index)) break;
        if (!makes_grant(data, columns, events[done])) continue;
        tm_grant grant = grant_of(data, columns, events[done], &patterns[pattern_of[done]], ledger);
        grant.offset = base_offset + events[done];
        add_grant(ledger, base_offset, &grant);
    }
    return done;
}

int64_t tm_index_grants(const tm_ledger *ledger, int64_t row) {
    for (; row < ledger->counters->grants && !is_full(&ledger->index); row++) link_grant(ledger, row);
    return row;
}

void tm_take_back_grants(const tm_ledger *ledger, int64_t offset) {
    tm_ledger_counters *counters = ledger->counters;
    for (; counters->changes > 0; counters->changes--) {
        const tm_grant_change *change = &ledger->changes[counters->changes - 1];
        if (change->offset < offset) break;
        if (change->row >= 0) {
            ledger->grants[change->row] = change->before;
            continue;
        }
        tm_grant *added = &ledger->grants[--counters->grants];
        if (tm_first_grant(ledger, added->account, added->feature) == counters->grants)
            unindex_row(&ledger->index, chain_hash(ledger, added->account, added->feature), counters->grants);
        *added = (tm_grant){0};
    }
}

int64_t tm_earlier_grants(const tm_ledger *ledger, int64_t offset, tm_grant *copy) {
    int64_t count = ledger->counters->grants;
    for (int64_t i = ledger->counters->changes - 1; i >= 0 && ledger->changes[i].offset >= offset; i--) {
        const tm_grant_change *change = &ledger->changes[i];
        if (change->row < 0)
            count--;
        else
            copy[change->row] = change->before;
    }
    return count;
}

/* ---------------------------------------------------------------- drawing */

/* An event's use of a feature. */
typedef struct {
    int64_t offset; /* of the record */
    int64_t append_ns;
    int64_t time; /* of the event */
    uint64_t account;
    int64_t feature;
    wide cost;
} use;

static inline bool is_in_force(const tm_grant *grant, int64_t append_ns) {
    return grant->starts_ns <= append_ns && append_ns < grant->expires_ns;
}

/* Grants are drawn on in this order: the soonest end of a window or expiry first, then the oldest. */
static inline bool is_before(const tm_grant *a, const tm_grant *b) {
    int64_t a_end = min_i64(a->window_end, a->expires_ns), b_end = min_i64(b->window_end, b->expires_ns);
    if (a_end != b_end) return a_end < b_end;
    return a->starts_ns != b->starts_ns ? a->starts_ns < b->starts_ns : a->offset < b->offset;
}

/* The account's default allowance in the window of now; -1 if there is no room to make one. */
static int64_t default_grant(const tm_ledger *ledger, const use *event, int64_t row) {
    tm_interval window = ledger->features[event->feature].window;
    while (row >= 0 && ledger->grants[row].every != EVERY_DEFAULT) row = next_grant(ledger, row);
    if (row < 0) {
        tm_grant made = {.account = event->account, .feature = (uint32_t)event->feature, .every = EVERY_DEFAULT};
        made.expires_ns = TIME_END;
        made.window_start = window.start;
        made.window_end = window.end;
        return add_grant(ledger, event->offset, &made);
    }
    tm_grant *grant = &ledger->grants[row];
    if (grant->window_end != window.end || grant->window_start != window.start) {
        tm_keep_grant(ledger, event->offset, row);
        grant->window_start = window.start;
        grant->window_end = window.end;
        grant->used = grant->beyond = (tm_total){0};
    }
    return row;
}

static wide left_of(const tm_ledger *ledger, const tm_grant *grant) {
    int64_t amount = grant->every == EVERY_DEFAULT ? ledger->features[grant->feature].amount : grant->amount;
    if (amount == UNLIMITED) return (wide)1 << 126;
    wide left = (wide)amount - to_wide(grant->used);
    return left > 0 ? left : 0;
}

/* Use up grants, the first one first. `own` is the default allowance; -1 where a grant has taken its place. */
static void draw(const tm_ledger *ledger, const use *event, int64_t first, int64_t own) {
    wide cost = event->cost;
    while (cost > 0) {
        int64_t next = -1, earliest = -1; /* the first grant that has something left, and the first of all */
        for (int64_t row = first; row >= 0; row = next_grant(ledger, row)) {
            const tm_grant *grant = &ledger->grants[row];
            /* What happened before a window began can't use it up. */
            if (grant->window_start > event->time) continue;
            if (grant->every == EVERY_DEFAULT ? row != own : !is_in_force(grant, event->append_ns)) continue;
            if (earliest < 0 || is_before(grant, &ledger->grants[earliest])) earliest = row;
            if (left_of(ledger, grant) > 0 && (next < 0 || is_before(grant, &ledger->grants[next]))) next = row;
        }
        if (earliest < 0) return;
        tm_grant *grant = &ledger->grants[next < 0 ? earliest : next];
        tm_keep_grant(ledger, event->offset, next < 0 ? earliest : next);
        if (next < 0) {
            grant->beyond = to_total(to_wide(grant->beyond) + cost);
            return;
        }
        wide left = left_of(ledger, grant), part = cost < left ? cost : left;
        grant->used = to_total(to_wide(grant->used) + part);
        cost -= part;
    }
}

/* Return false if the event has to wait: for room, or until a window is renewed. */
static bool draw_event(const tm_ledger *ledger, const use *event) {
    int64_t first = tm_first_grant(ledger, event->account, event->feature);
    bool has_default = ledger->features[event->feature].amount != NOTHING;
    if (first < 0 && !has_default) return true;
    int64_t length = 0;
    bool is_granted = false, is_replaced = false;
    for (int64_t row = first; row >= 0; row = next_grant(ledger, row), length++) {
        const tm_grant *grant = &ledger->grants[row];
        if (grant->every == EVERY_DEFAULT || !is_in_force(grant, event->append_ns)) continue;
        is_granted = true;
        is_replaced |= grant->every != EVERY_ADDED;
        if (event->append_ns >= grant->window_end) {
            ledger->counters->need = row;
            return false;
        }
    }
    if (!is_granted && !has_default) return true;
    /* Each grant changes once; the last one once more, where nothing is left. A default allowance may be added. */
    if (ledger->counters->changes + length + 4 > ledger->changes_room) return false;
    if (ledger->counters->grants >= ledger->grants_room || is_full(&ledger->index)) return false;
    int64_t own = is_replaced || !has_default ? -1 : default_grant(ledger, event, first);
    draw(ledger, event, first < 0 ? own : first, own);
    return true;
}

/* Compare a text of a payload with a text of the ledger, in the order of prices. */
static int compare_texts(const uint8_t *data, span text, const tm_ledger *ledger, int64_t start, int64_t end) {
    int64_t length = text.end - text.start;
    if (length != end - start) return length < end - start ? -1 : 1;
    return length ? memcmp(data + text.start, ledger->texts + start, (size_t)length) : 0;
}

static int64_t rate_of_value(const uint8_t *data, span value, const tm_draw *rule, const tm_ledger *ledger) {
    for (int64_t low = rule->first_price, high = rule->end_price; low < high;) {
        int64_t middle = low + (high - low) / 2;
        const tm_price *price = &ledger->prices[middle];
        int order = compare_texts(data, value, ledger, price->start, price->end);
        if (order == 0) return price->rate;
        if (order < 0)
            high = middle;
        else
            low = middle + 1;
    }
    return rule->rate;
}

static int64_t rate_of(
    const uint8_t *data, const tm_columns *columns, int64_t event, const tm_draw *rule, const tm_ledger *ledger) {
    if (rule->first_price == rule->end_price) return rule->rate;
    span set = property_set_of(data, columns, properties_of(data, columns, event));
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        if (compare_texts(data, found.key, ledger, rule->key_start, rule->key_end) == 0)
            return rate_of_value(data, found.value, rule, ledger);
        position = found.value.end;
    }
    return rule->rate;
}

int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, int64_t first,
    int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots, const tm_ledger *ledger) {
    for (int64_t i = first; i < last; i++) {
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        const tm_draw *rule = &ledger->draws[slots[metric_of(data, columns, i)]];
        if (rule->feature < 0) continue;
        use event = {
            .offset = base_offset,
            .append_ns = append_ns,
            .time = time_of(data, columns, i, append_ns),
            .account = account_of(data, columns, i),
            .feature = rule->feature,
            .cost = (wide)rate_of(data, columns, i, rule, ledger) * (rule->counts ? 1 : value_of(data, columns, i)),
        };
        if (event.cost > 0 && !draw_event(ledger, &event)) return i;
    }
    return last;
}

/* What a grant has left at an instant, also if its next window hasn't begun yet. */
static wide left_at(const tm_ledger *ledger, const tm_grant *grant, int64_t now) {
    if (now < grant->window_end) return left_of(ledger, grant);
    return grant->amount == UNLIMITED ? (wide)1 << 126 : grant->amount;
}

void tm_left(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *room) {
    const tm_feature *allowance = &ledger->features[feature];
    wide left = 0;
    int64_t resets = TIME_END;
    bool is_granted = false, is_replaced = false;
    const tm_grant *own = NULL; /* the default allowance */
    for (int64_t row = tm_first_grant(ledger, account, feature); row >= 0; row = next_grant(ledger, row)) {
        const tm_grant *grant = &ledger->grants[row];
        if (grant->every == EVERY_DEFAULT) own = grant;
        if (grant->every == EVERY_DEFAULT || !is_in_force(grant, now)) continue;
        is_granted = true;
        is_replaced |= grant->every != EVERY_ADDED;
        if (left < (wide)1 << 126) left += left_at(ledger, grant, now);
        int64_t end = now < grant->window_end ? grant->window_end : now;
        if (grant->every && end < grant->expires_ns) resets = min_i64(resets, end);
    }
    if (!is_replaced && allowance->amount != NOTHING) {
        is_granted = true;
        tm_interval window = allowance->window;
        resets = min_i64(resets, window.end);
        bool is_used = own && own->window_start == window.start && own->window_end == window.end;
        wide more = is_used                          ? left_of(ledger, own)
                    : allowance->amount == UNLIMITED ? (wide)1 << 126
                                                     : allowance->amount;
        if (left < (wide)1 << 126) left += more;
    }
    room[0] = !is_granted ? NOTHING : left >= (wide)1 << 126 ? UNLIMITED : left > INT64_MAX ? INT64_MAX : (int64_t)left;
    room[1] = resets;
}

uint64_t tm_digest_grants(const tm_grant *grants, int64_t count) {
    uint64_t total = 0;
    for (int64_t row = 0; row < count; row++) {
        tm_grant grant = grants[row];
        grant.next = 0; /* the order of a chain means nothing */
        total += hash_bytes((const uint8_t *)&grant, sizeof grant, TM_GOLDEN);
    }
    return total;
}
