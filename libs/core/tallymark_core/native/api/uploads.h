/* Helpers for uploaded usage files and for the bodies of HTTP requests. The code is in `uploads`. */
#ifndef TM_API_UPLOADS_H
#define TM_API_UPLOADS_H

#include "api/common.h"

/* ---------------------------------------------------------------- rows of usage files: file_rows.c */

/* Write the BLAKE2b-128 digest of each string as two words. String n is `pool[ends[n]:ends[n + 1]]`. */
TM_LONG void tm_digest_texts(const uint8_t *pool, const int32_t *ends, int64_t count, uint64_t *keys);
/* Write the BLAKE2b-128 digest of each row as two words. A row has `width` words, at least two. */
TM_LONG void tm_digest_rows(const uint64_t *words, int64_t count, int64_t width, uint64_t *keys);
/* For each key, write to `numbers` how often it has occurred so far, including this time. `table` keeps the
 * counts between calls; it has two words for each entry, and is initially zero.
 *
 * At most `free_entries` new keys are added. Return the number of keys processed. */
TM_LONG int64_t tm_count_key_occurrences(const uint64_t *keys, int64_t count, uint64_t *table,
    int64_t capacity, int64_t free_entries, uint32_t *numbers);
/* Rehash a table of `tm_count_key_occurrences` into a larger, empty table. */
TM_LONG void tm_rehash_key_counts(
    const uint64_t *table, int64_t capacity, uint64_t *larger, int64_t larger_capacity);

/* ---------------------------------------------------------------- bodies of HTTP requests: bodies.c */

#define PROTOBUF_FIELDS 32

/* Estimate the number of JSON values: one plus the number of commas and opening brackets outside strings. */
TM_LONG int64_t tm_count_json_values(const uint8_t *text, int64_t length);
/* Count the messages in a protobuf message of type 0, including the message itself. Return -1 if it is
 * malformed or nested 100 levels deep.
 *
 * `field_types` has PROTOBUF_FIELDS bytes for each message type. Indexed by field number, they give the type
 * of a nested message, or 0 for any other field. */
TM_LONG int64_t tm_count_protobuf_messages(const uint8_t *data, int64_t length, const uint8_t *field_types);

#endif
