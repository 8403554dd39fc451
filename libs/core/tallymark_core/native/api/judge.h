/* Interface: judge. */
#ifndef TM_API_JUDGE_H
#define TM_API_JUDGE_H

#include "api/chunks.h"
#include "api/metrics.h"

/* ---------------------------------------------------------------- judging events: judging.c
 *
 * `slots` has for each code of the payload's metric table the metric's slot, -1 for an unknown one. */

/* Judge by its own fields every event whose verdict is ACCEPTED so far. Return how many remain accepted. */
TM_LONG int64_t tm_judge_events(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    const tm_schemas *schemas, int64_t append_ns, uint8_t *verdicts);
/* Write the keys and fingerprints of the accepted events that have an id, and set `wants` for each event.
 * Return how many.
 *
 * The key is BLAKE2b-128 of account, metric uid and id. The fingerprint covers the event as it was sent. */
TM_LONG int64_t tm_event_keys(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    const tm_schemas *schemas, const uint8_t *verdicts, uint8_t *wants, uint64_t *keys_lo, uint64_t *keys_hi,
    uint64_t *fingerprints);
/* Write the keys of the copies that void events: `uids` has for each event the uid of its metric's voided
 * events, and `offsets` the event's place. */
TM_LONG void tm_copy_keys(int64_t partition, const uint64_t *accounts, const uint64_t *uids,
    const int64_t *offsets, int64_t count, uint64_t *keys_lo, uint64_t *keys_hi);
/* Write the least and the greatest time of the accepted events; twice the append time if there are none. */
TM_LONG void tm_time_range(const uint8_t *data, const tm_columns *columns, int64_t append_ns,
    const uint8_t *verdicts, int64_t *range);

/* Mark the accepted events whose period's grace had run out at `sealing_ns`. Return how many. */
TM_LONG int64_t tm_sealed_events(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    const tm_schemas *schemas, const tm_billings *billings, int64_t sealing_ns, const uint8_t *verdicts,
    uint8_t *sealed);
/* ---------------------------------------------------------------- remembered event ids: event_ids.c,
 * id_files.c */

/* A hash table in shards, each growing in place in one range of addresses. */
typedef struct {
    uint64_t *words;
    int64_t stride;    /* words from one shard to the next */
    int64_t *capacity; /* slots of each shard; the next arrays have an entry for each shard, too */
    const int64_t *limit;
    int64_t *used;
    uint64_t salt; /* decides where keys lie, so that nobody can choose keys that collide */
} tm_shards;

/* A remembered id. A file holds the same with the offset itself in place of the mark. */
typedef struct {
    uint64_t lo; /* of the key */
    uint64_t hi;
    uint64_t fingerprint;
    uint64_t mark;
} tm_id;

#define ID_ORIGIN \
    (1ull << 63) /* the bit in which the high half of an origin's key differs from that of its entry */
#define ID_BLOCK_ENTRIES 128

enum { LOOK_UP_AND_REMEMBER = 1, LOOK_UP_ONLY = 2 }; /* what an event wants */

/* Judge events from `begin` on. Return the first one that wasn't judged because its shard is full, or
 * `count`.
 *
 * A repeat's verdict becomes DUPLICATE or CONFLICT, its original the stored event's offset, and its
 * fingerprint the stored event's. Ids at or above `floor_offset` count; slots below `keep_offset` may be
 * overwritten. */
TM_LONG int64_t tm_judge_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    uint64_t *fingerprints, const uint8_t *wants, int64_t begin, int64_t count, int64_t base_offset,
    int64_t floor_offset, int64_t keep_offset, uint8_t *verdicts, int64_t *originals);
/* Forget the ids of the accepted events among the first `count` that `tm_judge_ids` has just remembered. */
TM_QUICK void tm_forget_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint8_t *wants, const uint8_t *verdicts, int64_t count, int64_t base_offset);
/* Remember entries from `begin` on. Return the first one whose shard is full, or `count`. */
TM_LONG int64_t tm_apply_ids(const tm_shards *table, const uint64_t *keys_lo, const uint64_t *keys_hi,
    const uint64_t *fingerprints, const int64_t *offsets, int64_t begin, int64_t count, int64_t keep_offset);
