/* Maps dimension values and their combinations to small integers.
 *
 * Each dimension of an event has a code: CODE_MISSING, CODE_OTHER for a value that isn't declared, or
 * CODE_VALUES plus the number of the interned value. An event's **combination** is the tuple of the codes of
 * all its metric's dimensions. Numbers are assigned in log order, so they are the same on every replica. They
 * are never freed, but the lower ones move to the dimension file. Read them only through this header.
 *
 * Each row of the file, and each line of its indexes, ends with a check of its bytes, its place and the
 * file's salt. Every read verifies it.
 *
 * An index line has FILED_LINE_ENTRIES entries like those of `hash_index.h`, in ascending order through all
 * lines. An entry lies in the line that its tag selects, or else as soon after it as there is room. */
#ifndef TM_DIMENSIONS_H
#define TM_DIMENSIONS_H

#include "api/fold.h"
#include "chunks/columns.h"
#include "common/hash_index.h"

/* A dimension value, wherever it is. */
typedef struct {
    int64_t owner;
    int64_t since;
    const uint8_t *text;
    int64_t length;
} found_value;

/* An iterator over the numbers whose entries in a file's index match the tag of a hash. */
typedef struct {
    const tm_dimensions *dimensions;
    const tm_filed_index *index;
    uint64_t tag;
    int64_t line;
    int64_t entry; /* the next one within the line */
    const uint64_t *entries;
} filed_search;

filed_search begin_filed_search(const tm_dimensions *dimensions, const tm_filed_index *index, uint64_t hash);
/* Return the next number whose tag matches, -1 at the end, or DIMENSIONS_DAMAGED. */
int64_t next_filed_match(filed_search *search);
const tm_combination *filed_combination(const tm_dimensions *dimensions, int64_t number);
bool read_filed_value(const tm_dimensions *dimensions, int64_t number, found_value *found);

/* Return the combination with a number that exists; NULL if its row in the file is damaged. */
static inline const tm_combination *combination_at(const tm_dimensions *dimensions, int64_t number) {
    if (number < dimensions->filed_combinations) return filed_combination(dimensions, number);
    return &dimensions->combinations[number - dimensions->filed_combinations];
}

/* Read the value with a number that exists. Return false if its row in the file is damaged. */
static inline bool read_value(const tm_dimensions *dimensions, int64_t number, found_value *found) {
    if (number < dimensions->filed_values) return read_filed_value(dimensions, number, found);
    const tm_dimension_value *row = &dimensions->values[number - dimensions->filed_values];
    *found = (found_value){row->owner, row->since, dimensions->pool + row->start, row->end - row->start};
    return true;
}

/* The hashes by which the indexes find a value and a combination. They are part of the file's format. */
uint64_t value_hash(const found_value *value, uint64_t seed);
uint64_t combination_hash(int64_t metric, const int32_t *codes, uint64_t seed);

/* Return the number of the combination that a property set has, for a metric with `width` dimensions, or
 * DIMENSIONS_DAMAGED.
 *
 * A new combination is interned if `intern` is set; otherwise the result is -1. `offset` is the event's
 * offset. */
int64_t resolve_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *data, span set, int64_t offset, bool intern);

/* Whether a combination passes all filters. `choices` lists the allowed (dimension, code) pairs, sorted by
 * dimension; the combination must match one pair of each listed dimension. */
static inline bool passes_filters(
    const tm_combination *combination, const tm_filter_code *choices, int64_t count) {
    for (int64_t i = 0; i < count;) {
        int64_t dimension = choices[i].dimension;
        bool is_hit = false;
        for (; i < count && choices[i].dimension == dimension; i++)
            is_hit |= choices[i].code == combination->codes[dimension];
        if (!is_hit) return false;
    }
    return true;
}

#endif
