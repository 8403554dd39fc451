/* Hashes the rows of uploaded usage files, and numbers identical rows 1, 2, 3, so that each can get a
 * distinct event id. */
#include "api/uploads.h"

void tm_digest_texts(const uint8_t *pool, const int32_t *ends, int64_t count, uint64_t *keys) {
    for (int64_t i = 0; i < count; i++) {
        tm_key key = blake2b_128(0, 0, pool + ends[i], ends[i + 1] - ends[i]);
        keys[2 * i] = key.lo;
        keys[2 * i + 1] = key.hi;
    }
}

void tm_digest_rows(const uint64_t *words, int64_t count, int64_t width, uint64_t *keys) {
    for (int64_t i = 0; i < count; i++) {
        const uint64_t *row = words + i * width;
        tm_key key = blake2b_128(row[0], row[1], (const uint8_t *)(row + 2), (width - 2) * 8);
        keys[2 * i] = key.lo;
        keys[2 * i + 1] = key.hi;
    }
}

/* A table entry is two words: the key's low half, then the top 32 bits of its high half with the count in the
 * low 32 bits. The second word is 0 in an empty entry. */
enum { COUNT_BITS = 32 };
static const uint64_t COUNT_MASK = (1ull << COUNT_BITS) - 1;

static inline int64_t find_entry(const uint64_t *table, int64_t capacity, uint64_t lo, uint64_t tag) {
    int64_t position = (int64_t)(((unsigned __int128)lo * (uint64_t)capacity) >> 64);
    while (table[2 * position + 1] != 0 &&
           (table[2 * position] != lo || (table[2 * position + 1] & ~COUNT_MASK) != tag))
        if (++position == capacity) position = 0;
    return position;
}

int64_t tm_count_key_occurrences(const uint64_t *keys, int64_t count, uint64_t *table, int64_t capacity,
    int64_t free_entries, uint32_t *numbers) {
    for (int64_t i = 0; i < count; i++) {
        uint64_t lo = keys[2 * i], tag = keys[2 * i + 1] & ~COUNT_MASK;
        uint64_t *entry = table + 2 * find_entry(table, capacity, lo, tag);
        if (entry[1] == 0) {
            if (free_entries-- == 0) return i;
            entry[0] = lo;
            entry[1] = tag;
        }
        entry[1]++;
        numbers[i] = (uint32_t)(entry[1] & COUNT_MASK);
    }
    return count;
}

void tm_rehash_key_counts(
    const uint64_t *table, int64_t capacity, uint64_t *larger, int64_t larger_capacity) {
    for (int64_t i = 0; i < capacity; i++) {
        const uint64_t *from = table + 2 * i;
        if (from[1] == 0) continue;
        uint64_t *to = larger + 2 * find_entry(larger, larger_capacity, from[0], from[1] & ~COUNT_MASK);
        to[0] = from[0];
        to[1] = from[1];
    }
}
