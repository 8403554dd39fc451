/* Tallymark's native core: everything that touches columns of events and the state that they change.
 *
 * This header is the core's table of contents. Each group below names the file that has it. Structs are laid
 * over arrays that Python owns, so their fields are 64 bits wide unless a comment says otherwise, and their
 * order is part of the formats on disk where a checkpoint holds the array.
 *
 * Rules: a function returns a status or a count, never aborts, grows nothing, and has no global state. Bytes
 * from a network or a disk are validated before anything is read through them. Functions that only read take
 * const state, so that threads may read while others do; `tm_schemas.cache` is scratch, and each thread needs
 * its own.
 *
 * Python reads the prototypes below to learn each function's arguments. TM_QUICK functions take microseconds
 * and keep Python's lock; TM_LONG functions run without it. TM_DIRECT functions are quick, too, and take
 * their pointers as `bytes` and as addresses: every message calls them, and the address of an array costs as
 * much as the call.
 */
#ifndef TALLYMARK_CORE_H
#define TALLYMARK_CORE_H

#include <stddef.h>

#include "bytes.h"

#define TM_QUICK __attribute__((visibility("default")))
#define TM_LONG __attribute__((visibility("default")))
#define TM_DIRECT __attribute__((visibility("default")))

/* ---------------------------------------------------------------- limits and constants of the formats
 *
 * They equal those of `tallymark_protocol.limits`, `layout`, `errors.Reason` and `model`; a test compares
 * them. */

#define REQUEST_EVENTS_MAX 100000
#define REQUEST_BYTES_MAX (16ll * 1024 * 1024)
#define CHUNK_METRICS_MAX 1024
#define APPEND_EVENTS_MAX 400000
#define APPEND_BYTES_MAX (32ll * 1024 * 1024)
#define APPEND_CHUNKS_MAX 8192
#define METRIC_CODE_BYTES_MAX 64
#define PROPERTIES_BYTES_MAX (64ll * 1024)
#define PROPERTY_KEY_BYTES_MAX 128
#define PROPERTY_VALUE_BYTES_MAX 1024
#define EVENT_ID_BYTES_MAX 256
#define VALUE_TEXT_BYTES_MAX 1024
#define DIMENSIONS_MAX 8
#define DIMENSION_COMBINATIONS_MAX 10000
#define THRESHOLD_POSITIONS_MAX 24 /* of a metric, with the retired ones */
#define TIME_FUTURE_NS_MAX (3600ll * 1000000000)
#define CHUNK_RETRY_NS_MAX (15ll * 60 * 1000000000)
#define PRODUCER_RETENTION_NS (20ll * 60 * 1000000000)
#define PRODUCER_WINDOW 1024

#define CHUNK_MAGIC 0x31434D54u   /* "TMC1" */
#define PAYLOAD_MAGIC 0x31504D54u /* "TMP1" */
#define CHUNK_HEADER_BYTES 72
#define PAYLOAD_HEADER_BYTES 48
#define CHUNK_ENTRY_BYTES 40
#define BATCH_PREFIX_BYTES 16
#define TIME_ABSENT INT64_MIN
#define TIME_END INT64_MAX

#define NO_MEMORY INT64_MIN /* the status of a function that needed memory and got none */

enum { ABSENT = 0, CONSTANT = 1, PLAIN = 2 }; /* encodings of a column */
enum {
    COLUMN_ACCOUNT = 0,
    COLUMN_METRIC = 1,
    COLUMN_VALUE = 2,
    COLUMN_TIME = 3,
    COLUMN_OPERATION = 4,
    COLUMN_PROPERTIES = 5,
    COLUMN_ID = 6,
    COLUMN_TEXT = 7,
    COLUMNS = 8,
};
enum { TAG_TEXT = 1, TAG_BYTES = 2, TAG_UUID = 3, TAG_INTEGER = 4 }; /* of event ids */
enum { TAG_U64 = 2 };                                                /* of texts, beside TAG_TEXT */
enum {
    ACCEPTED = 0,
    DUPLICATE = 1,
    CONFLICT = 2,
    REPEAT = 3,
    UNKNOWN_METRIC = 16,
    BAD_OPERATION = 17,
    TIME_IN_FUTURE = 18,
    TIME_BEFORE_EPOCH = 19,
    VALUE_OUT_OF_RANGE = 21,
    VALUE_NOT_TEXT = 22,
    VALUE_NOT_NUMBER = 23,
    INVALID_GRANT = 32,
    GRANTED_BEFORE = 33,
    GRANT_CONFLICT = 34,
    LEDGER_METRIC = 39,
};
enum tm_aggregation {
    AGGREGATION_COUNT = 0,
    AGGREGATION_SUM = 1,
    AGGREGATION_MAX = 2,
    AGGREGATION_LATEST = 3,
    AGGREGATION_COUNT_UNIQUE = 4,
    AGGREGATION_MIN = 5,
    AGGREGATION_AVERAGE = 6,
    AGGREGATION_TIME_SUM = 7,
    AGGREGATION_TIME_AVERAGE = 8,
};
enum { UNIQUE_UINT64 = 0, UNIQUE_STRING = 2 };
enum { OPERATION_NONE = 0, OPERATION_REMOVE = 2 };

/* ---------------------------------------------------------------- hashes: bytes.h, blake2b.c */

/* Write BLAKE2b-128 of two words and a text to `key`, its low half first. */
TM_QUICK void tm_blake2b_128(
    uint64_t first, uint64_t second, const uint8_t *text, int64_t length, uint64_t *key);
TM_QUICK uint64_t tm_hash_bytes(const uint8_t *bytes, int64_t length, uint64_t seed);
/* Write the hash of each text n, which lies in `pool` between the ends n and n + 1. */
TM_LONG void tm_hash_texts(
    const uint8_t *pool, const int32_t *ends, int64_t count, uint64_t seed, uint64_t *hashes);

/* ---------------------------------------------------------------- chunks and payloads: columns.h,
 * validation.c */

/* Where each part of a chunk or payload lies, as positions in its buffer. `tallymark_protocol.chunks.layout`
 * has the formats. */
typedef struct {
    int64_t events;
    int64_t chunks; /* 1 for a chunk */
    int64_t metrics;
    int64_t property_sets;
    int64_t chunk_table; /* of a chunk, its header */
    int64_t metric_ends;
    int64_t metric_bytes;
    int64_t property_ends;
    int64_t property_bytes;
    int64_t at[COLUMN_ID]; /* accounts, metrics, values, times, operations, properties */
    int64_t id_ends;
    int64_t id_bytes;
    int64_t text_ends;
    int64_t text_bytes;
    int64_t end;
    int64_t encoding[COLUMNS];
} tm_columns;

extern const int64_t COLUMN_WIDTH[COLUMNS]; /* bytes of an entry; of ids and texts, of their ends */

enum {
    OK = 0,
    BAD_MAGIC = 1,
    BAD_LENGTH = 2,
    BAD_COUNT = 3,
    BAD_ENCODING = 4,
    BAD_METRIC_TABLE = 5,
    BAD_PROPERTY_TABLE = 6,
    BAD_METRIC_INDEX = 7,
    BAD_PROPERTY_INDEX = 8,
    BAD_ID = 9,
    BAD_TEXT = 10,
    BAD_CHUNK_TABLE = 11,
};

/* Check the chunk at `data[base:base + length]`, a buffer of `size` bytes, and place its columns. Return OK
 * or a BAD_ status. The caller has verified the checksum. */
TM_LONG int64_t tm_validate_chunk(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);
/* Check a payload in the same way. */
TM_LONG int64_t tm_validate_payload(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);
/* Place the columns of a payload that was validated before it was written, and whose checksum holds. */
TM_QUICK int64_t tm_locate_columns(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);

/* ---------------------------------------------------------------- splitting chunks by partition: splitting.c
 */

TM_QUICK int64_t tm_partition_of(uint64_t account, int64_t partition_count);
/* Split the chunks `data[bounds[c]:bounds[c + 1]]` into a payload for each partition, side by side in `out`.
 *
 * `facts` gets, one after another:
 * - the status of each chunk; no payload has a chunk whose status isn't OK
 * - where each chunk's events begin in `part`, and their number
 * - the number of payloads
 * - of each payload its partition, events, chunks, and [start, end) in `out`
 * - payload after payload, the number of each chunk in it
 * - payload after payload, how many events of each chunk are in it
 *
 * `part` gets the partition of each event. The seed keeps callers from choosing tables that collide.
 *
 * Return the number of facts, minus the length of all payloads if `out` has less room, or NO_MEMORY. */
TM_LONG int64_t tm_split_chunks(const uint8_t *data, int64_t size, const int64_t *bounds, int64_t chunk_count,
    int64_t partition_count, uint64_t seed, int64_t *facts, uint16_t *part, uint8_t *out, int64_t out_size);
/* What a gateway keeps for splitting a few chunks at once. */
typedef struct {
    int64_t partition_count;
    uint64_t seed;
    int64_t *facts;
    uint16_t *part;
    uint8_t *out;
    int64_t out_size;
} tm_splitter;

/* Do the same with a few small chunks. NULL for `bounds`: there is one chunk. */
TM_DIRECT int64_t tm_split_few(const tm_splitter *splitter, const uint8_t *data, int64_t size,
    const int64_t *bounds, int64_t chunk_count);

/* ---------------------------------------------------------------- metrics: calendar.h */

typedef struct {
    int64_t start; /* inclusive */
    int64_t end;   /* exclusive */
} tm_interval;

enum { CALENDAR_FIXED = 0, CALENDAR_LIFETIME = 1, CALENDAR_TABLE = 2 };

/* How the billing periods or the days of a metric follow each other. */
typedef struct {
    int64_t kind;  /* a CALENDAR_ value */
    int64_t first; /* FIXED: the length in ns, counted from 1970. TABLE: the place of the first boundary in
                      `bounds` */
    int64_t count; /* TABLE: the number of starts; behind the last one is its end */
    int64_t step;  /* TABLE: the average length, to guess by */
} tm_calendar;

/* Whose events a metric has. Only the leader of a partition stores those of a feature's overage and alerts.
 */
enum { ROLE_USAGE, ROLE_OVERAGE, ROLE_ALERTS };

enum {
    MONTHS_IGNORED,
    MONTHS_COUNTED, /* they have cells */
    MONTHS_BILLED   /* they are the billing periods, too: thresholds and seals go by them */
};

typedef struct {
    int64_t aggregation;
    int64_t unique_type;
    int64_t dimensions; /* how many */
    int64_t thresholds;
    int64_t grace_ns; /* -1: a period is never sealed */
    int64_t role;
    int64_t months;       /* what the own months of accounts mean for the metric: a MONTHS_ value */
    int64_t carries_over; /* whether it is an amount over time that doesn't end with each period */
    int64_t is_audit_log; /* see `tm_counters.uncounted_from` */
    tm_calendar period;
    tm_calendar day;
} tm_metric;

/* A number of 128 bits, two's complement. */
typedef struct {
    uint64_t lo;
    int64_t hi;
} tm_total;

/* The sum of value times event time of some changes: 192 bits, two's complement, so that no number of events
 * overflows it. */
typedef struct {
    uint64_t lo;
    uint64_t mid;
    uint64_t hi;
} tm_moment_sum;

