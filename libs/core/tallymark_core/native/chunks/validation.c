/* Validates chunks and payloads that come from a peer. All other code then reads them without checks.
 *
 * The counts and lengths in a header are checked against the total length before any byte after the header is
 * read. */
#include "chunks/columns.h"

/* For each column, a bit mask of the encodings that it may have. */
static const uint8_t ALLOWED[COLUMNS] = {6, 5, 7, 7, 7, 7, 5, 5};
const int64_t COLUMN_WIDTH[COLUMNS] = {8, 2, 8, 8, 1, 4, 4, 4};

/* The sizes in bytes of the four variable-length tables, as the header states them. */
typedef struct {
    int64_t metrics;
    int64_t properties;
    int64_t ids;
    int64_t texts;
} table_sizes;

static bool are_valid_ends(const uint8_t *ends, int64_t count, int64_t total, int64_t least, int64_t most) {
    int64_t previous = 0;
    for (int64_t k = 0; k < count; k++) {
        int64_t end = get_u32(ends + 4 * k);
        int64_t length = end - previous;
        if (end > total || length < least || length > most) return false;
        previous = end;
    }
    return previous == total;
}

static bool has_only_code_characters(const uint8_t *text, int64_t length) {
    for (int64_t i = 0; i < length; i++) {
        uint8_t c = text[i];
        bool is_digit = c >= '0' && c <= ':'; /* includes the colon, which follows '9' in ASCII */
        bool is_letter = (c >= 'A' && c <= 'Z') || (c >= 'a' && c <= 'z');
        if (!is_digit && !is_letter && c != '_' && c != '.' && c != '-') return false;
    }
    return true;
}

/* Whether the bytes are valid UTF-8 (RFC 3629): no overlong forms, no surrogates, nothing above U+10FFFF. */
static bool is_utf8(const uint8_t *text, int64_t length) {
    int64_t i = 0;
    while (i < length) {
        if (i + 8 <= length && (get_u64(text + i) & 0x8080808080808080u) == 0) {
            i += 8;
            continue;
        }
        uint8_t c = text[i++];
        if (c < 0x80) continue;
        if (c < 0xC2 || c > 0xF4) return false;
        int following = c < 0xE0 ? 1 : c < 0xF0 ? 2 : 3;
        if (i + following > length) return false;
        uint8_t low = c == 0xE0 ? 0xA0 : c == 0xF0 ? 0x90 : 0x80;
        uint8_t high = c == 0xED ? 0x9F : c == 0xF4 ? 0x8F : 0xBF;
        if (text[i] < low || text[i] > high) return false;
        for (int k = 1; k < following; k++)
            if ((text[i + k] & 0xC0) != 0x80) return false;
        i += following;
    }
    return true;
}

static bool is_valid_property_set(const uint8_t *data, span set) {
    span previous = {0, 0};
    for (int64_t position = set.start; position < set.end;) {
        int64_t key_length = data[position];
        if (key_length == 0 || key_length > PROPERTY_KEY_BYTES_MAX || position + 3 + key_length > set.end)
            return false;
        property found = property_at(data, position);
        int64_t value_length = found.value.end - found.value.start;
        if (value_length > PROPERTY_VALUE_BYTES_MAX || found.value.end > set.end) return false;
        if (!is_utf8(data + found.key.start, key_length)) return false;
        if (!is_utf8(data + found.value.start, value_length)) return false;
        if (position > set.start && !is_key_before(data, previous, found.key)) return false;
        previous = found.key;
        position = found.value.end;
    }
    return true;
}

/* Whether the bytes are an event id in the encoding of Python's `identifiers.encode_event_id`. */
static bool is_valid_event_id(const uint8_t *id, int64_t length) {
    int64_t content = length - 1;
    if (content < 1) return false;
    switch (id[0]) {
        case TAG_TEXT: return is_utf8(id + 1, content);
        case TAG_BYTES: return true;
        case TAG_UUID: return content == 16;
        case TAG_INTEGER: break;
        default: return false;
    }
    if (content == 1) return true;
    /* An integer id must be in its shortest two's complement form, without a redundant sign byte. */
    uint8_t last = id[length - 1];
    bool is_negative = (id[length - 2] & 0x80) != 0;
    return !(last == 0 && !is_negative) && !(last == 0xFF && is_negative);
}

