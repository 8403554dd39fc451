/* Reads, writes and verifies the rows and the indexes of a dimension file. See dimensions.h. */
#include "common/pages.h"
#include "fold/dimensions.h"

enum { LINE_WORDS = FILED_LINE_ENTRIES + 1, LINE_BYTES = 8 * LINE_WORDS, SETS_REMEMBERED = 256 };

typedef struct {
    tm_combination combination;
    uint32_t check;
} combination_row;

typedef struct {
    int64_t start; /* of its text, among the file's texts */
    int64_t since;
    uint32_t owner;
    uint32_t length;
    uint64_t check; /* covers the text too */
} value_row;

_Static_assert(sizeof(combination_row) == FILED_COMBINATION_BYTES, "the file's format");
_Static_assert(sizeof(value_row) == FILED_VALUE_BYTES, "the file's format");

static uint64_t check_of(const void *bytes, int64_t length, int64_t place, uint64_t salt) {
    return hash_bytes(bytes, length, mix64(salt + (uint64_t)place * TM_GOLDEN));
}

static uint32_t combination_check(const tm_combination *combination, int64_t number, uint64_t salt) {
    return (uint32_t)check_of(combination, sizeof *combination, number, salt);
}

static uint64_t value_check(const value_row *row, const uint8_t *text, int64_t number, uint64_t salt) {
    return hash_bytes(text, row->length, check_of(row, offsetof(value_row, check), number, salt));
}

static uint64_t line_check(const uint64_t *line, int64_t position, uint64_t salt) {
    return check_of(line, 8ll * FILED_LINE_ENTRIES, position, salt);
}

/* ---------------------------------------------------------------- reading */

/* Return some bytes of the file, or NULL if they may not be touched. */
static const void *bytes_at(const tm_dimension_file *file, int64_t reading, int64_t at, int64_t length) {
    const uint8_t *data = file->data;
    return !data || (reading == READ_LOADED && !are_pages_loaded(data + at, length)) ? NULL : data + at;
}

static const tm_combination *checked_combination(
    const tm_dimension_file *file, int64_t reading, int64_t number, int64_t values) {
    const combination_row *row =
        bytes_at(file, reading, file->combinations_at + number * FILED_COMBINATION_BYTES, sizeof *row);
    if (!row || row->check != combination_check(&row->combination, number, file->salt)) return NULL;
    for (int d = 0; d < DIMENSIONS_MAX; d++)
        if (row->combination.codes[d] < 0 || row->combination.codes[d] >= CODE_VALUES + values) return NULL;
    return &row->combination;
}

static bool read_checked_value(
    const tm_dimension_file *file, int64_t reading, int64_t number, found_value *found) {
    const value_row *mapped =
        bytes_at(file, reading, file->values_at + number * FILED_VALUE_BYTES, sizeof *mapped);
    if (!mapped) return false;
    value_row row = *mapped;
    if (row.length > PROPERTY_VALUE_BYTES_MAX || row.start < 0 || row.start > file->text_bytes - row.length)
        return false;
    const uint8_t *text = bytes_at(file, reading, file->texts_at + row.start, row.length);
    if (!text || row.check != value_check(&row, text, number, file->salt)) return false;
    *found = (found_value){row.owner, row.since, text, row.length};
    return true;
}

static const uint64_t *checked_line(const tm_dimension_file *file, int64_t reading, int64_t position) {
    const uint64_t *line = bytes_at(file, reading, position, LINE_BYTES);
    return line && line[FILED_LINE_ENTRIES] == line_check(line, position, file->salt) ? line : NULL;
}

const tm_combination *filed_combination(const tm_dimensions *dimensions, int64_t number) {
    static const tm_combination without_dimensions = {0};
    if (number == NO_COMBINATION) return &without_dimensions;
    if (number >= dimensions->filed_combinations) return NULL;
    const tm_combination *found =
        checked_combination(dimensions->file, dimensions->reading, number, dimensions->filed_values);
    bool has_metric =
        found && found->metric >= 0 && found->metric < dimensions->dimension_count / DIMENSIONS_MAX;
    return has_metric ? found : NULL;
}

/* Return the serial of an erased value whose text the file still has, or 0. */
static int64_t serial_of_erased(const tm_dimensions *dimensions, int64_t number) {
    int64_t low = 0, high = dimensions->erased_count;
    while (low < high) {
        int64_t middle = low + (high - low) / 2, found = (int64_t)(dimensions->erased[middle] >> 32);
        if (found == number) return (uint32_t)dimensions->erased[middle];
        if (found < number)
            low = middle + 1;
        else
            high = middle;
    }
    return 0;
}

bool read_filed_value(const tm_dimensions *dimensions, int64_t number, found_value *found) {
    if (number >= dimensions->filed_values ||
        !read_checked_value(dimensions->file, dimensions->reading, number, found) ||
        found->owner >= dimensions->dimension_count)
        return false;
    int64_t serial = serial_of_erased(dimensions, number);
    if (serial) {
        found->since = PLACEHOLDER_FIRST - (serial * PLACEHOLDER_PARTITIONS + dimensions->partition);
        found->length = 0;
    }
    return true;
}

filed_search begin_filed_search(const tm_dimensions *dimensions, const tm_filed_index *index, uint64_t hash) {
    uint64_t tag = index_tag(hash);
    return (filed_search){dimensions, index, tag, index_first_slot(tag, index->home_lines), 0, NULL};
}

