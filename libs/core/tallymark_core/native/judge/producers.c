/* The deduplication table of chunks, keyed by producer id and sequence number: a sharded hash table.
 *
 * A slot holds either the entry of a chunk, or the **head** of a producer, which summarizes the producer's
 * entries. A head has `record_base` -1, and reuses the other fields:
 *
 * - `sequence`: the highest sequence number as of the producer's latest append
 * - `append_ns`: the append time of the entry with that sequence number
 * - `stamp`: the producer's latest append time, plus STAMP_BIAS
 * - `packed`: scratch space
 *
 * The docstring of `producer_windows.py` has the rules for judging chunks. No function grows the table. When
 * a shard is full, a function returns; the caller grows the shard and calls it again. */
#include <stdlib.h>

#include "api/judge.h"
#include "common/defects.h"

enum { SHARDS = 16, STAMP_BIAS = 2, AHEAD = 8 /* prefetch distance, in chunks */ };

static const int64_t HEAD = -1;
static const int64_t NEVER = INT64_MAX; /* later than any append time */

typedef struct {
    tm_chunk *slots;
    tm_chunk *end;
    uint64_t capacity;
    uint64_t salt;
} chunk_shard;

static inline uint64_t producer_hash(uint64_t producer, uint64_t salt) {
    return mix64(producer ^ salt);
}

static inline int64_t shard_number(uint64_t producer, uint64_t salt) {
    return (int64_t)(producer_hash(producer, salt) & (SHARDS - 1));
}

static inline chunk_shard shard_at(const tm_shards *table, int64_t shard) {
    tm_chunk *slots = (tm_chunk *)(table->words + shard * table->stride);
    return (chunk_shard){
        slots, slots + table->capacity[shard], (uint64_t)table->capacity[shard], table->salt};
}

static inline tm_chunk *first_slot_of(const chunk_shard *shard, uint64_t hashed) {
    return shard->slots + (((hashed >> 32) * shard->capacity) >> 32);
}

static inline tm_chunk *first_head_slot(const chunk_shard *shard, uint64_t producer) {
    return first_slot_of(shard, mix64(producer_hash(producer, shard->salt) + 1));
}

static inline tm_chunk *first_entry_slot(const chunk_shard *shard, uint64_t producer, uint64_t sequence) {
    return first_slot_of(shard, mix64(producer_hash(producer, shard->salt) ^ mix64(sequence + TM_GOLDEN)));
}

static inline tm_chunk *next_slot(const chunk_shard *shard, tm_chunk *slot) {
    return slot + 1 == shard->end ? shard->slots : slot + 1;
}

static inline bool is_empty_slot(const tm_chunk *slot) {
    return slot->stamp == 0;
}

static inline bool is_producer_head(const tm_chunk *slot) {
    return slot->record_base == HEAD;
}

/* Prefetch the slots of a chunk's entry and of its producer's head. A slot may span two cache lines. */
static inline void prefetch_chunk(const tm_shards *table, uint64_t producer, uint64_t sequence) {
    chunk_shard shard = shard_at(table, shard_number(producer, table->salt));
    tm_chunk *head = first_head_slot(&shard, producer), *entry = first_entry_slot(&shard, producer, sequence);
    TM_PREFETCH(&head->producer);
    TM_PREFETCH(&head->append_ns);
    TM_PREFETCH(&entry->producer);
    TM_PREFETCH(&entry->append_ns);
}

/* Return the producer's head, or the empty slot in which to insert it. */
static tm_chunk *find_producer_head(const chunk_shard *shard, uint64_t producer) {
    tm_chunk *slot = first_head_slot(shard, producer);
    while (!is_empty_slot(slot) && !(slot->producer == producer && is_producer_head(slot)))
        slot = next_slot(shard, slot);
    return slot;
}

/* Return the chunk's entry if it was appended at `cut_ns` or later, or else an empty slot for the chunk. */
static tm_chunk *find_chunk_entry(
    const chunk_shard *shard, uint64_t producer, uint64_t sequence, int64_t cut_ns) {
    tm_chunk *slot = first_entry_slot(shard, producer, sequence);
    for (; !is_empty_slot(slot); slot = next_slot(shard, slot))
        if (slot->sequence == sequence && slot->producer == producer && !is_producer_head(slot) &&
            slot->append_ns >= cut_ns)
            break;
    return slot;
}

/* Find a producer's highest sequence number among its entries appended at `cut_ns` or later. Return false if
 * there are none.
 *
 * Usually the head has the answer. If the head's entry has expired, every unexpired entry is less than
 * PRODUCER_WINDOW below it, because all lower entries were appended before it. */