typedef struct {
    tm_total value;
    int64_t recurring;
    int64_t retired;
} tm_threshold;

/* The intervals that a metric was asked for last. */
typedef struct {
    tm_interval period;
    tm_interval day;
} tm_last_intervals;

/* The metrics of one partition, by slot. */
typedef struct {
    const tm_metric *metrics;
    const int64_t *bounds; /* tables of boundaries */
    tm_last_intervals *cache;
    const uint64_t *uids;
    const tm_threshold *thresholds; /* THRESHOLD_POSITIONS_MAX for each metric */
    int64_t count;
} tm_schemas;

/* Write the [start, end) of a metric's day or billing period that contains a time of 0 or more. */
TM_QUICK void tm_bounds(
    const tm_schemas *schemas, int64_t metric, int64_t time, bool is_day, int64_t *bounds);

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

/* ---------------------------------------------------------------- the fold's state: hash_index.h, cells.h,
 * sets.h */

#define INDEX_SHARD_BITS 6
#define INDEX_SHARDS (1 << INDEX_SHARD_BITS)

enum { INDEX_FULL = 1, INDEX_BROKEN = 2 /* an entry that must be there wasn't: a defect */ };

typedef struct {
    struct {
        int64_t capacity;
        int64_t count;
    } shards[INDEX_SHARDS];
    int64_t stride; /* entries from one shard to the next */
    int64_t full;   /* 0, INDEX_FULL when a shard is due to grow, or INDEX_BROKEN */
} tm_index_figures;

typedef struct {
    uint64_t *entries;
    tm_index_figures *figures;
} tm_index;

#define NO_COMBINATION 0u          /* of a metric without dimensions */
#define MEMBERS_RECORD 0xFFFFFFFCu /* in files only, see units.h */
#define THRESHOLDS_RECORD 0xFFFFFFFDu
#define HEAD_KEY 0xFFFFFFFEu /* in hashes only */
#define PERIOD 0xFFFFFFFFu
#define FREE_CELL (-1ll)

#define CELL_HEAD (1u << 30) /* in `aux` */
#define CELL_OVERFLOW (1u << 31)
#define CELL_LENGTH (CELL_HEAD - 1)

/* The statistics of an account's metric in a billing period, or in a day for one combination of dimension
 * values.
 *
 * The cells of one account, metric and day form a chain. Its first cell is the head, whose `aux` has the flag
 * CELL_HEAD, the chain's length, and CELL_OVERFLOW if a combination was refused because the chain was full.
 * If the metric has dimensions, the head has a second index entry, under the combination HEAD_KEY.
 *
 * Of a COUNT_UNIQUE metric, `count` is the number of operations, `lo` the number of members, and
 * `last_offset` that of the last recount. COUNT ignores values. A cell whose events were all taken out by
 * corrections has the count 0. A freed row has the key FREE_CELL, and in `account` one plus the next freed
 * row.
 *
 * A metric over time has a moment in place of three statistics, and `last_time` is an event time. Its period
 * cell may have no event, and only the state of thresholds. */
typedef struct {
    uint64_t account;
    int64_t start; /* of the period or the day */
    union {
        int64_t key;
        struct {
            uint32_t metric; /* its slot */
            uint32_t combination;
        };
    };
    int64_t count;
    uint64_t lo; /* of the sum */
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* of a metric over time */
    };
    int64_t last_time; /* order time, see event_order.h */
    int64_t last_offset;
    union {
        int64_t links;
        struct {           /* of a day */
            uint32_t next; /* one plus the next row of the chain, 0 at its end */
            uint32_t aux;
        };
        struct {                    /* of a period */
            uint8_t fired;          /* a bit for each of the first eight thresholds that has fired */
            uint8_t thresholds;     /* how many its rows know */
            uint16_t fired_later;   /* the same for the other thresholds */
            uint32_t threshold_row; /* one plus the first one, 0 if there is none */
        };
    };
} tm_cell;

/* An entry of a set: a value in a period, and the operation that counts. A freed one has all bits of its
 * first word set, and in `lo` one plus the next freed row. */
typedef struct {
    uint32_t owner; /* row of the period's cell */
    uint32_t operation;
    uint64_t lo; /* of the value: see `unique_value` */
    uint64_t hi;
    int64_t time; /* order time */
    int64_t offset;
} tm_member;

typedef struct {
    uint64_t account;
    uint32_t metric;
    uint32_t threshold;
    tm_interval period;
    tm_total value;
    tm_total first_multiple;
    tm_total last_multiple;
    int64_t offset;
    int64_t append_ns;
} tm_alert;

typedef struct {
    int64_t cells; /* rows in use or freed, as in the next three fields */
    int64_t members;
    int64_t rows;
    int64_t alerts;
    int64_t free_cells; /* how many cells are freed */
    int64_t free_cell;  /* one plus the first freed row, 0 if there is none, as in the next fields */
    int64_t free_rows[THRESHOLD_POSITIONS_MAX]; /* runs of one threshold row, of two, ... */
    int64_t spilled;                            /* cells that only files have */
    int64_t free_members;
    int64_t free_member;
    int64_t spilled_members;
    int64_t need; /* why a pass has stopped: the length of the unit to bring back; 0: not for a unit; -1: it
                     is damaged */
    int64_t need_file;
    int64_t need_record;
    int64_t loaded;        /* row of a unit's first cell while it is being brought back */
    int64_t alert_base;    /* the position of the first alert record in memory */
    int64_t ordered_from;  /* see event_order.h */
    int64_t ordered_since; /* see event_order.h */
    int64_t changes_from;  /* no change of a metric over time is timed earlier; TIME_END: there is none */
    int64_t changes;       /* grows whenever cells of such a metric change; of this process only */
    int64_t keeps_levels;  /* whether the log's rules have level cells */
    int64_t levels_until;  /* all changes in level cells are timed earlier; 0: there is no such cell */
    int64_t earliest;      /* no event was timed earlier since Python has set this; of this process only */
    /* From this offset on, the audit log's events with the value 0 are in no cell. */
    int64_t uncounted_from;
} tm_counters;

/* ---------------------------------------------------------------- the months of accounts: billings.c */

/* A billing day, a time of day and a time zone of an account, from an instant on. */
typedef struct {
    uint64_t account;
    int64_t offset; /* of the record that has set them */
    int64_t from_ns;
    uint32_t zone; /* its place among the partition's zones */
    uint32_t day;
    int64_t set_ns;   /* as in Python's `Billing`; -1: the record is from before rules 12 */
    int64_t clock_ns; /* the time of day at which its months begin */
} tm_billing;

typedef struct {
    const tm_billing *rows;
    tm_index index;
    uint64_t seed;
    tm_interval *cache;         /* by row, the month that was asked for last */
    const int64_t *zone_starts; /* by zone, where `zones` has it */
    const int64_t *zones; /* of each zone: the number of its clock changes, their instants, and the offsets */
    int64_t upgraded_ns;  /* stands for the `set_ns` of records from before rules 12 */
} tm_billings;

/* The cell of an account's own month has the month's start with this bit. */
#define OWN_MONTH INT64_MIN

/* Write the rows of an account's billing days, in no order, as far as there is room. Return how many the
 * account has. */
TM_QUICK int64_t tm_find_billings(const tm_billings *billings, uint64_t account, int64_t *rows, int64_t room);
/* Index the billing days [row, end), as `tm_reindex_values` does. */
TM_LONG int64_t tm_index_billings(const tm_billings *billings, int64_t row, int64_t end);
TM_LONG void tm_unindex_billings(const tm_billings *billings, int64_t row, int64_t end);
/* Mark the accepted events whose period's grace had run out at `sealing_ns`. Return how many. */
TM_LONG int64_t tm_sealed_events(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    const tm_schemas *schemas, const tm_billings *billings, int64_t sealing_ns, const uint8_t *verdicts,
    uint8_t *sealed);
/* Write the bounds of an account's own month that has an instant. Return false if the account has no billing
 * day then. */
TM_QUICK bool tm_own_month(const tm_billings *billings, uint64_t account, int64_t time, int64_t *bounds);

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
} tm_moment;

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
    const tm_moment *moment, const tm_billings *billings, const uint8_t *payload, int64_t length);

/* ---------------------------------------------------------------- files of cells: units.h, units.c,
 * unit_files.c */

#define UNIT_BLOCK_RECORDS 42
#define THRESHOLDS_A_RECORD 4
#define MEMBERS_A_RECORD 2

typedef struct {
    tm_cell records[UNIT_BLOCK_RECORDS];
    int64_t count;
    int64_t checksum;
    int64_t zeros[6];
} tm_unit_block;

typedef struct {
    int64_t kind; /* twice the metric's slot, plus one for a period */
    uint64_t account;
    int64_t start;
} tm_unit_name;

typedef struct {
    uint64_t lo;
    uint64_t hi;
    int64_t time;
    int64_t offset;
} tm_stored_member;

/* A mapped file. In pairs the first number is of days, the second of periods. */
typedef struct {
    const tm_unit_block *blocks;
    int64_t records;
    int64_t block_count;
    const tm_unit_name *index; /* the first unit of each block; only a hint, which the blocks confirm */
    const uint64_t
        *filter; /* lines of eight words, verified; NULL: the file is cold, and every unit passes */
    int64_t filter_lines;
    int64_t first_start[2];
    int64_t last_start[2];
    int64_t month_kind;  /* 1: it has days of one month, 2: periods of one month; 0: it is unsorted */
    int64_t month_start; /* the starts of that month's units, half-open */
    int64_t month_end;
} tm_unit_file;

/* The lowest starts of a metric's units that retention has kept; 0: it has kept all. */
typedef struct {
    int64_t days;
    int64_t periods;
    int64_t own_months; /* without the bit OWN_MONTH */
} tm_floors;

/* The state of one partition that events change, except for the dimensions. */
typedef struct {
    tm_cell *cells;
    int64_t cell_capacity;
    tm_index cell_index;
    tm_member *members;
    tm_index member_index;
    tm_total *rows; /* the totals at which thresholds fire next */
    tm_alert *alerts;
    tm_counters *counters;
    const tm_unit_file
        *files; /* by kind and month, then the unsorted ones; of those with a unit the newest is first */
    int64_t file_count;
    const tm_floors *floors; /* by slot; units below them count as missing in files */
    int64_t floor_count;
    uint64_t seed; /* of the hashes of cells and members */
} tm_fold;

/* ---------------------------------------------------------------- dimensions: dimensions.h, dimensions.c */

enum { CODE_MISSING = 0, CODE_OTHER = 1, CODE_VALUES = 2 };

/* A dimension of a metric; DIMENSIONS_MAX for each slot. */
typedef struct {
    int64_t key_start; /* in the pool */
    int64_t key_end;
    int64_t any; /* every value counts as declared */
} tm_dimension;

typedef struct {
    int32_t metric;
    int32_t codes[DIMENSIONS_MAX];
} tm_combination;

typedef struct {
    int64_t owner; /* the number of its dimension */
    int64_t start; /* in the pool */
    int64_t end;
    int64_t since; /* the value counts as declared from this offset on */
} tm_dimension_value;

typedef struct {
    int64_t combinations;
    int64_t values;
    int64_t pool_bytes;
} tm_dimension_counters;

