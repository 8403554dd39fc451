/* Interface: chunks. */
#ifndef TM_API_CHUNKS_H
#define TM_API_CHUNKS_H

#include "api/common.h"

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

#endif
