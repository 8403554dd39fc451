/* Adds up the costs of cells and events by range, bucket and group (ADR 69). */
#include "api/costs.h"
#include "ledger/ledger.h"

/* Return an account's first range that ends after `time`, or NULL. */
static tm_spend_range *range_after(const tm_spend *spend, uint64_t account, int64_t time) {
    tm_spend_range *found = spend->ranges;
    int64_t count = spend->range_count;
    if (!count) return NULL;
    int32_t *recent = &spend->recent[mix64(account) & (uint64_t)(spend->recent_size - 1)];
    if (found[*recent].account == account && found[*recent].start_ns <= time && time < found[*recent].end_ns)
        return &found[*recent];
    for (; count > 1; count -= count / 2) { /* without branches: accounts come in any order */
        const tm_spend_range *one = &found[count / 2 - 1];
        found += count / 2 * ((one->account < account) | ((one->account == account) & (one->end_ns <= time)));
    }
    *recent = (int32_t)(found - spend->ranges);
    return found->account == account && time < found->end_ns ? found : NULL;
}

/* Return the number of the bounds that are at most `time`. */
static int64_t bounds_until(const tm_spend *spend, int64_t time) {
    int64_t low = 0;
    for (int64_t count = spend->bound_count; count > 1; count -= count / 2)
        low += count / 2 * (spend->bounds[low + count / 2 - 1] <= time);
    return low + (spend->bounds[low] <= time);
}

static int32_t *index_entry(const tm_spend *spend, const tm_spend_sum *key) {
    uint64_t at = mix64((uint64_t)key->range << 40 ^ (uint64_t)key->bucket << 24 ^ (uint64_t)key->group);
    for (;; at++) {
        int32_t *entry = &spend->index[at & (uint64_t)(spend->index_size - 1)];
        if (!*entry) return entry;
        const tm_spend_sum *one = &spend->sums[*entry - 1];
        if (one->range == key->range && one->bucket == key->bucket && one->group == key->group) return entry;
    }
}

void tm_index_spend(const tm_spend *spend, int64_t sum_count) {
    for (int64_t row = 0; row < sum_count; row++) *index_entry(spend, &spend->sums[row]) = (int32_t)(row + 1);
}

int64_t tm_add_spend(const tm_spend *spend, int64_t sum_count, tm_cost *costs, int64_t count) {
    tm_spend_range *range = NULL;
    int64_t bounds = 0;
    for (tm_cost *cost = costs; cost < costs + count; cost++) {
        bool is_same_time = cost > costs && cost->first_ns == cost[-1].first_ns;
        if (!is_same_time) bounds = bounds_until(spend, cost->first_ns);
        if (!is_same_time || cost->account != cost[-1].account)
            range = range_after(spend, cost->account, cost->first_ns);
        cost->flags &= COST_INEXACT | COST_AFTER_CHANGE;
        if (!range || max_i64(cost->first_ns, cost->last_ns) < range->start_ns) {
            cost->flags = 0;
            continue;
        }
        if (cost->first_ns < range->start_ns || range->end_ns <= cost->last_ns ||
            (bounds < spend->bound_count && spend->bounds[bounds] <= cost->last_ns))
            cost->flags |= COST_INEXACT;
        if (cost->flags || !cost->amount) continue;
        add_to_total(&range->sum, cost->amount);
        if (cost->group < 0 || !bounds || bounds == spend->bound_count) continue;
        tm_spend_sum key = {spend->keeps_ranges ? range - spend->ranges : 0, bounds - 1, cost->group, {0, 0}};
        int32_t *entry = index_entry(spend, &key);
        if (!*entry) {
            spend->sums[sum_count++] = key;
            *entry = (int32_t)sum_count;
        }
        add_to_total(&spend->sums[*entry - 1].sum, cost->amount);
    }
    return sum_count;
}

void tm_find_spend_ranges(const tm_spend *spend, const tm_cost *costs, int64_t count, int64_t *found) {
    for (int64_t row = 0; row < count; row++) {
        const tm_spend_range *range = range_after(spend, costs[row].account, costs[row].first_ns);
        found[row] = range && range->start_ns <= costs[row].first_ns ? range - spend->ranges : -1;
    }
}