/* Whether the bytes are a valid text value: TAG_TEXT and UTF-8, or TAG_U64 and a number of at least 2^63. */
static bool is_valid_text_value(const uint8_t *text, int64_t length) {
    if (text[0] == TAG_TEXT) return is_utf8(text + 1, length - 1);
    return text[0] == TAG_U64 && length == 9 && text[8] >= 0x80;
}

/* Compute the position of each table and column, given that the first table starts at `position`. */
static int64_t locate_sections(
    int64_t position, uint32_t encodings, const table_sizes *sizes, tm_columns *columns) {
    for (int column = 0; column < COLUMNS; column++) {
        uint32_t encoding = (encodings >> (4 * column)) & 15;
        if (encoding > PLAIN || ((ALLOWED[column] >> encoding) & 1) == 0) return BAD_ENCODING;
        columns->encoding[column] = encoding;
    }
    if (columns->encoding[COLUMN_ID] == ABSENT && sizes->ids != 0) return BAD_LENGTH;
    if (columns->encoding[COLUMN_TEXT] == ABSENT && sizes->texts != 0) return BAD_LENGTH;
    columns->metric_ends = position;
    columns->metric_bytes = position += 4 * columns->metrics;
    columns->property_ends = position += sizes->metrics;
    columns->property_bytes = position += 4 * columns->property_sets;
    position += sizes->properties;
    for (int column = 0; column < COLUMN_ID; column++) {
        columns->at[column] = position;
        if (columns->encoding[column] == CONSTANT) position += COLUMN_WIDTH[column];
        if (columns->encoding[column] == PLAIN) position += COLUMN_WIDTH[column] * columns->events;
    }
    columns->id_ends = position;
    if (columns->encoding[COLUMN_ID] == PLAIN) position += 4 * columns->events;
    columns->id_bytes = position;
    columns->text_ends = position += sizes->ids;
    if (columns->encoding[COLUMN_TEXT] == PLAIN) position += 4 * columns->events;
    columns->text_bytes = position;
    columns->end = position + sizes->texts;
    return OK;
}

static int64_t check_sections(const uint8_t *data, const tm_columns *columns, const table_sizes *sizes) {
    int64_t n = columns->events;
    if (!are_valid_ends(
            data + columns->metric_ends, columns->metrics, sizes->metrics, 1, METRIC_CODE_BYTES_MAX))
        return BAD_METRIC_TABLE;
    if (!has_only_code_characters(data + columns->metric_bytes, sizes->metrics)) return BAD_METRIC_TABLE;
    int64_t sets = columns->property_sets;
    if (!are_valid_ends(data + columns->property_ends, sets, sizes->properties, 1, PROPERTIES_BYTES_MAX))
        return BAD_PROPERTY_TABLE;
    for (int64_t k = 1; k <= sets; k++)
        if (!is_valid_property_set(data, property_set_span(data, columns, k))) return BAD_PROPERTY_TABLE;
    if (columns->encoding[COLUMN_METRIC] == PLAIN)
        for (int64_t i = 0; i < n; i++)
            if (event_metric_index(data, columns, i) >= columns->metrics) return BAD_METRIC_INDEX;
    if (columns->encoding[COLUMN_PROPERTIES] != ABSENT)
        for (int64_t i = 0; i < (columns->encoding[COLUMN_PROPERTIES] == PLAIN ? n : 1); i++)
            if (event_set_number(data, columns, i) > sets) return BAD_PROPERTY_INDEX;
    if (columns->encoding[COLUMN_ID] == PLAIN) {
        if (!are_valid_ends(data + columns->id_ends, n, sizes->ids, 0, EVENT_ID_BYTES_MAX)) return BAD_ID;
        for (int64_t i = 0; i < n; i++) {
            span id = event_id_span(data, columns, i);
            if (id.end > id.start && !is_valid_event_id(data + id.start, id.end - id.start)) return BAD_ID;
        }
    }
    if (columns->encoding[COLUMN_TEXT] == PLAIN) {
        if (!are_valid_ends(data + columns->text_ends, n, sizes->texts, 0, VALUE_TEXT_BYTES_MAX))
            return BAD_TEXT;
        for (int64_t i = 0; i < n; i++) {
            span text = event_text_span(data, columns, i);
            if (text.end > text.start && !is_valid_text_value(data + text.start, text.end - text.start))
                return BAD_TEXT;
        }
    }
    return OK;
}