int64_t next_filed_match(filed_search *search) {
    for (;; search->line++, search->entry = 0) {
        if (search->line >= search->index->lines) return -1;
        if (search->entry == 0) {
            int64_t position = search->index->at + search->line * LINE_BYTES;
            search->entries = checked_line(search->dimensions->file, search->dimensions->reading, position);
            if (!search->entries) return DIMENSIONS_DAMAGED;
        }
        while (search->entry < FILED_LINE_ENTRIES) {
            uint64_t entry = search->entries[search->entry++];
            if ((uint32_t)entry == 0 || entry >> 32 > search->tag) return -1;
            if (entry >> 32 == search->tag) return (int64_t)(uint32_t)entry - 1;
        }
    }
}

int64_t tm_find_damaged_dimensions(const tm_dimension_file *file, int64_t combinations, int64_t values) {
    for (int64_t number = 0; number < combinations; number++)
        if (!checked_combination(file, READ_ALL, number, values))
            return file->combinations_at + number * FILED_COMBINATION_BYTES;
    found_value value;
    for (int64_t number = 0; number < values; number++)
        if (!read_checked_value(file, READ_ALL, number, &value))
            return file->values_at + number * FILED_VALUE_BYTES;
    int64_t end = file->value_index.at + file->value_index.lines * LINE_BYTES;
    for (int64_t position = file->combination_index.at; position < end; position += LINE_BYTES)
        if (!checked_line(file, READ_ALL, position)) return position;
    return -1;
}

/* ---------------------------------------------------------------- writing */

void tm_pack_combinations(
    const tm_combination *combinations, int64_t first, int64_t count, uint64_t salt, uint8_t *rows) {
    for (int64_t i = 0; i < count; i++) {
        combination_row row = {combinations[i], combination_check(&combinations[i], first + i, salt)};
        memcpy(rows + i * FILED_COMBINATION_BYTES, &row, sizeof row);
    }
}

void tm_pack_values(const tm_dimension_value *values, const uint8_t *pool, int64_t first, int64_t count,
    int64_t text_position, uint64_t salt, uint8_t *rows) {
    for (int64_t i = 0; i < count; i++) {
        const tm_dimension_value *value = &values[i];
        value_row row = {text_position + value->start, value->since, (uint32_t)value->owner,
            (uint32_t)(value->end - value->start), 0};
        row.check = value_check(&row, pool + value->start, first + i, salt);
        memcpy(rows + i * FILED_VALUE_BYTES, &row, sizeof row);
    }
}

int64_t tm_list_index_entries(
    const tm_dimensions *dimensions, bool of_values, int64_t first, int64_t end, uint64_t *entries) {
    for (int64_t number = first; number < end; number++) {
        uint64_t hash;
        if (of_values) {
            found_value value;
            if (!read_value(dimensions, number, &value)) return DIMENSIONS_DAMAGED;
            hash = value_hash(&value, dimensions->seed);
        } else {
            const tm_combination *combination = combination_at(dimensions, number);
            if (!combination) return DIMENSIONS_DAMAGED;
            hash = combination_hash(combination->metric, combination->codes, dimensions->seed);
        }
        entries[number - first] = index_tag(hash) << 32 | (uint64_t)(number + 1);
    }
    return end - first;
}

void tm_seal_index_lines(uint64_t *lines, int64_t count, int64_t position, uint64_t salt) {
    for (int64_t i = 0; i < count; i++, lines += LINE_WORDS)
        lines[FILED_LINE_ENTRIES] = line_check(lines, position + i * LINE_BYTES, salt);
}

/* ---------------------------------------------------------------- reading ahead of the fold */

int64_t tm_list_property_sets(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    const int64_t *slots, const tm_schemas *schemas, bool skips_repeats, tm_wanted_set *sets) {
    int64_t seen[SETS_REMEMBERED], count = 0;
    memset(seen, 0xFF, sizeof seen);
    for (int64_t i = 0; i < columns->events; i++) {
        if (verdicts && verdicts[i] != ACCEPTED) continue;
        int64_t metric_index = event_metric_index(data, columns, i), metric = slots[metric_index];
        if (metric < 0 || metric >= schemas->count) continue;
        const tm_metric *known = &schemas->metrics[metric];
        if (!known->dimensions || known->aggregation == AGGREGATION_COUNT_UNIQUE) continue;
        int64_t number = event_set_number(data, columns, i);
        int64_t *last = &seen[(metric_index * 31 + number) % SETS_REMEMBERED];
        if (skips_repeats && *last == (metric_index << 32 | number)) continue;
        *last = metric_index << 32 | number;
        span set = property_set_span(data, columns, number);
        sets[count++] = (tm_wanted_set){metric, known->dimensions, set.start, set.end, i};
    }
    return count;
}

int64_t tm_read_property_sets(const tm_dimensions *dimensions, int64_t reading, const uint8_t *data,
    const tm_wanted_set *sets, int64_t count, bool *is_unreadable) {
    tm_dimensions own = *dimensions;
    own.reading = reading;
    int64_t failed = 0;
    for (const tm_wanted_set *set = sets; set < sets + count; set++) {
        if (set->metric >= own.dimension_count / DIMENSIONS_MAX) continue; /* the fold lacks the metric yet */
        span place = {set->start, set->end};
        if (resolve_combination(&own, set->metric, set->width, data, place, INT64_MAX, false) !=
            DIMENSIONS_DAMAGED)
            continue;
        failed++;
        if (is_unreadable) is_unreadable[set->event] = true;
    }
    return failed;
}
