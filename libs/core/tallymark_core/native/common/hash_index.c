/* Deletes entries from the hash index, and rehashes a shard. The hot paths are inline in hash_index.h. */
#include "common/hash_index.h"

bool unindex_row(const tm_index *index, uint64_t hash, int64_t row) {
    int64_t number = index_shard(hash);
    int64_t capacity = index->stats->shards[number].capacity;
    uint64_t *entries = index->entries + number * index->stats->stride;
    uint64_t entry = index_tag(hash) << 32 | (uint64_t)(row + 1);
    int64_t hole = index_first_slot(index_tag(hash), capacity);
    for (; entries[hole] != entry; hole = hole + 1 == capacity ? 0 : hole + 1) {
        if (entries[hole] != 0) continue;
        index->stats->full = INDEX_BROKEN;
        return false;
    }
    for (int64_t at = hole + 1 == capacity ? 0 : hole + 1; entries[at] != 0;
        at = at + 1 == capacity ? 0 : at + 1) {
        /* Backward-shift deletion: an entry fills the hole, unless its probe sequence starts past it. */
        int64_t first_slot = index_first_slot(entries[at] >> 32, capacity);
        bool stays =
            hole <= at ? hole < first_slot && first_slot <= at : hole < first_slot || first_slot <= at;
        if (stays) continue;
        entries[hole] = entries[at];
        hole = at;
    }
    entries[hole] = 0;
    index->stats->shards[number].count--;
    return true;
}

void tm_fill_index_shard(uint64_t *entries, int64_t capacity, const uint64_t *old, int64_t old_capacity) {
    memset(entries, 0, (size_t)capacity * sizeof *entries);
    for (int64_t i = 0; i < old_capacity; i++)
        if (old[i] != 0) store_entry(entries, capacity, old[i]);
}
