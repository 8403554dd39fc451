/* BLAKE2b (RFC 7693), specialized for messages that consist of two 64-bit words followed by a byte string. */
#include "api/common.h"

enum { BLOCK_BYTES = 128, PREFIX_BYTES = 16 };

static const uint64_t IV[8] = {
    0x6A09E667F3BCC908u,
    0xBB67AE8584CAA73Bu,
    0x3C6EF372FE94F82Bu,
    0xA54FF53A5F1D36F1u,
    0x510E527FADE682D1u,
    0x9B05688C2B3E6C1Fu,
    0x1F83D9ABFB41BD6Bu,
    0x5BE0CD19137E2179u,
};
/* The first word of the parameter block: digest length 16, no key, fan-out and depth 1. */
static const uint64_t PARAMETERS = 0x01010000u ^ 16u;

/* Rotates a 64-bit word, or each word of a vector. */
#define ROTATE_RIGHT(word, bits) (((word) >> (bits)) | ((word) << (64 - (bits))))

/* The mixing function G of RFC 7693, section 3.1. */
#define MIX(a, b, c, d, x, y)              \
    do {                                   \
        (a) = (a) + (b) + (x);             \
        (d) = ROTATE_RIGHT((d) ^ (a), 32); \
        (c) = (c) + (d);                   \
        (b) = ROTATE_RIGHT((b) ^ (c), 24); \
        (a) = (a) + (b) + (y);             \
        (d) = ROTATE_RIGHT((d) ^ (a), 16); \
        (c) = (c) + (d);                   \
        (b) = ROTATE_RIGHT((b) ^ (c), 63); \
    } while (0)

/* One round (RFC 7693, section 3.2), given its row of the message schedule. All indexes are constants, so the
 * twelve rounds compile to straight-line code on registers. That is a third faster than a loop over a
 * table. */
#define ROUND(s0, s1, s2, s3, s4, s5, s6, s7, s8, s9, s10, s11, s12, s13, s14, s15) \
    do {                                                                            \
        MIX(v0, v4, v8, v12, m[s0], m[s1]);                                         \
        MIX(v1, v5, v9, v13, m[s2], m[s3]);                                         \
        MIX(v2, v6, v10, v14, m[s4], m[s5]);                                        \
        MIX(v3, v7, v11, v15, m[s6], m[s7]);                                        \
        MIX(v0, v5, v10, v15, m[s8], m[s9]);                                        \
        MIX(v1, v6, v11, v12, m[s10], m[s11]);                                      \
        MIX(v2, v7, v8, v13, m[s12], m[s13]);                                       \
        MIX(v3, v4, v9, v14, m[s14], m[s15]);                                       \
    } while (0)

/* The message schedule of RFC 7693, section 2.7. The last two rounds repeat the first two. */
#define ROUNDS()                                                     \
    do {                                                             \
        ROUND(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15); \
        ROUND(14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3); \
        ROUND(11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4); \
        ROUND(7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8); \
        ROUND(9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13); \
        ROUND(2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9); \
        ROUND(12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11); \
        ROUND(13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10); \
        ROUND(6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5); \
        ROUND(10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0); \
        ROUND(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15); \
        ROUND(14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3); \
    } while (0)

/* Fill the message block from index `word` on with the next bytes of the text, padded with zeros. Return the
 * address of the first byte that didn't fit. */
static const uint8_t *fill_message_block(uint64_t m[16], int word, const uint8_t *text, const uint8_t *end) {
    for (; word < 16 && end - text >= 8; word++, text += 8) m[word] = get_u64(text);
    if (word < 16) {
        m[word++] = get_partial_u64(text, end - text);
        text = end;
        for (; word < 16; word++) m[word] = 0;
    }
    return text;
}