typedef struct {
    const tm_dimension *dimensions;
    tm_combination *combinations;
    tm_index combination_index;
    tm_dimension_value *values;
    tm_index value_index;
    uint8_t *pool;
    tm_dimension_counters *counters;
    uint64_t seed;
} tm_dimensions;

/* A code that a filter passes. */
typedef struct {
    int64_t dimension;
    int64_t code;
} tm_choice;

/* Return the number of a value of a dimension, -1 if it has none. */
TM_QUICK int64_t tm_find_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner);
/* Return the combination of the property set of an event at an offset, -1 if it has no number. */
TM_QUICK int64_t tm_find_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *set, int64_t length, int64_t offset);
/* Return the number of a value, which gets one if it has none. */
TM_QUICK int64_t tm_intern_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since);
/* Add the rows from `row` on to their index. Return the row to go on with: the index is due to grow, or it
 * has them all. */
TM_LONG int64_t tm_reindex_combinations(const tm_dimensions *dimensions, int64_t row);
TM_LONG int64_t tm_reindex_values(const tm_dimensions *dimensions, int64_t row);
/* Write for each combination whether it passes every filter. */
TM_LONG void tm_mask_combinations(const tm_combination *combinations, const tm_choice *choices,
    int64_t choice_count, bool *mask, int64_t count);

/* ---------------------------------------------------------------- folding events: folding.c, thresholds.c */

/* The combination of a payload's metric and property set; -1 everywhere at the start of a payload. */
typedef struct {
    int64_t asked;
    int64_t combination;
} tm_memo;

/* Fold a payload's accepted events from event `first` on. `verdicts` may be NULL: all are accepted.
 *
 * Return the event to go on with; at the end, their number. It is less if an index is due to grow, or if
 * `counters->need` says that a unit has to be brought back first. Dense arrays have room for everything that
 * the payload can add. */
TM_LONG int64_t tm_fold_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t base_offset, int64_t append_ns, const int64_t *slots, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings, tm_memo *memo,
    int64_t memo_length);

/* An entry of a set as a recount has found it. */
typedef struct {
    uint64_t account;
    int64_t start; /* of the period */
    int64_t metric;
    uint64_t lo; /* of the value */
    uint64_t hi;
    int64_t time; /* order time of the operation that counts; -1 if no operation is left */
    int64_t offset;
    int64_t is_member;
} tm_counted_member;

/* Give the fold's cells the statistics of the recounted cells [first, count); in recounts.c. Return as
 * `tm_fold_events` does. */
TM_LONG int64_t tm_replace_cells(const tm_cell *cells, int64_t first, int64_t count,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold);
/* Do the same for entries of sets, whose cells were just replaced. */
TM_LONG void tm_replace_members(const tm_counted_member *members, int64_t count, const tm_fold *fold);

/* The total of a metric over time that a leader has found for an account. */
typedef struct {
    uint64_t account;
    tm_total total;
} tm_reached;

/* Compare the totals [first, count) of the billing period that contains `time` with the metric's thresholds,
 * and write alert records; in reached_totals.c. Return as `tm_fold_events` does. */
TM_LONG int64_t tm_apply_reached_totals(const tm_reached *totals, int64_t first, int64_t count,
    int64_t metric, int64_t time, int64_t offset, int64_t append_ns, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings);

/* A small event batch among others in one buffer; all positions are in the buffer. */
typedef struct {
    int64_t payload;
    int64_t payload_bytes;
    int64_t verdicts;
    int64_t verdicts_end; /* equal to `verdicts` if all events are accepted */
    int64_t base_offset;
    int64_t append_ns;
    int64_t slots; /* where the batch's slots begin among those of the run */
    int64_t slots_end;
} tm_batch;

/* Place the columns of each batch. Return OK, or the first status that isn't. */
TM_LONG int64_t tm_locate_run_columns(
    const uint8_t *data, int64_t size, const tm_batch *batches, int64_t count, tm_columns *columns);
/* Write each chunk of the batches that is no repeat. Return their number, -1 if counts don't add up. */
TM_LONG int64_t tm_chunks_of_run(
    const uint8_t *data, const tm_batch *batches, int64_t count, const tm_columns *columns, tm_chunk *chunks);
/* Fold batches as `tm_fold_events` does. `position` has the batch, and the event in it, to go on with. */
TM_LONG void tm_fold_run(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, int64_t *position, const int64_t *slots, bool has_dimensions,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    const tm_billings *billings, tm_memo *memo, int64_t memo_length);

/* Whether an accepted event names a metric that has no slot. */
TM_LONG bool tm_names_unknown_metric(
    const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, const int64_t *slots);
/* Add the rows from `row` on to their index, as `tm_reindex_values` does. */
TM_LONG int64_t tm_reindex_cells(const tm_fold *fold, int64_t row);
TM_LONG int64_t tm_reindex_members(const tm_fold *fold, int64_t row);
/* Check all references in a restored state, which other functions follow without checks. `metrics` and
 * `combinations` are their numbers. Return how many entries the index of the cells will have; -1 if a
 * reference leads to no row. */
TM_LONG int64_t tm_check_references(const tm_fold *fold, int64_t metrics, int64_t combinations);
/* Write a shard anew from its old entries. */
TM_LONG void tm_fill_index_shard(
    uint64_t *entries, int64_t capacity, const uint64_t *old, int64_t old_capacity);

/* ---------------------------------------------------------------- the ledger: ledger.c, drawing.c, books.c,
 * usage.c, intervals.c */

#define UNLIMITED (-1ll) /* an amount */
#define NOTHING (-2ll)

enum {
    EVERY_DAY = 1, /* 0: the grant doesn't recur */
    EVERY_MONTH = 2,
    EVERY_YEAR = 3,
    EVERY_DEFAULT = 4, /* of a feature's default allowance */
    EVERY_ADDED = 5,   /* not recurring, and beside the default allowance; any other grant takes its place */
    EVERY_PLAN = 8,    /* added to 0 to 3: the grant follows from a subscription */
    EVERY_ADD_ON = 16  /* added to that: the grant is beside the default allowance */
};

#define FEATURE_THRESHOLDS_MAX 8 /* of each kind, of a feature */

/* What was used of a grant in one of its windows. */
typedef struct {
    tm_total used;
    tm_total beyond; /* usage for which no grant had anything left */
} tm_use;

/* What the ledger knows of an account and a feature as a whole. The first grant of their chain has it. */
typedef struct {
    int64_t left;             /* at the last review, as in the next field */
    int64_t period_start;     /* of the recurring grant whose window began last */
    int64_t left_low;         /* marks of what is left are armed up to this amount */
    int64_t due_ns;           /* when time alone may reach a mark; 0: never */
    uint32_t percent;         /* of the recurring grants that was used at the last review */
    uint32_t percent_high;    /* marks in percent are armed above this */
    uint32_t thresholds_hash; /* as the feature had them at the last review; 0: there was no review */
    uint32_t month;           /* the row of the newest month, plus one */
} tm_alert_state;

/* What a recount needs of an account and a feature as a whole. The first grant of their chain has it. */
typedef struct {
    int64_t changed_ns;  /* when a grant was changed last */
    int64_t measured_ns; /* events from before the feature are in the usage rows from this event time on; 0:
                            none are */
    uint32_t usage;      /* the first usage row, plus one */
    uint32_t
        is_stale; /* whether a recount is due: until then balances are provisional, and months lack usage */
} tm_history;

/* A grant. */
typedef struct {
    uint64_t account;
    uint64_t id_lo; /* the key of its id; 0 of a default allowance */
    uint64_t id_hi;
    tm_use present; /* in the window */
    int64_t amount; /* for each window */
    int64_t starts_ns;
    int64_t expires_ns;
    int64_t window_start;
    int64_t window_end;
    int64_t offset;   /* of the event that made it */
    uint32_t feature; /* its place among the partition's features */
    uint32_t next;    /* the row of the account's next grant of the feature, plus one */
    uint32_t every;
    uint32_t terms; /* a hash of the first terms; of a default allowance the feature's `rule`; of a trial 1 */
} tm_grant;

/* What a grant has besides if its feature has books. These rows lie apart, and most one-time grants have
 * none. */
typedef struct {
    int64_t overage_max; /* up to which events are taken beyond the amount; 0: the limit is hard */
    int64_t past_ns;     /* the length of the window before, as far as it is remembered */
    int64_t past_amount;
    tm_use past;
    tm_alert_state alerts;
    tm_history history;
    int64_t
        turns_ns; /* when the terms of a plan's grant change, so that its row has to be renewed; 0: never */
} tm_side_row;

typedef struct {
    tm_grant grant;
    tm_side_row side_row;
} tm_whole_grant;

/* A grant before a record changed it. */
typedef struct {
    int64_t offset; /* of the record */
    int64_t row;    /* ~row: the record added this row, and the rows up to the next change */
    tm_whole_grant before;
} tm_grant_change;

/* What an account has used of a feature in one of its billing months. */
typedef struct {
    uint64_t account;
    tm_interval period;
    tm_total included; /* usage that grants have covered */
    tm_total over;     /* all other usage */
    union {
        int64_t hard; /* the part of `over` that came under a hard limit */
        int64_t
            prepaid; /* before rules 12: the part of `included` that grants have covered which come once */
    };
    tm_interval bare; /* before rules 12: the offsets between which events lie that came while no grant was in
                         force */
    uint32_t feature;
    uint32_t next; /* the row of another month of the account and the feature, plus one */
} tm_month;

/* A month before a record changed it, as in `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_month before;
} tm_month_change;

/* The cost of an account's events within an interval in which no grant, window or month changes. A recount
 * replays these rows. */
typedef struct {
    uint64_t account;
    tm_interval period; /* of event times that the row accepts; empty: none */
    int64_t last_ns;    /* no event of the row is timed later; below `period.start`: the row is free */
    tm_total cost;
    tm_total over; /* as posted */
    uint32_t feature;
    uint32_t source;      /* 0: the metrics' own events; else the slot of a load, plus one */
    uint32_t next;        /* the row of further usage of the account and the feature, plus one */
    uint32_t is_withheld; /* whether `over` was posted as withheld */
} tm_usage;

/* A usage row before a record changed it, as in `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_usage before;
} tm_usage_change;

enum { PENDING_OVERAGE, PENDING_PERCENT, PENDING_BELOW, PENDING_CAP, PENDING_PACE };

/* An event that the leader has to store: overage, or an alert. */
typedef struct {
    int64_t offset; /* of the record that has caused it */
    uint64_t account;
    int64_t time;
    int64_t value; /* the overage, the mark, or when the grants run out */
    uint32_t feature;
    uint32_t kind;
    int64_t used; /* of overage, the withheld part; the next fields are those of an alert */
    int64_t included;
    int64_t left;
    tm_interval period; /* empty: no grant in force recurs */
} tm_pending_event;

