/* Scans the raw events of many log records at once.
 *
 * One call covers a run of records in one buffer, so Python's overhead is paid for each run, not for each
 * event. A scan reads a record's header, metric table and account column. It reads verdicts, times,
 * properties and values only for the events that match so far. Each property set is resolved once for each
 * record. */
#include "chunks/record_batches.h"
#include "metrics/calendar.h"
#include "scans/scan_rows.h"

/* `match_metrics` flags the entries of a metric table that equal `code`, and says if none, some or all do. An
 * empty code matches every metric. A table may contain a code twice. */
typedef enum { MATCHES_NONE, MATCHES_SOME, MATCHES_ALL } metric_matches;

static metric_matches match_metrics(const uint8_t *data, const tm_columns *columns, const uint8_t *code,
    int64_t code_length, uint8_t *match) {
    int64_t entries = columns->encoding[COLUMN_METRIC] == ABSENT ? 1 : columns->metrics, found = 0;
    for (int64_t k = 0; k < entries; k++) {
        span entry = metric_code_span(data, columns, k);
        match[k] = code_length == 0 || (entry.end - entry.start == code_length &&
                                           equal_bytes(data + entry.start, code, code_length));
        found += match[k];
    }
    return found == 0 ? MATCHES_NONE : found == entries ? MATCHES_ALL : MATCHES_SOME;
}

/* Return the account's first event at or after event `i`, or the number of events if there is none. */
static int64_t next_account_event(
    const uint8_t *data, const tm_columns *columns, int64_t i, uint64_t account) {
    const uint8_t *accounts = data + columns->at[COLUMN_ACCOUNT];
    if (columns->encoding[COLUMN_ACCOUNT] == PLAIN)
        return find_next_equal(accounts, i, columns->events, account);
    return i < columns->events && get_u64(accounts) == account ? i : columns->events;
}

static inline uint8_t verdict_at(const uint8_t *data, int64_t verdicts, int64_t i) {
    return verdicts < 0 ? ACCEPTED : data[verdicts + i];
}

/* Whether a scan counts an event: it is accepted, and its metric is flagged in `match`. */
static inline bool is_event_counted(const uint8_t *data, const tm_columns *columns, int64_t verdicts,
    metric_matches found, const uint8_t *match, int64_t i) {
    if (found == MATCHES_SOME && !match[event_metric_index(data, columns, i)]) return false;
    return verdict_at(data, verdicts, i) == ACCEPTED;
}

/* ---------------------------------------------------------------- totals */

/* Add a record's `i`-th event to the scan's rows, and return a SCAN_ status. `memo` caches the group of each
 * property set. */
static int64_t add_event_to_scan(const tm_scan *scan, const uint8_t *data, const tm_columns *columns,
    const tm_record *record, int64_t i, int64_t *memo, int64_t *interval) {
    int64_t time = event_time(data, columns, i, record->append_ns);
    int64_t offset = record->base_offset + i;
    uint64_t account = event_account(data, columns, i);
    int64_t bucket = find_bucket(scan, account, time, offset, interval);
    if (bucket < 0 || is_excluded_by_correction(scan, offset)) return SCAN_DONE;
    int64_t group = 0;
    if (scan->dimension_count > 0) {
        int64_t properties = event_set_number(data, columns, i);
        group = memo[properties];
        if (group == GROUP_UNKNOWN) {
            group = resolve_scan_group(
                scan, data, property_set_span(data, columns, properties), record->base_offset);
            if (group == GROUPS_FULL) return SCAN_NEEDS_GROUPS;
            if (group == VALUES_FULL) return SCAN_NEEDS_VALUES;
            memo[properties] = group;
        }
        if (group == GROUP_FILTERED_OUT) return SCAN_DONE;
    }
    if (is_unique_table_full(scan)) return SCAN_NEEDS_UNIQUES;
    int64_t owner = scan->request->keep_accounts ? (int64_t)account : 0;
    tm_scan_row *row = find_scan_row(scan, bucket, owner, group);
    if (!row) return SCAN_NEEDS_ROWS;
    time = time_for_scan_row(scan, time, record->base_offset, record->append_ns);
    if (scan->request->aggregation != SCAN_UNIQUES) {
        add_to_scan_row(scan, row, event_value(data, columns, i), time, offset);
    } else {
        tm_key value = unique_value(data, columns, i, (uint64_t)scan->request->uid);
        add_or_remove_set_value(scan, row, value, time, offset, event_operation(data, columns, i));
    }
    return SCAN_DONE;
}