tm_key blake2b_128(uint64_t first, uint64_t second, const uint8_t *text, int64_t length) {
    uint64_t h[8];
    memcpy(h, IV, sizeof h);
    h[0] ^= PARAMETERS;
    uint64_t m[16] = {first, second};
    const uint8_t *end = text + length;
    int64_t left = PREFIX_BYTES + length;
    uint64_t hashed = 0;
    text = fill_message_block(m, 2, text, end);
    for (;;) {
        bool is_last = left <= BLOCK_BYTES;
        hashed += (uint64_t)(is_last ? left : BLOCK_BYTES);
        uint64_t v0 = h[0], v1 = h[1], v2 = h[2], v3 = h[3], v4 = h[4], v5 = h[5], v6 = h[6], v7 = h[7];
        uint64_t v8 = IV[0], v9 = IV[1], v10 = IV[2], v11 = IV[3];
        uint64_t v12 = IV[4] ^ hashed, v13 = IV[5], v14 = is_last ? ~IV[6] : IV[6], v15 = IV[7];
        ROUNDS();
        h[0] ^= v0 ^ v8;
        h[1] ^= v1 ^ v9;
        h[2] ^= v2 ^ v10;
        h[3] ^= v3 ^ v11;
        h[4] ^= v4 ^ v12;
        h[5] ^= v5 ^ v13;
        h[6] ^= v6 ^ v14;
        h[7] ^= v7 ^ v15;
        if (is_last) return (tm_key){h[0], h[1]};
        left -= BLOCK_BYTES;
        text = fill_message_block(m, 0, text, end);
    }
}

#ifdef __x86_64__
typedef uint64_t lanes __attribute__((vector_size(8 * HASH_LANES)));

/* Hash HASH_LANES messages of one block each in parallel, one message in each SIMD lane. */
__attribute__((target("avx2"))) static void hash_in_lanes(
    const hashed_message *messages, uint64_t *keys_lo, uint64_t *keys_hi) {
    uint64_t words[16][HASH_LANES], lengths[HASH_LANES];
    for (int lane = 0; lane < HASH_LANES; lane++) {
        const hashed_message *message = &messages[lane];
        uint64_t block[16] = {message->first, message->second};
        fill_message_block(block, 2, message->text, message->text + message->length);
        for (int word = 0; word < 16; word++) words[word][lane] = block[word];
        lengths[lane] = (uint64_t)(PREFIX_BYTES + message->length);
    }
    lanes m[16], hashed, zero = {0};
    memcpy(m, words, sizeof m);
    memcpy(&hashed, lengths, sizeof hashed);
    lanes v0 = zero + (IV[0] ^ PARAMETERS), v1 = zero + IV[1], v2 = zero + IV[2], v3 = zero + IV[3];
    lanes v4 = zero + IV[4], v5 = zero + IV[5], v6 = zero + IV[6], v7 = zero + IV[7];
    lanes v8 = zero + IV[0], v9 = v1, v10 = v2, v11 = v3, v12 = v4 ^ hashed, v13 = v5, v14 = ~v6, v15 = v7;
    ROUNDS();
    lanes lo = v0 ^ v8 ^ (IV[0] ^ PARAMETERS), hi = v1 ^ v9 ^ IV[1];
    for (int lane = 0; lane < HASH_LANES; lane++) {
        keys_lo[messages[lane].index] = lo[lane];
        keys_hi[messages[lane].index] = hi[lane];
    }
}
#endif

void blake2b_128_of_several(const hashed_message *messages, int count, uint64_t *keys_lo, uint64_t *keys_hi) {
#ifdef __x86_64__
    bool fit_lanes = count == HASH_LANES && __builtin_cpu_supports("avx2");
    for (int i = 0; i < count; i++) fit_lanes &= PREFIX_BYTES + messages[i].length <= BLOCK_BYTES;
    if (fit_lanes) {
        hash_in_lanes(messages, keys_lo, keys_hi);
        return;
    }
#endif
    for (const hashed_message *message = messages; message < messages + count; message++) {
        tm_key key = blake2b_128(message->first, message->second, message->text, message->length);
        keys_lo[message->index] = key.lo;
        keys_hi[message->index] = key.hi;
    }
}

void tm_blake2b_128(uint64_t first, uint64_t second, const uint8_t *text, int64_t length, uint64_t *key) {
    tm_key found = blake2b_128(first, second, text, length);
    key[0] = found.lo;
    key[1] = found.hi;
}

uint64_t tm_hash_bytes(const uint8_t *bytes, int64_t length, uint64_t seed) {
    return hash_bytes(bytes, length, seed);
}

void tm_hash_texts(const uint8_t *pool, const int32_t *ends, int64_t count, uint64_t seed, uint64_t *hashes) {
    for (int64_t i = 0; i < count; i++) hashes[i] = hash_bytes(pool + ends[i], ends[i + 1] - ends[i], seed);
}
