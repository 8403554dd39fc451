/* Usage rows: what an account's events have cost, by interval of event time. The leader replays them in a recount (ADR 35). */
#include "ledger.h"

static inline int64_t first_usage(const tm_ledger *ledger, int64_t first) {
    return (int64_t)ledger->annexes[first].history.usage - 1;
}

static inline int64_t next_usage(const tm_ledger *ledger, int64_t row) {
    return (int64_t)ledger->usages[row].next - 1;
}

void tm_keep_usage(const tm_ledger *ledger, int64_t offset, int64_t row) {
    ledger->usage_changes[ledger->counters->usage_changes++] = (tm_usage_change){offset, row, ledger->usages[row]};
}

int64_t tm_add_usage(const tm_ledger *ledger, int64_t offset, int64_t first) {
    const tm_grant *head = &ledger->grants[first];
    tm_history *history = &ledger->annexes[first].history;
    int64_t row = ledger->counters->usages++;
    tm_keep_grant(ledger, offset, first);
    ledger->usages[row] =
        (tm_usage){.account = head->account, .last_ns = -1, .feature = head->feature, .next = history->usage};
    history->usage = (uint32_t)(row + 1);
    ledger->usage_changes[ledger->counters->usage_changes++] = (tm_usage_change){.offset = offset, .row = ~row};
    return row;
}

int64_t tm_find_usage(const tm_ledger *ledger, int64_t first, int64_t source, int64_t start, int64_t end) {
    int64_t free_row = -1;
    for (int64_t row = first_usage(ledger, first); row >= 0; row = next_usage(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        tm_interval period = usage->period;
        if (usage->source == source && start <= period.start && period.start < period.end && period.end <= end)
            return row;
        if (free_row < 0 && usage->last_ns == -1 && !period.start && !period.end && !usage->source &&
            !to_wide(usage->cost) && !to_wide(usage->over))
            free_row = row;
    }
    return free_row;
}

int64_t usage_of(const tm_ledger *ledger, const use *event, int64_t first) {
    for (int64_t row = first_usage(ledger, first); row >= 0; row = next_usage(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        if (usage->source == event->source && usage->period.start <= event->time && event->time < usage->period.end)
            return row;
    }
    ledger->counters->need = first;
    ledger->counters->need_ns = event->time;
    ledger->counters->need_source = event->source;
    return -1;
}

int64_t running_usage(const tm_ledger *ledger, const use *event, int64_t first, int64_t since) {
    int64_t row = first_usage(ledger, first);
    for (; row >= 0; row = next_usage(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        if (usage->source == 0 && since <= usage->period.start && usage->period.start < usage->period.end) return row;
    }
    row = tm_add_usage(ledger, event->offset, first);
    ledger->usages[row].period = (tm_interval){event->time, event->time + 1};
    return row;
}

void add_to_usage(const tm_ledger *ledger, const use *event, int64_t row, wide over) {
    tm_usage *usage = &ledger->usages[row];
    tm_keep_usage(ledger, event->offset, row);
    usage->period.start = min_i64(usage->period.start, event->time);
    usage->period.end = max_i64(usage->period.end, event->time + 1);
    usage->last_ns = max_i64(usage->last_ns, event->time);
    add_to(&usage->cost, event->cost);
    add_to(&usage->over, over);
}

bool tm_has_usage_from(const tm_ledger *ledger, int64_t first, int64_t time) {
    for (int64_t row = first_usage(ledger, first); row >= 0; row = next_usage(ledger, row))
        if (ledger->usages[row].last_ns >= time || ledger->usages[row].period.end > time) return true;
    return false;
}

void make_stale(const tm_ledger *ledger, int64_t offset, int64_t first) {
    if (ledger->annexes[first].history.is_stale) return;
    tm_keep_grant(ledger, offset, first);
    ledger->annexes[first].history.is_stale = 1;
    ledger->counters->has_stale = 1;
}

int64_t tm_make_stale(const tm_ledger *ledger, const int64_t *firsts, int64_t done, int64_t count, int64_t offset) {
    for (; done < count && ledger->counters->changes < ledger->changes_room; done++)
        make_stale(ledger, offset, firsts[done]);
    return done;
}

int64_t tm_earlier_usages(const tm_ledger *ledger, int64_t offset, tm_usage *usages) {
    int64_t count = ledger->counters->usages;
    for (int64_t i = ledger->counters->usage_changes - 1; i >= 0 && ledger->usage_changes[i].offset >= offset; i--) {
        const tm_usage_change *change = &ledger->usage_changes[i];
        if (change->row < 0)
            count--;
        else
            usages[change->row] = change->before;
    }
    return count;
}
