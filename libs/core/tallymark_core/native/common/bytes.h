/* Reads and writes unaligned little-endian integers in byte buffers, and defines the core's hash functions.
 *
 * No function here checks bounds: bytes from a network or a disk are validated before they are read. */
#ifndef TM_BYTES_H
#define TM_BYTES_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "Tallymark's formats are little-endian, and the core reads them as they lie"
#endif

#define TM_GOLDEN 0x9E3779B97F4A7C15u
/* GCC considers a function that only prefetches free of side effects, and removes its calls. The empty
 * assembly statement prevents that. */
#define TM_PREFETCH(address)                 \
    do {                                     \
        __builtin_prefetch((address), 1, 3); \
        __asm__ volatile("");                \
    } while (0)

static inline uint16_t get_u16(const uint8_t *at) {
    uint16_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

static inline uint32_t get_u32(const uint8_t *at) {
    uint32_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

static inline uint64_t get_u64(const uint8_t *at) {
    uint64_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

static inline int64_t get_i64(const uint8_t *at) {
    return (int64_t)get_u64(at);
}

static inline void put_u16(uint8_t *at, uint16_t value) {
    memcpy(at, &value, sizeof value);
}

static inline void put_u32(uint8_t *at, uint32_t value) {
    memcpy(at, &value, sizeof value);
}

static inline void put_u64(uint8_t *at, uint64_t value) {
    memcpy(at, &value, sizeof value);
}

static inline int64_t min_i64(int64_t a, int64_t b) {
    return a < b ? a : b;
}

static inline int64_t max_i64(int64_t a, int64_t b) {
    return a > b ? a : b;
}

/* Most strings here have a few dozen bytes, for which an inline loop beats `memcmp` and `memcpy`. */
static inline bool equal_bytes(const uint8_t *a, const uint8_t *b, int64_t length) {
    int64_t i = 0;
    for (; i + 8 <= length; i += 8)
        if (get_u64(a + i) != get_u64(b + i)) return false;
    for (; i < length; i++)
        if (a[i] != b[i]) return false;
    return true;
}

/* Copy bytes between ranges that don't overlap. */
static inline void copy_bytes(uint8_t *target, const uint8_t *source, int64_t length) {
    int64_t i = 0;
    if (length > 256) {
        memcpy(target, source, (size_t)length);
        return;
    }
    for (; i + 8 <= length; i += 8) put_u64(target + i, get_u64(source + i));
    for (; i < length; i++) target[i] = source[i];
}

/* The finaliser of splitmix64 (Steele, Lea, Flood: Fast splittable pseudorandom number generators, 2014). */
static inline uint64_t mix64(uint64_t z) {
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9u;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBu;
    return z ^ (z >> 31);
}

/* Return the xor of both halves of a 128-bit product: a fast mixing step for hashes. */
static inline uint64_t multiply_and_xor(uint64_t a, uint64_t b) {
    unsigned __int128 product = (unsigned __int128)a * b;
    return (uint64_t)(product >> 64) ^ (uint64_t)product;
}

/* Read up to seven bytes as a little-endian integer. */
static inline uint64_t get_partial_u64(const uint8_t *at, int64_t length) {
    uint64_t tail = 0;
    for (int64_t i = 0; i < length; i++) tail |= (uint64_t)at[i] << (8 * i);
    return tail;
}

/* Return a 64-bit hash of bytes. It must never change: checkpoints store it in the fingerprints of events. */
static inline uint64_t hash_bytes(const uint8_t *at, int64_t length, uint64_t seed) {
    uint64_t state = seed ^ (uint64_t)length;
    for (; length >= 8; at += 8, length -= 8) state = mix64(state ^ get_u64(at)) + TM_GOLDEN;
    return mix64(state ^ get_partial_u64(at, length));
}

/* A 128-bit key: the hash of an event id, or a value in the set of a COUNT_UNIQUE metric. */
typedef struct {
    uint64_t lo;
    uint64_t hi;
} tm_key;

/* Return BLAKE2b with a 16-byte digest (RFC 7693) of two little-endian words followed by a text.
 *
 * The key of an event id hashes (account, metric uid, tagged id). The key of a text value in a set hashes (0,
 * metric uid, text). Keys are replicated state, so the hash has no seed. */
tm_key blake2b_128(uint64_t first, uint64_t second, const uint8_t *text, int64_t length);

/* The arguments of one `blake2b_128` call, and the index at which its result goes into the output arrays. */
typedef struct {
    uint64_t first;
    uint64_t second;
    const uint8_t *text;
    int64_t length;
    int64_t index;
} hashed_message;

enum { HASH_LANES = 4 };

/* Hash up to HASH_LANES messages. With AVX2, a full group of short messages takes half the time. */
void blake2b_128_of_several(const hashed_message *messages, int count, uint64_t *keys_lo, uint64_t *keys_hi);

static inline bool sorted_array_contains(const uint64_t *numbers, int64_t count, uint64_t number) {
    int64_t low = 0;
    for (int64_t high = count; low < high;) {
        int64_t middle = low + (high - low) / 2;
        if (numbers[middle] < number)
            low = middle + 1;
        else
            high = middle;
    }
    return low < count && numbers[low] == number;
}

#endif
