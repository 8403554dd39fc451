/* Scans the columns of archived events. These scans fill the same rows as scans of the log, by the same
 * rules.
 *
 * Property sets and text values are first converted to their binary form in the log, so both kinds of scan
 * share all later steps. Malformed text is reported, and never read beyond its bounds. */
#include "chunks/columns.h"
#include "scans/scan_rows.h"

/* A property set stores a key's length in one byte, and a value's length in two. */
enum { KEY_BYTES = 255, VALUE_BYTES = 65535 };

static inline int64_t number_at(tm_int64_column column, int64_t i) {
    return column.values[i * column.step];
}

static inline int64_t byte_at(tm_int8_column column, int64_t i) {
    return column.values[i * column.step];
}

/* Return the account's first row at or after row `i`, or the number of rows if there is none. */
static int64_t next_account_row(const tm_archived_events *events, int64_t i, uint64_t account) {
    if (events->account.step == 1)
        return find_next_equal((const uint8_t *)events->account.values, i, events->count, account);
    return i < events->count && (uint64_t)events->account.values[0] == account ? i : events->count;
}

/* Return the group of a row's property set, or GROUP_FILTERED_OUT, GROUPS_FULL or VALUES_FULL. */
static int64_t scan_group_of_row(
    const tm_scan *scan, const tm_archived_events *events, int64_t i, int64_t offset, int64_t *memo) {
    int64_t set = events->set_of.values[i * events->set_of.step];
    /* Count the dimension value declarations at or before the offset, by binary search. */
    int64_t declared = 0, high = events->since_count;
    while (declared < high) {
        int64_t middle = (declared + high) >> 1;
        if (events->sinces[middle] <= offset)
            declared = middle + 1;
        else
            high = middle;
    }
    int64_t *group = &memo[set * (events->since_count + 1) + declared];
    if (*group != GROUP_UNKNOWN) return *group;
    span bounds = {events->set_bounds[set].start, events->set_bounds[set].end};
    int64_t found = resolve_scan_group(scan, events->sets, bounds, offset);
    if (found != GROUPS_FULL && found != VALUES_FULL) *group = found;
    return found;
}

static tm_key archived_unique_value(const tm_archived_events *events, int64_t i, uint64_t uid) {
    int64_t kind = byte_at(events->kind, i);
    if (kind == 0) return (tm_key){(uint64_t)number_at(events->number, i), 0};
    tm_interval text = events->text_bounds[i];
    if (kind == TAG_U64) return (tm_key){get_u64(events->texts + text.start + 1), 0};
    return blake2b_128(0, uid, events->texts + text.start, text.end - text.start);
}

/* Add an archived event to the scan's rows, if it matches the request. Return a SCAN_ status. */
static int64_t add_archived_event(
    const tm_scan *scan, const tm_archived_events *events, int64_t i, int64_t *memo, int64_t *interval) {
    const tm_scan_request *request = scan->request;
    int64_t account = number_at(events->account, i), offset = events->offsets[i], time = events->times[i];
    int64_t bucket = find_bucket(scan, (uint64_t)account, time, offset, interval);
    if (bucket < 0 || is_excluded_by_correction(scan, offset)) return SCAN_DONE;
    int64_t group = scan->dimension_count > 0 ? scan_group_of_row(scan, events, i, offset, memo) : 0;
    if (group == GROUPS_FULL) return SCAN_NEEDS_GROUPS;
    if (group == VALUES_FULL) return SCAN_NEEDS_VALUES;
    if (group == GROUP_FILTERED_OUT) return SCAN_DONE;
    if (is_unique_table_full(scan)) return SCAN_NEEDS_UNIQUES;
    tm_scan_row *row = find_scan_row(scan, bucket, request->keep_accounts ? account : 0, group);
    if (!row) return SCAN_NEEDS_ROWS;
    time = time_for_scan_row(scan, time, offset, number_at(events->append_ns, i));
    if (request->aggregation != SCAN_UNIQUES) {
        add_to_scan_row(scan, row, number_at(events->number, i), time, offset);
    } else {
        tm_key value = archived_unique_value(events, i, (uint64_t)request->uid);
        add_or_remove_set_value(scan, row, value, time, offset, byte_at(events->operation, i));
    }
    return SCAN_DONE;
}

int64_t tm_scan_archived(
    const tm_scan *scan, const tm_archived_events *events, int64_t first, int64_t last, int64_t *memo) {
    const tm_scan_request *request = scan->request;
    int64_t interval = 0;
    for (int64_t i = scan->state->event; i < events->count; i++) {
        if (!request->all_accounts) i = next_account_row(events, i, request->account);
        if (i >= events->count) break;
        if (number_at(events->uid, i) != request->uid) continue;
        if (events->offsets[i] < first || events->offsets[i] >= last) continue;
        int64_t status = add_archived_event(scan, events, i, memo, &interval);
        if (status == SCAN_DONE) continue;
        scan->state->event = i;
        return status;
    }
    scan->state->event = 0;
    return SCAN_DONE;
}

