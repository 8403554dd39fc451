/* Parses a log record with events. Its body is a prefix, the verdicts, the offsets of the originals of
 * repeated events, and the payload. */
#ifndef TM_RECORD_BATCHES_H
#define TM_RECORD_BATCHES_H

#include "api/scans.h"
#include "chunks/columns.h"

enum { ALL_ACCEPTED = -1, RECORD_MALFORMED = -2 }; /* results of `parse_record` that aren't positions */

/* Locate the columns of a record's payload. Return the position of the record's verdicts, ALL_ACCEPTED if it
 * stores none, or RECORD_MALFORMED. */
static inline int64_t parse_record(
    const uint8_t *data, int64_t size, const tm_record *record, tm_columns *columns) {
    if (record->length < BATCH_PREFIX_BYTES || record->body < 0 || record->body > size - record->length)
        return RECORD_MALFORMED;
    const uint8_t *prefix = data + record->body;
    int64_t n = get_u32(prefix + 4), verdict_bytes = get_u32(prefix + 8), originals = get_u32(prefix + 12);
    if (n != record->count || (verdict_bytes != 0 && verdict_bytes != n) || originals > verdict_bytes)
        return RECORD_MALFORMED;
    int64_t head = BATCH_PREFIX_BYTES + verdict_bytes + 8 * originals;
    if (head > record->length) return RECORD_MALFORMED;
    if (tm_locate_columns(data, size, record->body + head, record->length - head, columns) != OK)
        return RECORD_MALFORMED;
    if (columns->events != n) return RECORD_MALFORMED;
    return verdict_bytes == 0 ? ALL_ACCEPTED : record->body + BATCH_PREFIX_BYTES;
}

#endif
