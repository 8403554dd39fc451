/* Splits chunks by partition, and builds one payload for each partition.
 *
 * There are three passes. The first finds each event's partition, the second computes the size of each
 * payload, and the third writes all payloads into one buffer. A malformed chunk is skipped entirely. The
 * output is deterministic: it depends only on the chunks and the number of partitions. */
#include <stdlib.h>

#include "chunks/columns.h"

/* The sizes and the layout of one partition's payload, and the progress of writing it. */
typedef struct {
    int64_t events;
    int64_t chunks;
    int64_t metrics; /* number of distinct metric codes */
    int64_t metric_bytes;
    int64_t sets; /* number of distinct property sets */
    int64_t set_bytes;
    int64_t id_bytes;
    int64_t text_bytes;
    int64_t start; /* this and the following positions count from the start of the output buffer */
    int64_t end;
    /* During the second pass, ABSENT: no value seen yet; CONSTANT: one distinct value; PLAIN: several. */
    int64_t encoding[COLUMNS];
    int64_t constant[COLUMNS];
    int64_t at[COLUMNS]; /* position of each column; for ids and texts, of their end offsets */
    int64_t ids_at;
    int64_t texts_at;
    int64_t metric_ends;
    int64_t set_ends;
    int64_t written; /* events written so far */
    int64_t written_chunks;
    int64_t written_ids; /* bytes written so far, as in the next field */
    int64_t written_texts;
    int64_t next; /* write position in the current column; -1 if the payload doesn't have that column */
    int64_t first_entry;
} payload_plan;

/* Interns the metric codes, or the property sets, of all chunks: equal byte strings get the same number. */
typedef struct {
    int32_t *slots; /* open-addressing hash table of numbers, at most half full; -1: empty */
    int64_t mask;
    span *spans;      /* by number: the bytes of the string */
    int32_t *numbers; /* the number of each table entry of each chunk, in the order of the chunks */
    int64_t known;
    /* [partition][number]: the index in the partition's own table, plus one; 0 if it isn't there */
    int32_t *local_indexes;
    int32_t *order; /* [partition][index in its table]: the number */
} intern_table;

typedef struct {
    const uint8_t *data;
    int64_t chunks;
    int64_t partitions;
    tm_columns *columns; /* this and the next six arrays are indexed by chunk */
    int64_t *status;
    int64_t *firsts;            /* index of the chunk's first event among the events of all chunks */
    int64_t *counts;            /* [chunk][partition]: number of events */
    int64_t *sole_partitions;   /* the partition that gets all of the chunk's events; -1 if several do */
    int64_t *metrics;           /* index of the chunk's first metric code in `metric_table.numbers` */
    int64_t *sets;              /* index of the chunk's first property set in `set_table.numbers` */
    uint16_t *event_partitions; /* the partition of each event */
    payload_plan *plans;
    intern_table metric_table;
    intern_table set_table;
    bool has_sets;
} split_state;

/* ---------------------------------------------------------------- assigning partitions */

int64_t tm_partition_of(uint64_t account, int64_t partition_count) {
    return (int64_t)(mix64(account) % (uint64_t)partition_count);
}

static int64_t assign_partitions(const split_state *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    int64_t *counts = s->counts + c * s->partitions;
    int64_t n = columns->events;
    uint64_t partitions = (uint64_t)s->partitions;
    const uint8_t *accounts = s->data + columns->at[COLUMN_ACCOUNT];
    if (columns->encoding[COLUMN_ACCOUNT] == CONSTANT) {
        int64_t p = tm_partition_of(get_u64(accounts), s->partitions);
        for (int64_t i = 0; i < n; i++) event_partitions[i] = (uint16_t)p;
        counts[p] = n;
        return p;
    }
    bool is_power = (partitions & (partitions - 1)) == 0;
    for (int64_t i = 0; i < n; i++) {
        uint64_t hash = mix64(get_u64(accounts + 8 * i));
        uint64_t p = is_power ? hash & (partitions - 1) : hash % partitions;
        event_partitions[i] = (uint16_t)p;
        counts[p]++;
    }
    return counts[event_partitions[n - 1]] == n ? event_partitions[n - 1] : -1;
}

/* ---------------------------------------------------------------- interning table entries */