static bool find_highest_sequence(
    const chunk_shard *shard, const tm_chunk *head, int64_t cut_ns, uint64_t *sequence, int64_t *append_ns) {
    *sequence = head->sequence;
    *append_ns = head->append_ns;
    if (head->append_ns >= cut_ns) return true;
    if ((int64_t)head->stamp - STAMP_BIAS < cut_ns) return false;
    for (uint64_t back = 1; back < PRODUCER_WINDOW && back <= head->sequence; back++) {
        const tm_chunk *entry = find_chunk_entry(shard, head->producer, head->sequence - back, cut_ns);
        if (is_empty_slot(entry)) continue;
        *sequence = head->sequence - back;
        *append_ns = entry->append_ns;
        return true;
    }
    return false;
}

static inline bool is_below_producer_window(uint64_t sequence, uint64_t highest) {
    return highest >= PRODUCER_WINDOW && sequence <= highest - PRODUCER_WINDOW;
}

/* An undo entry for a chunk that `tm_judge_chunks` has tentatively inserted. */
typedef struct {
    tm_chunk *entry;
    tm_chunk *head;
    tm_chunk before; /* the head before the insertion; an empty slot if the head is new */
    int64_t shard;
} undo_entry;

/* Update a producer's head for a newly appended entry. Return whether the head was created. */
static bool update_producer_head(
    const chunk_shard *shard, uint64_t producer, uint64_t sequence, int64_t append_ns, undo_entry *undo) {
    tm_chunk *head = find_producer_head(shard, producer);
    bool is_new = is_empty_slot(head);
    if (undo) {
        undo->head = head;
        undo->before = *head;
    }
    uint64_t latest = (uint64_t)append_ns + STAMP_BIAS;
    if (is_new) {
        *head = (tm_chunk){producer, sequence, 0, latest, HEAD, append_ns};
        return true;
    }
    uint64_t highest;
    int64_t highest_ns;
    if (!find_highest_sequence(shard, head, append_ns - PRODUCER_RETENTION_NS, &highest, &highest_ns) ||
        sequence >= highest) {
        highest = sequence;
        highest_ns = append_ns;
    }
    head->sequence = highest;
    head->stamp = latest;
    head->append_ns = highest_ns;
    return false;
}

/* Undo tentative insertions in reverse order, which restores every probe chain exactly. */
static void undo_insertions(const tm_shards *table, const undo_entry *changes, int64_t count) {
    while (count-- > 0) {
        const undo_entry *undo = &changes[count];
        table->used[undo->shard] -= is_empty_slot(&undo->before) ? 2 : 1;
        *undo->head = undo->before;
        undo->entry->stamp = 0;
    }
}

int64_t tm_judge_chunks(const tm_shards *table, const tm_sent_chunk *chunks, int64_t count, int64_t now_ns,
    int64_t record_base, uint8_t *verdicts, int64_t *first_offsets, int64_t *record_bases) {
    undo_entry few[8];
    undo_entry *changes = count <= 8 ? few : malloc((size_t)count * sizeof *changes);
    if (!changes) return NO_MEMORY;
    int64_t cut_ns = now_ns - (HAS_DEFECT(DEFECT_FORGET_CHUNKS) ? 1000000 : PRODUCER_RETENTION_NS);
    int64_t done = 0, next_offset = record_base, full = -1;
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count) prefetch_chunk(table, chunks[i + AHEAD].producer, chunks[i + AHEAD].sequence);
        const tm_sent_chunk *chunk = &chunks[i];
        int64_t number = shard_number(chunk->producer, table->salt);
        chunk_shard shard = shard_at(table, number);
        first_offsets[i] = record_bases[i] = -1;
        verdicts[i] = CHUNK_UNKNOWN;
        const tm_chunk *head = find_producer_head(&shard, chunk->producer);
        uint64_t highest;
        int64_t highest_ns;
        if (!is_empty_slot(head) && find_highest_sequence(&shard, head, cut_ns, &highest, &highest_ns) &&
            is_below_producer_window(chunk->sequence, highest))
            continue;
        tm_chunk *entry = find_chunk_entry(&shard, chunk->producer, chunk->sequence, cut_ns);
        if (!is_empty_slot(entry)) {
            verdicts[i] = entry->packed == chunk->packed ? CHUNK_REPEAT : CHUNK_REUSED;
            first_offsets[i] = (int64_t)entry->stamp - STAMP_BIAS;
            record_bases[i] = entry->record_base;
            continue;
        }
        if (chunk->first_sent_ns < now_ns - CHUNK_RETRY_NS_MAX) continue;
        if (table->used[number] + 2 > table->limit[number]) {
            full = number;
            break;
        }
        verdicts[i] = CHUNK_NEW;
        first_offsets[i] = next_offset;
        record_bases[i] = record_base;
        /* Insert the chunk tentatively, so that a repeat later in the same call finds it. */
        *entry = (tm_chunk){chunk->producer, chunk->sequence, chunk->packed,
            (uint64_t)next_offset + STAMP_BIAS, record_base, now_ns};
        changes[done].entry = entry;
        changes[done].shard = number;
        bool has_new_head =
            update_producer_head(&shard, chunk->producer, chunk->sequence, now_ns, &changes[done]);
        table->used[number] += has_new_head ? 2 : 1;
        done++;
        next_offset += (int64_t)(chunk->packed >> 32);
    }
    undo_insertions(table, changes, done);
    if (changes != few) free(changes);
    return full < 0 ? done : -1 - full;
}

