/* The fold's state of a partition with a few fixed metrics. Its arrays are as small as the product's may
 * be. */
#ifndef TM_FUZZ_TOTALS_H
#define TM_FUZZ_TOTALS_H

#include "fuzz.h"

/* The metrics of write_corpus.py: COUNT, SUM, MAX, LATEST, and COUNT_UNIQUE of numbers and of texts. */
enum { METRICS = 6 };

typedef struct {
    tm_schemas schemas;
    tm_dimensions dimensions;
    tm_fold fold;
} totals;

/* The capacity of each array. Threshold rows and alerts are sized for two thresholds for each metric. */
typedef struct {
    int64_t cells;
    int64_t members;
    int64_t rows;
    int64_t alerts;
    int64_t combinations;
    int64_t value_bytes;
} totals_capacity;

tm_schemas fixed_schemas(void);
totals new_totals(totals_capacity capacities, uint64_t seed);

/* Grow the indexes that the core has flagged as full. */
void grow_indexes(totals *state);

/* Fold a valid payload, resuming wherever the core stops. */
void fold_payload(totals *state, const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    const int64_t *slots, int64_t base_offset, int64_t append_ns);

#endif