int64_t tm_validate_chunk(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns) {
    if (length < CHUNK_HEADER_BYTES || length > REQUEST_BYTES_MAX || base < 0 || base > size - length)
        return BAD_LENGTH;
    const uint8_t *header = data + base;
    if (get_u32(header) != CHUNK_MAGIC) return BAD_MAGIC;
    if (get_u32(header + 8) != length) return BAD_LENGTH;
    columns->events = get_u32(header + 12);
    columns->chunks = 1;
    columns->metrics = get_u16(header + 46);
    columns->property_sets = get_u32(header + 52);
    columns->chunk_table = base;
    if (columns->events < 1 || columns->events > REQUEST_EVENTS_MAX) return BAD_COUNT;
    if (columns->metrics < 1 || columns->metrics > CHUNK_METRICS_MAX) return BAD_COUNT;
    if (columns->property_sets > columns->events) return BAD_COUNT;
    table_sizes sizes = {
        get_u32(header + 48), get_u32(header + 56), get_u32(header + 60), get_u32(header + 64)};
    int64_t status = locate_sections(base + CHUNK_HEADER_BYTES, get_u32(header + 40), &sizes, columns);
    if (status != OK) return status;
    if (columns->end != base + length) return BAD_LENGTH;
    return check_sections(data, columns, &sizes);
}

static table_sizes payload_sizes(const uint8_t *header) {
    return (table_sizes){
        get_u32(header + 24), get_u32(header + 32), get_u32(header + 36), get_u32(header + 40)};
}

int64_t tm_locate_columns(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns) {
    if (length < PAYLOAD_HEADER_BYTES || length > APPEND_BYTES_MAX || base < 0 || base > size - length)
        return BAD_LENGTH;
    const uint8_t *header = data + base;
    if (get_u32(header) != PAYLOAD_MAGIC) return BAD_MAGIC;
    if (get_u32(header + 4) != length) return BAD_LENGTH;
    int64_t n = columns->events = get_u32(header + 8);
    int64_t chunks = columns->chunks = get_u32(header + 12);
    columns->metrics = get_u16(header + 20);
    columns->property_sets = get_u32(header + 28);
    columns->chunk_table = base + PAYLOAD_HEADER_BYTES;
    if (n < 1 || n > APPEND_EVENTS_MAX || columns->metrics < 1 || columns->property_sets > n)
        return BAD_COUNT;
    if (chunks < 1 || chunks > APPEND_CHUNKS_MAX || chunks > n) return BAD_COUNT;
    table_sizes sizes = payload_sizes(header);
    int64_t start = columns->chunk_table + chunks * CHUNK_ENTRY_BYTES;
    int64_t status = locate_sections(start, get_u32(header + 16), &sizes, columns);
    if (status != OK) return status;
    return columns->end == base + length ? OK : BAD_LENGTH;
}

int64_t tm_validate_payload(
    const uint8_t *data, int64_t size, int64_t base, int64_t length, tm_columns *columns) {
    int64_t status = tm_locate_columns(data, size, base, length, columns);
    if (status != OK) return status;
    int64_t total = 0;
    for (int64_t c = 0; c < columns->chunks; c++) {
        int64_t count = get_u32(data + columns->chunk_table + c * CHUNK_ENTRY_BYTES + 28);
        if (count < 1) return BAD_CHUNK_TABLE;
        total += count;
    }
    if (total != columns->events) return BAD_CHUNK_TABLE;
    table_sizes sizes = payload_sizes(data + base);
    return check_sections(data, columns, &sizes);
}
