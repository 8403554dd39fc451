/* Fuzzes dimension files, as the fold, queries and checkpoints read them.
 *
 * The file's header has passed its checksum. A row or a line may be damaged, or have a valid check over
 * invalid content. */
#include "fold/dimensions.h"

#include "totals.h"

enum { COUNTS_AT = 16, HEADER_BYTES = 128, LINE_BYTES = 64, COUNT_MAX = 4096 };

/* `Contents` of `dimension_files.py`. */
typedef struct {
    uint64_t combinations, values, seed, salt, text_bytes, combination_lines, value_lines;
} header;

static tm_filed_index index_at(int64_t at, uint64_t lines, uint64_t entries) {
    return (tm_filed_index){at, (int64_t)lines, (int64_t)entries / 5 + 1};
}

/* Check the header as the product does. Return false if it doesn't describe a file of this size. */
static bool open_file(const uint8_t *data, int64_t size, header *counts, tm_dimension_file *file) {
    if (size < HEADER_BYTES) return false;
    memcpy(counts, data + COUNTS_AT, sizeof *counts);
    uint64_t all = counts->combinations | counts->values | counts->combination_lines | counts->value_lines;
    if (!counts->combinations || all >= COUNT_MAX || counts->text_bytes > (uint64_t)size) return false;
    *file = (tm_dimension_file){.data = data, .combinations_at = HEADER_BYTES, .salt = counts->salt};
    file->values_at = HEADER_BYTES + FILED_COMBINATION_BYTES * (int64_t)counts->combinations;
    file->texts_at = file->values_at + FILED_VALUE_BYTES * (int64_t)counts->values;
    file->text_bytes = (int64_t)counts->text_bytes;
    int64_t at = (file->texts_at + file->text_bytes + LINE_BYTES - 1) / LINE_BYTES * LINE_BYTES;
    file->combination_index = index_at(at, counts->combination_lines, counts->combinations);
    at += LINE_BYTES * file->combination_index.lines;
    file->value_index = index_at(at, counts->value_lines, counts->values);
    return file->combination_index.lines >= file->combination_index.home_lines &&
           file->value_index.lines >= file->value_index.home_lines &&
           size == at + LINE_BYTES * file->value_index.lines;
}

/* Read each value, and search for it. */
static uint64_t read_values(const tm_dimensions *dimensions) {
    uint8_t *text = allocate(PROPERTY_VALUE_BYTES_MAX, 1);
    uint64_t digest = 0;
    for (int64_t number = 0; number < dimensions->filed_values; number++) {
        tm_dimension_value value;
        int64_t length = tm_read_values(dimensions, &number, 1, &value, text, PROPERTY_VALUE_BYTES_MAX);
        if (length == DIMENSIONS_DAMAGED) continue;
        must(length >= 0 && value.owner >= 0 && value.owner < dimensions->dimension_count);
        int64_t found = value.since <= PLACEHOLDER_FIRST
                            ? tm_find_erased_value(dimensions, value.since, value.owner)
                            : tm_find_value(dimensions, text, length, value.owner);
        must(found < dimensions->filed_values);
        digest = join_bytes(join(digest, (uint64_t)found), text, length);
    }
    return digest;
}

/* Read each combination, and search for those of some property sets. */
static uint64_t read_combinations(const tm_dimensions *dimensions) {
    static const uint8_t sets[][12] = {"", "\6region\2\0eu"};
    uint64_t digest = 0;
    for (int64_t number = 0; number < dimensions->filed_combinations; number++) {
        tm_combination one;
        if (tm_read_combinations(dimensions, &number, 1, &one) == DIMENSIONS_DAMAGED) continue;
        for (int d = 0; d < DIMENSIONS_MAX; d++) must(one.codes[d] < CODE_VALUES + dimensions->filed_values);
        digest = join_bytes(digest, &one, sizeof one);
    }
    for (int64_t metric = 1; metric <= 2; metric++)
        for (int64_t set = 0; set < 2; set++) {
            int64_t found = tm_find_combination(dimensions, metric, 2, sets[set], 11 * set, INT64_MAX);
            must(found < dimensions->filed_combinations);
            digest = join(digest, (uint64_t)found);
        }
    return digest;
}

static uint64_t run(const uint8_t *data, int64_t size) {
    header counts;
    tm_dimension_file file;
    if (!open_file(data, size, &counts, &file)) return 0;
    tm_dimensions dimensions = new_totals((totals_capacity){0}, counts.seed).dimensions;
    dimensions.file = &file;
    dimensions.reading = READ_FILE;
    dimensions.counters->combinations = dimensions.filed_combinations = (int64_t)counts.combinations;
    dimensions.counters->values = dimensions.filed_values = (int64_t)counts.values;
    int64_t damaged =
        tm_find_damaged_dimensions(&file, dimensions.filed_combinations, dimensions.filed_values);
    uint64_t *entries = allocate(dimensions.filed_values, sizeof *entries);
    int64_t listed = tm_list_index_entries(&dimensions, true, 0, dimensions.filed_values, entries);
    return join(join((uint64_t)(damaged + listed), read_values(&dimensions)), read_combinations(&dimensions));
}

/* Recompute the checks of the rows and the lines. */
static void repair(uint8_t *data, int64_t size) {
    header counts;
    tm_dimension_file file;
    if (!open_file(data, size, &counts, &file)) return;
    for (int64_t number = 0; number < (int64_t)counts.combinations; number++) {
        uint8_t *row = data + file.combinations_at + number * FILED_COMBINATION_BYTES;
        tm_combination one;
        memcpy(&one, row, sizeof one);
        tm_pack_combinations(&one, number, 1, file.salt, row);
    }
    for (int64_t number = 0; number < (int64_t)counts.values; number++) {
        uint8_t *row = data + file.values_at + number * FILED_VALUE_BYTES;
        struct {
            int64_t start, since;
            uint32_t owner, length;
        } one;
        memcpy(&one, row, sizeof one);
        if (one.start < 0 || one.start > file.text_bytes - one.length) continue;
        tm_dimension_value value = {one.owner, one.start, one.start + one.length, one.since};
        tm_pack_values(&value, data + file.texts_at, number, 1, 0, file.salt, row);
    }
    uint64_t line[LINE_BYTES / 8];
    for (int64_t at = file.combination_index.at; at < size; at += LINE_BYTES) {
        memcpy(line, data + at, sizeof line);
        tm_seal_index_lines(line, 1, at, file.salt);
        memcpy(data + at, line, sizeof line);
    }
}

const fuzz_target DIMENSION_FILES = {"dimension_files", run, repair};
