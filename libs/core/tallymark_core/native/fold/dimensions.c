/* Interns dimension values and their combinations. See dimensions.h. */
#include "fold/dimensions.h"

/* Hash a dimension value. The seed prevents hash flooding with chosen values. */
static uint64_t value_hash(const uint8_t *text, int64_t length, int64_t owner, uint64_t seed) {
    return mix64(hash_bytes(text, length, mix64(seed) ^ ((uint64_t)owner * TM_GOLDEN)));
}

static uint64_t combination_hash(int64_t metric, const int32_t *codes, uint64_t seed) {
    uint64_t hash = mix64(seed) ^ (uint64_t)metric;
    for (int d = 0; d < DIMENSIONS_MAX; d++) hash = mix64(hash ^ (uint64_t)(int64_t)codes[d]) + TM_GOLDEN;
    return mix64(hash);
}

static int64_t find_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, uint64_t hash) {
    index_search search = begin_search(&dimensions->value_index, hash);
    for (;;) {
        int64_t row = next_match(&search);
        if (row < 0) return -1;
        const tm_dimension_value *value = &dimensions->values[row];
        if (value->owner == owner && value->end - value->start == length &&
            equal_bytes(dimensions->pool + value->start, text, length))
            return row;
    }
}

static int64_t intern_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since) {
    uint64_t hash = value_hash(text, length, owner, dimensions->seed);
    int64_t row = find_value(dimensions, text, length, owner, hash);
    if (row >= 0) return row;
    tm_dimension_counters *counters = dimensions->counters;
    int64_t start = counters->pool_bytes;
    copy_bytes(dimensions->pool + start, text, length);
    row = counters->values++;
    dimensions->values[row] = (tm_dimension_value){owner, start, start + length, since};
    counters->pool_bytes = start + length;
    index_row(&dimensions->value_index, hash, row);
    return row;
}

static int64_t find_combination(
    const tm_dimensions *dimensions, int64_t metric, const int32_t *codes, uint64_t hash) {
    index_search search = begin_search(&dimensions->combination_index, hash);
    for (;;) {
        int64_t row = next_match(&search);
        if (row < 0) return -1;
        const tm_combination *combination = &dimensions->combinations[row];
        if (combination->metric == metric &&
            memcmp(combination->codes, codes, sizeof combination->codes) == 0)
            return row;
    }
}

/* Return the code of a dimension value. If the dimension accepts any value and this value is new, intern it
 * when `intern` is set, and return -1 otherwise. */
static int64_t dimension_value_code(const tm_dimensions *dimensions, int64_t owner, const uint8_t *text,
    int64_t length, int64_t offset, bool intern) {
    bool takes_any = dimensions->dimensions[owner].any != 0;
    if (takes_any && intern) return CODE_VALUES + intern_value(dimensions, text, length, owner, 0);
    uint64_t hash = value_hash(text, length, owner, dimensions->seed);
    int64_t row = find_value(dimensions, text, length, owner, hash);
    if (row >= 0 && dimensions->values[row].since <= offset) return CODE_VALUES + row;
    return takes_any ? -1 : CODE_OTHER;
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
            if (code >= 0)
                codes[d] = (int32_t)code;
            else
                is_known = false;
            break;
        }
    }
    if (!is_known) return -1;
    uint64_t hash = combination_hash(metric, codes, dimensions->seed);
    int64_t row = find_combination(dimensions, metric, codes, hash);
    if (row >= 0 || !intern) return row;
    row = dimensions->counters->combinations++;
    dimensions->combinations[row].metric = (int32_t)metric;
    memcpy(dimensions->combinations[row].codes, codes, sizeof codes);
    index_row(&dimensions->combination_index, hash, row);
    return row;
}

int64_t tm_find_value(const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner) {
    return find_value(dimensions, text, length, owner, value_hash(text, length, owner, dimensions->seed));
}

int64_t tm_find_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *set, int64_t length, int64_t offset) {
    return resolve_combination(dimensions, metric, width, set, (span){0, length}, offset, false);
}

int64_t tm_intern_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since) {
    return intern_value(dimensions, text, length, owner, since);
}

int64_t tm_reindex_combinations(const tm_dimensions *dimensions, int64_t row) {
    for (; row < dimensions->counters->combinations && !is_index_full(&dimensions->combination_index);
        row++) {
        const tm_combination *combination = &dimensions->combinations[row];
        uint64_t hash = combination_hash(combination->metric, combination->codes, dimensions->seed);
        index_row(&dimensions->combination_index, hash, row);
    }
    return row;
}

int64_t tm_reindex_values(const tm_dimensions *dimensions, int64_t row) {
    for (; row < dimensions->counters->values && !is_index_full(&dimensions->value_index); row++) {
        const tm_dimension_value *value = &dimensions->values[row];
        const uint8_t *text = dimensions->pool + value->start;
        uint64_t hash = value_hash(text, value->end - value->start, value->owner, dimensions->seed);
        index_row(&dimensions->value_index, hash, row);
    }
    return row;
}

void tm_mask_combinations(const tm_combination *combinations, const tm_filter_code *choices,
    int64_t choice_count, bool *mask, int64_t count) {
    for (int64_t row = 0; row < count; row++)
        mask[row] = passes_filters(&combinations[row], choices, choice_count);
}
