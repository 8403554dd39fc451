/* Splits chunks by partition and joins the parts into one payload for each partition.
 *
 * Three passes: the first finds each event's partition, the second counts what each payload needs, the third
 * writes all payloads side by side. A malformed chunk is left out whole. Payloads depend on nothing but the
 * chunks and the number of partitions.
 */
#include <stdlib.h>

#include "chunks/columns.h"

/* What one partition's payload holds, and how far it is written. */
typedef struct {
    int64_t events;
    int64_t chunks;
    int64_t metrics; /* codes that its events use */
    int64_t metric_bytes;
    int64_t sets; /* of properties that its events use */
    int64_t set_bytes;
    int64_t id_bytes;
    int64_t text_bytes;
    int64_t start; /* in the output, as all positions below */
    int64_t end;
    int64_t encoding[COLUMNS]; /* while counting: ABSENT has no value yet, CONSTANT one, PLAIN several */
    int64_t constant[COLUMNS];
    int64_t at[COLUMNS]; /* of ids and texts, their ends */
    int64_t ids_at;
    int64_t texts_at;
    int64_t metric_ends;
    int64_t set_ends;
    int64_t written; /* events so far */
    int64_t written_chunks;
    int64_t written_ids; /* bytes */
    int64_t written_texts;
    int64_t next; /* where the next entry of the present column goes, -1 if the payload hasn't that column */
    int64_t first_fact;
} payload_plan;

/* The entries of one kind of table, numbered across all chunks: equal bytes have equal numbers. */
typedef struct {
    int32_t *slots; /* an open-addressing table of numbers, at most half full; -1 is free */
    int64_t mask;
    span *spans;      /* of each number */
    int32_t *numbers; /* of each entry of each chunk, chunk after chunk */
    int64_t known;
    int32_t *places; /* [partition][number]: one plus the place in the partition's own table, 0 if it isn't
                        there */
    int32_t *order;  /* [partition][place]: the number */
} numbering;

typedef struct {
    const uint8_t *data;
    int64_t chunks;
    int64_t partitions;
    tm_columns *columns; /* of each chunk, as all arrays below */
    int64_t *status;
    int64_t *firsts;  /* its first event among those of the call */
    int64_t *counts;  /* [chunk][partition] */
    int64_t *soles;   /* the partition of all its events, -1 if they have several */
    int64_t *metrics; /* its first metric in the numbering */
    int64_t *sets;    /* its first set in the numbering */
    uint16_t *part;   /* the partition of each event */
    payload_plan *plans;
    numbering metric_table;
    numbering set_table;
    bool has_sets;
} split;

/* ---------------------------------------------------------------- which partition */

int64_t tm_partition_of(uint64_t account, int64_t partition_count) {
    return (int64_t)(mix64(account) % (uint64_t)partition_count);
}

static int64_t assign_partitions(const split *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    uint16_t *part = s->part + s->firsts[c];
    int64_t *counts = s->counts + c * s->partitions;
    int64_t n = columns->events;
    uint64_t partitions = (uint64_t)s->partitions;
    const uint8_t *accounts = s->data + columns->at[COLUMN_ACCOUNT];
    if (columns->encoding[COLUMN_ACCOUNT] == CONSTANT) {
        int64_t p = tm_partition_of(get_u64(accounts), s->partitions);
        for (int64_t i = 0; i < n; i++) part[i] = (uint16_t)p;
        counts[p] = n;
        return p;
    }
    bool is_power = (partitions & (partitions - 1)) == 0;
    for (int64_t i = 0; i < n; i++) {
        uint64_t hash = mix64(get_u64(accounts + 8 * i));
        uint64_t p = is_power ? hash & (partitions - 1) : hash % partitions;
        part[i] = (uint16_t)p;
        counts[p]++;
    }
    return counts[part[n - 1]] == n ? part[n - 1] : -1;
}

/* ---------------------------------------------------------------- numbering tables */

