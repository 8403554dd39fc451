/* Validates chunks and payloads, and splits chunks by partition. The code is in `chunks`. */
#ifndef TM_API_CHUNKS_H
#define TM_API_CHUNKS_H

#include "api/common.h"

/* ---------------------------------------------------------------- validation: validation.c */

/* The position of each table and column of a chunk or a payload, in bytes from the start of its buffer.
 * `tallymark_protocol.chunks.layout` describes the formats. */
typedef struct {
    int64_t events;
    int64_t chunks; /* number of chunks in a payload; 1 for a single chunk */
    int64_t metrics;
    int64_t property_sets;
    int64_t chunk_table; /* for a chunk: the position of its header */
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

/* Each column's bytes per event. For ids and texts, this is the size of an end offset. */
extern const int64_t COLUMN_WIDTH[COLUMNS];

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

/* Validate the chunk `data[base:base + length]`, where `data` has `size` bytes, and fill `columns`. Return OK
 * or a BAD_ status. The caller has verified the checksum. */
TM_LONG int64_t tm_validate_chunk(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);
/* Validate a payload, with the arguments and the result of `tm_validate_chunk`. */
TM_LONG int64_t tm_validate_payload(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);
/* Fill `columns` for a trusted payload, which was validated before it was stored and has passed its checksum.
 * Only the header is checked. */
TM_QUICK int64_t tm_locate_columns(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns);

/* ---------------------------------------------------------------- splitting by partition: splitting.c */

TM_QUICK int64_t tm_partition_of(uint64_t account, int64_t partition_count);
/* Split the chunks `data[bounds[c]:bounds[c + 1]]` into one payload for each partition, concatenated in
 * `out`.
 *
 * `summary` gets these numbers, in order:
 *
 * - the status of each chunk; a chunk whose status isn't OK is in no payload
 * - the index in `event_partitions` of each chunk's first event, and then the total number of events
 * - the number of payloads
 * - for each payload: its partition, its numbers of events and of chunks, and its [start, end) in `out`
 * - for each payload: the number of each chunk in it
 * - for each payload: how many events of each of these chunks it contains
 *
 * `event_partitions` gets the partition of each event. `seed` prevents hash flooding.
 *
 * Return the length of `summary`, or minus the required size if `out` is too small, or NO_MEMORY. */
TM_LONG int64_t tm_split_chunks(const uint8_t *data, int64_t size, const int64_t *bounds, int64_t chunk_count,
    int64_t partition_count, uint64_t seed, int64_t *summary, uint16_t *event_partitions, uint8_t *out,
    int64_t out_size);
/* The arguments of `tm_split_chunks` that a gateway reuses from call to call. */
typedef struct {
    int64_t partition_count;
    uint64_t seed;
    int64_t *summary;
    uint16_t *event_partitions;
    uint8_t *out;
    int64_t out_size;
} tm_splitter;

/* Call `tm_split_chunks` for a few small chunks, with less overhead. NULL `bounds`: `data` is one chunk. */
TM_DIRECT int64_t tm_split_small_chunks(const tm_splitter *splitter, const uint8_t *data, int64_t size,
    const int64_t *bounds, int64_t chunk_count);

#endif
