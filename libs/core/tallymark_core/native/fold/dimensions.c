/* Interns dimension values and their combinations. See dimensions.h. */
#include "fold/dimensions.h"

static bool has_placeholder(const found_value *value) {
    return value->since <= PLACEHOLDER_FIRST;
}

/* The seed prevents hash flooding with chosen values. */
uint64_t value_hash(const found_value *value, uint64_t seed) {
    uint64_t start = mix64(seed) ^ ((uint64_t)value->owner * TM_GOLDEN);
    if (has_placeholder(value)) start += mix64((uint64_t)value->since);
    return mix64(hash_bytes(value->text, value->length, start));
}

uint64_t combination_hash(int64_t metric, const int32_t *codes, uint64_t seed) {
    uint64_t hash = mix64(seed) ^ (uint64_t)metric;
    for (int d = 0; d < DIMENSIONS_MAX; d++) hash = mix64(hash ^ (uint64_t)(int64_t)codes[d]) + TM_GOLDEN;
    return mix64(hash);
}

/* ---------------------------------------------------------------- values */

static inline bool is_same_value(const found_value *a, const found_value *b) {
    if (a->owner != b->owner || a->length != b->length) return false;
    return has_placeholder(a) || has_placeholder(b) ? a->since == b->since
                                                    : equal_bytes(a->text, b->text, a->length);
}

/* Return the number of a value, or -1, or DIMENSIONS_DAMAGED. `found` gets the value, if it exists. */
static inline int64_t find_value(
    const tm_dimensions *dimensions, const found_value *wanted, found_value *found) {
    uint64_t hash = value_hash(wanted, dimensions->seed);
    if (dimensions->reading != READ_FILE) {
        index_search search = begin_search(&dimensions->value_index, hash);
        for (int64_t row; (row = next_match(&search)) >= 0;) {
            int64_t number = dimensions->filed_values + row;
            if (read_value(dimensions, number, found) && is_same_value(found, wanted)) return number;
        }
    }
    if (!dimensions->filed_values) return -1;
    filed_search search = begin_filed_search(dimensions, &dimensions->file->value_index, hash);
    for (;;) {
        int64_t number = next_filed_match(&search);
        if (number < 0) return number;
        if (!read_filed_value(dimensions, number, found)) return DIMENSIONS_DAMAGED;
        if (is_same_value(found, wanted)) return number;
    }
}

int64_t tm_find_value(const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner) {
    found_value wanted = {owner, 0, text, length}, found;
    return find_value(dimensions, &wanted, &found);
}

int64_t tm_find_erased_value(const tm_dimensions *dimensions, int64_t since, int64_t owner) {
    found_value wanted = {owner, since, dimensions->pool, 0}, found;
    uint32_t serial = (uint32_t)((PLACEHOLDER_FIRST - since) / PLACEHOLDER_PARTITIONS);
    for (int64_t i = 0; i < dimensions->erased_count; i++) { /* the file's index has these by their texts */
        if ((uint32_t)dimensions->erased[i] != serial) continue;
        int64_t number = (int64_t)(dimensions->erased[i] >> 32);
        if (!read_value(dimensions, number, &found)) return DIMENSIONS_DAMAGED;
        if (is_same_value(&found, &wanted)) return number;
    }
    return find_value(dimensions, &wanted, &found);
}

int64_t tm_add_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since) {
    tm_dimension_counters *counters = dimensions->counters;
    int64_t start = counters->pool_bytes, row = counters->values - dimensions->filed_values;
    copy_bytes(dimensions->pool + start, text, length);
    dimensions->values[row] = (tm_dimension_value){owner, start, start + length, since};
    counters->pool_bytes = start + length;
    found_value value = {owner, since, text, length};
    index_row(&dimensions->value_index, value_hash(&value, dimensions->seed), row);
    return counters->values++;
}

