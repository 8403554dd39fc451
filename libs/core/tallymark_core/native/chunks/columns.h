/* Reading one event's fields from the columns of a placed chunk or payload.
 *
 * `tm_columns` (in tallymark_core.h) says where each part lies. Its positions are absolute in the buffer.
 */
#ifndef TM_COLUMNS_H
#define TM_COLUMNS_H

#include "api/chunks.h"

static inline uint64_t account_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_ACCOUNT];
    return get_u64(columns->encoding[COLUMN_ACCOUNT] == PLAIN ? column + 8 * event : column);
}

/* The event's place in the metric table. */
static inline int64_t metric_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_METRIC] != PLAIN) return 0;
    return get_u16(data + columns->at[COLUMN_METRIC] + 2 * event);
}

/* For a UINT64 member of a set the same bits. */
static inline int64_t value_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_VALUE];
    switch (columns->encoding[COLUMN_VALUE]) {
        case PLAIN: return get_i64(column + 8 * event);
        case CONSTANT: return get_i64(column);
        default: return 1;
    }
}

/* The event's time as it was sent: TIME_ABSENT if it has none. */
static inline int64_t sent_time_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_TIME];
    switch (columns->encoding[COLUMN_TIME]) {
        case PLAIN: return get_i64(column + 8 * event);
        case CONSTANT: return get_i64(column);
        default: return TIME_ABSENT;
    }
}

/* The event's time; the append time if it was sent without one. */
static inline int64_t time_of(
    const uint8_t *data, const tm_columns *columns, int64_t event, int64_t append_ns) {
    int64_t time = sent_time_of(data, columns, event);
    return time == TIME_ABSENT ? append_ns : time;
}

/* The operation's byte, which may be no valid operation. */
static inline int64_t operation_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_OPERATION];
    switch (columns->encoding[COLUMN_OPERATION]) {
        case PLAIN: return column[event];
        case CONSTANT: return column[0];
        default: return 0;
    }
}

/* 0 if the event has no properties, else one plus the place of its set in the property table. */
static inline int64_t properties_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    const uint8_t *column = data + columns->at[COLUMN_PROPERTIES];
    switch (columns->encoding[COLUMN_PROPERTIES]) {
        case PLAIN: return get_u32(column + 4 * event);
        case CONSTANT: return get_u32(column);
        default: return 0;
    }
}

/* Where an entry of a table lies in the buffer: [start, end). */
typedef struct {
    int64_t start;
    int64_t end;
} span;

/* `ends` and `content` are the positions of the table's two parts. */
static inline span entry_of(const uint8_t *data, int64_t ends, int64_t content, int64_t number) {
    int64_t start = number == 0 ? 0 : get_u32(data + ends + 4 * (number - 1));
    return (span){content + start, content + get_u32(data + ends + 4 * number)};
}

static inline span metric_code_of(const uint8_t *data, const tm_columns *columns, int64_t metric) {
    return entry_of(data, columns->metric_ends, columns->metric_bytes, metric);
}

/* The set that `properties_of` has named; empty for 0. */
static inline span property_set_of(const uint8_t *data, const tm_columns *columns, int64_t properties) {
    if (properties == 0) return (span){0, 0};
    return entry_of(data, columns->property_ends, columns->property_bytes, properties - 1);
}

/* The event's id in its typed form; empty if it has none. */
static inline span id_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_ID] != PLAIN) return (span){0, 0};
    return entry_of(data, columns->id_ends, columns->id_bytes, event);
}

/* The value that the value column can't hold, behind its tag; empty if there is none. */
static inline span text_of(const uint8_t *data, const tm_columns *columns, int64_t event) {
    if (columns->encoding[COLUMN_TEXT] != PLAIN) return (span){0, 0};
    return entry_of(data, columns->text_ends, columns->text_bytes, event);
}

/* An event's value in a set, as 128 bits: its number, or for a text its key. */
static inline tm_key unique_value(
    const uint8_t *data, const tm_columns *columns, int64_t event, uint64_t uid) {
    span text = text_of(data, columns, event);
    if (text.end == text.start) return (tm_key){(uint64_t)value_of(data, columns, event), 0};
    if (data[text.start] == TAG_U64) return (tm_key){get_u64(data + text.start + 1), 0};
    return blake2b_128(0, uid, data + text.start, text.end - text.start);
}

/* A property of a set: its key and its value, and where the next one begins. */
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

#endif