/* What an event of a metric uses; by the metric's slot. Earlier rates follow the rows of all slots. */
typedef struct {
    int64_t feature;   /* -1: nothing */
    int64_t rate;      /* of an event that no price is for */
    int64_t counts;    /* whether each event uses the rate itself, whatever its value */
    int64_t key_start; /* of the dimension on which the rate depends, in the ledger's texts */
    int64_t key_end;
    int64_t first_value_rate; /* [first_price, end_price): by the length of their values, then by the bytes */
    int64_t end_value_rate;
    int64_t since_ns; /* events of an earlier time go by the row `earlier` */
    int64_t earlier;
    int64_t source;    /* as in `tm_usage` */
    int64_t is_staged; /* whether the events are those of a load that doesn't count */
} tm_draw;

/* The rate of events that have a value of a dimension. */
typedef struct {
    int64_t start; /* of the value, in the ledger's texts */
    int64_t end;
    int64_t rate;
} tm_value_rate;

/* A feature, with its default allowance. */
typedef struct {
    int64_t amount;     /* NOTHING: there is none */
    tm_interval window; /* that has the append time */
    uint64_t uid;
    int64_t tracks_usage; /* if not, the other fields are 0 */
    int64_t rule;         /* stands for the way in which the allowance's windows follow each other; above 0 */
    int64_t past_ns;      /* the length of the window before */
    int64_t overage_max;
    tm_interval month;       /* of accounts without a billing day, that has the append time */
    int64_t thresholds_hash; /* stands for the marks and the allowance; 0: there is no mark */
    int64_t percents[FEATURE_THRESHOLDS_MAX]; /* rising, and 0 behind the last one */
    int64_t belows[FEATURE_THRESHOLDS_MAX];   /* falling */
    int64_t is_recounted;                     /* whether the ledger keeps usage rows of the feature */
    int64_t changed_ns;                       /* when the feature began, or its default allowance changed */
    int64_t unmeasured_ns; /* usage rows may lack events that were stored before this instant */
    int64_t withholds_ns;  /* overage that isn't payable is withheld from this event time on */
} tm_feature;

enum {
    BOUNDARY_INSTANT, /* intervals end at `period.start` */
    BOUNDARY_WINDOW,  /* a window that doesn't follow the calendar, of the next term of a later kind */
    BOUNDARY_GRANT,   /* a grant is in force during `period` */
    BOUNDARY_DEFAULT /* so is the default allowance, unless a grant among the earlier terms takes its place */
};

/* Something that divides event time into intervals. */
typedef struct {
    int64_t kind;
    tm_interval period;
    int64_t every;     /* as in `tm_grant`; of a default allowance 0 to 3 */
    int64_t anchor_ns; /* from which a grant's windows follow each other */
    int64_t zone;      /* where the feature's zone lies in `zones` */
} tm_boundary_rule;

/* The terms that all accounts have of a feature. */
typedef struct {
    tm_interval terms; /* a range of the ledger's */
    int64_t zone;      /* as in `tm_boundary_rule` */
    int64_t begins_ns; /* from when on the feature applies to an account without an earlier grant */
} tm_feature_boundaries;

/* The terms of an account and a feature that the rows of their grants lack. */
typedef struct {
    tm_interval terms; /* a range of the ledger's; an end of 0: there is no outline */
    int64_t is_whole;  /* whether these are all terms, also those of the rows and the feature */
} tm_chain_boundaries;

/* Units of a plan grant's window that expire together (`rules/draw_order.py`). */
typedef struct {
    int64_t until; /* the window's usage at which they are used up */
    int64_t expires_ns;
    int64_t seniority; /* of the grant */
    int64_t is_last;   /* of the grant's tranches, which follow each other by their expiry */
} tm_tranche;

typedef struct {
    int64_t grants;  /* rows in use, as in the next fields */
    int64_t changes; /* by records that aren't committed */
    int64_t months;
    int64_t month_changes;
    int64_t pending_events;
    int64_t need; /* the grant that needs its next window, or the first grant of a chain that needs a month;
                     -1: none */
    int64_t need_ns; /* an instant of that month; -1: a window is needed */
    int64_t due_ns;  /* no book is due earlier */
    int64_t usages;  /* rows in use, as in the next field */
    int64_t usage_changes;
    int64_t need_source; /* terms are needed for a usage row of this source, in place of a month; -1: none */
    int64_t has_stale;   /* whether some account may be due for a recount; the leader clears it */
    int64_t has_boundary_rules; /* whether the ledger's fields from `terms` on are up to date */
    int64_t
        needs_tranches; /* whether the chain `need` lacks the tranches of its grants in force at `need_ns` */
    int64_t side_rows;  /* the last one in use */
} tm_ledger_counters;

#define CHANGE_HINTS 4096

/* Where in its list the latest change of a row may be, by the row's number modulo CHANGE_HINTS. A wrong hint
 * costs one entry. */
typedef struct {
    uint32_t grants[CHANGE_HINTS];
    uint32_t months[CHANGE_HINTS];
    uint32_t usages[CHANGE_HINTS];
} tm_change_hints;

typedef struct {
    tm_grant *grants;
    int64_t grants_capacity;
    tm_side_row *side_rows;   /* one more than `grants_capacity`; the first one stays empty */
    uint32_t *side_row_index; /* by the row of a grant; a row that is taken back keeps its annex for the next
                                 grant */
    tm_index index;
    tm_grant_change *changes;
    int64_t changes_capacity;
    tm_month *months;
    int64_t months_capacity;
    tm_month_change *month_changes;
    int64_t month_changes_capacity;
    tm_pending_event *pending_events;
    int64_t pending_events_capacity;
    tm_usage *usages;
    int64_t usages_capacity;
    tm_usage_change *usage_changes;
    int64_t usage_changes_capacity;
    tm_change_hints *hints;
    const tm_billings *billings; /* NULL: no account has a billing day */
    const tm_draw *draws;
    const tm_value_rate *value_rates;
    const uint8_t *texts;
    const tm_feature *features;
    tm_ledger_counters *counters;
    uint64_t seed;
    const tm_boundary_rule *boundary_rules;
    const int64_t *zones;
    const tm_feature_boundaries *feature_boundaries;
    tm_chain_boundaries *chain_boundaries; /* by the first grant of a chain */
    int64_t chain_boundary_count;
    const uint64_t *irregular_accounts; /* rising; those with windows that don't follow the calendar */
    int64_t irregular_account_count;
    const uint64_t *partial_loads; /* rising; the sources that count only for some periods */
    int64_t partial_load_count;
    const tm_tranche *tranches;
    const int64_t
        *tranche_starts; /* by a grant's row: its first tranche, plus one; 0: Python has yet to give them */
    int64_t tranche_start_count;
    int64_t tranches_ns; /* the windows of plan grants have tranches if they start at this instant or later */
} tm_ledger;

/* ---------------------------------------------------------------- caps */

#define TENTATIVE INT64_MAX /* the offset of what is counted only while a payload is judged */
#define CAP_SLACK_NS \
    (300ll * 1000000000) /* an event counts in a window that began so long after the event's time */
#define CAP_ALERTS_NS \
    (86400ll * 1000000000)        /* the window in which the alerts of a customer's caps are limited */
#define TEXT_SHARED 0xFFFFFFFDu   /* the count of a whole account, or of its events without the dimension */
#define TEXT_VALUES 0xFFFFFFFEu   /* how many values have a count; without a shape, how many alerts */
#define TEXT_ASSIGNED 0xFFFFFFFFu /* no count, but an account's rules: see `tm_assign_caps` */

enum { WINDOW_CLOCK, WINDOW_DAY, WINDOW_WEEK, WINDOW_MONTH, WINDOW_FIRST_USE, WINDOW_PLAN_MONTH };
enum { CAPS_NEED_RULES = 1, CAPS_NEED_ROOM = 2, CAPS_REFUSED = 3 };
enum { REFUSED_FULL = 1, REFUSED_TOO_LARGE = 2, REFUSED_MISSING = 3, REFUSED_LATE = 4, REFUSED_VALUES = 5 };

/* The same for caps that count the same usage in the same windows. */
typedef struct {
    int64_t checksum; /* CRC-32, but never 0. Callers can make it collide */
    uint64_t lo;      /* with `hi`, BLAKE2b; both are 0 in a log's rules before version 13 */
    uint64_t hi;
} tm_shape;

/* A rule: a cap as the core has it. */
typedef struct {
    tm_shape shape;      /* a checksum of 0 ends a set of rules */
    int64_t values_max;  /* of an account in a window */
    int64_t value_bytes; /* a value counts once more for each so many bytes; 0: it counts once */
    int64_t alerts_max;  /* of all rules of an account that have this limit; 0: there is none */
    int64_t window;
    tm_interval plan_month; /* the running one, for WINDOW_PLAN_MONTH */
    int64_t amount;
    int64_t length_ns;
    int64_t zone; /* where the feature's zone lies in `zones` */
    int64_t is_of_overage;
    int64_t shares_missing;
    tm_interval per; /* in `rule_texts`, as the next two fields; an end of 0: there is none */
    tm_interval where_key;
    tm_interval where_value;
    tm_interval amounts;                      /* of named values, ordered as prices are */
    int64_t percents[FEATURE_THRESHOLDS_MAX]; /* rising, and 0 behind the last one */
} tm_cap;

typedef struct {
    int64_t since_ns; /* events that were stored earlier aren't in it */
    int64_t end_ns;
    int64_t used;
} tm_tally;

/* What is used in the running window. */
typedef struct {
    uint64_t account;
    tm_tally tally;
    uint32_t checksum; /* of the shape, as `lo` and `hi` */
    uint32_t text; /* where the dimension's value lies in `texts`, after two bytes with its length; or from
                      TEXT_SHARED on */
    uint64_t lo;
    uint64_t hi;
} tm_count;

typedef struct {
    int64_t offset; /* of the record */
    int64_t row;
    tm_tally before;
} tm_count_change;

/* A count has reached an alert threshold. */
typedef struct {
    int64_t rule;
    int64_t row;
    int64_t feature;
    int64_t percent;
    int64_t used;
    int64_t amount;
    tm_interval window;
} tm_crossing;

typedef struct {
    int64_t counts; /* in use, as in the next three fields */
    int64_t text_bytes;
    int64_t changes;
    int64_t crossings;
    int64_t generation; /* of the rules; assignments of another generation are out of date */
    int64_t need;       /* why `tm_count_events` has stopped */
    uint64_t account;   /* that needs its rules */
    int64_t feature;
    int64_t rule; /* that has refused */
    int64_t reason;
    int64_t retry_ns;
    int64_t left; /* of the cap that has refused; -1 if the refusal isn't about amounts */
} tm_cap_state;

typedef struct {
    tm_count *counts;
    int64_t counts_capacity;
    uint8_t *texts;
    int64_t texts_capacity;
    tm_index index;
    tm_count_change *changes;
    int64_t changes_capacity;
    tm_crossing *crossings;
    int64_t crossings_capacity;
    tm_cap_state *state;
    const int64_t *common; /* by feature, the first rule of accounts without plans and caps of their own; -1:
                              nobody has a cap */
    const tm_cap *rules;
    const tm_value_rate *amounts;
    const uint8_t *rule_texts;
    const int64_t *zones;
    uint64_t seed;
} tm_caps;

/* An event that Python asks about. */
typedef struct {
    uint64_t account;
    int64_t feature;
    int64_t cost;
    int64_t over; /* the overage that it adds */
    int64_t time;
    int64_t now_ns;
    int64_t checks;
    int64_t counts;
} tm_cap_request;

