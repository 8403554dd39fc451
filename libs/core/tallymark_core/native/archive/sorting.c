/* Sorts the archive's rows: a radix sort by one key at a time, and a merge of sorted runs. */
#include <stdlib.h>

#include "api/archive.h"

enum { DIGIT_BITS = 11, DIGITS = 1 << DIGIT_BITS };

bool tm_are_keys_sorted(const uint64_t *key, int64_t count) {
    bool is_ordered = true;
    for (int64_t i = 1; i < count; i++) is_ordered &= key[i] >= key[i - 1];
    return is_ordered;
}

bool tm_sort_rows_by_key(const uint64_t *key, int64_t count, int64_t bits, int32_t *order, int32_t *spare) {
    int32_t *source = order, *target = spare;
    for (int64_t shift = 0; shift < bits; shift += DIGIT_BITS) {
        int64_t starts[DIGITS] = {0};
        for (int64_t i = 0; i < count; i++) starts[(key[i] >> shift) & (DIGITS - 1)]++;
        int64_t total = 0;
        for (int digit = 0; digit < DIGITS; digit++) {
            int64_t length = starts[digit];
            starts[digit] = total;
            total += length;
        }
        for (int64_t i = 0; i < count; i++)
            target[starts[(key[source[i]] >> shift) & (DIGITS - 1)]++] = source[i];
        int32_t *sorted = target;
        target = source;
        source = sorted;
    }
    return source == spare;
}

/* The next row of a sorted run, with its sort keys. */
typedef struct {
    int64_t row;
    int64_t left; /* rows remaining in the run, including this row */
    uint64_t uid;
    uint64_t account;
    uint64_t time;
} run_head;

/* Whether the next row of run `a` sorts before that of run `b`. Ties go to the lower run number, and
 * exhausted runs sort last. */
static inline bool run_sorts_before(const run_head *runs, int64_t a, int64_t b) {
    const run_head *x = &runs[a], *y = &runs[b];
    if (y->left == 0) return true;
    if (x->left == 0) return false;
    if (x->uid != y->uid) return x->uid < y->uid;
    if (x->account != y->account) return x->account < y->account;
    return x->time != y->time ? x->time < y->time : a < b;
}

static inline void load_sort_keys(
    run_head *run, const uint64_t *uid, const uint64_t *account, const uint64_t *time) {
    if (run->left == 0) return;
    run->uid = uid[run->row];
    run->account = account[run->row];
    run->time = time[run->row];
}

/* A k-way merge with a loser tree. With sixteen runs a row needs four comparisons, on keys that are adjacent
 * in memory. */
int64_t tm_merge_sorted_rows(const uint64_t *uid, const uint64_t *account, const uint64_t *time, int64_t *at,
    const int64_t *ends, int64_t run_count, int32_t *order, int64_t count) {
    int64_t leaves = 1;
    while (leaves < run_count) leaves *= 2;
    run_head *runs = calloc((size_t)leaves, sizeof *runs);
    int64_t *winners = calloc((size_t)(3 * leaves), sizeof *winners);
    if (!runs || !winners) {
        free(runs);
        free(winners);
        return NO_MEMORY;
    }
    int64_t *losers = winners + 2 * leaves;
    for (int64_t run = 0; run < run_count; run++) {
        runs[run].row = at[run];
        runs[run].left = ends[run] - at[run];
        load_sort_keys(&runs[run], uid, account, time);
    }
    /* Build the tree bottom-up. `winners` has the inner nodes, then the leaves. */
    for (int64_t leaf = 0; leaf < leaves; leaf++) winners[leaves + leaf] = leaf;
    for (int64_t node = leaves - 1; node > 0; node--) {
        int64_t a = winners[2 * node], b = winners[2 * node + 1];
        bool is_first = run_sorts_before(runs, a, b);
        winners[node] = is_first ? a : b;
        losers[node] = is_first ? b : a;
    }
    int64_t best = winners[1];
    for (int64_t position = 0; position < count; position++) {
        order[position] = (int32_t)best;
        runs[best].row++;
        runs[best].left--;
        load_sort_keys(&runs[best], uid, account, time);
        for (int64_t node = (leaves + best) >> 1; node > 0; node >>= 1) {
            if (run_sorts_before(runs, best, losers[node])) continue;
            int64_t loser = best;
            best = losers[node];
            losers[node] = loser;
        }
    }
    /* Convert the run numbers in `order` to row numbers. The rows of each run were consumed in order. */
    int64_t taken = 0;
    for (int64_t run = 0; run < run_count; run++) {
        int64_t length = runs[run].row - at[run];
        at[run] = runs[run].row;
        runs[run].row = taken;
        taken += length;
    }
    for (int64_t position = 0; position < count; position++)
        order[position] = (int32_t)runs[order[position]].row++;
    free(runs);
    free(winners);
    return OK;
}
