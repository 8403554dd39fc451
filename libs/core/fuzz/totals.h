/* A partition's totals with a few fixed metrics, in arrays as small as the product's may be. */
#ifndef TM_FUZZ_TOTALS_H
#define TM_FUZZ_TOTALS_H

#include "fuzz.h"

enum {
    METRICS = 6
}; /* COUNT, SUM, MAX, LATEST, COUNT_UNIQUE of numbers and of texts: as in write_corpus.py */

typedef struct {
    tm_schemas schemas;
    tm_dimensions dimensions;
    tm_fold fold;
} totals;

/* How many rows there have to be; threshold rows and alerts are counted for two thresholds a metric. */
typedef struct {
    int64_t cells;
    int64_t members;
    int64_t rows;
    int64_t alerts;
    int64_t combinations;
    int64_t value_bytes;
} totals_capacity;

tm_schemas fixed_schemas(void);
totals new_totals(totals_capacity rooms, uint64_t seed);

/* Enlarge the indexes that the core has marked as full. */
void make_room_in_indexes(totals *state);

/* Fold a valid payload, resuming wherever the core stops. */
void fold_payload(totals *state, const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    const int64_t *slots, int64_t base_offset, int64_t append_ns);

#endif