static bool init_intern_table(intern_table *table, int64_t entries) {
    int64_t size = 2;
    while (size < 2 * entries) size *= 2;
    table->mask = size - 1;
    table->slots = malloc((size_t)size * sizeof *table->slots);
    table->spans = calloc((size_t)(entries + 1), sizeof *table->spans);
    table->numbers = malloc((size_t)(entries + 1) * sizeof *table->numbers);
    if (!table->slots || !table->spans || !table->numbers) return false;
    memset(table->slots, 0xFF, (size_t)size * sizeof *table->slots);
    return true;
}

static bool allocate_local_tables(intern_table *table, int64_t partitions) {
    size_t local_indexes = (size_t)(partitions * table->known + 1);
    table->local_indexes = calloc(local_indexes, sizeof *table->local_indexes);
    table->order = malloc(local_indexes * sizeof *table->order);
    return table->local_indexes && table->order;
}

static void free_intern_table(intern_table *table) {
    free(table->slots);
    free(table->spans);
    free(table->numbers);
    free(table->local_indexes);
    free(table->order);
}

static void intern_entries(intern_table *table, const uint8_t *data, int64_t ends, int64_t content,
    int64_t count, int64_t base, uint64_t seed) {
    for (int64_t k = 0; k < count; k++) {
        span entry = table_entry_span(data, ends, content, k);
        int64_t length = entry.end - entry.start;
        int64_t slot = (int64_t)(hash_bytes(data + entry.start, length, seed) & (uint64_t)table->mask);
        for (;; slot = (slot + 1) & table->mask) {
            int32_t number = table->slots[slot];
            if (number < 0) {
                table->slots[slot] = (int32_t)table->known;
                table->spans[table->known] = entry;
                table->numbers[base + k] = (int32_t)table->known++;
                break;
            }
            span known = table->spans[number];
            if (known.end - known.start == length &&
                equal_bytes(data + known.start, data + entry.start, length)) {
                table->numbers[base + k] = number;
                break;
            }
        }
    }
}

/* Return the index, plus one, of an interned string in a partition's own table. The first use appends it to
 * that table. */
static inline int64_t add_to_partition_table(
    intern_table *table, int64_t partition, int64_t number, int64_t *count, int64_t *bytes) {
    int32_t *local_index = &table->local_indexes[partition * table->known + number];
    if (*local_index == 0) {
        table->order[partition * table->known + *count] = (int32_t)number;
        *bytes += table->spans[number].end - table->spans[number].start;
        *local_index = (int32_t)++*count;
    }
    return *local_index;
}

/* ---------------------------------------------------------------- computing sizes */

static inline void update_encoding(payload_plan *plan, int column, int64_t value) {
    if (plan->encoding[column] == ABSENT) {
        plan->encoding[column] = CONSTANT;
        plan->constant[column] = value;
    } else if (plan->encoding[column] == CONSTANT && plan->constant[column] != value) {
        plan->encoding[column] = PLAIN;
    }
}

static inline int64_t column_value(
    const uint8_t *data, const tm_columns *columns, int column, int64_t event) {
    switch (column) {
        case COLUMN_ACCOUNT: return (int64_t)event_account(data, columns, event);
        case COLUMN_VALUE: return event_value(data, columns, event);
        case COLUMN_TIME: return event_time_as_sent(data, columns, event);
        default: return event_operation(data, columns, event);
    }
}

/* Track whether each partition's values, times or operations are all equal, allowing a CONSTANT column. */
static void detect_constant_column(split_state *s, int64_t c, int column) {
    const tm_columns *columns = &s->columns[c];
    const int64_t *counts = s->counts + c * s->partitions;
    if (columns->encoding[column] != PLAIN) {
        int64_t value = column_value(s->data, columns, column, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            if (counts[p] > 0) update_encoding(&s->plans[p], column, value);
        return;
    }
    int64_t undecided = 0;
    for (int64_t p = 0; p < s->partitions; p++)
        undecided += counts[p] > 0 && s->plans[p].encoding[column] != PLAIN;
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    for (int64_t i = 0; i < columns->events && undecided > 0; i++) {
        payload_plan *plan = &s->plans[event_partitions[i]];
        if (plan->encoding[column] == PLAIN) continue;
        update_encoding(plan, column, column_value(s->data, columns, column, i));
        undecided -= plan->encoding[column] == PLAIN;
    }
}

static void count_metrics(split_state *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const int32_t *numbers = s->metric_table.numbers + s->metrics[c];
    if (columns->encoding[COLUMN_METRIC] != PLAIN) {
        for (int64_t p = 0; p < s->partitions; p++) {
            payload_plan *plan = &s->plans[p];
            if (s->counts[c * s->partitions + p] > 0)
                add_to_partition_table(&s->metric_table, p, numbers[0], &plan->metrics, &plan->metric_bytes);
        }
        return;
    }
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[event_partitions[i]];
        int32_t number = numbers[event_metric_index(s->data, columns, i)];
        add_to_partition_table(
            &s->metric_table, event_partitions[i], number, &plan->metrics, &plan->metric_bytes);
    }
}

