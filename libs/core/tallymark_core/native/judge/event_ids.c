/* The in-memory deduplication table of event ids: a sharded hash table with linear probing. A slot holds the
 * key of an id, the fingerprint of the event's content, and a stamp.
 *
 * The stamp is the event's offset plus STAMP_BIAS, or 0 in an empty slot, or 1 in a tombstone, which stays
 * part of its probe chain.
 *
 * A **renewal** remembers a repeated id again, under the offset of the repeat. It uses two slots with the
 * same stamp, in the same probe chain. One is an ordinary entry. The other, the **origin**, has the highest
 * bit of the key flipped, and holds the offset of the original event instead of a fingerprint.
 *
 * No function grows the table. When a shard is full, a function returns the index of the current event; the
 * caller grows the shard and calls it again. */
#include "api/judge.h"

enum { STAMP_EMPTY = 0, STAMP_TOMBSTONE = 1, STAMP_BIAS = 2 };
enum {
    AHEAD = 16,      /* prefetch distance, in events */
    CHAIN_LINES = 4, /* cache lines, of two slots each, that an unsuccessful search reads on average */
};

typedef struct {
    tm_id *slots;
    tm_id *end;
    uint64_t capacity;
} id_shard;

/* The slot at which a search ended: empty, expired and free to overwrite, or holding the key. */
typedef enum { IS_FREE, IS_REUSABLE, IS_FOUND } outcome;
typedef struct {
    outcome outcome;
    tm_id *slot;
} probe_result;

static inline id_shard shard_at(const tm_shards *table, uint64_t shard) {
    tm_id *slots = (tm_id *)(table->words + (int64_t)shard * table->stride);
    return (id_shard){slots, slots + table->capacity[shard], (uint64_t)table->capacity[shard]};
}

static inline uint64_t shard_number(uint64_t hashed) {
    return hashed >> 58;
}

/* Return the first slot to probe: the 32 hash bits below the shard's bits, scaled to the capacity by Lemire's
 * multiply-and-shift reduction. */
static inline tm_id *first_slot_of(const id_shard *shard, uint64_t hashed) {
    return shard->slots + ((((hashed >> 26) & 0xFFFFFFFFu) * shard->capacity) >> 32);
}

static inline tm_id *next_slot(const id_shard *shard, tm_id *slot) {
    return slot + 1 == shard->end ? shard->slots : slot + 1;
}

static inline void prefetch_id(const tm_shards *table, uint64_t lo) {
    uint64_t hashed = mix64(lo ^ table->salt);
    id_shard shard = shard_at(table, shard_number(hashed));
    tm_id *slot = first_slot_of(&shard, hashed);
    for (int64_t line = 0; line < CHAIN_LINES; line++) TM_PREFETCH(slot + 2 * line);
}

/* Find the key's entry with `lowest <= stamp < lowest + stamps`. If there is none, return a slot for
 * inserting the key; an entry whose stamp is below `kept_stamp` may be overwritten. */
static inline probe_result probe_for_id(const id_shard *shard, uint64_t hashed, uint64_t lo, uint64_t hi,
    uint64_t lowest, uint64_t stamps, uint64_t kept_stamp) {
    tm_id *expired = NULL;
    tm_id *slot = first_slot_of(shard, hashed);
    for (; slot->stamp != STAMP_EMPTY; slot = next_slot(shard, slot)) {
        if (slot->lo == lo && slot->hi == hi && slot->stamp - lowest < stamps)
            return (probe_result){IS_FOUND, slot};
        if (slot->stamp < kept_stamp && expired == NULL) expired = slot;
    }
    return expired ? (probe_result){IS_REUSABLE, expired} : (probe_result){IS_FREE, slot};
}

/* Return the offset of the original event of an entry. For a renewal, the origin slot has that offset. */
static int64_t original_event_offset(const id_shard *shard, uint64_t hashed, const tm_id *entry) {
    probe_result origin = probe_for_id(shard, hashed, entry->lo, entry->hi ^ ID_ORIGIN, entry->stamp, 1, 0);
    return origin.outcome == IS_FOUND ? (int64_t)origin.slot->fingerprint
                                      : (int64_t)entry->stamp - STAMP_BIAS;
}