static bool begin_numbering(numbering *table, int64_t entries) {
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

static bool begin_places(numbering *table, int64_t partitions) {
    size_t places = (size_t)(partitions * table->known + 1);
    table->places = calloc(places, sizeof *table->places);
    table->order = malloc(places * sizeof *table->order);
    return table->places && table->order;
}

static void end_numbering(numbering *table) {
    free(table->slots);
    free(table->spans);
    free(table->numbers);
    free(table->places);
    free(table->order);
}

static void number_entries(numbering *table, const uint8_t *data, int64_t ends, int64_t content,
    int64_t count, int64_t base, uint64_t seed) {
    for (int64_t k = 0; k < count; k++) {
        span entry = entry_of(data, ends, content, k);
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

/* Return one plus the place of a number in a partition's own table; the first use gives it the next place. */
static inline int64_t use_entry(
    numbering *table, int64_t partition, int64_t number, int64_t *count, int64_t *bytes) {
    int32_t *place = &table->places[partition * table->known + number];
    if (*place == 0) {
        table->order[partition * table->known + *count] = (int32_t)number;
        *bytes += table->spans[number].end - table->spans[number].start;
        *place = (int32_t)++*count;
    }
    return *place;
}

/* ---------------------------------------------------------------- counting */

static inline void note_value(payload_plan *plan, int column, int64_t value) {
    if (plan->encoding[column] == ABSENT) {
        plan->encoding[column] = CONSTANT;
        plan->constant[column] = value;
    } else if (plan->encoding[column] == CONSTANT && plan->constant[column] != value) {
        plan->encoding[column] = PLAIN;
    }
}

static inline int64_t number_in(const uint8_t *data, const tm_columns *columns, int column, int64_t event) {
    switch (column) {
        case COLUMN_ACCOUNT: return (int64_t)account_of(data, columns, event);
        case COLUMN_VALUE: return value_of(data, columns, event);
        case COLUMN_TIME: return sent_time_of(data, columns, event);
        default: return operation_of(data, columns, event);
    }
}

/* See whether each partition's values, times or operations are all equal. */
static void note_column(split *s, int64_t c, int column) {
    const tm_columns *columns = &s->columns[c];
    const int64_t *counts = s->counts + c * s->partitions;
    if (columns->encoding[column] != PLAIN) {
        int64_t value = number_in(s->data, columns, column, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            if (counts[p] > 0) note_value(&s->plans[p], column, value);
        return;
    }
    int64_t undecided = 0;
    for (int64_t p = 0; p < s->partitions; p++)
        undecided += counts[p] > 0 && s->plans[p].encoding[column] != PLAIN;
    const uint16_t *part = s->part + s->firsts[c];
    for (int64_t i = 0; i < columns->events && undecided > 0; i++) {
        payload_plan *plan = &s->plans[part[i]];
        if (plan->encoding[column] == PLAIN) continue;
        note_value(plan, column, number_in(s->data, columns, column, i));
        undecided -= plan->encoding[column] == PLAIN;
    }
}

static void count_metrics(split *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const int32_t *numbers = s->metric_table.numbers + s->metrics[c];
    if (columns->encoding[COLUMN_METRIC] != PLAIN) {
        for (int64_t p = 0; p < s->partitions; p++) {
            payload_plan *plan = &s->plans[p];
            if (s->counts[c * s->partitions + p] > 0)
                use_entry(&s->metric_table, p, numbers[0], &plan->metrics, &plan->metric_bytes);
        }
        return;
    }
    const uint16_t *part = s->part + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[part[i]];
        int32_t number = numbers[metric_of(s->data, columns, i)];
        use_entry(&s->metric_table, part[i], number, &plan->metrics, &plan->metric_bytes);
    }
}

static inline void note_set(split *s, int64_t partition, int64_t properties, const int32_t *numbers) {
    payload_plan *plan = &s->plans[partition];
    int64_t place = 0;
    if (properties > 0)
        place = use_entry(&s->set_table, partition, numbers[properties - 1], &plan->sets, &plan->set_bytes);
    note_value(plan, COLUMN_PROPERTIES, place);
}

static void count_sets(split *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const int32_t *numbers = s->set_table.numbers + s->sets[c];
    if (columns->encoding[COLUMN_PROPERTIES] != PLAIN) {
        int64_t properties = properties_of(s->data, columns, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            if (s->counts[c * s->partitions + p] > 0) note_set(s, p, properties, numbers);
        return;
    }
    const uint16_t *part = s->part + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++)
        note_set(s, part[i], properties_of(s->data, columns, i), numbers);
}

static void count_texts(split *s, int64_t c) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *part = s->part + s->firsts[c];
    bool has_ids = columns->encoding[COLUMN_ID] == PLAIN, has_texts = columns->encoding[COLUMN_TEXT] == PLAIN;
    for (int64_t i = 0; (has_ids || has_texts) && i < columns->events; i++) {
        payload_plan *plan = &s->plans[part[i]];
        span id = id_of(s->data, columns, i), text = text_of(s->data, columns, i);
        plan->id_bytes += id.end - id.start;
        plan->text_bytes += text.end - text.start;
    }
}

/* Decide encodings and positions from the counts. Return where the payload ends. */
static int64_t place_payload(payload_plan *plan, int64_t position) {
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

static void write_table(const split *s, const numbering *table, int64_t p, int64_t count, uint8_t *out) {
    uint8_t *content = out + 4 * count;
    int64_t end = 0;
    for (int64_t k = 0; k < count; k++) {
        span entry = table->spans[table->order[p * table->known + k]];
        copy_bytes(content + end, s->data + entry.start, entry.end - entry.start);
        end += entry.end - entry.start;
        put_u32(out + 4 * k, (uint32_t)end);
    }
}

/* Write a payload's header, its tables and its constants. */
static void write_head(const split *s, int64_t p, uint8_t *out) {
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
    write_table(s, &s->metric_table, p, plan->metrics, out + plan->metric_ends);
    write_table(s, &s->set_table, p, plan->sets, out + plan->set_ends);
    for (int column = COLUMN_VALUE; column < COLUMN_ID; column++)
        if (plan->encoding[column] == CONSTANT) /* little-endian: the low bytes come first */
            memcpy(out + plan->at[column], &plan->constant[column], (size_t)COLUMN_WIDTH[column]);
}

/* Add a chunk to the chunk table of each payload that has events of it. `facts` gets the chunk and its count.
 */
static void write_entries(
    split *s, int64_t c, const int64_t *bounds, uint8_t *out, int64_t *facts, int64_t entries) {
    const uint8_t *chunk = s->data + bounds[c];
    for (int64_t p = 0; p < s->partitions; p++) {
        int64_t count = s->counts[c * s->partitions + p];
        if (count == 0) continue;
        payload_plan *plan = &s->plans[p];
        uint8_t *entry = out + plan->start + PAYLOAD_HEADER_BYTES + CHUNK_ENTRY_BYTES * plan->written_chunks;
        memcpy(entry, chunk + 16, 24); /* producer, sequence, first sending */
        put_u32(entry + 24, get_u32(chunk + 4));
        put_u32(entry + 28, (uint32_t)count);
        put_u32(entry + 32, get_u16(chunk + 44));
        put_u32(entry + 36, 0);
        facts[plan->first_fact + plan->written_chunks] = c;
        facts[entries + plan->first_fact + plan->written_chunks] = count;
        plan->written_chunks++;
    }
}

/* Set where each payload's part of a column goes on. Return whether any payload has the column. */
static bool begin_column(split *s, int column) {
    bool is_wanted = false;
    for (int64_t p = 0; p < s->partitions; p++) {
        payload_plan *plan = &s->plans[p];
        bool has_column = plan->events > 0 && plan->encoding[column] == PLAIN;
        plan->next = has_column ? plan->at[column] + COLUMN_WIDTH[column] * plan->written : -1;
        is_wanted = is_wanted || has_column;
    }
    return is_wanted;
}

/* Write a chunk's accounts, values or times. */
static void write_words(split *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint8_t *source = s->data + columns->at[column];
    if (!begin_column(s, column)) return;
    if (columns->encoding[column] != PLAIN) {
        uint64_t word = (uint64_t)number_in(s->data, columns, column, 0);
        for (int64_t p = 0; p < s->partitions; p++)
            for (int64_t i = 0; s->plans[p].next >= 0 && i < s->counts[c * s->partitions + p]; i++)
                put_u64(out + s->plans[p].next + 8 * i, word);
        return;
    }
    if (s->soles[c] >= 0) {
        int64_t next = s->plans[s->soles[c]].next;
        if (next >= 0) memcpy(out + next, source, (size_t)(8 * columns->events));
        return;
    }
    const uint16_t *part = s->part + s->firsts[c];
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[part[i]];
        if (plan->next < 0) continue;
        put_u64(out + plan->next, get_u64(source + 8 * i));
        plan->next += 8;
    }
}

/* Write a chunk's places in the metric table, operations, or places in the property table. */
static void write_small(split *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *part = s->part + s->firsts[c];
    const numbering *metrics = &s->metric_table, *sets = &s->set_table;
    if (!begin_column(s, column)) return;
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t p = part[i];
        payload_plan *plan = &s->plans[p];
        if (plan->next < 0) continue;
        uint8_t *to = out + plan->next;
        plan->next += COLUMN_WIDTH[column];
        if (column == COLUMN_METRIC) {
            int32_t number = metrics->numbers[s->metrics[c] + metric_of(s->data, columns, i)];
            put_u16(to, (uint16_t)(metrics->places[p * metrics->known + number] - 1));
        } else if (column == COLUMN_OPERATION) {
            *to = (uint8_t)operation_of(s->data, columns, i);
        } else {
            int64_t k = properties_of(s->data, columns, i);
            int32_t place = k == 0 ? 0 : sets->places[p * sets->known + sets->numbers[s->sets[c] + k - 1]];
            put_u32(to, (uint32_t)place);
        }
    }
}

/* Write a chunk's ids or texts. */
static void write_texts(split *s, int64_t c, int column, uint8_t *out) {
    const tm_columns *columns = &s->columns[c];
    const uint16_t *part = s->part + s->firsts[c];
    if (!begin_column(s, column)) return;
    for (int64_t i = 0; i < columns->events; i++) {
        payload_plan *plan = &s->plans[part[i]];
        if (plan->next < 0) continue;
        span text = column == COLUMN_ID ? id_of(s->data, columns, i) : text_of(s->data, columns, i);
        int64_t *written = column == COLUMN_ID ? &plan->written_ids : &plan->written_texts;
        int64_t content = column == COLUMN_ID ? plan->ids_at : plan->texts_at;
        copy_bytes(out + content + *written, s->data + text.start, text.end - text.start);
        *written += text.end - text.start;
        put_u32(out + plan->next, (uint32_t)*written);
        plan->next += 4;
    }
}

/* ---------------------------------------------------------------- the calls */

static void *zeros(int64_t count, size_t size) {
    return calloc((size_t)count + 1, size);
}

/* Check the chunks, and find each event's partition. Return the number of entries in all chunk tables, -1 for
 * lack of memory. */
static int64_t begin_split(split *s, int64_t size, const int64_t *bounds, uint16_t *part, uint64_t seed) {
    s->columns = zeros(s->chunks, sizeof *s->columns);
    s->status = zeros(6 * s->chunks + 1, sizeof *s->status);
    s->counts = zeros(s->chunks * s->partitions, sizeof *s->counts);
    s->plans = zeros(s->partitions, sizeof *s->plans);
    if (!s->columns || !s->status || !s->counts || !s->plans) return -1;
    s->soles = s->status + s->chunks;
    s->metrics = s->soles + s->chunks;
    s->sets = s->metrics + s->chunks;
    s->firsts = s->sets + s->chunks; /* one more than there are chunks */
    s->part = part;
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
    if (!begin_numbering(&s->metric_table, metrics) || !begin_numbering(&s->set_table, sets)) return -1;
    int64_t entries = 0;
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        const tm_columns *columns = &s->columns[c];
        s->soles[c] = assign_partitions(s, c);
        for (int64_t p = 0; p < s->partitions; p++) {
            s->plans[p].events += s->counts[c * s->partitions + p];
            s->plans[p].chunks += s->counts[c * s->partitions + p] > 0;
            entries += s->counts[c * s->partitions + p] > 0;
        }
        number_entries(&s->metric_table, s->data, columns->metric_ends, columns->metric_bytes,
            columns->metrics, s->metrics[c], seed);
        if (columns->encoding[COLUMN_PROPERTIES] != ABSENT)
            number_entries(&s->set_table, s->data, columns->property_ends, columns->property_bytes,
                columns->property_sets, s->sets[c], seed);
    }
    bool has_places =
        begin_places(&s->metric_table, s->partitions) && begin_places(&s->set_table, s->partitions);
    return has_places ? entries : -1;
}

