/* Interface: uploads. */
#ifndef TM_API_UPLOADS_H
#define TM_API_UPLOADS_H

#include "api/common.h"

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

#endif
