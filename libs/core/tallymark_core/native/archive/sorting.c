/* The order of the archive's rows: sorting by one key at a time, and merging runs that are sorted already. */
#include <stdlib.h>

#include "api/archive.h"

enum { DIGIT_BITS = 11, DIGITS = 1 << DIGIT_BITS };

bool tm_is_ordered(const uint64_t *key, int64_t count) {
    bool is_ordered = true;
    for (int64_t i = 1; i < count; i++) is_ordered &= key[i] >= key[i - 1];
    return is_ordered;
}

bool tm_order_by(const uint64_t *key, int64_t count, int64_t bits, int32_t *order, int32_t *spare) {
    int32_t *source = order, *target = spare;
    for (int64_t shift = 0; shift < bits; shift += DIGIT_BITS) {
        int64_t places[DIGITS] = {0};
        for (int64_t i = 0; i < count; i++) places[(key[i] >> shift) & (DIGITS - 1)]++;
        int64_t total = 0;
        for (int digit = 0; digit < DIGITS; digit++) {
            int64_t many = places[digit];
            places[digit] = total;
            total += many;
        }
        for (int64_t i = 0; i < count; i++)
            target[places[(key[source[i]] >> shift) & (DIGITS - 1)]++] = source[i];
        int32_t *sorted = target;
        target = source;
        source = sorted;
    }
    return source == spare;
}

/* A run's next row, with the keys that it is compared by. */
typedef struct {
    int64_t row;
    int64_t left; /* rows that the run still has, the next one included */
    uint64_t uid;
    uint64_t account;
    uint64_t time;
} contender;

/* Whether a run has its next row before another one has; where both are equal, the run with the lower number.
 */
static inline bool comes_first(const contender *runs, int64_t a, int64_t b) {
    const contender *x = &runs[a], *y = &runs[b];
    if (y->left == 0) return true;
    if (x->left == 0) return false;
    if (x->uid != y->uid) return x->uid < y->uid;
    if (x->account != y->account) return x->account < y->account;
    return x->time != y->time ? x->time < y->time : a < b;
}

static inline void read_keys(
    contender *run, const uint64_t *uid, const uint64_t *account, const uint64_t *time) {
    if (run->left == 0) return;
    run->uid = uid[run->row];
    run->account = account[run->row];
    run->time = time[run->row];
}

/* A loser tree: each row costs four comparisons among sixteen runs, and the compared keys lie side by side.
 */
int64_t tm_merge_runs(const uint64_t *uid, const uint64_t *account, const uint64_t *time, int64_t *at,
    const int64_t *ends, int64_t run_count, int32_t *order, int64_t count) {
    int64_t seats = 1;
    while (seats < run_count) seats *= 2;
    contender *runs = calloc((size_t)seats, sizeof *runs);
    int64_t *winners = calloc((size_t)(3 * seats), sizeof *winners);
    if (!runs || !winners) {
        free(runs);
        free(winners);
        return NO_MEMORY;
    }
    int64_t *losers = winners + 2 * seats;
    for (int64_t run = 0; run < run_count; run++) {
        runs[run].row = at[run];
        runs[run].left = ends[run] - at[run];
        read_keys(&runs[run], uid, account, time);
    }
    /* The first games: winners by node, leaves behind them; then who lost where. */
    for (int64_t seat = 0; seat < seats; seat++) winners[seats + seat] = seat;
    for (int64_t node = seats - 1; node > 0; node--) {
        int64_t a = winners[2 * node], b = winners[2 * node + 1];
        bool is_first = comes_first(runs, a, b);
        winners[node] = is_first ? a : b;
        losers[node] = is_first ? b : a;
    }
    int64_t best = winners[1];
    for (int64_t place = 0; place < count; place++) {
        order[place] = (int32_t)best;
        runs[best].row++;
        runs[best].left--;
        read_keys(&runs[best], uid, account, time);
        for (int64_t node = (seats + best) >> 1; node > 0; node >>= 1) {
            if (comes_first(runs, best, losers[node])) continue;
            int64_t loser = best;
            best = losers[node];
            losers[node] = loser;
        }
    }
    /* Which run a row comes from says which row it is: a run's are taken one after the other. */
    int64_t taken = 0;
    for (int64_t run = 0; run < run_count; run++) {
        int64_t many = runs[run].row - at[run];
        at[run] = runs[run].row;
        runs[run].row = taken;
        taken += many;
    }
    for (int64_t place = 0; place < count; place++) order[place] = (int32_t)runs[order[place]].row++;
    free(runs);
    free(winners);
    return OK;
}