/* Decide what each payload is made of. Return the length of all payloads. */
static int64_t plan_payloads(split *s) {
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        count_metrics(s, c);
        if (s->has_sets) count_sets(s, c);
        for (int column = COLUMN_VALUE; column <= COLUMN_OPERATION; column++) note_column(s, c, column);
        count_texts(s, c);
    }
    int64_t end = 0, first_fact = 0;
    for (int64_t p = 0; p < s->partitions; p++) {
        end = place_payload(&s->plans[p], end);
        s->plans[p].first_fact = first_fact;
        first_fact += s->plans[p].chunks;
    }
    return end;
}

static void write_payloads(split *s, const int64_t *bounds, uint8_t *out, int64_t *facts, int64_t entries) {
    for (int64_t p = 0; p < s->partitions; p++)
        if (s->plans[p].events > 0) write_head(s, p, out);
    for (int64_t c = 0; c < s->chunks; c++) {
        if (s->status[c] != OK) continue;
        write_entries(s, c, bounds, out, facts, entries);
        write_words(s, c, COLUMN_ACCOUNT, out);
        write_small(s, c, COLUMN_METRIC, out);
        write_words(s, c, COLUMN_VALUE, out);
        write_words(s, c, COLUMN_TIME, out);
        write_small(s, c, COLUMN_OPERATION, out);
        write_small(s, c, COLUMN_PROPERTIES, out);
        write_texts(s, c, COLUMN_ID, out);
        write_texts(s, c, COLUMN_TEXT, out);
        for (int64_t p = 0; p < s->partitions; p++) s->plans[p].written += s->counts[c * s->partitions + p];
    }
}

