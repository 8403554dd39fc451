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
        uint64_t event = join(event_account(data, columns, i), (uint64_t)event_value(data, columns, i));
        event = join(event, (uint64_t)event_time_as_sent(data, columns, i));
        event = join(event, (uint64_t)event_operation(data, columns, i));
        event = join_span(event, data, metric_code_span(data, columns, event_metric_index(data, columns, i)));
        event = join_span(event, data, property_set_span(data, columns, event_set_number(data, columns, i)));
        event = join_span(event, data, event_id_span(data, columns, i));
        event = join_span(event, data, event_text_span(data, columns, i));
        sum += event;
    }
    return sum;
}

#endif
