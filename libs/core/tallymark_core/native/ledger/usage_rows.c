/* Maintains usage rows: the cost of an account's events, summed by interval of event time. The leader replays
 * these rows in a recount (ADR 35). */
#include "ledger/usage_index.h"

void tm_save_usage_row(const tm_ledger *ledger, int64_t offset, int64_t row) {
    uint32_t *hint = &ledger->hints->usages[(uint64_t)row % CHANGE_HINTS];
    if (IS_SAVED(ledger->usage_changes, ledger->counters->usage_changes, *hint, offset, row)) return;
    *hint = (uint32_t)ledger->counters->usage_changes;
    ledger->usage_changes[ledger->counters->usage_changes++] =
        (tm_usage_change){offset, row, ledger->usages[row]};
}

int64_t tm_add_usage_row(const tm_ledger *ledger, int64_t offset, int64_t first) {
    const tm_grant *head = &ledger->grants[first];
    tm_recount_state *recount = &side_row_of(ledger, first)->recount;
    int64_t row = ledger->counters->usages++;
    tm_save_grant(ledger, offset, first);
    ledger->usages[row] =
        (tm_usage){.account = head->account, .last_ns = -1, .feature = head->feature, .next = recount->usage};
    recount->usage = (uint32_t)(row + 1);
    ledger->usage_changes[ledger->counters->usage_changes++] =
        (tm_usage_change){.offset = offset, .row = ~row};
    return row;
}

/* Find the link that points to a usage row, and set it to `target`, a row number plus one. */
static void relink_usage_row(const tm_ledger *ledger, int64_t offset, int64_t row, uint32_t target) {
    int64_t first = tm_first_grant(ledger, ledger->usages[row].account, ledger->usages[row].feature),
            before = -1;
    uint32_t *link = &side_row_of(ledger, first)->recount.usage;
    for (; *link != row + 1; link = &ledger->usages[before].next) before = (int64_t)*link - 1;
    if (before < 0)
        tm_save_grant(ledger, offset, first);
    else
        tm_save_usage_row(ledger, offset, before);
    *link = target;
}

void tm_drop_usage_row(const tm_ledger *ledger, int64_t offset, int64_t row) {
    relink_usage_row(ledger, offset, row, ledger->usages[row].next);
    int64_t last = --ledger->counters->usages;
    ledger->usage_changes[ledger->counters->usage_changes++] =
        (tm_usage_change){offset, last, ledger->usages[last]};
    if (row == last) return;
    relink_usage_row(ledger, offset, last, (uint32_t)(row + 1));
    tm_save_usage_row(ledger, offset, row);
    ledger->usages[row] = ledger->usages[last];
}

static inline bool is_free_usage_row(const tm_usage *usage) {
    return usage->last_ns == -1 && !usage->period.start && !usage->period.end && !usage->source &&
           !to_wide(usage->cost) && !to_wide(usage->over);
}

/* Return the first usage row with this `source` whose interval lies inside `within`. Failing that, return the
 * chain's first free row, or -1. */
static int64_t find_reusable_usage_row(
    const tm_ledger *ledger, int64_t first, int64_t source, tm_interval within) {
    int64_t free_row = -1;
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        tm_interval period = usage->period;
        if (usage->source == source && within.start <= period.start && period.start < period.end &&
            period.end <= within.end)
            return row;
        if (free_row < 0 && is_free_usage_row(usage)) free_row = row;
    }
    return free_row;
}

/* Compute the interval of an event's usage row, ending no later than just after the append time. Return false
 * if Python has to supply boundary rules first. */
static bool usage_interval_until_now(
    const tm_ledger *ledger, const feature_use *event, int64_t first, tm_interval *interval) {
    if (find_usage_interval(ledger, first, event->time, interval)) {
        interval->end = min_i64(interval->end, event->append_ns + 1);
        return true;
    }
    ledger->counters->need = first;
    ledger->counters->need_ns = event->time;
    ledger->counters->need_source = event->source;
    return false;
}

/* Set the interval and the `source` of a usage row, and return the row. If `row` is -1, add a row first. */
static int64_t open_usage_row(
    const tm_ledger *ledger, const feature_use *event, int64_t first, int64_t row, tm_interval interval) {
    if (row < 0)
        row = tm_add_usage_row(ledger, event->offset, first);
    else
        tm_save_usage_row(ledger, event->offset, row);
    tm_usage *usage = &ledger->usages[row];
    if (is_free_usage_row(usage)) usage->last_ns = event->time;
    usage->period = interval;
    usage->source = (uint32_t)event->source;
    return row;
}