int64_t tm_split_chunks(const uint8_t *data, int64_t size, const int64_t *bounds, int64_t chunk_count,
    int64_t partition_count, uint64_t seed, int64_t *facts, uint16_t *part, uint8_t *out, int64_t out_size) {
    split s = {.data = data, .chunks = chunk_count, .partitions = partition_count};
    int64_t entries = begin_split(&s, size, bounds, part, seed);
    int64_t result = NO_MEMORY;
    if (entries >= 0) {
        int64_t length = plan_payloads(&s);
        result = -length;
        if (length <= out_size) {
            for (int64_t c = 0; c < chunk_count; c++) *facts++ = s.status[c];
            for (int64_t c = 0; c <= chunk_count; c++) *facts++ = s.firsts[c];
            int64_t *payloads = facts++;
            *payloads = 0;
            for (int64_t p = 0; p < partition_count; p++) {
                if (s.plans[p].events == 0) continue;
                ++*payloads;
                *facts++ = p;
                *facts++ = s.plans[p].events;
                *facts++ = s.plans[p].chunks;
                *facts++ = s.plans[p].start;
                *facts++ = s.plans[p].end;
            }
            write_payloads(&s, bounds, out, facts, entries);
            result = 2 * chunk_count + 2 + 5 * *payloads + 2 * entries;
        }
    }
    free(s.columns);
    free(s.status);
    free(s.counts);
    free(s.plans);
    end_numbering(&s.metric_table);
    end_numbering(&s.set_table);
    return result;
}

int64_t tm_split_few(const tm_splitter *splitter, const uint8_t *data, int64_t size, const int64_t *bounds,
    int64_t chunk_count) {
    const int64_t whole[] = {0, size};
    if (!bounds) chunk_count = 1;
    return tm_split_chunks(data, size, bounds ? bounds : whole, chunk_count, splitter->partition_count,
        splitter->seed, splitter->facts, splitter->part, splitter->out, splitter->out_size);
}
