/* Digests the events of a valid chunk or payload, independently of how its columns are encoded. */
#ifndef TM_FUZZ_EVENTS_H
#define TM_FUZZ_EVENTS_H

#include "chunks/columns.h"
#include "fuzz.h"

static inline uint64_t join_span(uint64_t digest, const uint8_t *data, span part) {
    return join_bytes(digest, data + part.start, part.end - part.start);
}

/* Sum the digests of all events. Equal sums mean equal multisets of events. */
static inline uint64_t digest_events(const uint8_t *data, const tm_columns *columns) {
    uint64_t sum = 0;
    for (int64_t i = 0; i < columns->events; i++) {
        uint64_t event = join(account_of(data, columns, i), (uint64_t)value_of(data, columns, i));
        event = join(event, (uint64_t)sent_time_of(data, columns, i));
        event = join(event, (uint64_t)operation_of(data, columns, i));
        event = join_span(event, data, metric_code_of(data, columns, metric_of(data, columns, i)));
        event = join_span(event, data, property_set_of(data, columns, properties_of(data, columns, i)));
        event = join_span(event, data, id_of(data, columns, i));
        event = join_span(event, data, text_of(data, columns, i));
        sum += event;
    }
    return sum;
}

#endif