static inline void count_property_set(
    split_state *s, int64_t partition, int64_t properties, const int32_t *numbers) {
    payload_plan *plan = &s->plans[partition];
    int64_t local_index = 0;
    if (properties > 0)
        local_index = add_to_partition_table(
            &s->set_table, partition, numbers[properties - 1], &plan->sets, &plan->set_bytes);
    update_encoding(plan, COLUMN_PROPERTIES, local_index);
}

static void count_property_sets(split_state *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const int32_t *numbers = s->set_table.numbers + s->sets[c];
    if (columns->encoding[COLUMN_PROPERTIES] != PLAIN) {
        int64_t properties = event_set_number(s->data, columns, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            if (s->counts[c * s->partitions + p] > 0) count_property_set(s, p, properties, numbers);
        return;
    }
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++)
        count_property_set(s, event_partitions[i], event_set_number(s->data, columns, i), numbers);
}

static void count_text_bytes(split_state *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    bool has_ids = columns->encoding[COLUMN_ID] == PLAIN, has_texts = columns->encoding[COLUMN_TEXT] == PLAIN;
    for (int64_t i = 0; (has_ids || has_texts) && i < columns->events; i++) {
        payload_plan *plan = &s->plans[event_partitions[i]];
        span id = event_id_span(s->data, columns, i), text = event_text_span(s->data, columns, i);
        plan->id_bytes += id.end - id.start;
        plan->text_bytes += text.end - text.start;
    }
}

/* Choose a payload's column encodings and compute its positions. Return the position of its end. */
static int64_t lay_out_payload(payload_plan *plan, int64_t position) {
    plan->start = plan->end = position;
    if (plan->events == 0) return position;
    plan->encoding[COLUMN_ACCOUNT] = PLAIN;
    plan->encoding[COLUMN_METRIC] = plan->metrics > 1 ? PLAIN : ABSENT;
    static const int64_t neutral[COLUMN_ID] = {0, 0, 1, TIME_ABSENT, 0, 0};
    for (int column = COLUMN_VALUE; column < COLUMN_ID; column++)
        if (plan->encoding[column] == CONSTANT && plan->constant[column] == neutral[column])
            plan->encoding[column] = ABSENT;
    plan->encoding[COLUMN_ID] = plan->id_bytes > 0 ? PLAIN : ABSENT;
    plan->encoding[COLUMN_TEXT] = plan->text_bytes > 0 ? PLAIN : ABSENT;
    position += PAYLOAD_HEADER_BYTES + CHUNK_ENTRY_BYTES * plan->chunks;
    plan->metric_ends = position;
    plan->set_ends = position += 4 * plan->metrics + plan->metric_bytes;
    position += 4 * plan->sets + plan->set_bytes;
    for (int column = 0; column < COLUMNS; column++) {
        plan->at[column] = position;
        if (plan->encoding[column] == CONSTANT) position += COLUMN_WIDTH[column];
        if (plan->encoding[column] == PLAIN) position += COLUMN_WIDTH[column] * plan->events;
        if (column == COLUMN_ID) {
            plan->ids_at = position;
            position += plan->id_bytes;
        } else if (column == COLUMN_TEXT) {
            plan->texts_at = position;
            position += plan->text_bytes;
        }
    }
    return plan->end = position;
}

/* ---------------------------------------------------------------- writing */

static void write_string_table(
    const split_state *s, const intern_table *table, int64_t p, int64_t count, uint8_t *out) {
    uint8_t *content = out + 4 * count;
    int64_t end = 0;
    for (int64_t k = 0; k < count; k++) {
        span entry = table->spans[table->order[p * table->known + k]];
        copy_bytes(content + end, s->data + entry.start, entry.end - entry.start);
        end += entry.end - entry.start;
        put_u32(out + 4 * k, (uint32_t)end);
    }
}

