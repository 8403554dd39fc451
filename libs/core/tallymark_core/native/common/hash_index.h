/* An open-addressing hash index that maps a hash to a row number of a separate dense array.
 *
 * An entry is a 32-bit tag from the hash, and the row number plus one; 0 is an empty entry. The key is stored
 * only in the row, and a lookup compares it there when the tag matches. The top 6 bits of the hash select the
 * shard, the next 32 bits are the tag, and the tag alone determines the position within the shard.
 *
 * The core never grows a shard. It sets INDEX_FULL when a shard has to grow, and returns to Python between
 * two events or rows. A shard is at most half full before each event, and one event adds at most 8 entries, a
 * quarter of the free space. Deletion leaves no tombstone: later entries are shifted back. */
#ifndef TM_HASH_INDEX_H
#define TM_HASH_INDEX_H

#include "api/common.h"

static inline int64_t index_shard(uint64_t hash) {
    return (int64_t)(hash >> (64 - INDEX_SHARD_BITS));
}

static inline uint64_t index_tag(uint64_t hash) {
    return (hash >> (64 - INDEX_SHARD_BITS - 32)) & 0xFFFFFFFFu;
}

static inline int64_t index_first_slot(uint64_t tag, int64_t capacity) {
    return (int64_t)((tag * (uint64_t)capacity) >> 32);
}

static inline bool is_index_full(const tm_index *index) {
    return index->stats->full != 0;
}

/* An iterator over the rows whose index entries match the tag of a hash. */
typedef struct {
    const uint64_t *entries;
    uint64_t tag;
    int64_t capacity;
    int64_t position;
} index_search;

static inline index_search begin_search(const tm_index *index, uint64_t hash) {
    int64_t shard = index_shard(hash);
    int64_t capacity = index->stats->shards[shard].capacity;
    uint64_t tag = index_tag(hash);
    return (index_search){
        index->entries + shard * index->stats->stride, tag, capacity, index_first_slot(tag, capacity)};
}

/* Return the next row whose tag matches, or -1. The caller still has to compare the key. */
static inline int64_t next_match(index_search *search) {
    for (;;) {
        uint64_t entry = search->entries[search->position];
        if (entry == 0) return -1;
        if (++search->position == search->capacity) search->position = 0;
        if (entry >> 32 == search->tag) return (int64_t)(entry & 0xFFFFFFFFu) - 1;
    }
}

/* Prefetch the first entry that a search for a hash will probe. */
static inline void prefetch_entry(const tm_index *index, uint64_t hash) {
    index_search search = begin_search(index, hash);
    TM_PREFETCH(search.entries + search.position);
}

static inline void store_entry(uint64_t *entries, int64_t capacity, uint64_t entry) {
    int64_t position = index_first_slot(entry >> 32, capacity);
    while (entries[position] != 0)
        if (++position == capacity) position = 0;
    entries[position] = entry;
}

/* Add an index entry for a row that isn't indexed yet. */
static inline void index_row(const tm_index *index, uint64_t hash, int64_t row) {
    int64_t number = index_shard(hash);
    int64_t capacity = index->stats->shards[number].capacity;
    int64_t count = index->stats->shards[number].count + 1;
    if (count >= capacity) {
        index->stats->full = INDEX_BROKEN;
        return;
    }
    if (2 * count > capacity && !is_index_full(index)) index->stats->full = INDEX_FULL;
    index->stats->shards[number].count = count;
    uint64_t entry = index_tag(hash) << 32 | (uint64_t)(row + 1);
    store_entry(index->entries + number * index->stats->stride, capacity, entry);
}

/* Delete a row's index entry. If the row has none, set INDEX_BROKEN and return false. */
bool unindex_row(const tm_index *index, uint64_t hash, int64_t row);

#endif