int64_t tm_insert_chunks(const tm_shards *table, const tm_chunk *entries, int64_t begin, int64_t count) {
    for (int64_t i = begin; i < count; i++) {
        if (i + AHEAD < count)
            prefetch_chunk(table, entries[i + AHEAD].producer, entries[i + AHEAD].sequence);
        tm_chunk chunk = entries[i];
        int64_t number = shard_number(chunk.producer, table->salt);
        chunk_shard shard = shard_at(table, number);
        /* Look only for an entry with this append time: an older entry of the chunk may have expired. */
        tm_chunk *slot = find_chunk_entry(&shard, chunk.producer, chunk.sequence, chunk.append_ns);
        if (!is_empty_slot(slot)) continue;
        if (table->used[number] + 2 > table->limit[number]) return i;
        chunk.stamp += STAMP_BIAS;
        *slot = chunk;
        table->used[number] +=
            update_producer_head(&shard, chunk.producer, chunk.sequence, chunk.append_ns, NULL) ? 2 : 1;
    }
    return count;
}

int64_t tm_chunk_shard(const tm_shards *table, uint64_t producer) {
    return shard_number(producer, table->salt);
}

int64_t tm_collect_chunks(const tm_shards *table, int64_t number, int64_t committed_end, int64_t committed_ns,
    int64_t kept_ns, int64_t log_end, tm_chunk *out, int64_t *heads) {
    chunk_shard shard = shard_at(table, number);
    int64_t cut_ns = committed_ns - PRODUCER_RETENTION_NS;
    *heads = 0;
    for (tm_chunk *slot = shard.slots; slot < shard.end; slot++) {
        if (is_empty_slot(slot) || !is_producer_head(slot)) continue;
        slot->packed = 0; /* collects the producer's highest committed sequence number */
        ++*heads;
    }
    for (const tm_chunk *slot = shard.slots; slot < shard.end; slot++) {
        if (is_empty_slot(slot) || is_producer_head(slot) || slot->record_base >= committed_end ||
            slot->append_ns < cut_ns)
            continue;
        tm_chunk *head = find_producer_head(&shard, slot->producer);
        if (slot->sequence > head->packed) head->packed = slot->sequence;
    }
    int64_t count = 0;
    for (const tm_chunk *slot = shard.slots; slot < shard.end; slot++) {
        if (is_empty_slot(slot) || is_producer_head(slot)) continue;
        if (slot->append_ns < min_i64(cut_ns, kept_ns) || slot->record_base >= log_end) continue;
        /* Drop only committed entries here. An uncommitted entry can be below the window and still live, if
         * the highest sequence number had expired when the entry was appended. */
        if (slot->record_base < committed_end &&
            is_below_producer_window(slot->sequence, find_producer_head(&shard, slot->producer)->packed))
            continue;
        out[count++] = *slot;
    }
    return count;
}

int64_t tm_refill_chunks(const tm_shards *table, int64_t number, const tm_chunk *entries, int64_t count) {
    chunk_shard shard = shard_at(table, number);
    memset(shard.slots, 0, shard.capacity * sizeof *shard.slots);
    int64_t used = count;
    for (int64_t i = 0; i < count; i++) {
        uint64_t producer = entries[i].producer;
        *find_chunk_entry(&shard, producer, entries[i].sequence, NEVER) = entries[i];
        tm_chunk *head = find_producer_head(&shard, producer);
        uint64_t latest = (uint64_t)entries[i].append_ns + STAMP_BIAS;
        if (is_empty_slot(head)) {
            used++;
            *head = (tm_chunk){producer, 0, 0, latest, HEAD, -1};
        } else if (latest > head->stamp) {
            head->stamp = latest;
        }
    }
    for (int64_t i = 0; i < count; i++) {
        tm_chunk *head = find_producer_head(&shard, entries[i].producer);
        int64_t append_ns = entries[i].append_ns;
        if (append_ns < (int64_t)head->stamp - STAMP_BIAS - PRODUCER_RETENTION_NS) continue;
        bool is_unset = head->append_ns == -1;
        if (!is_unset && entries[i].sequence < head->sequence) continue;
        bool is_same = !is_unset && entries[i].sequence == head->sequence;
        head->append_ns = is_same ? max_i64(append_ns, head->append_ns) : append_ns;
        head->sequence = entries[i].sequence;
    }
    return used;
}

void tm_digest_chunks(const tm_chunk *entries, int64_t count, uint64_t *sums) {
    for (int64_t i = 0; i < count; i++) {
        const uint64_t *words = (const uint64_t *)&entries[i];
        uint64_t state = TM_GOLDEN;
        for (size_t word = 0; word < sizeof *entries / 8; word++) state = mix64(state ^ words[word]);
        sums[0] += state;
        sums[1] += mix64(state + 0xD1B54A32D192ED03u);
    }
}