/* Write a payload's header, its metric and property tables, and its CONSTANT columns. */
static void write_payload_header(const split_state *s, int64_t p, uint8_t *out) {
    const payload_plan *plan = &s->plans[p];
    uint8_t *header = out + plan->start;
    uint32_t encodings = 0;
    for (int column = 0; column < COLUMNS; column++)
        encodings |= (uint32_t)plan->encoding[column] << (4 * column);
    put_u32(header, PAYLOAD_MAGIC);
    put_u32(header + 4, (uint32_t)(plan->end - plan->start));
    put_u32(header + 8, (uint32_t)plan->events);
    put_u32(header + 12, (uint32_t)plan->chunks);
    put_u32(header + 16, encodings);
    put_u16(header + 20, (uint16_t)plan->metrics);
    put_u16(header + 22, 0);
    put_u32(header + 24, (uint32_t)plan->metric_bytes);
    put_u32(header + 28, (uint32_t)plan->sets);
    put_u32(header + 32, (uint32_t)plan->set_bytes);
    put_u32(header + 36, (uint32_t)plan->id_bytes);
    put_u32(header + 40, (uint32_t)plan->text_bytes);
    put_u32(header + 44, 0);
    write_string_table(s, &s->metric_table, p, plan->metrics, out + plan->metric_ends);
    write_string_table(s, &s->set_table, p, plan->sets, out + plan->set_ends);
    for (int column = COLUMN_VALUE; column < COLUMN_ID; column++)
        if (plan->encoding[column] == CONSTANT) /* little-endian: the low bytes come first */
            memcpy(out + plan->at[column], &plan->constant[column], (size_t)COLUMN_WIDTH[column]);
}

/* Add a chunk to the chunk table of each payload that contains some of its events. Record the chunk's number
 * and its event count in `summary`. */
static void write_chunk_entries(
    split_state *s, int64_t c, const int64_t *bounds, uint8_t *out, int64_t *summary, int64_t entries) {
    const uint8_t *chunk = s->data + bounds[c];
    for (int64_t p = 0; p < s->partitions; p++) {
        int64_t count = s->counts[c * s->partitions + p];
        if (count == 0) continue;
        payload_plan *plan = &s->plans[p];
        uint8_t *entry = out + plan->start + PAYLOAD_HEADER_BYTES + CHUNK_ENTRY_BYTES * plan->written_chunks;
        memcpy(entry, chunk + 16, 24); /* producer id, sequence number, time of the first send */
        put_u32(entry + 24, get_u32(chunk + 4));
        put_u32(entry + 28, (uint32_t)count);
        put_u32(entry + 32, get_u16(chunk + 44));
        put_u32(entry + 36, 0);
        summary[plan->first_entry + plan->written_chunks] = c;
        summary[entries + plan->first_entry + plan->written_chunks] = count;
        plan->written_chunks++;
    }
}

/* Set each payload's write position for a column. Return whether any payload has the column. */
static bool begin_column(split_state *s, int column) {
    bool is_wanted = false;
    for (int64_t p = 0; p < s->partitions; p++) {
        payload_plan *plan = &s->plans[p];
        bool has_column = plan->events > 0 && plan->encoding[column] == PLAIN;
        plan->next = has_column ? plan->at[column] + COLUMN_WIDTH[column] * plan->written : -1;
        is_wanted = is_wanted || has_column;
    }
    return is_wanted;
}

/* Write one 64-bit column of a chunk to the payloads: accounts, values or times. */
static void write_64_bit_column(split_state *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint8_t *source = s->data + columns->at[column];
    if (!begin_column(s, column)) return;
    if (columns->encoding[column] != PLAIN) {
        uint64_t word = (uint64_t)column_value(s->data, columns, column, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            for (int64_t i = 0; s->plans[p].next >= 0 && i < s->counts[c * s->partitions + p]; i++)
                put_u64(out + s->plans[p].next + 8 * i, word);
        return;
    }
    if (s->sole_partitions[c] >= 0) {
        int64_t next = s->plans[s->sole_partitions[c]].next;
        if (next >= 0) memcpy(out + next, source, (size_t)(8 * columns->events));
        return;
    }
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[event_partitions[i]];
        if (plan->next < 0) continue;
        put_u64(out + plan->next, get_u64(source + 8 * i));
        plan->next += 8;
    }
}