/* Insert an entry at the slot where an unsuccessful search ended. Return false if the shard is full. */
static inline bool put_id(
    const tm_shards *table, uint64_t shard, const probe_result *probe_end, tm_id entry) {
    if (probe_end->outcome == IS_FREE) {
        if (table->used[shard] >= table->limit[shard]) return false;
        table->used[shard]++;
    }
    *probe_end->slot = entry;
    return true;
}

int64_t tm_judge_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    uint64_t *fingerprints, const uint8_t *wants, int64_t begin, int64_t count, int64_t base_offset,
    int64_t floor_offset, int64_t keep_offset, uint8_t *verdicts, int64_t *originals) {
    uint64_t lowest = (uint64_t)floor_offset + STAMP_BIAS;
    uint64_t kept_stamp = (uint64_t)keep_offset + STAMP_BIAS;
    for (int64_t j = begin; j < min_i64(begin + AHEAD, count); j++)
        if (wants[j]) prefetch_id(table, keys_lo[j]);
    for (int64_t i = begin; i < count; i++) {
        if (i + AHEAD < count && wants[i + AHEAD]) prefetch_id(table, keys_lo[i + AHEAD]);
        if (!wants[i]) continue;
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_number(hashed));
        probe_result probe_end =
            probe_for_id(&shard, hashed, keys_lo[i], keys_hi[i], lowest, ~0ull - lowest, kept_stamp);
        if (probe_end.outcome == IS_FOUND) {
            verdicts[i] = probe_end.slot->fingerprint == fingerprints[i] ? DUPLICATE : CONFLICT;
            fingerprints[i] = probe_end.slot->fingerprint;
            originals[i] = original_event_offset(&shard, hashed, probe_end.slot);
        } else if (wants[i] == LOOK_UP_AND_REMEMBER) {
            uint64_t stamp = (uint64_t)(base_offset + i) + STAMP_BIAS;
            tm_id entry = {keys_lo[i], keys_hi[i], fingerprints[i], stamp};
            if (!put_id(table, shard_number(hashed), &probe_end, entry)) return i;
        }
    }
    return count;
}

void tm_forget_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint8_t *wants, const uint8_t *verdicts, int64_t count, int64_t base_offset) {
    for (int64_t i = 0; i < count; i++) {
        if (wants[i] != LOOK_UP_AND_REMEMBER || verdicts[i] != ACCEPTED) continue;
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_number(hashed));
        probe_result probe_end = probe_for_id(
            &shard, hashed, keys_lo[i], keys_hi[i], (uint64_t)(base_offset + i) + STAMP_BIAS, 1, 0);
        if (probe_end.outcome == IS_FOUND) probe_end.slot->stamp = STAMP_TOMBSTONE;
    }
}

int64_t tm_insert_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint64_t *fingerprints, const int64_t *offsets, int64_t begin, int64_t count, int64_t keep_offset) {
    for (int64_t i = begin; i < count; i++) {
        if (i + AHEAD < count) prefetch_id(table, keys_lo[i + AHEAD]);
        if (offsets[i] < keep_offset) continue; /* already expired: no lookup would find it */
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_number(hashed));
        tm_id entry = {keys_lo[i], keys_hi[i], fingerprints[i], (uint64_t)offsets[i] + STAMP_BIAS};
        probe_result probe_end = probe_for_id(
            &shard, hashed, entry.lo, entry.hi, entry.stamp, 1, (uint64_t)keep_offset + STAMP_BIAS);
        if (probe_end.outcome != IS_FOUND && !put_id(table, shard_number(hashed), &probe_end, entry))
            return i;
    }
    return count;
}

int64_t tm_id_shard(const tm_shards *table, uint64_t lo) {
    return (int64_t)shard_number(mix64(lo ^ table->salt));
}

int64_t tm_count_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++)
        count += slot->stamp >= lowest && slot->stamp < past;
    return count;
}

