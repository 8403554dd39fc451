/* The index of event ids: a hash table in shards, whose slots hold a key, a fingerprint and a mark.
 *
 * The mark is 0 in an empty slot, 1 in a truncated one (spent, but still part of its probe chain), else the
 * offset plus MARK_BIAS. A renewal takes two slots of one mark: an entry as that of a stored event, and an
 * origin, whose key differs in the highest bit, and which has the stored event's offset in place of a
 * fingerprint. Both lie in one probe chain.
 *
 * Functions grow nothing: where a shard is full they stop and return the event; the caller makes room and
 * calls again.
 */
#include "api/judge.h"

enum { MARK_EMPTY = 0, MARK_TRUNCATED = 1, MARK_BIAS = 2 };
enum {
    AHEAD = 16,      /* events between a prefetch and its use */
    CHAIN_LINES = 4, /* cache lines, of two slots each, that the search for a new id reads on average */
};

typedef struct {
    tm_id *slots;
    tm_id *end;
    uint64_t capacity;
} id_shard;

/* How a search ended, and the slot: of the key, of a spent entry that may be overwritten, or an empty one. */
typedef enum { IS_FREE, IS_REUSABLE, IS_FOUND } outcome;
typedef struct {
    outcome outcome;
    tm_id *slot;
} probed;

static inline id_shard shard_at(const tm_shards *table, uint64_t shard) {
    tm_id *slots = (tm_id *)(table->words + (int64_t)shard * table->stride);
    return (id_shard){slots, slots + table->capacity[shard], (uint64_t)table->capacity[shard]};
}

static inline uint64_t shard_of(uint64_t hashed) {
    return hashed >> 58;
}

/* The first slot to probe: 32 hash bits below the shard's, scaled to the capacity (Lemire's fast range). */
static inline tm_id *home_of(const id_shard *shard, uint64_t hashed) {
    return shard->slots + ((((hashed >> 26) & 0xFFFFFFFFu) * shard->capacity) >> 32);
}

static inline tm_id *next_of(const id_shard *shard, tm_id *slot) {
    return slot + 1 == shard->end ? shard->slots : slot + 1;
}

static inline void prefetch_id(const tm_shards *table, uint64_t lo) {
    uint64_t hashed = mix64(lo ^ table->salt);
    id_shard shard = shard_at(table, shard_of(hashed));
    tm_id *slot = home_of(&shard, hashed);
    for (int64_t line = 0; line < CHAIN_LINES; line++) TM_PREFETCH(slot + 2 * line);
}

/* Find the key's entry with `lowest <= mark < lowest + marks`. Entries below `kept_mark` may be overwritten.
 */
static inline probed probe(const id_shard *shard, uint64_t hashed, uint64_t lo, uint64_t hi, uint64_t lowest,
    uint64_t marks, uint64_t kept_mark) {
    tm_id *spent = NULL;
    tm_id *slot = home_of(shard, hashed);
    for (; slot->mark != MARK_EMPTY; slot = next_of(shard, slot)) {
        if (slot->lo == lo && slot->hi == hi && slot->mark - lowest < marks) return (probed){IS_FOUND, slot};
        if (slot->mark < kept_mark && spent == NULL) spent = slot;
    }
    return spent ? (probed){IS_REUSABLE, spent} : (probed){IS_FREE, slot};
}

/* The offset of the stored event that an entry stands for. */
static int64_t original_of(const id_shard *shard, uint64_t hashed, const tm_id *entry) {
    probed origin = probe(shard, hashed, entry->lo, entry->hi ^ ID_ORIGIN, entry->mark, 1, 0);
    return origin.outcome == IS_FOUND ? (int64_t)origin.slot->fingerprint : (int64_t)entry->mark - MARK_BIAS;
}

/* Write an entry where a search has ended. Return false if the shard is full. */
static inline bool put_id(const tm_shards *table, uint64_t shard, const probed *place, tm_id entry) {
    if (place->outcome == IS_FREE) {
        if (table->used[shard] >= table->limit[shard]) return false;
        table->used[shard]++;
    }
    *place->slot = entry;
    return true;
}

int64_t tm_judge_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    uint64_t *fingerprints, const uint8_t *wants, int64_t begin, int64_t count, int64_t base_offset,
    int64_t floor_offset, int64_t keep_offset, uint8_t *verdicts, int64_t *originals) {
    uint64_t lowest = (uint64_t)floor_offset + MARK_BIAS;
    uint64_t kept_mark = (uint64_t)keep_offset + MARK_BIAS;
    for (int64_t j = begin; j < min_i64(begin + AHEAD, count); j++)
        if (wants[j]) prefetch_id(table, keys_lo[j]);
    for (int64_t i = begin; i < count; i++) {
        if (i + AHEAD < count && wants[i + AHEAD]) prefetch_id(table, keys_lo[i + AHEAD]);
        if (!wants[i]) continue;
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_of(hashed));
        probed place = probe(&shard, hashed, keys_lo[i], keys_hi[i], lowest, ~0ull - lowest, kept_mark);
        if (place.outcome == IS_FOUND) {
            verdicts[i] = place.slot->fingerprint == fingerprints[i] ? DUPLICATE : CONFLICT;
            fingerprints[i] = place.slot->fingerprint;
            originals[i] = original_of(&shard, hashed, place.slot);
        } else if (wants[i] == LOOK_UP_AND_REMEMBER) {
            uint64_t mark = (uint64_t)(base_offset + i) + MARK_BIAS;
            tm_id entry = {keys_lo[i], keys_hi[i], fingerprints[i], mark};
            if (!put_id(table, shard_of(hashed), &place, entry)) return i;
        }
    }
    return count;
}