int64_t tm_select_archived(
    const tm_archived_events *events, const tm_event_filter *choice, int64_t last, tm_hit *found) {
    int64_t count = 0;
    for (int64_t i = 0; i < events->count; i++) {
        if (!choice->all_accounts) i = next_account_row(events, i, choice->account);
        if (i >= events->count) break;
        int64_t offset = events->offsets[i], time = events->times[i];
        if (offset < choice->first_offset || offset >= last || time < choice->start || time >= choice->end)
            continue;
        if (!choice->all_metrics && number_at(events->uid, i) != choice->uid) continue;
        found[count++] = (tm_hit){offset, i};
    }
    return count;
}

/* ---------------------------------------------------------------- converting text to the log's form */

/* The cursors of a conversion: it reads `data[at:end]`, and writes `out[to:capacity]`. */
typedef struct {
    const uint8_t *data;
    int64_t at;
    int64_t end;
    uint8_t *out;
    int64_t to;
    int64_t capacity;
} text_converter;

/* Decode the four lower-case hex digits of a JSON escape. Return -1 unless they are a control character. */
static int64_t parse_control_escape(const uint8_t *text) {
    int64_t character = 0;
    for (int k = 0; k < 4; k++) {
        uint8_t c = text[k];
        if (!((c >= '0' && c <= '9') || (c >= 'a' && c <= 'f'))) return -1;
        character = 16 * character + (c <= '9' ? c - '0' : c - 'a' + 10);
    }
    return character < 32 ? character : -1;
}

/* Consume the next character if it is the expected one. Return whether it was. */
static bool consume_character(text_converter *text, uint8_t character) {
    if (text->at >= text->end || text->data[text->at] != character) return false;
    text->at++;
    return true;
}

/* Copy a JSON string, unescaped and without its quotes. Return false if it is malformed or doesn't fit. */
static bool copy_json_string(text_converter *text) {
    if (!consume_character(text, '"')) return false;
    while (text->at < text->end) {
        int64_t c = text->data[text->at++];
        if (c == '"') return true;
        if (c == '\\') {
            if (text->at >= text->end) return false;
            c = text->data[text->at++];
            if (c == 'u') {
                if (text->at + 4 > text->end) return false;
                c = parse_control_escape(text->data + text->at);
                text->at += 4;
                if (c < 0) return false;
            } else if (c != '"' && c != '\\') {
                return false;
            }
        }
        if (text->to >= text->capacity) return false;
        text->out[text->to++] = (uint8_t)c;
    }
    return false;
}

/* Convert a JSON object to a binary property set. Return false if it is malformed or doesn't fit. */
static bool json_to_property_set(text_converter *text) {
    uint8_t opening = '{';
    while (consume_character(text, opening)) {
        int64_t key = ++text->to; /* skips the byte for the key's length */
        if (!copy_json_string(text) || text->to - key > KEY_BYTES) return false;
        if (!consume_character(text, ':')) return false;
        int64_t key_end = text->to, value = text->to += 2;
        if (!copy_json_string(text) || text->to - value > VALUE_BYTES || text->to > text->capacity)
            return false;
        text->out[key - 1] = (uint8_t)(key_end - key);
        put_u16(text->out + key_end, (uint16_t)(text->to - value));
        opening = ',';
    }
    return opening == ',' && text->at == text->end - 1 && text->data[text->at] == '}';
}

int64_t tm_property_sets_from_json(const uint8_t *data, const int32_t *ends, int64_t count, uint8_t *out,
    int64_t capacity, tm_interval *bounds) {
    text_converter text = {.data = data, .out = out, .capacity = capacity};
    bounds[0] = (tm_interval){0, 0};
    for (int64_t k = 0; k < count; k++) {
        text.at = ends[k];
        text.end = ends[k + 1];
        bounds[k + 1].start = text.to;
        /* The empty string is the dictionary entry of rows without properties. */
        if (text.at < text.end && !json_to_property_set(&text)) return -1;
        bounds[k + 1].end = text.to;
    }
    return text.to;
}

int64_t tm_encode_text_values(const int8_t *kinds, const uint8_t *data, const int32_t *ends, int64_t count,
    uint8_t *out, tm_interval *bounds) {
    int64_t to = 0;
    for (int64_t i = 0; i < count; i++) {
        const uint8_t *text = data + ends[i];
        int64_t length = ends[i + 1] - ends[i];
        bounds[i].start = to;
        if (kinds[i] != 0) out[to++] = (uint8_t)kinds[i];
        if (kinds[i] == TAG_TEXT) {
            copy_bytes(out + to, text, length);
            to += length;
        } else if (kinds[i] == TAG_U64) {
            uint64_t number = 0;
            if (length < 1 || length > 20) return -1;
            for (int64_t k = 0; k < length; k++) {
                if (text[k] < '0' || text[k] > '9') return -1;
                number = number * 10 + (uint64_t)(text[k] - '0');
            }
            put_u64(out + to, number);
            to += 8;
        }
        bounds[i].end = to;
    }
    return to;
}
