/* Fuzzes log records with events, as queries and the archiver read them.
 *
 * A record's payload was validated before it was logged, and its checksum is correct. The bytes before the
 * payload are arbitrary. */
#include "chunks/record_batches.h"

#include "events.h"
#include "scans.h"

enum {
    BASE_OFFSET = 1000,
    CODES_A_METRIC = 3,
    JSON_GROWTH = 6,
    PROPERTY_GROWTH = 8 /* as in event_columns.py */
};

static const int64_t APPEND_NS = 1700000000000000000;

/* ---------------------------------------------------------------- the archive's columns */

/* Build a code table in which each metric code of a record refers to a metric. */
static tm_code_table code_table(const uint8_t *data, const tm_columns *columns) {
    int64_t count = columns->metrics, index_size = 2;
    while (index_size < 2 * count) index_size *= 2;
    tm_code *codes = allocate(count, sizeof *codes);
    tm_code_version *versions = allocate(count, sizeof *versions);
    int32_t *index = allocate(index_size, sizeof *index);
    memset(index, 0xFF, (size_t)index_size * sizeof *index);
    for (int64_t k = 0; k < count; k++) {
        span code = metric_code_span(data, columns, k);
        codes[k] = (tm_code){code.start, code.end, k, 1};
        versions[k] = (tm_code_version){0, k / CODES_A_METRIC};
    }
    tm_code_table table = {data, codes, versions, index, index_size};
    tm_index_codes(&table, count);
    return table;
}

/* Write property sets as JSON, and read them back: they must be the same. */
static uint64_t write_sets(const uint8_t *pool, const tm_interval *sets, int64_t count, int64_t metrics) {
    int64_t bytes = 0;
    tm_set_entry *entries = allocate(count, sizeof *entries);
    for (int64_t s = 0; s < count; s++) {
        entries[s] = (tm_set_entry){sets[s], s % metrics};
        bytes += sets[s].end - sets[s].start;
    }
    int64_t text_capacity = JSON_GROWTH * bytes + PROPERTY_GROWTH * count;
    uint8_t *texts = allocate(text_capacity, 1);
    int64_t *ends = allocate(count, sizeof *ends);
    const tm_declared_keys none = {.of_metric = allocate(metrics, sizeof(tm_interval))};
    tm_property_sets_to_json(
        pool, entries, count, &none, allocate(text_capacity, 1), allocate(count, sizeof *ends), texts, ends);
    int32_t *spans = allocate(count + 1, sizeof *spans);
    for (int64_t s = 0; s < count; s++) spans[s + 1] = (int32_t)ends[s];
    uint8_t *back = allocate(spans[count], 1);
    tm_interval *bounds = allocate(count + 1, sizeof *bounds);
    must(tm_property_sets_from_json(texts, spans, count, back, spans[count], bounds) == bytes);
    for (int64_t s = 0; s < count; s++) {
        int64_t length = sets[s].end - sets[s].start;
        must(bounds[s + 1].end - bounds[s + 1].start == length);
        must(equal_bytes(back + bounds[s + 1].start, pool + sets[s].start, length));
    }
    return join_bytes(0, texts, spans[count]);
}

/* Write the accepted events as the archiver does. */
static uint64_t archive(
    const uint8_t *data, int64_t size, const tm_record *record, const tm_columns *columns, int64_t accepted) {
    tm_code_table codes = code_table(data, columns);
    int64_t n = record->count;
    tm_decoding_state *state = allocate(1, sizeof *state);
    tm_decoding to = {
        .wide = allocate((WIDE_SET + 1) * n, sizeof(int64_t)),
        .narrow = allocate((NARROW_TEXT_KIND + 1) * n, 1),
        .capacity = n,
        .spans = allocate(n, sizeof(tm_text_spans)),
        .sets = allocate(n, sizeof(tm_interval)),
        .memo = allocate(n, sizeof(int64_t)),
        .metrics = allocate(columns->metrics, sizeof(int64_t)),
        .state = state,
    };
    memset(to.memo, 0xFF, (size_t)n * sizeof *to.memo);
    must(tm_decode_records(data, size, record, 1, &codes, &to) == DECODE_DONE);
    must(state->rows == accepted && state->run_rows == accepted);
    uint64_t digest = join_bytes(0, to.wide, (WIDE_SET + 1) * n * 8);
    digest = join_bytes(digest, to.narrow, (NARROW_TEXT_KIND + 1) * n);
    int64_t *ends = allocate(accepted, sizeof *ends);
    uint8_t *ids = allocate(state->id_bytes, 1), *texts = allocate(state->text_bytes, 1);
    digest = join_bytes(digest, ids, tm_write_ids(data, to.spans, accepted, ids, ends));
    digest = join_bytes(digest, texts, tm_write_texts(data, to.spans, accepted, texts, ends));
    int64_t set_bytes = 0;
    for (int64_t s = 0; s < state->sets; s++) set_bytes += to.sets[s].end - to.sets[s].start;
    uint8_t *pool = allocate(set_bytes, 1);
    tm_copy_property_sets(data, to.sets, state->sets, pool);
    return join(digest, write_sets(pool, to.sets, state->sets, columns->metrics));
}