int64_t tm_scan_totals(const tm_scan *scan, const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const uint8_t *code, int64_t code_length, uint8_t *match, int64_t *memo) {
    tm_scan_state *state = scan->state;
    int64_t interval = 0;
    for (int64_t r = state->record; r < record_count; r++) {
        int64_t i = state->event;
        state->record = r;
        state->event = 0;
        tm_columns columns;
        int64_t verdicts = parse_record(data, size, &records[r], &columns);
        if (verdicts == RECORD_MALFORMED) return SCAN_MALFORMED;
        metric_matches found = match_metrics(data, &columns, code, code_length, match);
        if (found == MATCHES_NONE) continue;
        for (int64_t k = 0; scan->dimension_count > 0 && k <= columns.property_sets; k++)
            memo[k] = GROUP_UNKNOWN;
        for (; i < columns.events; i++) {
            if (!scan->request->all_accounts)
                i = next_account_event(data, &columns, i, scan->request->account);
            if (i >= columns.events) break;
            if (!is_event_counted(data, &columns, verdicts, found, match, i)) continue;
            int64_t status = add_event_to_scan(scan, data, &columns, &records[r], i, memo, &interval);
            if (status == SCAN_DONE) continue;
            state->event = i;
            return status;
        }
    }
    state->record = record_count;
    state->event = 0;
    return SCAN_DONE;
}

/* ---------------------------------------------------------------- single events */

int64_t tm_select_events(const uint8_t *data, int64_t size, const tm_record *records, int64_t record_count,
    const tm_event_filter *choice, const uint8_t *code, int64_t code_length, uint8_t *match, tm_hit *hits,
    int64_t capacity, tm_scan_state *state) {
    for (int64_t r = state->record; r < record_count; r++) {
        int64_t i = max_i64(state->event, choice->first_offset - records[r].base_offset);
        state->record = r;
        state->event = 0;
        tm_columns columns;
        int64_t verdicts = parse_record(data, size, &records[r], &columns);
        if (verdicts == RECORD_MALFORMED) return SCAN_MALFORMED;
        metric_matches found = match_metrics(data, &columns, code, code_length, match);
        if (found == MATCHES_NONE) continue;
        for (; i < columns.events; i++) {
            if (!choice->all_accounts) i = next_account_event(data, &columns, i, choice->account);
            if (i >= columns.events) break;
            if (!is_event_counted(
                    data, &columns, choice->with_refused ? ALL_ACCEPTED : verdicts, found, match, i))
                continue;
            if (choice->only_refused && verdict_at(data, verdicts, i) == ACCEPTED) continue;
            int64_t time = event_time(data, &columns, i, records[r].append_ns);
            if (time < choice->start || time >= choice->end) continue;
            if (state->hits == capacity) {
                state->event = i;
                return SCAN_FULL;
            }
            hits[state->hits++] = (tm_hit){r, i};
        }
    }
    state->record = record_count;
    state->event = 0;
    return SCAN_DONE;
}

void tm_describe_events(const uint8_t *data, int64_t size, const tm_record *records, const tm_hit *hits,
    int64_t count, tm_event_parts *events) {
    tm_columns columns = {0};
    int64_t opened = -1; /* the record is valid: the scan that found the hit has parsed it */
    int64_t verdicts = ALL_ACCEPTED;
    for (int64_t h = 0; h < count; h++) {
        const tm_record *record = &records[hits[h].record];
        int64_t i = hits[h].event;
        if (hits[h].record != opened) verdicts = parse_record(data, size, record, &columns);
        opened = hits[h].record;
        span code = metric_code_span(data, &columns, event_metric_index(data, &columns, i));
        span set = property_set_span(data, &columns, event_set_number(data, &columns, i));
        span id = event_id_span(data, &columns, i), text = event_text_span(data, &columns, i);
        events[h] = (tm_event_parts){
            .offset = record->base_offset + i,
            .append_ns = record->append_ns,
            .account = event_account(data, &columns, i),
            .value = event_value(data, &columns, i),
            .time = event_time(data, &columns, i, record->append_ns),
            .operation = event_operation(data, &columns, i),
            .code = {code.start, code.end},
            .properties = {set.start, set.end},
            .id = {id.start, id.end},
            .text = {text.start, text.end},
            .verdict = verdict_at(data, verdicts, i),
        };
    }
}