TM_QUICK int64_t tm_id_shard(const tm_shards *table, uint64_t lo);
/* Count, or copy, a shard's slots with `lowest <= mark < past`. */
TM_LONG int64_t tm_count_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past);
TM_LONG int64_t tm_collect_ids(
    const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, tm_id *out);
/* Write a whole shard anew from entries. */
TM_LONG void tm_refill_ids(const tm_shards *table, int64_t number, const tm_id *entries, int64_t count);
/* Forget a shard's entries with marks from `lowest` on. Return how many. */
TM_LONG int64_t tm_truncate_ids(const tm_shards *table, int64_t number, uint64_t lowest);
/* Forget entries that one of the same key with `lowest <= mark < past` has renewed. Return how many. */
TM_LONG int64_t tm_drop_renewed_ids(const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past);
/* Clear `wants` of the entries of a file whose keys the table has with `lowest <= mark < past`. */
TM_LONG void tm_skip_renewed_ids(const tm_shards *table, const tm_id *entries, uint8_t *wants, int64_t count,
    uint64_t lowest, uint64_t past);
/* Add a shard's entries to two sums of hashes, which don't depend on order; with `has_renewed` only the
 * newest of a key. */
TM_LONG void tm_digest_ids(
    const tm_shards *table, int64_t number, uint64_t lowest, uint64_t past, bool has_renewed, uint64_t *sums);
/* Add a file's entries with offsets of [low, past) to the same sums; `wants` may be NULL: all. */
TM_LONG void tm_digest_id_entries(
    const tm_id *entries, const uint8_t *wants, int64_t count, int64_t low, int64_t past, uint64_t *sums);

/* A file of ids, sorted by key, in blocks. */
typedef struct {
    const tm_id *entries;
    int64_t count;
    const uint64_t *fences; /* the low half of each block's first key */
    int64_t blocks;
    const uint8_t *verified; /* whether a block's checksum was checked */
} tm_id_file;

TM_LONG void tm_fill_id_filter(uint64_t *filter, int64_t words, const tm_id *entries, int64_t count);
/* Write which of the wanted events may be in the file to `chosen`. Return how many. */
TM_LONG int64_t tm_pass_id_filter(const uint64_t *filter, int64_t words, const uint64_t *keys_lo,
    const uint64_t *keys_hi, const uint8_t *wants, int64_t count, int64_t *chosen);
/* Write for each chosen event the first block in which its key can be. */
TM_LONG void tm_locate_ids(const uint64_t *fences, int64_t fence_count, const uint64_t *keys_lo,
    const int64_t *chosen, int64_t many, int64_t *blocks);
/* Judge the chosen events from `begin` on as `tm_judge_ids` does, and clear `wants` of those that the file
 * has.
 *
 * Return where to go on: `many`, or the event for which the block `unverified` has to be verified first. */
TM_LONG int64_t tm_judge_ids_in_file(const tm_id_file *file, const int64_t *blocks, const uint64_t *keys_lo,
    const uint64_t *keys_hi, uint64_t *fingerprints, uint8_t *wants, const int64_t *chosen, int64_t begin,
    int64_t many, int64_t floor_offset, uint8_t *verdicts, int64_t *originals, int64_t *unverified);
/* Merge the sorted runs `source[heads[r]:ends[r]]`, and move `heads`. Return how many entries `out` got: none
 * below the floor, and of each key the newest. */
TM_LONG int64_t tm_merge_ids(
    const tm_id *source, int64_t *heads, const int64_t *ends, int64_t runs, int64_t floor_offset, tm_id *out);
/* Whether there may be renewals among sorted entries. */
TM_LONG bool tm_has_renewed_ids(const tm_id *entries, int64_t count);