/* Check that the caps have room for a `tm_cap_request` with a property set, and count it tentatively, as far
 * as it asks for these. Return 0, CAPS_REFUSED, or what is needed first. */
TM_DIRECT int64_t tm_judge_caps(
    const tm_caps *caps, const tm_ledger *ledger, const uint8_t *asked, const uint8_t *set, int64_t length);
/* Count the accepted events [first, last) of a payload. The property set `others` stands in for properties
 * that an event lacks. Return the event to go on with, once `state->need` is served. */
TM_LONG int64_t tm_count_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const uint8_t *others, int64_t length, const tm_ledger *ledger, const tm_caps *caps);
/* Change what an earlier event adds to the running counts of some rules, by the request's cost. Return false
 * without room. */
TM_QUICK bool tm_correct_counts(const tm_caps *caps, const tm_ledger *ledger, int64_t first_rule,
    const uint8_t *asked, const uint8_t *set, int64_t length, int64_t stored_ns, int64_t offset);
/* Write three numbers: an account's count of a rule, when its window ends (0: none is open), and since when
 * counts are running. */
TM_QUICK void tm_read_cap(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t feature, int64_t now, int64_t *found);
/* Note where an account's rules begin until an instant. Return false if there is no room. */
TM_QUICK bool tm_assign_caps(
    const tm_caps *caps, uint64_t account, int64_t feature, int64_t rule, int64_t until_ns);
/* Take back what the records from an offset on have counted. */
TM_QUICK void tm_roll_back_counts(const tm_caps *caps, int64_t offset);
/* Copy some counts and their texts. Return the bytes of these texts. */
TM_LONG int64_t tm_copy_counts(const tm_count *counts, const uint8_t *texts, const int64_t *rows,
    int64_t count, tm_count *kept, uint8_t *kept_texts);
/* Index the counts from a row on. Return the row to go on with once there is room. */
TM_LONG int64_t tm_index_counts(const tm_caps *caps, int64_t row);
/* Return a digest of counts, whatever their order. */
TM_LONG uint64_t tm_digest_counts(const tm_count *counts, const uint8_t *texts, int64_t count);

/* ---------------------------------------------------------------- the ledger's functions */

/* Let the accepted events [first, last) of a payload use grants up. Return the event to go on with: less than
 * `last` if a window or a month has to be made first (`counters->need`), or if there may be no room. `kept`
 * has by event the part of its cost that the event has used already which it amends; NULL: no event has. */
TM_LONG int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const int64_t *kept, const tm_ledger *ledger);
/* Use up a cost as an event of some time does that is stored in a record. Return false where `tm_draw_events`
 * would stop. */
TM_QUICK bool tm_draw_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t cost,
    int64_t time, int64_t place, int64_t offset, int64_t append_ns);
/* Add a cost, which may be below 0, to an account's usage rows, and make its recount due. Return as
 * `tm_draw_cost` does. */
TM_QUICK bool tm_add_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t source,
    int64_t cost, int64_t time, int64_t offset, int64_t append_ns);
/* Renew an account's windows. Write when one of its grants or windows has changed last, and when the next one
 * will. Return as `tm_draw_cost` does. */
TM_QUICK bool tm_find_changes(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset,
    int64_t append_ns, int64_t *instants);
/* Return the last instant up to `now` at which an account's rows show a change of a grant or a window. No
 * window is renewed. */
TM_QUICK int64_t tm_last_change(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now);
/* Return what an account's accepted events [first, last) of a payload use of a feature, up to INT64_MAX. */
TM_LONG int64_t tm_cost_of_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t append_ns, const int64_t *slots, uint64_t account, int64_t feature,
    const tm_ledger *ledger);
/* Return whether an event of a payload is of a chain whose recount is due. `features` go by the payload's
 * metrics; -1: none. */
TM_QUICK bool tm_touches_stale_chain(
    const uint8_t *data, const tm_columns *columns, const int64_t *features, const tm_ledger *ledger);
/* Make the recounts of the chains due that the grants `firsts[done:count]` begin. Return the place to go on
 * with once there is room. */
TM_LONG int64_t tm_make_stale(
    const tm_ledger *ledger, const int64_t *firsts, int64_t done, int64_t count, int64_t offset);
/* Add the row of an account's default allowance, and return it. There is room for a grant, and for two
 * changes. */
TM_QUICK int64_t tm_add_default(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset);
/* Add a free usage row to the chain that a grant begins, and return the row. There is room for it, and for
 * two changes of each kind. */
TM_QUICK int64_t tm_add_usage(const tm_ledger *ledger, int64_t offset, int64_t first);
/* Give a grant an annex of its own, unless it has one. */
TM_QUICK void tm_allocate_side_row(const tm_ledger *ledger, int64_t row);
/* Remove a usage row from its chain. The table's last row takes its place. There is room for four changes of
 * each kind. */
TM_QUICK void tm_drop_usage(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Do the same for a month. */
TM_QUICK void tm_drop_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return how many usage rows the chain has that a grant begins. */
TM_QUICK int64_t tm_count_usages(const tm_ledger *ledger, int64_t first);
/* Return whether a usage row of the chain that a grant begins has, or accepts, events of an instant or later.
 */
TM_QUICK bool tm_has_usage_from(const tm_ledger *ledger, int64_t first, int64_t time);
/* Remember a usage row as `tm_save_grant` does a grant. */
TM_QUICK void tm_save_usage(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Compare what the accounts [first, last) have of a feature with its marks, and post an alert for each mark
 * that is reached. Without `arms`, no mark is armed again. Return the account to go on with, as
 * `tm_draw_events` does. */
TM_LONG int64_t tm_check_alerts(const tm_ledger *ledger, const uint64_t *accounts, int64_t first,
    int64_t last, int64_t feature, int64_t offset, int64_t append_ns, bool arms);
/* Write four numbers: what an account has left of a feature (UNLIMITED; NOTHING without a grant or a default
 * allowance in force), when some amount is there anew, the overage, and the highest overage (UNLIMITED).
 * Where the second number is `now`, a window is over and the other numbers say nothing. */
TM_QUICK void tm_read_balance(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *room);
/* Do the same for each of some accounts with its feature; for a feature below 0 nothing is written. */
TM_LONG void tm_read_balances(const tm_ledger *ledger, const uint64_t *accounts, const int64_t *features,
    int64_t count, int64_t now, int64_t *rooms);
/* Return the row of an account's first grant of a feature, -1 if it has none. */
TM_QUICK int64_t tm_first_grant(const tm_ledger *ledger, uint64_t account, int64_t feature);
/* Judge `count` accepted events that make grants. The grant of the event at `events[i]` is
 * `patterns[pattern_of[i]]`, with the event's account, id and value. */
TM_LONG void tm_judge_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t count, const tm_whole_grant *patterns, const tm_ledger *ledger,
    uint8_t *verdicts);
/* Make the grants of such events of a record, from the event `done` on. Return the event to go on with once
 * there is room. */
TM_LONG int64_t tm_make_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t done, int64_t count, const tm_whole_grant *patterns,
    int64_t base_offset, const tm_ledger *ledger);
/* Remember a grant as it is before the record at an offset changes it, unless it is remembered. There is room
 * for a change. */