/* Return the code of a dimension value, or DIMENSIONS_DAMAGED. If the dimension accepts any value and this
 * value is new, intern it when `intern` is set, and return -1 otherwise. */
static int64_t dimension_value_code(const tm_dimensions *dimensions, int64_t owner, const uint8_t *text,
    int64_t length, int64_t offset, bool intern) {
    found_value wanted = {owner, 0, text, length}, found;
    int64_t number = find_value(dimensions, &wanted, &found);
    if (number == DIMENSIONS_DAMAGED) return number;
    if (number >= 0 && found.since <= offset) return CODE_VALUES + number;
    if (!dimensions->dimensions[owner].any) return CODE_OTHER;
    return intern ? CODE_VALUES + tm_add_value(dimensions, text, length, owner, 0) : -1;
}

/* ---------------------------------------------------------------- combinations */

static inline bool is_same_combination(const tm_combination *one, int64_t metric, const int32_t *codes) {
    return one->metric == metric && memcmp(one->codes, codes, sizeof one->codes) == 0;
}

static int64_t find_combination(
    const tm_dimensions *dimensions, int64_t metric, const int32_t *codes, uint64_t hash) {
    if (dimensions->reading != READ_FILE) {
        index_search search = begin_search(&dimensions->combination_index, hash);
        for (int64_t row; (row = next_match(&search)) >= 0;)
            if (is_same_combination(&dimensions->combinations[row], metric, codes))
                return dimensions->filed_combinations + row;
    }
    if (!dimensions->filed_combinations) return -1;
    for (int d = 0; d < DIMENSIONS_MAX; d++)
        if (codes[d] >= CODE_VALUES + dimensions->filed_values) return -1; /* newer than the file */
    filed_search search = begin_filed_search(dimensions, &dimensions->file->combination_index, hash);
    for (;;) {
        int64_t number = next_filed_match(&search);
        if (number < 0) return number;
        const tm_combination *combination = filed_combination(dimensions, number);
        if (!combination) return DIMENSIONS_DAMAGED;
        if (number != NO_COMBINATION && is_same_combination(combination, metric, codes)) return number;
    }
}

int64_t resolve_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *data, span set, int64_t offset, bool intern) {
    int32_t codes[DIMENSIONS_MAX] = {CODE_MISSING};
    bool is_known = true;
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        int64_t key_length = found.key.end - found.key.start;
        position = found.value.end;
        for (int64_t d = 0; d < width; d++) {
            int64_t owner = metric * DIMENSIONS_MAX + d;
            const tm_dimension *dimension = &dimensions->dimensions[owner];
            if (dimension->key_end - dimension->key_start != key_length) continue;
            if (!equal_bytes(dimensions->pool + dimension->key_start, data + found.key.start, key_length))
                continue;
            int64_t length = found.value.end - found.value.start;
            int64_t code =
                dimension_value_code(dimensions, owner, data + found.value.start, length, offset, intern);
            if (code == DIMENSIONS_DAMAGED) return code;
            if (code >= 0)
                codes[d] = (int32_t)code;
            else
                is_known = false;
            break;
        }
    }
    if (!is_known) return -1;
    uint64_t hash = combination_hash(metric, codes, dimensions->seed);
    int64_t number = find_combination(dimensions, metric, codes, hash);
    if (number != -1 || !intern) return number;
    int64_t row = dimensions->counters->combinations - dimensions->filed_combinations;
    dimensions->combinations[row].metric = (int32_t)metric;
    memcpy(dimensions->combinations[row].codes, codes, sizeof codes);
    index_row(&dimensions->combination_index, hash, row);
    return dimensions->counters->combinations++;
}

int64_t tm_find_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *set, int64_t length, int64_t offset) {
    return resolve_combination(dimensions, metric, width, set, (span){0, length}, offset, false);
}

/* ---------------------------------------------------------------- whole tables */