int64_t tm_number_property_values(const uint8_t *data, const tm_interval *sets, int64_t count,
    const uint8_t *key, int64_t key_length, int32_t *index, int64_t index_size, tm_interval *values,
    int64_t *found) {
    /* Results are cached, because most events have the same property set as an earlier event. */
    enum { REMEMBERED = 256 };
    int64_t earlier[REMEMBERED] = {0}, value_count = 0;
    for (int64_t i = 0; i < count; i++) {
        int64_t *known = &earlier[mix64((uint64_t)sets[i].start) % REMEMBERED];
        if (*known < i && sets[*known].start == sets[i].start && sets[*known].end == sets[i].end) {
            found[i] = found[*known];
            continue;
        }
        *known = i;
        found[i] = 0;
        for (int64_t at = sets[i].start; at < sets[i].end && !found[i];) {
            property one = property_at(data, at);
            at = one.value.end;
            if (one.key.end - one.key.start != key_length ||
                !equal_bytes(data + one.key.start, key, key_length))
                continue;
            int64_t length = one.value.end - one.value.start;
            for (uint64_t hash = hash_bytes(data + one.value.start, length, 0); !found[i]; hash++) {
                int32_t *entry = &index[hash & (uint64_t)(index_size - 1)];
                if (!*entry) {
                    values[value_count++] = (tm_interval){one.value.start, one.value.end};
                    *entry = (int32_t)value_count;
                }
                tm_interval value = values[*entry - 1];
                if (value.end - value.start == length &&
                    equal_bytes(data + value.start, data + one.value.start, length))
                    found[i] = *entry;
            }
        }
    }
    return value_count;
}

int64_t tm_count_unaccepted_events(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_filter *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, int64_t *counts) {
    for (int64_t r = 0; r < record_count; r++) {
        tm_columns columns;
        int64_t verdicts = parse_record(data, size, &records[r], &columns);
        if (verdicts == RECORD_MALFORMED) return r;
        if (verdicts == ALL_ACCEPTED) continue;
        if (match_metrics(data, &columns, code, code_length, match) == MATCHES_NONE) continue;
        for (int64_t i = 0; (i = next_account_event(data, &columns, i, choice->account)) < columns.events;
            i++) {
            uint8_t verdict = data[verdicts + i];
            int64_t time = event_time(data, &columns, i, records[r].append_ns);
            if (verdict == ACCEPTED || !match[event_metric_index(data, &columns, i)]) continue;
            if (choice->start <= time && time < choice->end) counts[verdict]++;
        }
    }
    return -1;
}

/* ---------------------------------------------------------------- planning buckets */

static void plan_bucket(const tm_schemas *schemas, int64_t metric, tm_interval bucket, tm_interval events,
    bool use_period, bool use_days, tm_bucket_plan *plan) {
    int64_t first = max_i64(bucket.start, events.start), last = min_i64(bucket.end, events.end);
    if (first >= last) return;
    if (use_period) {
        tm_interval period = metric_period_at(schemas, metric, first);
        bool begins = bucket.start <= period.start || bucket.start <= events.start;
        bool ends = bucket.end >= period.end || bucket.end >= events.end;
        if (begins && ends && last <= period.end) {
            plan->is_period = 1;
            plan->period_start = period.start;
            return;
        }
    }
    if (use_days) {
        tm_interval first_day = metric_day_at(schemas, metric, first),
                    last_day = metric_day_at(schemas, metric, last - 1);
        bool cuts_first = bucket.start > first_day.start && bucket.start > events.start;
        bool cuts_last = bucket.end < last_day.end && bucket.end < events.end;
        tm_interval days = {
            cuts_first ? first_day.end : first_day.start, cuts_last ? last_day.start : last_day.end};
        if (days.start < days.end) {
            plan->days = days;
            if (days.start > first_day.start) plan->head = (tm_interval){first, days.start};
            if (days.end == last_day.start) plan->tail = (tm_interval){last_day.start, last};
            return;
        }
    }
    plan->head = (tm_interval){first, last}; /* no whole day lies within the bucket */
}

void tm_plan_buckets(const tm_schemas *schemas, int64_t metric, const int64_t *starts, const int64_t *ends,
    int64_t count, int64_t low, int64_t high, bool use_period, bool use_days, tm_bucket_plan *plans) {
    for (int64_t i = 0; i < count; i++)
        plan_bucket(schemas, metric, (tm_interval){starts[i], ends[i]}, (tm_interval){low, high}, use_period,
            use_days, &plans[i]);
}