TM_QUICK void tm_save_grant(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Remember a month as `tm_save_grant` does a grant. */
TM_QUICK void tm_save_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return the row of the month that has an instant, of the chain that a grant begins; -1 if there is none. */
TM_QUICK int64_t tm_find_month(const tm_ledger *ledger, int64_t first, int64_t time);
/* Add a month to the chain that a grant begins, and return its row. There is room for it, and for two changes
 * of each kind. */
TM_QUICK int64_t tm_add_month(
    const tm_ledger *ledger, int64_t offset, int64_t first, int64_t start, int64_t end);
/* Post overage, which may be below 0. There is room for a posting. */
TM_QUICK void tm_queue_overage(const tm_ledger *ledger, int64_t offset, uint64_t account, int64_t feature,
    int64_t time, int64_t value, int64_t withheld);
/* Chain and index the grants from `row` on, as `tm_reindex_values` does. */
TM_LONG int64_t tm_index_grants(const tm_ledger *ledger, int64_t row);
/* Take back what records from an offset on have changed. */
TM_LONG void tm_roll_back_grants(const tm_ledger *ledger, int64_t offset);
/* Do the same in a copy of all grants only. Return how many of them there were. */
TM_LONG int64_t tm_earlier_grants(const tm_ledger *ledger, int64_t offset, tm_grant *copy);
/* Do the same in the months, or in a copy of them that has room for the dropped rows. */
TM_LONG int64_t tm_earlier_months(const tm_ledger *ledger, int64_t offset, tm_month *months);
/* Do the same in the usage rows, or in a copy of them. */
TM_LONG int64_t tm_earlier_usages(const tm_ledger *ledger, int64_t offset, tm_usage *usages);
/* Return a digest that depends on no order. */
TM_LONG uint64_t tm_digest_grants(const tm_grant *grants, int64_t count);

/* ---------------------------------------------------------------- units in files: units.c
 *
 * Where these functions return -1 or DAMAGED (-2), a file is damaged. */

/* Bring a unit back as `load_unit` in units.h does. */
TM_LONG int64_t tm_load_unit(const tm_fold *fold, int64_t file, int64_t record, int64_t length, int64_t done,
    int64_t combination_count);
/* Copy a file's units [record, end) that neither memory nor a newer file has, of `kind` (-1: any) and with a
 * start in [first_start, end_start). `copy` is a state without an index. Return the record to go on with if
 * it is full. */
TM_LONG int64_t tm_copy_units(const tm_fold *fold, const tm_schemas *schemas, int64_t file, int64_t record,
    int64_t end, int64_t kind, int64_t first_start, int64_t end_start, int64_t combination_count,
    const tm_fold *copy);
/* Write two numbers for each of the first rows of cells that begins a unit which a file has, too: the cells
 * and the entries of its set there. Return false if a file is damaged. */
TM_LONG bool tm_count_hidden_units(const tm_fold *fold, int64_t rows, int64_t *counts);
/* Return a file's first record of `kind` or a later kind; the number of its records if there is none. */
TM_LONG int64_t tm_first_of_kind(const tm_unit_file *file, int64_t kind);

/* Return the first of the blocks [first, end) of a file that is damaged, also in its padding; -1 if none is.
 */
TM_LONG int64_t tm_find_damaged_block(const tm_unit_file *file, int64_t first, int64_t end);

/* ---------------------------------------------------------------- near the limit of memory: restrictions.c
 */

/* Mark the events that would give a dimension a new value; if asked also those with a new combination of
 * undeclared values, or a new value of a set. Events whose slot is below 0, or unknown to the fold, stay
 * unmarked. */
TM_LONG void tm_find_new_values(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    int64_t append_ns, const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    bool with_combinations, bool with_sets, bool *is_new);
/* Write the accounts of a file's records [first, end), once for each run of equal ones. Return how many. */
TM_LONG int64_t tm_accounts_of_records(
    const tm_unit_file *file, int64_t first, int64_t end, uint64_t *accounts);

/* ---------------------------------------------------------------- moving units out of memory: eviction.c,
 * unit_files.c */

/* A unit that was copied for a file. */
typedef struct {
    tm_unit_name name;
    int64_t first; /* its first record */
    int64_t length;
    int64_t entries; /* of its set, as counted before */
    int64_t found;   /* entries of the set found so far */
    int64_t members; /* the first record of its entries */
} tm_unit;

/* Which units are cold: those last touched below an offset. Those whose interval is over by log time have one
 * of their own. */
typedef struct {
    int64_t log_time;
    int64_t over;
    int64_t open;
    int64_t days_before;       /* also cold, however they were touched: days that start before this time, */
    int64_t periods_until;     /* periods that have ended by this time, */
    int64_t own_months_before; /* and own months that start before this time; 0: none */
} tm_cut;

/* Write for some rows when their period or day ends, and the offset that last touched them; -1: they must
 * stay. */
TM_LONG void tm_ends_of_cells(const tm_fold *fold, const tm_schemas *schemas, const int64_t *rows,
    int64_t count, int64_t *ends, int64_t *touched);
/* Copy the cold units whose first cell is in the rows [first, end). `counts` has the used records and units,
 * and rises.
 *
 * The entries of sets are copied later: `set_units` gets the unit, plus one, of each set's row. Return the
 * row to go on with, before `end` if there is no room for the next unit. */
TM_LONG int64_t tm_collect_units(const tm_fold *fold, const tm_schemas *schemas, int64_t first, int64_t end,
    const tm_cut *cut, tm_cell *records, int64_t record_capacity, tm_unit *units, int64_t unit_capacity,
    int64_t unit_records_max, const int32_t *set_sizes, int64_t size_count, int64_t *set_units,
    int64_t *counts);
/* Count the set entries [first, end) by the row of the cell that owns their set. */
TM_LONG void tm_count_set_entries(
    const tm_fold *fold, int64_t first, int64_t end, int32_t *sizes, int64_t size_count);
/* Copy the set entries [first, end) whose sets are among the units, and note the row of each. */
TM_LONG void tm_copy_set_entries(const tm_fold *fold, int64_t first, int64_t end, const int64_t *set_units,
    int64_t set_count, tm_unit *units, tm_cell *records, int64_t *entry_rows);
/* Remove those of the units [first, end) that are unchanged since they were copied. Return how many. */
TM_LONG int64_t tm_evict_units(const tm_fold *fold, const tm_schemas *schemas, const tm_unit *units,
    int64_t first, int64_t end, const tm_cell *records, const int64_t *entry_rows);

/* Remove the units below some floors from memory, for good. The caller then makes these floors the fold's.
 * The copies of such units in files count as spilled until their files go. Return false, with nothing
 * changed, if a file is damaged. */
TM_LONG bool tm_drop_units(const tm_fold *fold, const tm_floors *floors, int64_t floor_count);
/* Copy the cells, entries of sets and rows of thresholds that are in use, without the freed ones between
 * them. `new_rows` is room for a number for each row of cells. Return the number of rows of thresholds. */
TM_LONG int64_t tm_copy_used_rows(
    const tm_fold *fold, tm_cell *cells, tm_member *members, tm_total *rows, uint32_t *new_rows);

/* What a file that is being made has so far. */
typedef struct {
    int64_t records;
    int64_t units;
    tm_unit_name last; /* its kind is -1 before the first unit */
    int64_t first_start[2];
    int64_t last_start[2];
} tm_unit_file_figures;

/* Copy the records of the units `order[first:end]` in this order, as far as there is room. Return the place
 * to go on with. */
TM_LONG int64_t tm_gather_units(const tm_unit *units, const int64_t *order, int64_t first, int64_t end,
    const tm_cell *records, tm_cell *out, int64_t room, int64_t *count);
/* Append sorted records to a file's blocks, of which `blocks` has those from number `first_block` on. All
 * arrays have room. */
TM_LONG void tm_pack_units(const tm_cell *records, int64_t count, tm_unit_block *blocks, int64_t first_block,
    tm_unit_file_figures *figures, tm_unit_name *index, uint64_t *filter, int64_t filter_lines);
/* Seal the last block, which isn't full. */
TM_LONG void tm_seal_last_block(
    tm_unit_block *blocks, int64_t first_block, const tm_unit_file_figures *figures);
/* Merge units of files, the newest file first, as far as there is room. Return the number of records.
 *
 * `cursors` has each file's next record, `lengths` the length of the unit there, and `checked` the block that
 * was checked last; -1 is not known. Of several copies of a unit the newest one is taken. */
TM_LONG int64_t tm_merge_units(const tm_unit_file *files, int64_t file_count, int64_t *cursors,
    int64_t *lengths, int64_t *checked, tm_cell *out, int64_t room);

/* ---------------------------------------------------------------- the sums of all changes of an amount:
 * levels.c */

/* The start of a **level cell**, which has all changes of an account's amount that carries over. It is laid
 * out as a period cell. A metric with dimensions also has a chain of such cells, as a day has; its flag
 * OVERFLOW means that some day has overflowed. No change was ever timed after `last_time`, and `last_offset`
 * is 0. Level cells never leave memory. */
#define LEVEL_START INT64_MAX

/* Add the cells [first, end) to their level cells. Return the row to go on with, once the index has grown. */
TM_LONG int64_t tm_add_to_levels(
    const tm_fold *fold, const tm_schemas *schemas, const tm_cell *cells, int64_t first, int64_t end);
/* Find all accounts' level cells of a metric. Return their number, even if there is no room for all; -1: a
 * chain has overflowed. */
TM_LONG int64_t tm_scan_levels(
    const tm_fold *fold, int64_t metric, bool by_combination, bool keeps_zero, int64_t *found, int64_t room);

/* ---------------------------------------------------------------- queries over cells: cell_queries.c,
 * state_digest.c */

/* Statistics merged from the cells of a group. */
typedef struct {
    int64_t combination; /* of one of these cells; -1: the day has overflowed, and there are no statistics */
    int64_t day;         /* if days are kept apart, or the day has overflowed */
    int64_t count;
    uint64_t lo;
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* of a metric over time */
    };
    int64_t last_time;
    int64_t last_offset;
} tm_merged;

/* Write the [start, end) of the billing period that contains a time, and the words of the account's cell
 * there from `count` on. Return false if no cell is in memory; then only the period is written. */
TM_DIRECT bool tm_running_total(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, int64_t *found);
/* Write the words of a period's cell without its name, from memory or a file. Return 1, 0 if there is no
 * cell, -1 for damage. */
TM_DIRECT int64_t tm_period_cell(
    const tm_fold *fold, int64_t metric, uint64_t account, int64_t start, int64_t *found);
/* Write the billing period as `tm_running_total` does, then two words with the account's amount at its start,
 * the number of the changes in that amount, and then the words of the cell, or zeros. Amount and number are 0
 * unless the amount `carries_over`. Cells may lie in files; return false if one of these is damaged. */
TM_DIRECT bool tm_running_amount(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, bool carries_over, int64_t *found);
/* Merge an account's day cells of the days that begin in [first, end), from memory and files, by the
 * dimensions `by` and, if asked to, by day. With `first` LEVEL_START, merge its chain of level cells. `room`
 * is a power of two, and `groups` is scratch for twice as many numbers. Return the number of rows; more than
 * `room` if there is no room for all, -1 for damage. */
TM_LONG int64_t tm_merge_days(const tm_fold *fold, const tm_schemas *schemas, const tm_dimensions *dimensions,
    uint64_t account, int64_t metric, int64_t first, int64_t end, const tm_choice *choices,
    int64_t choice_count, const int64_t *by, int64_t by_count, bool per_day, int64_t *groups,
    tm_merged *merged, int64_t room);
/* Find the cells of one period with the largest numbers, as many as `heap` has room for. Return how many. */
TM_LONG int64_t tm_rank_period(
    const tm_fold *fold, int64_t metric, int64_t start, int64_t rank_by, int64_t *heap, int64_t room);
/* Find all accounts' matching day cells of the days in [first, end). Return their number, even if there is no
 * room for all. The head of an overflowed day is also listed as -1 - row. */
TM_LONG int64_t tm_scan_days(const tm_fold *fold, const tm_combination *combinations, int64_t metric,
    int64_t first, int64_t end, const tm_choice *choices, int64_t choice_count, int64_t *found, int64_t room);
/* Find the accounts whose cells may have an event or an amount other than 0 in [start, end). `firsts` has by
 * metric the start of the period that has `start`, or TIME_END to leave the metric out. Only accounts from
 * `lowest` on are found, and an account may be found several times. Return the number, even if there is no
 * room for all. */
TM_LONG int64_t tm_scan_accounts(const tm_fold *fold, const tm_schemas *schemas, const int64_t *firsts,
    int64_t start, int64_t end, uint64_t lowest, uint64_t *found, int64_t room);
/* Find all accounts' period cells of the billing periods that begin in [first, end). Return their number, as
 * above. */
TM_LONG int64_t tm_scan_periods(
    const tm_fold *fold, int64_t metric, int64_t first, int64_t end, int64_t *found, int64_t room);
/* Add up the digests of all cells, set entries, thresholds and alert records. */
TM_LONG uint64_t tm_digest_state(const tm_fold *fold, const tm_dimensions *dimensions, const uint64_t *uids);

/* ---------------------------------------------------------------- estimates: estimates.c, run_out.c,
 * account_rows.c */

#define RECENT_DAYS 14

/* A metric, a load or the voided events whose day cells count for a feature's pace. */
typedef struct {
    int64_t slot;
    int64_t draw; /* the slot of the metric, whose rates apply */
    int64_t sign; /* -1 for voided events */
} tm_cost_source;

/* What an account's events of the last complete days would cost of a feature at its present rates. */
typedef struct {
    int64_t today_ns;           /* the start of the running day */
    int64_t costs[RECENT_DAYS]; /* yesterday's comes first */
} tm_recent_costs;

/* A grant or a default allowance in its running window; a grant that will start, in its first window. */
typedef struct {
    int64_t amount; /* of the window; UNLIMITED, as the next three fields */
    int64_t left;
    int64_t next_amount;  /* of each later window */
    int64_t rollover_max; /* how much a window may leave to the next one */
    int64_t overage;
    int64_t overage_max;
    int64_t starts_ns;   /* the later of the starts of the grant and the window */
    int64_t ends_ns;     /* the earlier of their ends */
    int64_t expires_ns;  /* of the grant */
    int64_t every;       /* 0, EVERY_DAY, EVERY_MONTH or EVERY_YEAR */
    int64_t kind;        /* `every` of the grant's row */
    int64_t was_used_up; /* in the window before */
} tm_balance;

typedef struct {
    int64_t cost;        /* of the days on which the pace rests */
    int64_t days;        /* 0: there is too little to go by */
    int64_t runs_out_ns; /* 0: there is no date, or the grants have run out already */
    int64_t has_run_out; /* nothing is left, or too little for the account's takes */
    int64_t wanted;      /* at the pace, until the month's end */
    int64_t allowed;     /* of that, by the limits */
    int64_t searched_ns; /* no grant or window that begins at this instant or later changes the date */
    int64_t steps;       /* a measure of the work */
} tm_forecast;

/* What a row's run-out date rests on. Rows know neither a plan's later amounts nor grants that aren't in
 * force. */
enum { DATE_OF_ROWS, DATE_OF_STEADY_PLANS, DATE_UNKNOWN };