/* ---------------------------------------------------------------- queries */

/* List the accepted events, in pages of a few. Return their number. */
static int64_t list(
    const uint8_t *data, int64_t size, const tm_record *record, int64_t metrics, uint64_t *digest) {
    enum { PAGE = 7 };
    const tm_event_filter choice = {
        .all_accounts = 1, .all_metrics = 1, .start = INT64_MIN, .end = INT64_MAX};
    uint8_t *match = allocate(metrics, 1);
    tm_hit *hits = allocate(PAGE, sizeof *hits);
    tm_event_parts *events = allocate(PAGE, sizeof *events);
    tm_scan_state *state = allocate(1, sizeof *state);
    int64_t listed = 0, status;
    do {
        state->hits = 0;
        status = tm_select_events(data, size, record, 1, &choice, NULL, 0, match, hits, PAGE, state);
        must(status == SCAN_DONE || status == SCAN_FULL);
        tm_describe_events(data, size, record, hits, state->hits, events);
        *digest = join_bytes(*digest, events, state->hits * (int64_t)sizeof *events);
        listed += state->hits;
    } while (status == SCAN_FULL);
    return listed;
}

static int64_t count_refused(
    const uint8_t *data, int64_t size, const tm_record *record, const tm_columns *columns) {
    const tm_event_filter choice = {
        .account = event_account(data, columns, 0), .start = INT64_MIN, .end = INT64_MAX};
    int64_t *counts = allocate(256, sizeof *counts), refused = 0;
    must(tm_count_unaccepted_events(
             data, size, record, 1, &choice, NULL, 0, allocate(columns->metrics, 1), counts) == -1);
    for (int verdict = 0; verdict < 256; verdict++) refused += counts[verdict];
    return refused;
}

static uint64_t run(const uint8_t *data, int64_t size) {
    if (size < BATCH_PREFIX_BYTES) return 0;
    const tm_record record = {BASE_OFFSET, get_u32(data + 4), APPEND_NS, 0, size};
    tm_columns columns, checked;
    int64_t verdicts = parse_record(data, size, &record, &columns);
    if (verdicts == RECORD_MALFORMED) return 1;
    int64_t payload = columns.chunk_table - PAYLOAD_HEADER_BYTES;
    if (tm_validate_payload(data, size, payload, size - payload, &checked) != OK) return 2;
    int64_t accepted = 0;
    for (int64_t i = 0; i < columns.events; i++) accepted += verdicts < 0 || data[verdicts + i] == ACCEPTED;
    uint64_t digest = 3;
    int64_t listed = list(data, size, &record, columns.metrics, &digest);
    must(listed <= accepted);
    must(scan_record(data, size, &record, columns.metrics, SCAN_VALUES, &digest) == listed);
    must(scan_record(data, size, &record, columns.metrics, SCAN_UNIQUES, &digest) == listed);
    digest = join(digest, (uint64_t)count_refused(data, size, &record, &columns));
    return join(digest, archive(data, size, &record, &columns, accepted));
}

/* Repair the payload's length and the record's event count, which most mutations break. */
static void repair(uint8_t *data, int64_t size) {
    if (size < BATCH_PREFIX_BYTES) return;
    int64_t verdicts = get_u32(data + 8);
    int64_t payload = BATCH_PREFIX_BYTES + verdicts + 8 * (int64_t)get_u32(data + 12);
    if (payload + PAYLOAD_HEADER_BYTES > size) return;
    put_u32(data + payload + 4, (uint32_t)(size - payload));
    put_u32(data + 4, get_u32(data + payload + 8));
}

const fuzz_target RECORDS = {"records", run, repair};