int64_t tm_collect_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, tm_id *out) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++)
        if (slot->stamp >= lowest && slot->stamp < past) out[count++] = *slot;
    return count;
}

void tm_refill_ids(const tm_shards *table, int64_t number, const tm_id *entries, int64_t count) {
    id_shard shard = shard_at(table, (uint64_t)number);
    memset(shard.slots, 0, shard.capacity * sizeof *shard.slots);
    /* The entries arrive in the order of their old slots, which is nearly hash order, so the writes are
     * almost sequential. */
    for (int64_t i = 0; i < count; i++) {
        tm_id *slot = first_slot_of(&shard, mix64(entries[i].lo ^ table->salt));
        while (slot->stamp != STAMP_EMPTY) slot = next_slot(&shard, slot);
        *slot = entries[i];
    }
}

int64_t tm_truncate_ids(const tm_shards *table, int64_t number, uint64_t lowest) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (tm_id *slot = shard.slots; slot < shard.end; slot++) {
        if (slot->stamp < lowest) continue;
        slot->stamp = STAMP_TOMBSTONE;
        count++;
    }
    return count;
}

/* Whether the table has an entry of the key whose stamp is greater than `stamp` and less than `past`. */
static bool has_newer_entry(
    const id_shard *shard, uint64_t salt, uint64_t lo, uint64_t hi, uint64_t stamp, uint64_t past) {
    return probe_for_id(shard, mix64(lo ^ salt), lo, hi, stamp + 1, past - stamp - 1, 0).outcome == IS_FOUND;
}

int64_t tm_drop_renewed_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *newer = shard.slots; newer < shard.end; newer++) {
        if (newer->stamp < lowest || newer->stamp >= past) continue;
        tm_id *slot = first_slot_of(&shard, mix64(newer->lo ^ table->salt));
        for (; slot->stamp != STAMP_EMPTY; slot = next_slot(&shard, slot)) {
            bool is_older = slot->stamp < newer->stamp && slot->stamp != STAMP_TOMBSTONE;
            if (slot->lo == newer->lo && slot->hi == newer->hi && is_older) {
                slot->stamp = STAMP_TOMBSTONE;
                count++;
            }
        }
    }
    return count;
}

void tm_skip_renewed_ids(const tm_shards *table, const tm_id *entries, uint8_t *wants, int64_t count,
    uint64_t lowest, uint64_t past) {
    for (int64_t i = 0; i < count; i++) {
        if (!wants[i]) continue;
        id_shard shard = shard_at(table, shard_number(mix64(entries[i].lo ^ table->salt)));
        if (has_newer_entry(&shard, table->salt, entries[i].lo, entries[i].hi, lowest - 1, past))
            wants[i] = 0;
    }
}

static void add_to_digest(uint64_t *sums, const tm_id *entry, uint64_t stamp) {
    uint64_t state = mix64(entry->lo + TM_GOLDEN);
    state = mix64(state ^ entry->hi);
    state = mix64(state ^ entry->fingerprint);
    state = mix64(state ^ stamp);
    sums[0] += state;
    sums[1] += mix64(state + 0xD1B54A32D192ED03u);
}

void tm_digest_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, bool has_renewed,
    uint64_t *sums) {
    id_shard shard = shard_at(table, (uint64_t)number);
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++) {
        if (slot->stamp < lowest || slot->stamp >= past) continue;
        if (has_renewed && has_newer_entry(&shard, table->salt, slot->lo, slot->hi, slot->stamp, past))
            continue;
        add_to_digest(sums, slot, slot->stamp);
    }
}

void tm_digest_id_entries(
    const tm_id *entries, const uint8_t *wants, int64_t count, int64_t low, int64_t past, uint64_t *sums) {
    for (int64_t i = 0; i < count; i++) {
        int64_t offset = (int64_t)entries[i].stamp;
        if ((wants && !wants[i]) || offset < low || offset >= past) continue;
        add_to_digest(sums, &entries[i], (uint64_t)offset + STAMP_BIAS);
    }
}