/* Which figures of an account its rows tell. With KNOWN_USAGE a window is over, and only `used` and `overage`
 * hold. */
enum { KNOWN_NOTHING, KNOWN_USAGE, KNOWN_ALL };

/* What an account has of a feature by its grants in force, without reservations and caps. */
typedef struct {
    uint64_t account;
    int64_t known;
    int64_t amount; /* UNLIMITED, as the next field */
    int64_t left;
    int64_t used; /* with the overage */
    int64_t overage;
    int64_t has_room;         /* whether a take may be allowed */
    int64_t recurring_amount; /* of the recurring grants, as the next two fields */
    int64_t recurring_used;
    tm_interval window;     /* that ends first, but a day only if all are days; empty: no grant recurs */
    int64_t granted;        /* by all one-time grants that have started; a top-up raises it */
    int64_t has_own_grants; /* whether a grant in force follows from no plan */
    int64_t used_until_ns;  /* the end of the last month with usage; holds whatever `known` is, as the next
                               field */
    int64_t has_pace;
    int64_t runs_out_ns; /* as in `tm_forecast` */
    int64_t date_basis;
    int64_t has_run_out;
    int64_t over_until_ns; /* as `used_until_ns`, of overage */
    int64_t refused_ns;    /* the caller gives it, as for `tm_estimate` */
} tm_account_row;

/* Write the accounts whose chains of a feature begin in the grants from `*row` up to `end`, and return their
 * number.
 * `*row` becomes the row to go on with. */
TM_QUICK int64_t tm_list_accounts(
    const tm_ledger *ledger, int64_t feature, int64_t *row, int64_t end, uint64_t *accounts, int64_t room);
/* Fill rows that have their accounts; without sources, leave out the pace. Return how many rows are filled,
 * which is fewer than `count` once `cells_max` cells were read; -1 for damage. */
TM_LONG int64_t tm_read_accounts(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, int64_t feature,
    int64_t now, tm_account_row *rows, int64_t count, int64_t cells_max);
/* Find an account's pace, and when its balances run out at that pace. `refused_ns` is the time of its last
 * take that was refused because too little was left; 0: none. `month_end_ns` may be 0. The balances are
 * changed. */
TM_DIRECT void tm_estimate(const tm_recent_costs *recent, tm_balance *balances, int64_t count,
    int64_t refused_ns, int64_t now, int64_t month_end_ns, tm_forecast *found);
/* Write an account's recent costs, from memory and files. Return the number of cells that were read, -1 for
 * damage. */
TM_DIRECT int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_cost_source *sources,
    int64_t source_count, uint64_t account, int64_t now, tm_recent_costs *found);

/* ---------------------------------------------------------------- scans over raw events: scan_rows.h,
 * record_scans.c */

/* An event batch of the log, in a buffer with others. */
typedef struct {
    int64_t base_offset;
    int64_t count;
    int64_t append_ns;
    int64_t body;
    int64_t length;
} tm_record;

enum {
    SCAN_DONE = 0,
    SCAN_NEEDS_ROWS = 1,
    SCAN_NEEDS_GROUPS = 2,
    SCAN_NEEDS_VALUES = 3,
    SCAN_NEEDS_UNIQUES = 4,
    SCAN_FULL = 5,
    SCAN_MALFORMED = 6, /* the record that the state points at */
};
enum { SCAN_COUNT = 0, SCAN_VALUES = 1, SCAN_UNIQUES = 2, SCAN_CHANGES = 3 }; /* COUNT ignores values */

typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t aggregation; /* a SCAN_ value */
    int64_t uid;
    int64_t pass; /* COUNT_UNIQUE in several passes: this one takes the values whose hash says so */
    int64_t passes;
    int64_t keep_accounts; /* rows are per account */
    int64_t ordered_from;  /* see event_order.h */
    int64_t ordered_since; /* see event_order.h */
} tm_scan_request;

typedef struct {
    int64_t record; /* the record at which to go on */
    int64_t event;  /* the event at which to go on */
    int64_t rows;   /* used entries of each table */
    int64_t groups;
    int64_t values;
    int64_t pool; /* used bytes of the value pool */
    int64_t uniques;
    int64_t hits;
} tm_scan_state;

typedef struct {
    int64_t bucket;
    int64_t account;
    int64_t group;
    int64_t count;
    uint64_t lo; /* of the sum */
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* of a metric over time */
    };
    int64_t last_time; /* order time */
    int64_t last_offset;
    int64_t uniques; /* members of its set */
} tm_scan_row;

enum { UNIQUE_FREE = 0, UNIQUE_MEMBER = 1, UNIQUE_REMOVED = 2 };

typedef struct {
    int64_t row;
    uint64_t lo; /* of the value */
    uint64_t hi;
    int64_t time; /* order time */
    int64_t offset;
    int64_t state; /* a UNIQUE_ value */
} tm_scan_unique;

typedef struct {
    int64_t key_start; /* in the pool of keys */
    int64_t key_end;
    int64_t any;         /* every value counts as declared */
    int64_t is_filtered; /* only values that are allowed pass */
    int64_t group;       /* its place in the group, -1: not grouped by */
} tm_scan_dimension;

typedef struct {
    int64_t dimension;
    int64_t start; /* in the pool of values */
    int64_t end;
    int64_t since; /* events below this offset came before the value was declared */
    int64_t is_allowed;
} tm_scan_value;

/* Event times in which one account's events count for a bucket. */
typedef struct {
    uint64_t account;
    int64_t start;
    int64_t end;
    int64_t end_offset; /* events from this offset on don't count */
    int64_t bucket;
} tm_scan_span;

/* What a scan looks for, and what it has found. All indexes are powers of two, with -1 in free places. */
typedef struct {
    const tm_scan_request *request;
    const int64_t
        *starts; /* of the intervals, as are the ends, and the buckets that the intervals count for */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t interval_count;
    const tm_scan_span
        *spans; /* by account and time, disjoint; if there are any, they replace the intervals */
    int64_t span_count;
    const tm_scan_dimension *dimensions;
    int64_t dimension_count;
    const uint8_t *keys;
    uint8_t *pool;
    int64_t pool_size;
    tm_scan_value *values;
    int64_t value_capacity;
    int32_t *value_index;
    int64_t value_index_size;
    int64_t *groups; /* `group_width` codes each */
    int64_t group_width;
    int64_t group_capacity;
    int32_t *group_index;
    int64_t group_index_size;
    tm_scan_row *rows;
    int64_t row_capacity;
    int32_t *row_index;
    int64_t row_index_size;
    tm_scan_unique *uniques; /* itself an index */
    int64_t unique_capacity;
    const int64_t *skipped; /* ascending offsets of events that don't count */
    int64_t skipped_count;
    tm_scan_state *state;
} tm_scan;

/* Add the wanted events of records to the rows, from where the state says. Return a SCAN_ status.
 *
 * An event is wanted when it is accepted, of the metric `code`, of the account, timed in one of the
 * intervals, and passed by the filters. `match` has room for a byte of each metric of a record, `memo` for a
 * group of each property set. */
TM_LONG int64_t tm_scan_totals(const tm_scan *scan, const uint8_t *data, int64_t size,
    const tm_record *records, int64_t record_count, const uint8_t *code, int64_t code_length, uint8_t *match,
    int64_t *memo);

/* Which single events are wanted: those timed in [start, end). */
typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t uid;
    int64_t all_metrics;
    int64_t start;
    int64_t end;
    int64_t first_offset;
    int64_t with_refused; /* of the log: also events that weren't accepted */
    int64_t only_refused;
} tm_event_choice;

typedef struct {
    int64_t record;
    int64_t event;
} tm_hit;

/* The fields of an event; texts as positions in the buffer, equal where there is none. */
typedef struct {
    int64_t offset;
    int64_t append_ns;
    uint64_t account;
    int64_t value;
    int64_t time;
    int64_t operation;
    tm_interval code;
    tm_interval properties;
    tm_interval id;
    tm_interval text;
    int64_t verdict;
} tm_event_parts;

/* Collect wanted events in log order, until there is no room for the next one. An empty code is every metric.
 */
TM_LONG int64_t tm_select_events(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_choice *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, tm_hit *hits, int64_t room, tm_scan_state *state);
TM_LONG void tm_describe_events(const uint8_t *data, int64_t size, const tm_record *records,
    const tm_hit *hits, int64_t count, tm_event_parts *events);
/* Count by verdict the wanted events that weren't accepted. Return -1, or the number of a malformed record.
 */
TM_LONG int64_t tm_count_refused(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_choice *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, int64_t *counts);

