/* Builds temporary sorted indexes over long lists of usage rows, for the events of one call of
 * `tm_draw_events`.
 *
 * An index finds the same row as a linear walk of the list. If it can't be allocated, the list is walked. */
#include "ledger/usage_index.h"

#include <stdlib.h>

#define SLOTS 4096    /* a power of two; at most half are used */
#define LONG_WALKS 24 /* the number of long walks of one list after which sorting it pays off */

static usage_index *find_index_slot(const usage_indexes *indexes, int64_t first) {
    uint64_t slot = mix64((uint64_t)first) % SLOTS;
    while (indexes->slots[slot].chain && indexes->slots[slot].chain != first + 1) slot = (slot + 1) % SLOTS;
    return &indexes->slots[slot];
}

usage_index *find_usage_index(const usage_indexes *indexes, int64_t first) {
    usage_index *index = indexes && indexes->slots ? find_index_slot(indexes, first) : NULL;
    return index && index->entries ? index : NULL;
}

void drop_index(usage_index *index) {
    free(index->entries);
    *index = (usage_index){.chain = index->chain};
}

void free_indexes(usage_indexes *indexes) {
    if (!indexes->slots) return;
    for (int64_t slot = 0; slot < SLOTS; slot++) free(indexes->slots[slot].entries);
    free(indexes->slots);
}

int64_t count_entries_until(const usage_index *index, int64_t time) {
    int64_t low = 0;
    for (int64_t high = index->count; low < high;) {
        int64_t middle = low + (high - low) / 2;
        if (index->entries[middle].period.start <= time)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

void insert_index_entry(usage_index *index, int64_t position, usage_entry entry) {
    if (index->count == index->capacity) {
        drop_index(index);
        return;
    }
    memmove(&index->entries[position + 1], &index->entries[position],
        (size_t)(index->count - position) * sizeof entry);
    index->entries[position] = entry;
    index->count++;
}

static int compare_entries(const void *one, const void *other) {
    int64_t a = ((const usage_entry *)one)->period.start, b = ((const usage_entry *)other)->period.start;
    return (a > b) - (a < b);
}

void count_long_walk(usage_indexes *indexes, const tm_ledger *ledger, int64_t first, int64_t source) {
    if (indexes && !indexes->slots) indexes->slots = calloc(SLOTS, sizeof(usage_index));
    if (!indexes || !indexes->slots) return;
    usage_index *index = find_index_slot(indexes, first);
    if (!index->chain && indexes->count >= SLOTS / 2) return;
    indexes->count += !index->chain;
    index->chain = first + 1;
    if (index->entries || ++index->walks < LONG_WALKS) return;
    int64_t capacity = LONG_WALKS, count = 0;
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row))
        capacity += 2;
    usage_entry *entries = malloc((size_t)capacity * sizeof *entries);
    if (!entries) return;
    for (int64_t row = first_usage_row(ledger, first); row >= 0; row = next_usage_row(ledger, row)) {
        const tm_usage *usage = &ledger->usages[row];
        if (usage->source == source && usage->period.start < usage->period.end)
            entries[count++] = (usage_entry){usage->period, row};
    }
    qsort(entries, (size_t)count, sizeof *entries, compare_entries);
    *index = (usage_index){first + 1, 0, source, entries, count, capacity, first_usage_row(ledger, first)};
    for (int64_t i = 1; i < index->count; i++) /* with overlapping rows, only a walk finds the right row */
        if (index->entries[i - 1].period.end > index->entries[i].period.start) drop_index(index);
}