int64_t tm_reindex_combinations(const tm_dimensions *dimensions, int64_t number) {
    for (; number < dimensions->counters->combinations && !is_index_full(&dimensions->combination_index);
        number++) {
        int64_t row = number - dimensions->filed_combinations;
        const tm_combination *combination = &dimensions->combinations[row];
        uint64_t hash = combination_hash(combination->metric, combination->codes, dimensions->seed);
        index_row(&dimensions->combination_index, hash, row);
    }
    return number;
}

int64_t tm_reindex_values(const tm_dimensions *dimensions, int64_t number) {
    for (; number < dimensions->counters->values && !is_index_full(&dimensions->value_index); number++) {
        found_value value;
        if (read_value(dimensions, number, &value))
            index_row(&dimensions->value_index, value_hash(&value, dimensions->seed),
                number - dimensions->filed_values);
    }
    return number;
}

int64_t tm_read_combinations(
    const tm_dimensions *dimensions, const int64_t *numbers, int64_t count, tm_combination *found) {
    for (int64_t i = 0; i < count; i++) {
        if (numbers[i] < 0 || numbers[i] >= dimensions->counters->combinations) return -1;
        const tm_combination *combination = combination_at(dimensions, numbers[i]);
        if (!combination) return DIMENSIONS_DAMAGED;
        found[i] = *combination;
    }
    return count;
}

int64_t tm_read_values(const tm_dimensions *dimensions, const int64_t *numbers, int64_t count,
    tm_dimension_value *found, uint8_t *pool, int64_t capacity) {
    int64_t end = 0;
    for (int64_t i = 0; i < count; i++) {
        if (numbers[i] < 0 || numbers[i] >= dimensions->counters->values) return -1;
        found_value value;
        if (!read_value(dimensions, numbers[i], &value)) return DIMENSIONS_DAMAGED;
        found[i] = (tm_dimension_value){value.owner, end, end + value.length, value.since};
        if (end + value.length <= capacity) copy_bytes(pool + end, value.text, value.length);
        end += value.length;
    }
    return end;
}

void tm_mask_combinations(const tm_combination *combinations, const tm_filter_code *choices,
    int64_t choice_count, bool *mask, int64_t count) {
    for (int64_t row = 0; row < count; row++)
        mask[row] = passes_filters(&combinations[row], choices, choice_count);
}

/* ---------------------------------------------------------------- erasures */

/* Visit the values that equal `value` in the other dimensions of its ring. With a `serial`, give it to them.
 * Return how many of them are used, or DIMENSIONS_DAMAGED. */
static int64_t visit_equal_values(const tm_dimensions *dimensions, found_value value,
    const int64_t *next_owners, const bool *is_used, uint32_t serial, uint32_t *serials) {
    int64_t used = 0, first = value.owner;
    for (value.owner = next_owners[first]; value.owner != first; value.owner = next_owners[value.owner]) {
        found_value found;
        int64_t number = find_value(dimensions, &value, &found);
        if (number == DIMENSIONS_DAMAGED) return number;
        if (number < 0) continue;
        used += is_used[number];
        if (serial) serials[number] = serial;
    }
    return used;
}

int64_t tm_choose_erased_values(const tm_dimensions *dimensions, const bool *is_used,
    const int64_t *next_owners, int64_t serial, uint32_t *serials) {
    for (int64_t number = 0; number < dimensions->counters->values; number++) {
        if (is_used[number] || serials[number]) continue;
        found_value value;
        if (!read_value(dimensions, number, &value)) return DIMENSIONS_DAMAGED;
        if (value.since < 0 || !dimensions->dimensions[value.owner].any) continue;
        int64_t used = visit_equal_values(dimensions, value, next_owners, is_used, 0, serials);
        if (used == 0) {
            serials[number] = (uint32_t)serial++;
            used = visit_equal_values(dimensions, value, next_owners, is_used, serials[number], serials);
        }
        if (used == DIMENSIONS_DAMAGED) return used;
    }
    return serial;
}
