/* Reads the fields of one event from the columns of a chunk or a payload.
 *
 * `tm_columns` (api/chunks.h) has the position of each column and table, counted from the start of the
 * buffer. */
#ifndef TM_COLUMNS_H
#define TM_COLUMNS_H

#include "api/chunks.h"

static inline uint64_t event_account(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_ACCOUNT];
    return get_u64(columns->encoding[COLUMN_ACCOUNT] == PLAIN ? column + 8 * event : column);
}

/* Return the index of the event's metric code in the payload's metric table. */
static inline int64_t event_metric_index(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_METRIC] != PLAIN) return 0;
    return get_u16(data + columns->at[COLUMN_METRIC] + 2 * event);
}

/* Return the event's value, which is 1 by default. For a UINT64 COUNT_UNIQUE metric, read it as unsigned. */
static inline int64_t event_value(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_VALUE];
    switch (columns->encoding[COLUMN_VALUE]) {
        case PLAIN: return get_i64(column + 8 * event);
        case CONSTANT: return get_i64(column);
        default: return 1;
    }
}

/* Return the event time as the client sent it, or TIME_ABSENT if it sent none. */
static inline int64_t event_time_as_sent(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_TIME];
    switch (columns->encoding[COLUMN_TIME]) {
        case PLAIN: return get_i64(column + 8 * event);
        case CONSTANT: return get_i64(column);
        default: return TIME_ABSENT;
    }
}

/* Return the event time, which defaults to the append time. */
static inline int64_t event_time(
    const uint8_t *data, const tm_columns *columns, int64_t event, int64_t append_ns) {
    int64_t time = event_time_as_sent(data, columns, event);
    return time == TIME_ABSENT ? append_ns : time;
}

/* Return the event's operation byte. It isn't validated yet, and may be out of range. */
static inline int64_t event_operation(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_OPERATION];
    switch (columns->encoding[COLUMN_OPERATION]) {
        case PLAIN: return column[event];
        case CONSTANT: return column[0];
        default: return 0;
    }
}

/* Return the index of the event's property set in the property table, plus one; 0 if it has no properties. */
static inline int64_t event_set_number(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_PROPERTIES];
    switch (columns->encoding[COLUMN_PROPERTIES]) {
        case PLAIN: return get_u32(column + 4 * event);
        case CONSTANT: return get_u32(column);
        default: return 0;
    }
}

/* A byte range [start, end) in the buffer. */
typedef struct {
    int64_t start;
    int64_t end;
} span;

/* Return the bytes of one entry of a table. `ends` is the position of the table's array of end offsets, and
 * `content` the position of its concatenated entries. */
static inline span table_entry_span(const uint8_t *data, int64_t ends, int64_t content, int64_t number) {
    int64_t start = number == 0 ? 0 : get_u32(data + ends + 4 * (number - 1));
    return (span){content + start, content + get_u32(data + ends + 4 * number)};
}

static inline span metric_code_span(const uint8_t *data, const tm_columns *columns, int64_t metric) {
    return table_entry_span(data, columns->metric_ends, columns->metric_bytes, metric);
}

/* Return the bytes of the property set for a result of `event_set_number`; an empty range for 0. */
static inline span property_set_span(const uint8_t *data, const tm_columns *columns, int64_t properties) {
    if (properties == 0) return (span){0, 0};
    return table_entry_span(data, columns->property_ends, columns->property_bytes, properties - 1);
}

/* Return the event id, including its leading type tag; an empty range if the event has no id. */
static inline span event_id_span(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_ID] != PLAIN) return (span){0, 0};
    return table_entry_span(data, columns->id_ends, columns->id_bytes, event);
}

/* Return the event's value, with its leading type tag, if that is a string or too large for the value column.
 * Otherwise return an empty range. */
static inline span event_text_span(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_TEXT] != PLAIN) return (span){0, 0};
    return table_entry_span(data, columns->text_ends, columns->text_bytes, event);
}

/* Return an event's value as the 128-bit key of a COUNT_UNIQUE set: the number, or the string's hash. */
static inline tm_key unique_value(
    const uint8_t *data, const tm_columns *columns, int64_t event, uint64_t uid) {
    span text = event_text_span(data, columns, event);
    if (text.end == text.start) return (tm_key){(uint64_t)event_value(data, columns, event), 0};
    if (data[text.start] == TAG_U64) return (tm_key){get_u64(data + text.start + 1), 0};
    return blake2b_128(0, uid, data + text.start, text.end - text.start);
}

/* One property of a property set. The next property starts at `value.end`. */
typedef struct {
    span key;
    span value;
} property;

static inline property property_at(const uint8_t *data, int64_t position) {
    int64_t key = position + 1;
    int64_t key_end = key + data[position];
    int64_t value = key_end + 2;
    return (property){{key, key_end}, {value, value + get_u16(data + key_end)}};
}

/* Whether one property's key sorts before another's, as in a property set. */
static inline bool is_key_before(const uint8_t *data, span a, span b) {
    int64_t a_length = a.end - a.start, b_length = b.end - b.start;
    int order = memcmp(data + a.start, data + b.start, (size_t)min_i64(a_length, b_length));
    return order < 0 || (order == 0 && a_length < b_length);
}

#endif