/* Write one narrow column of a chunk to the payloads: metric indexes, operations or property set indexes. */
static void write_narrow_column(split_state *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    const intern_table *metrics = &s->metric_table, *sets = &s->set_table;
    if (!begin_column(s, column)) return;
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t p = event_partitions[i];
        payload_plan *plan = &s->plans[p];
        if (plan->next < 0) continue;
        uint8_t *to = out + plan->next;
        plan->next += COLUMN_WIDTH[column];
        if (column == COLUMN_METRIC) {
            int32_t number = metrics->numbers[s->metrics[c] + event_metric_index(s->data, columns, i)];
            put_u16(to, (uint16_t)(metrics->local_indexes[p * metrics->known + number] - 1));
        } else if (column == COLUMN_OPERATION) {
            *to = (uint8_t)event_operation(s->data, columns, i);
        } else {
            int64_t k = event_set_number(s->data, columns, i);
            int32_t local_index =
                k == 0 ? 0 : sets->local_indexes[p * sets->known + sets->numbers[s->sets[c] + k - 1]];
            put_u32(to, (uint32_t)local_index);
        }
    }
}

/* Write one variable-length column of a chunk to the payloads: ids or text values. */
static void write_text_column(split_state *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *event_partitions = s->event_partitions + s->firsts[c];
    if (!begin_column(s, column)) return;
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[event_partitions[i]];
        if (plan->next < 0) continue;
        span text =
            column == COLUMN_ID ? event_id_span(s->data, columns, i) : event_text_span(s->data, columns, i);
        int64_t *written = column == COLUMN_ID ? &plan->written_ids : &plan->written_texts;
        int64_t content = column == COLUMN_ID ? plan->ids_at : plan->texts_at;
        copy_bytes(out + content + *written, s->data + text.start, text.end - text.start);
        *written += text.end - text.start;
        put_u32(out + plan->next, (uint32_t)*written);
        plan->next += 4;
    }
}

/* ---------------------------------------------------------------- entry points */

static void *allocate_zeroed(int64_t count, size_t size) {
    return calloc((size_t)count + 1, size);
}

/* Validate the chunks, and find each event's partition. Return the total number of entries in the payloads'
 * chunk tables, or -1 if memory runs out. */
static int64_t begin_split(
    split_state *s, int64_t size, const int64_t *bounds, uint16_t *event_partitions, uint64_t seed) {
    s->columns = allocate_zeroed(s->chunks, sizeof *s->columns);
    s->status = allocate_zeroed(6 * s->chunks + 1, sizeof *s->status);
    s->counts = allocate_zeroed(s->chunks * s->partitions, sizeof *s->counts);
    s->plans = allocate_zeroed(s->partitions, sizeof *s->plans);
    if (!s->columns || !s->status || !s->counts || !s->plans) return -1;
    s->sole_partitions = s->status + s->chunks;
    s->metrics = s->sole_partitions + s->chunks;
    s->sets = s->metrics + s->chunks;
    s->firsts = s->sets + s->chunks; /* has one extra entry, for the end of the last chunk */
    s->event_partitions = event_partitions;
    int64_t events = 0, metrics = 0, sets = 0;
    for (int64_t c = 0; c < s->chunks; c++) {
        tm_columns *columns = &s->columns[c];
        s->status[c] = tm_validate_chunk(s->data, size, bounds[c], bounds[c + 1] - bounds[c], columns);
        s->firsts[c] = events;
        s->metrics[c] = metrics;
        s->sets[c] = sets;
        if (s->status[c] != OK) continue;
        events += columns->events;
        metrics += columns->metrics;
        if (columns->encoding[COLUMN_PROPERTIES] != ABSENT) {
            s->has_sets = true;
            sets += columns->property_sets;
        }
    }
    s->firsts[s->chunks] = events;
    if (!init_intern_table(&s->metric_table, metrics) || !init_intern_table(&s->set_table, sets)) return -1;
    int64_t entries = 0;
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        const tm_columns *columns = &s->columns[c];
        s->sole_partitions[c] = assign_partitions(s, c);
        for (int64_t p = 0; p < s->partitions; p++) {
            s->plans[p].events += s->counts[c * s->partitions + p];
            s->plans[p].chunks += s->counts[c * s->partitions + p] > 0;
            entries += s->counts[c * s->partitions + p] > 0;
        }
        intern_entries(&s->metric_table, s->data, columns->metric_ends, columns->metric_bytes,
            columns->metrics, s->metrics[c], seed);
        if (columns->encoding[COLUMN_PROPERTIES] != ABSENT)
            intern_entries(&s->set_table, s->data, columns->property_ends, columns->property_bytes,
                columns->property_sets, s->sets[c], seed);
    }
    bool has_local_tables = allocate_local_tables(&s->metric_table, s->partitions) &&
                            allocate_local_tables(&s->set_table, s->partitions);
    return has_local_tables ? entries : -1;
}