/* Find or create an event's usage row, by binary search in a non-empty index. */
static int64_t usage_row_by_index(
    const tm_ledger *ledger, const feature_use *event, int64_t first, usage_index *index) {
    usage_entry *entries = index->entries;
    int64_t low = count_entries_until(index, event->time);
    if (low > 0 && event->time < entries[low - 1].period.end) return entries[low - 1].row;
    tm_interval interval;
    if (!usage_interval_until_now(ledger, event, first, &interval)) return -1;
    int64_t high =
        count_entries_until(index, interval.end - 1); /* the entries [low, high) overlap the interval */
    while (low > 0 && entries[low - 1].period.end > interval.start) low--;
    if (low == high) {
        while (index->free_row >= 0 && !is_free_usage_row(&ledger->usages[index->free_row]))
            index->free_row = next_usage_row(ledger, index->free_row);
        int64_t row = open_usage_row(ledger, event, first, index->free_row, interval);
        insert_index_entry(index, low, (usage_entry){interval, row});
        return row;
    }
    if (low + 1 == high && interval.start <= entries[low].period.start &&
        entries[low].period.end <= interval.end) {
        entries[low].period = interval;
        return open_usage_row(ledger, event, first, entries[low].row, interval);
    }
    drop_index(index);
    return open_usage_row(
        ledger, event, first, find_reusable_usage_row(ledger, first, event->source, interval), interval);
}

int64_t find_or_add_usage_row(const tm_ledger *ledger, const feature_use *event, int64_t first) {
    usage_index *index = find_usage_index(event->indexes, first);
    if (index && index->source == event->source && index->count)
        return usage_row_by_index(ledger, event, first, index);
    if (index && index->source == event->source) drop_index(index);
    bool has_source = false;
    int64_t row = first_usage_row(ledger, first), walked = 0;
    for (; row >= 0; row = next_usage_row(ledger, row), walked++) {
        const tm_usage *usage = &ledger->usages[row];
        if (usage->source != event->source) continue;
        if (usage->period.start <= event->time && event->time < usage->period.end) break;
        has_source = true;
    }
    if (row < 0) {
        tm_interval interval;
        if (!usage_interval_until_now(ledger, event, first, &interval)) return -1;
        if (!has_source) forget_boundary_rules(ledger, first, event->source);
        row = open_usage_row(
            ledger, event, first, find_reusable_usage_row(ledger, first, event->source, interval), interval);
    }
    if (walked >= LONG_WALK) count_long_walk(event->indexes, ledger, first, event->source);
    return row;
}

int64_t running_usage_row(const tm_ledger *ledger, const feature_use *event, int64_t first, int64_t since) {
    usage_index *index = find_usage_index(event->indexes, first);
    if (index) drop_index(index); /* the event may widen its row's interval */
    int64_t row = first_usage_row(ledger, first);
    for (; row >= 0; row = next_usage_row(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        if (usage->source == 0 && since <= usage->period.start && usage->period.start < usage->period.end)
            return row;
    }
    row = tm_add_usage_row(ledger, event->offset, first);
    ledger->usages[row].period = (tm_interval){event->time, event->time + 1};
    return row;
}

void add_to_usage_row(const tm_ledger *ledger, const feature_use *event, int64_t row, wide over) {
    tm_usage *usage = &ledger->usages[row];
    tm_save_usage_row(ledger, event->offset, row);
    usage->period.start = min_i64(usage->period.start, event->time);
    usage->period.end = max_i64(usage->period.end, event->time + 1);
    usage->last_ns = max_i64(usage->last_ns, event->time);
    add_to_total(&usage->cost, event->cost);
    add_to_total(&usage->over, over);
}

int64_t tm_count_usage_rows(const tm_ledger *ledger, int64_t first) {
    int64_t count = 0;
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row)) count++;
    return count;
}

bool tm_has_usage_from(const tm_ledger *ledger, int64_t first, int64_t time) {
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row))
        if (ledger->usages[row].last_ns >= time || ledger->usages[row].period.end > time) return true;
    return false;
}

void flag_chain_stale(const tm_ledger *ledger, int64_t offset, int64_t first) {
    if (side_row_of(ledger, first)->recount.is_stale) return;
    tm_save_grant(ledger, offset, first);
    side_row_of(ledger, first)->recount.is_stale = 1;
    ledger->counters->has_stale = 1;
}

bool tm_touches_stale_chain(
    const uint8_t *data, const tm_columns *columns, const int64_t *features, const tm_ledger *ledger) {
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t feature = features[event_metric_index(data, columns, i)];
        int64_t first = feature < 0 ? -1 : tm_first_grant(ledger, event_account(data, columns, i), feature);
        if (first >= 0 && side_row_of(ledger, first)->recount.is_stale) return true;
    }
    return false;
}

int64_t tm_flag_chains_stale(
    const tm_ledger *ledger, const int64_t *firsts, int64_t done, int64_t count, int64_t offset) {
    for (; done < count && ledger->counters->changes < ledger->changes_capacity; done++)
        flag_chain_stale(ledger, offset, firsts[done]);
    return done;
}

int64_t tm_roll_back_usage_rows(const tm_ledger *ledger, int64_t offset, tm_usage *usages) {
    int64_t count = ledger->counters->usages;
    for (int64_t i = ledger->counters->usage_changes - 1; i >= 0 && ledger->usage_changes[i].offset >= offset;
        i--) {
        const tm_usage_change *change = &ledger->usage_changes[i];
        if (change->row < 0) {
            count--;
        } else {
            usages[change->row] = change->before;
            count = max_i64(count, change->row + 1); /* restores a deleted row */
        }
    }
    return count;
}