/* ---------------------------------------------------------------- remembered chunks: producers.c */

typedef struct {
    uint64_t producer;
    uint64_t sequence;
    uint64_t packed; /* the chunk's checksum, and its number of events in the high half */
    uint64_t mark;   /* outside of the table the first event's offset */
    int64_t record_base;
    int64_t append_ns;
} tm_chunk;

typedef struct {
    uint64_t producer;
    uint64_t sequence;
    uint64_t packed;
    int64_t first_sent_ns;
} tm_sent_chunk;

enum { CHUNK_NEW = 0, CHUNK_REPEAT = 1, CHUNK_REUSED = 2, CHUNK_UNKNOWN = 3 };

/* Judge the chunks of one append in order, each after the new ones before it; the table stays as it is.
 *
 * Return how many are new, -1 - the number of a shard that is full, or NO_MEMORY. */
TM_LONG int64_t tm_judge_chunks(const tm_shards *table, const tm_sent_chunk *chunks, int64_t count,
    int64_t now_ns, int64_t record_base, uint8_t *verdicts, int64_t *first_offsets, int64_t *record_bases);
/* Remember chunks from `begin` on, in log order. Return the first one whose shard is full, or `count`. */
TM_LONG int64_t tm_insert_chunks(
    const tm_shards *table, const tm_chunk *entries, int64_t begin, int64_t count);
TM_QUICK int64_t tm_chunk_shard(const tm_shards *table, uint64_t producer);
/* Copy a shard's entries that may matter yet. Return how many; `heads` gets the number of its producers.
 *
 * Left out are: entries expired at `committed_ns` and appended before `kept_ns`, those below `committed_end`
 * and below the window of a highest there, and those of records at or above `log_end`. */
TM_LONG int64_t tm_collect_chunks(const tm_shards *table, int64_t number, int64_t committed_end,
    int64_t committed_ns, int64_t kept_ns, int64_t log_end, tm_chunk *out, int64_t *heads);
/* Write a whole shard anew from entries of the table. Return how many slots are used. */
TM_LONG int64_t tm_refill_chunks(
    const tm_shards *table, int64_t number, const tm_chunk *entries, int64_t count);
TM_LONG void tm_digest_chunks(const tm_chunk *entries, int64_t count, uint64_t *sums);

/* ---------------------------------------------------------------- small payloads that are simply stored:
 * fresh_events.c */

/* The judge's tables of a payload lie on the stack. */
#define FRESH_EVENTS_MAX 2048
#define FRESH_CHUNKS_MAX 256

/* The log's end, and what follows from it for the judge. */
typedef struct {
    int64_t base_offset;
    int64_t append_ns;
    int64_t sealing_ns;   /* the time by which periods are sealed */
    int64_t earliest_ns;  /* retention refuses events that are timed before */
    int64_t floor_offset; /* of the ids that count */
    int64_t keep_offset;  /* of the ids that may not be overwritten */
} tm_append_context;

/* What the judge keeps of a partition. */
typedef struct {
    const tm_shards *chunks;
    const tm_shards *ids;
    tm_columns *columns; /* of the payload that was judged last */
    int64_t *times;      /* its events' least and greatest time */
} tm_judge;

typedef struct {
    const int64_t *slots; /* of each entry of the payload's metric table */
    const tm_schemas *schemas;
    const tm_schemas *calendar; /* the schemas with the periods that are sealed */
} tm_payload_metrics;

/* Check and judge a payload, and remember its chunks and ids: most payloads take this one call. Return the
 * number of events.
 *
 * Return 0 where the payload has too many events or chunks, or a chunk or an event isn't simply new and
 * accepted, or a table is full: then nothing has changed, and the functions above have to judge the payload.
 *
 * `metrics` are those of a payload with the same metric table. */
TM_DIRECT int64_t tm_judge_fresh(const tm_judge *judge, const tm_payload_metrics *metrics,
    const tm_append_context *moment, const tm_billings *billings, const uint8_t *payload, int64_t length);

#endif