/* Compute the layout of each payload. Return the total length of all payloads. */
static int64_t plan_payloads(split_state *s) {
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        count_metrics(s, c);
        if (s->has_sets) count_property_sets(s, c);
        for (int column = COLUMN_VALUE; column <= COLUMN_OPERATION; column++)
            detect_constant_column(s, c, column);
        count_text_bytes(s, c);
    }
    int64_t end = 0, first_entry = 0;
    for (int64_t p = 0; p < s->partitions; p++) {
        end = lay_out_payload(&s->plans[p], end);
        s->plans[p].first_entry = first_entry;
        first_entry += s->plans[p].chunks;
    }
    return end;
}

static void write_payloads(
    split_state *s, const int64_t *bounds, uint8_t *out, int64_t *summary, int64_t entries) {
    for (int64_t p = 0; p < s->partitions; p++)
        if (s->plans[p].events > 0) write_payload_header(s, p, out);
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        write_chunk_entries(s, c, bounds, out, summary, entries);
        write_64_bit_column(s, c, COLUMN_ACCOUNT, out);
        write_narrow_column(s, c, COLUMN_METRIC, out);
        write_64_bit_column(s, c, COLUMN_VALUE, out);
        write_64_bit_column(s, c, COLUMN_TIME, out);
        write_narrow_column(s, c, COLUMN_OPERATION, out);
        write_narrow_column(s, c, COLUMN_PROPERTIES, out);
        write_text_column(s, c, COLUMN_ID, out);
        write_text_column(s, c, COLUMN_TEXT, out);
        for (int64_t p = 0; p < s->partitions; p++) s->plans[p].written += s->counts[c * s->partitions + p];
    }
}

int64_t tm_split_chunks(const uint8_t *data, int64_t size, const int64_t *bounds, int64_t chunk_count,
    int64_t partition_count, uint64_t seed, int64_t *summary, uint16_t *event_partitions, uint8_t *out,
    int64_t out_size) {
    split_state s = {.data = data, .chunks = chunk_count, .partitions = partition_count};
    int64_t entries = begin_split(&s, size, bounds, event_partitions, seed);
    int64_t result = NO_MEMORY;
    if (entries >= 0) {
        int64_t length = plan_payloads(&s);
        result = -length;
        if (length <= out_size) {
            for (int64_t c = 0; c < chunk_count; c++) *summary++ = s.status[c];
            for (int64_t c = 0; c <= chunk_count; c++) *summary++ = s.firsts[c];
            int64_t *payloads = summary++;
            *payloads = 0;
            for (int64_t p = 0; p < partition_count; p++) {
                if (s.plans[p].events == 0) continue;
                ++*payloads;
                *summary++ = p;
                *summary++ = s.plans[p].events;
                *summary++ = s.plans[p].chunks;
                *summary++ = s.plans[p].start;
                *summary++ = s.plans[p].end;
            }
            write_payloads(&s, bounds, out, summary, entries);
            result = 2 * chunk_count + 2 + 5 * *payloads + 2 * entries;
        }
    }
    free(s.columns);
    free(s.status);
    free(s.counts);
    free(s.plans);
    free_intern_table(&s.metric_table);
    free_intern_table(&s.set_table);
    return result;
}

int64_t tm_split_small_chunks(const tm_splitter *splitter, const uint8_t *data, int64_t size,
    const int64_t *bounds, int64_t chunk_count) {
    const int64_t whole[] = {0, size};
    if (!bounds) chunk_count = 1;
    return tm_split_chunks(data, size, bounds ? bounds : whole, chunk_count, splitter->partition_count,
        splitter->seed, splitter->summary, splitter->event_partitions, splitter->out, splitter->out_size);
}