void tm_forget_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint8_t *wants, const uint8_t *verdicts, int64_t count, int64_t base_offset) {
    for (int64_t i = 0; i < count; i++) {
        if (wants[i] != LOOK_UP_AND_REMEMBER || verdicts[i] != ACCEPTED) continue;
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_of(hashed));
        probed place =
            probe(&shard, hashed, keys_lo[i], keys_hi[i], (uint64_t)(base_offset + i) + MARK_BIAS, 1, 0);
        if (place.outcome == IS_FOUND) place.slot->mark = MARK_TRUNCATED;
    }
}

int64_t tm_apply_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint64_t *fingerprints, const int64_t *offsets, int64_t begin, int64_t count, int64_t keep_offset) {
    for (int64_t i = begin; i < count; i++) {
        if (i + AHEAD < count) prefetch_id(table, keys_lo[i + AHEAD]);
        if (offsets[i] < keep_offset) continue; /* spent before it is here: nobody will ask for it */
        uint64_t hashed = mix64(keys_lo[i] ^ table->salt);
        id_shard shard = shard_at(table, shard_of(hashed));
        tm_id entry = {keys_lo[i], keys_hi[i], fingerprints[i], (uint64_t)offsets[i] + MARK_BIAS};
        probed place =
            probe(&shard, hashed, entry.lo, entry.hi, entry.mark, 1, (uint64_t)keep_offset + MARK_BIAS);
        if (place.outcome != IS_FOUND && !put_id(table, shard_of(hashed), &place, entry)) return i;
    }
    return count;
}

int64_t tm_id_shard(const tm_shards *table, uint64_t lo) {
    return (int64_t)shard_of(mix64(lo ^ table->salt));
}

int64_t tm_count_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++)
        count += slot->mark >= lowest && slot->mark < past;
    return count;
}

int64_t tm_collect_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, tm_id *out) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++)
        if (slot->mark >= lowest && slot->mark < past) out[count++] = *slot;
    return count;
}

void tm_refill_ids(const tm_shards *table, int64_t number, const tm_id *entries, int64_t count) {
    id_shard shard = shard_at(table, (uint64_t)number);
    memset(shard.slots, 0, shard.capacity * sizeof *shard.slots);
    /* Entries come in the order of their old slots, which is nearly that of their hashes, so the writes run
     * through memory in order. */
    for (int64_t i = 0; i < count; i++) {
        tm_id *slot = home_of(&shard, mix64(entries[i].lo ^ table->salt));
        while (slot->mark != MARK_EMPTY) slot = next_of(&shard, slot);
        *slot = entries[i];
    }
}

int64_t tm_truncate_ids(const tm_shards *table, int64_t number, uint64_t lowest) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (tm_id *slot = shard.slots; slot < shard.end; slot++) {
        if (slot->mark < lowest) continue;
        slot->mark = MARK_TRUNCATED;
        count++;
    }
    return count;
}

/* Whether the key has an entry with `mark < its mark < past`. */
static bool has_newer(
    const id_shard *shard, uint64_t salt, uint64_t lo, uint64_t hi, uint64_t mark, uint64_t past) {
    return probe(shard, mix64(lo ^ salt), lo, hi, mark + 1, past - mark - 1, 0).outcome == IS_FOUND;
}

int64_t tm_drop_renewed_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past) {
    id_shard shard = shard_at(table, (uint64_t)number);
    int64_t count = 0;
    for (const tm_id *newer = shard.slots; newer < shard.end; newer++) {
        if (newer->mark < lowest || newer->mark >= past) continue;
        tm_id *slot = home_of(&shard, mix64(newer->lo ^ table->salt));
        for (; slot->mark != MARK_EMPTY; slot = next_of(&shard, slot)) {
            bool is_older = slot->mark < newer->mark && slot->mark != MARK_TRUNCATED;
            if (slot->lo == newer->lo && slot->hi == newer->hi && is_older) {
                slot->mark = MARK_TRUNCATED;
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
        id_shard shard = shard_at(table, shard_of(mix64(entries[i].lo ^ table->salt)));
        if (has_newer(&shard, table->salt, entries[i].lo, entries[i].hi, lowest - 1, past)) wants[i] = 0;
    }
}

static void add_to_digest(uint64_t *sums, const tm_id *entry, uint64_t mark) {
    uint64_t state = mix64(entry->lo + TM_GOLDEN);
    state = mix64(state ^ entry->hi);
    state = mix64(state ^ entry->fingerprint);
    state = mix64(state ^ mark);
    sums[0] += state;
    sums[1] += mix64(state + 0xD1B54A32D192ED03u);
}

void tm_digest_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, bool has_renewed,
    uint64_t *sums) {
    id_shard shard = shard_at(table, (uint64_t)number);
    for (const tm_id *slot = shard.slots; slot < shard.end; slot++) {
        if (slot->mark < lowest || slot->mark >= past) continue;
        if (has_renewed && has_newer(&shard, table->salt, slot->lo, slot->hi, slot->mark, past)) continue;
        add_to_digest(sums, slot, slot->mark);
    }
}

void tm_digest_id_entries(
    const tm_id *entries, const uint8_t *wants, int64_t count, int64_t low, int64_t past, uint64_t *sums) {
    for (int64_t i = 0; i < count; i++) {
        int64_t offset = (int64_t)entries[i].mark;
        if ((wants && !wants[i]) || offset < low || offset >= past) continue;
        add_to_digest(sums, &entries[i], (uint64_t)offset + MARK_BIAS);
    }
}
