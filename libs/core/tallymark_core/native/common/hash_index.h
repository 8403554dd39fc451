/* The hash index beside a dense array: from a hash to a row number, by open addressing.
 *
 * An entry is a 32-bit tag of the hash, and the row number plus one; 0 is an empty entry. The row holds the
 * key, and a look-up compares it there if the tag matches. The hash's top 6 bits choose the shard, the next
 * 32 are the tag, and the tag alone gives the position within the shard.
 *
 * Functions grow no shard: they mark the index INDEX_FULL when one is due, and stop between two events or two
 * rows. A shard is at most half full before each event, and one event adds at most 8 entries, a quarter of
 * what is free. A deleted entry leaves no mark: entries behind it move up.
 */
#ifndef TM_HASH_INDEX_H
#define TM_HASH_INDEX_H

#include "api/common.h"

static inline int64_t index_shard(uint64_t hash) {
    return (int64_t)(hash >> (64 - INDEX_SHARD_BITS));
}

static inline uint64_t index_tag(uint64_t hash) {
    return (hash >> (64 - INDEX_SHARD_BITS - 32)) & 0xFFFFFFFFu;
}

static inline int64_t index_home(uint64_t tag, int64_t capacity) {
    return (int64_t)((tag * (uint64_t)capacity) >> 32);
}

static inline bool is_full(const tm_index *index) {
    return index->stats->full != 0;
}

/* A search for the rows whose entries have the hash's tag. */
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
        index->entries + shard * index->stats->stride, tag, capacity, index_home(tag, capacity)};
}

/* Return the next row whose tag matches, -1 if there is none. */
static inline int64_t next_match(index_search *search) {
    for (;;) {
        uint64_t entry = search->entries[search->position];
        if (entry == 0) return -1;
        if (++search->position == search->capacity) search->position = 0;
        if (entry >> 32 == search->tag) return (int64_t)(entry & 0xFFFFFFFFu) - 1;
    }
}

/* Ask for the entry with which the search for a hash begins. */
static inline void prefetch_entry(const tm_index *index, uint64_t hash) {
    index_search search = begin_search(index, hash);
    TM_PREFETCH(search.entries + search.position);
}

static inline void place_entry(uint64_t *entries, int64_t capacity, uint64_t entry) {
    int64_t position = index_home(entry >> 32, capacity);
    while (entries[position] != 0)
        if (++position == capacity) position = 0;
    entries[position] = entry;
}

/* Add an entry for a row that has none. */
static inline void index_row(const tm_index *index, uint64_t hash, int64_t row) {
    int64_t number = index_shard(hash);
    int64_t capacity = index->stats->shards[number].capacity;
    int64_t count = index->stats->shards[number].count + 1;
    if (count >= capacity) {
        index->stats->full = INDEX_BROKEN;
        return;
    }
    if (2 * count > capacity && !is_full(index)) index->stats->full = INDEX_FULL;
    index->stats->shards[number].count = count;
    uint64_t entry = index_tag(hash) << 32 | (uint64_t)(row + 1);
    place_entry(index->entries + number * index->stats->stride, capacity, entry);
}

/* Delete the entry of a row. Return false, and mark the index INDEX_BROKEN, if the row has none. */
bool unindex_row(const tm_index *index, uint64_t hash, int64_t row);

#endif
