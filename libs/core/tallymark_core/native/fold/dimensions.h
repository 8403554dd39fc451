/* Dimension values and their combinations, as numbers.
 *
 * Each dimension of an event has a code: CODE_MISSING, CODE_OTHER (a value outside the declared ones), or
 * CODE_VALUES plus the number of a value. An event's combination is the codes of all dimensions of its
 * metric. Numbers are given in log order, so they are the same on every replica, and are never freed.
 */
#ifndef TM_DIMENSIONS_H
#define TM_DIMENSIONS_H

#include "api/fold.h"
#include "chunks/columns.h"
#include "common/hash_index.h"

/* Return the combination of an event's property set for a metric with `width` dimensions.
 *
 * A combination without a number gets one with `intern`, and is -1 otherwise. `offset` is the event's. */
int64_t resolve_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *data, span set, int64_t offset, bool intern);

/* Whether a combination passes every filter: a list of dimensions and codes, ascending. A filter passes any
 * of its codes.
 */
static inline bool is_selected(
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