/* Make or fill indexes after a table has grown. */
TM_LONG void tm_index_scan_rows(const tm_scan_row *rows, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_groups(
    const int64_t *groups, int64_t count, int64_t row_width, int64_t width, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_values(
    const uint8_t *pool, const tm_scan_value *values, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_move_scan_uniques(
    const tm_scan_unique *old, int64_t old_capacity, tm_scan_unique *uniques, int64_t room);

/* Whole days that are added up from cells, sorted and disjoint, and the days among them that are left out. */
typedef struct {
    const int64_t *starts; /* of the days, as are the ends, and the buckets that the days count for */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t count;
    const int64_t *skipped; /* starts of days */
    int64_t skipped_count;
} tm_day_ranges;

/* Add all accounts' day cells to the rows of a scan, from the cell `begin` on. `signs` says by metric whether
 * its cells are added (1), subtracted (-1) or left out (0), and `groups` has the group of each combination;
 * below 0: it is left out.
 *
 * Return the cell to go on from once there is more room for rows; the number of cells at the end. `lacking`
 * gets the starts of days whose cells are incomplete, their number first: it needs room for each day. */
TM_LONG int64_t tm_add_days_to_rows(const tm_scan *scan, const tm_fold *fold, const tm_day_ranges *ranges,
    const int64_t *signs, int64_t metrics, const int64_t *groups, int64_t begin, int64_t *lacking);
/* Add all accounts' cells of the periods that begin at `starts`, which are sorted, to the rows of a scan.
 * `signs` and the result are as for `tm_add_days_to_rows`. */
TM_LONG int64_t tm_add_periods_to_rows(const tm_scan *scan, const tm_fold *fold, const int64_t *signs,
    int64_t metrics, const int64_t *starts, const int64_t *buckets, int64_t count, int64_t begin);
/* Write the numbers of the best rows, the best one first. Return how many. */
TM_LONG int64_t tm_rank_rows(
    const tm_scan_row *rows, int64_t used, int64_t rank_by, int64_t *heap, int64_t room);

/* How a bucket is answered: from a period cell, or from day cells and the raw events before and behind them.
 */
typedef struct {
    int64_t is_period; /* the period cell at `period_start` holds exactly the bucket's events */
    int64_t period_start;
    tm_interval days; /* empty intervals have nothing */
    tm_interval head;
    tm_interval tail;
} tm_bucket_plan;

/* Plan buckets [starts, ends); all events lie in [low, high), and `plans` is zero. */
TM_LONG void tm_plan_buckets(const tm_schemas *schemas, int64_t metric, const int64_t *starts,
    const int64_t *ends, int64_t count, int64_t low, int64_t high, bool use_period, bool use_days,
    tm_bucket_plan *plans);

/* ---------------------------------------------------------------- scans over archived events:
 * archive_scans.c */

/* A column of the archive: an entry a row, or with the step 0 a single entry for all rows. */
typedef struct {
    const int64_t *values;
    int64_t step;
} tm_numbers;

typedef struct {
    const int32_t *values;
    int64_t step;
} tm_places;

typedef struct {
    const int8_t *values;
    int64_t step;
} tm_bytes;

typedef struct {
    int64_t count;
    const int64_t *times;
    const int64_t *offsets;
    tm_numbers uid;
    tm_numbers account;
    tm_numbers append_ns;
    tm_numbers number; /* 0 where the value is a text */
    tm_bytes operation;
    tm_bytes kind;        /* of the value: 0 for a number, else a tag */
    tm_places set_of;     /* the row's set of dimensions; 0: none */
    const uint8_t *texts; /* values that are texts, in the log's form; the sets have it, too */
    const tm_interval *text_bounds;
    const uint8_t *sets;
    const tm_interval *set_bounds;
    const int64_t *sinces; /* the offsets, sorted, at which a declared value began to be one */
    int64_t since_count;
} tm_archived_events;

/* Add the wanted events at offsets of [first, last) to the rows, as `tm_scan_totals` does. `memo` has a group
 * for each set and each range of offsets between declarations. */
TM_LONG int64_t tm_scan_archived(
    const tm_scan *scan, const tm_archived_events *events, int64_t first, int64_t last, int64_t *memo);
/* Collect the wanted rows below the offset `last`, as (offset, row). Return how many. */
TM_LONG int64_t tm_select_archived(
    const tm_archived_events *events, const tm_event_choice *choice, int64_t last, tm_hit *found);
/* Write for each of some property sets, in the log's form, which of the ascending `values` a key has there:
 * its position plus one, or 0. In record_scans.c. */
TM_LONG void tm_choose_values(const uint8_t *data, const tm_interval *sets, int64_t count, const uint8_t *key,
    int64_t key_length, const uint8_t *texts, const tm_interval *values, int64_t value_count, int64_t *found);
/* Bring property sets from JSON back to the log's form. Text k lies between two of the ends; set k + 1 gets
 * its bounds, and set 0 is that of no properties. Return the bytes written, -1 if a text is none of ours. */
TM_LONG int64_t tm_parse_sets(
    const uint8_t *data, const int32_t *ends, int64_t count, uint8_t *out, int64_t room, tm_interval *bounds);
/* Bring values that are texts to the log's form; `out` has room for the texts and nine bytes more for each.
 * Return the bytes written, -1 if digits make no number. */
TM_LONG int64_t tm_tag_texts(const int8_t *kinds, const uint8_t *data, const int32_t *ends, int64_t count,
    uint8_t *out, tm_interval *bounds);

/* ---------------------------------------------------------------- writing the archive: archive_columns.c,
 * sorting.c */

typedef struct {
    int64_t start; /* in the pool of codes */
    int64_t end;
    int64_t first; /* of its versions */
    int64_t count;
} tm_code;

typedef struct {
    int64_t offset; /* the code means the metric from here on */
    int64_t metric;
} tm_code_version;

typedef struct {
    const uint8_t *pool;
    const tm_code *codes;
    const tm_code_version *versions;
    int32_t *index;
    int64_t index_size;
} tm_code_table;

TM_LONG void tm_index_codes(const tm_code_table *table, int64_t count);

enum {
    WIDE_METRIC,
    WIDE_ACCOUNT,
    WIDE_TIME,
    WIDE_APPEND,
    WIDE_VALUE,
    WIDE_OFFSET,
    WIDE_SET /* 0: none, else 1 + number */
};
enum { NARROW_OPERATION, NARROW_TIME_GIVEN, NARROW_ID_KIND /* 0: no id, else its tag */, NARROW_TEXT_KIND };
enum {
    DECODE_DONE = 0,
    DECODE_MALFORMED = 1,
    DECODE_NO_METRIC = 2 /* an accepted event's code meant no metric there */
};

/* Where an event's texts lie in the buffer; equal where there is none. */
typedef struct {
    tm_interval id;
    tm_interval text;
} tm_text_places;

typedef struct {
    int64_t rows;   /* accepted events so far, of the slice */
    int64_t places; /* and of the run */
    int64_t sets;   /* property sets that events of the run have, each once per record */
    int64_t sets_before;
    int64_t id_bytes;   /* that the run's ids need at most */
    int64_t text_bytes; /* that the run's texts need at most */
    int64_t record;     /* where it went wrong */
} tm_decoding_state;

/* The columns that records are decoded to: `room` entries for each WIDE_ and each NARROW_ column. */
typedef struct {
    int64_t *wide;
    uint8_t *narrow;
    int64_t room;
    tm_text_places *places;
    tm_interval *sets;
    int64_t *memo;    /* a number for each set of a record; -1 at the start */
    int64_t *metrics; /* room for each metric of a record */
    tm_decoding_state *state;
} tm_decoding;

/* Append a run's accepted events to the columns, in log order. Return a DECODE_ status. */
TM_LONG int64_t tm_decode_records(const uint8_t *data, int64_t size, const tm_record *records, int64_t count,
    const tm_code_table *codes, const tm_decoding *to);
/* Write a run's ids, or values that are texts, as text; `ends` gets where each ends. Return how many bytes.
 */
TM_LONG int64_t tm_write_ids(
    const uint8_t *data, const tm_text_places *places, int64_t count, uint8_t *pool, int64_t *ends);
TM_LONG int64_t tm_write_texts(
    const uint8_t *data, const tm_text_places *places, int64_t count, uint8_t *pool, int64_t *ends);
/* Copy a run's property sets as they are; `sets` then says where they are in the pool. */
TM_LONG void tm_copy_sets(const uint8_t *data, tm_interval *sets, int64_t count, uint8_t *pool);

/* A property set as one metric looks at it. */
typedef struct {
    tm_interval set;
    int64_t metric;
} tm_set_entry;

/* Make an entry of each property set that rows have, as their metrics look at it; rows are in the order of
 * metrics.
 *
 * `alike` has for each metric the first one that declares the same dimensions, `memo` -1 for each set.
 * `found` gets 0, or one plus the row's entry. Return the number of rows taken: the first one, and further
 * ones while their sets are within `bytes_max`. */
TM_LONG int64_t tm_number_sets(const int64_t *numbers, const int64_t *metrics, int64_t rows,
    const int64_t *alike, const tm_interval *sets, int64_t bytes_max, int64_t *memo, tm_set_entry *entries,
    int64_t *found, int64_t *entry_count);

/* The dimensions that metrics declare: for each metric which keys, for each key its text. */
typedef struct {
    const uint8_t *keys;
    const tm_interval *bounds;
    const tm_interval *of_metric;
} tm_declared_keys;

/* Write entries as JSON objects, dimensions that the metric declares and the rest apart; an empty text for an
 * empty one. Properties keep their order, so that equal sets give equal text. */
TM_LONG void tm_write_sets(const uint8_t *data, const tm_set_entry *entries, int64_t count,
    const tm_declared_keys *declared, uint8_t *declared_pool, int64_t *declared_ends, uint8_t *other_pool,
    int64_t *other_ends);

TM_LONG bool tm_is_ordered(const uint64_t *key, int64_t count);
/* Sort rows by a key of so many bits, stably. Return whether the result is in `spare`. */
TM_LONG bool tm_order_by(const uint64_t *key, int64_t count, int64_t bits, int32_t *order, int32_t *spare);
/* Merge the next `count` rows of runs that are sorted, each by itself, by (uid, account, time), stably.
 *
 * `at` has each run's next row and is moved on. `order` gets row numbers among the rows that are taken, one
 * run's behind the other's. Return OK or NO_MEMORY. */
TM_LONG int64_t tm_merge_runs(const uint64_t *uid, const uint64_t *account, const uint64_t *time, int64_t *at,
    const int64_t *ends, int64_t run_count, int32_t *order, int64_t count);

/* ---------------------------------------------------------------- events of usage files: file_rows.c */

/* Write BLAKE2b-128 of each text n, which lies in `pool` between the ends n and n + 1, as two words. */
TM_LONG void tm_text_keys(const uint8_t *pool, const int32_t *ends, int64_t count, uint64_t *keys);
/* Write BLAKE2b-128 of each row of `width` words, at least two, as two words. */
TM_LONG void tm_row_keys(const uint64_t *words, int64_t count, int64_t width, uint64_t *keys);
/* Write the number of each key among its equals so far, from 1 on, and count it in `table`, two words an
 * entry, zeros at first.
 *
 * The table has room for so many new keys. Return the number of keys taken. */
TM_LONG int64_t tm_number_keys(
    const uint64_t *keys, int64_t count, uint64_t *table, int64_t capacity, int64_t room, uint32_t *numbers);
/* Copy the entries of a table to a larger, empty one. */
TM_LONG void tm_move_numbers(
    const uint64_t *table, int64_t capacity, uint64_t *larger, int64_t larger_capacity);

/* ---------------------------------------------------------------- bodies of HTTP requests: bodies.c */

#define PROTOBUF_FIELDS 32

/* Return one more than the number of commas and opening brackets outside the strings of JSON. */
TM_LONG int64_t tm_json_values(const uint8_t *text, int64_t length);
/* Return the number of messages in a protobuf message of type 0, itself included; -1 if it is malformed or
 * 100 levels deep.
 *
 * `field_types` has PROTOBUF_FIELDS bytes for each type: by field number the type of the field's message, or
 * 0 for other fields. */
TM_LONG int64_t tm_protobuf_messages(const uint8_t *data, int64_t length, const uint8_t *field_types);

/* ---------------------------------------------------------------- units that work will look for:
 * wanted_units.c */

/* The units of one kind and account in a file, from `first` to the start `last_start`, inclusive. */
typedef struct {
    int64_t file;
    tm_unit_name first;
    int64_t last_start;
} tm_wanted_units;

/* These three list the units that aren't in memory, once for each file that may have them. They read no file,
 * write at most `room` entries, and return the number of all entries. Their other arguments are those of
 * `tm_running_total`, `tm_fold_events` and `tm_fold_run`. */
TM_DIRECT int64_t tm_list_period_reads(const tm_fold *fold, const tm_schemas *schemas, int64_t metric,
    uint64_t account, int64_t time, tm_wanted_units *wanted, int64_t room);
TM_QUICK int64_t tm_list_event_reads(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t append_ns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_units *wanted, int64_t room);
TM_QUICK int64_t tm_list_run_reads(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_units *wanted, int64_t room);
/* Write for each entry the blocks of its file that a look-up reads. This reads the files' indexes. */
TM_LONG void tm_blocks_of_units(
    const tm_unit_file *files, const tm_wanted_units *wanted, int64_t count, tm_interval *blocks);

/* ---------------------------------------------------------------- mapped files: pages.c */

/* Return when the pages at some addresses are in memory. */
TM_LONG void tm_load_pages(const uint8_t *const *pages, int64_t count, int64_t page_bytes);

/* ---------------------------------------------------------------- the library itself: library.c */

/* A digest of this header, which Python compares before it calls anything. */
TM_QUICK uint64_t tm_header_digest(void);

#endif
