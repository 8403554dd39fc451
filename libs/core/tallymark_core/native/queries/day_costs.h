/* The cost of a day's cells. See day_costs.c. */
#ifndef TM_DAY_COSTS_H
#define TM_DAY_COSTS_H

#include "api/costs.h"
#include "ledger/ledger.h"

enum { RATES_REMEMBERED = 64, ANY_FEATURE = -1 };

/* Converts day cells to costs. Set the first five fields, and leave the others zero. */
typedef struct {
    const tm_ledger *ledger; /* only its rates are read */
    const tm_dimensions *dimensions;
    int64_t feature; /* ANY_FEATURE: all days have the current rates */
    tm_cost *found;  /* gets a row for each cell that fits */
    int64_t capacity;
    int64_t cells;       /* number of cells read; -1: a cell file is damaged */
    bool is_damaged;     /* whether the dimension file is */
    const tm_draw *rule; /* the last one that was used */
    int64_t by[2];       /* the dimensions on which its rate depends, in order; -1: none */
    struct {
        int64_t key, rate;
    } remembered[RATES_REMEMBERED];
} cost_reader;

/* Return the number of cells read, or the negative result for a damaged file. */
static inline int64_t cells_read(const cost_reader *reader) {
    return reader->is_damaged ? DIMENSIONS_DAMAGED : reader->cells;
}

/* Return the cost of an account's day, from memory or from a file. The cost of voided events is negative. */
wide cost_of_day(cost_reader *reader, const tm_fold *fold, const tm_schemas *schemas,
    const tm_cost_source *source, uint64_t account, int64_t start);

#endif
