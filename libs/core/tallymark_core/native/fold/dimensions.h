/* Maps dimension values and their combinations to small integers.
 *
 * Each dimension of an event has a code: CODE_MISSING, CODE_OTHER for a value that isn't declared, or
 * CODE_VALUES plus the number of the interned value. An event's **combination** is the tuple of the codes of
 * all its metric's dimensions. Numbers are assigned in log order, so they are the same on every replica. They
 * are never freed. */
#ifndef TM_DIMENSIONS_H
#define TM_DIMENSIONS_H

#include "api/fold.h"
#include "chunks/columns.h"
#include "common/hash_index.h"

/* Return the number of the combination that a property set has, for a metric with `width` dimensions.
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
