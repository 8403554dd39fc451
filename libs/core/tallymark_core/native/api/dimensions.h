/* Interns dimension values and their combinations, in memory and in a partition's dimension file (ADR 77). */
#ifndef TM_API_DIMENSIONS_H
#define TM_API_DIMENSIONS_H

#include "api/judge.h"

/* Any function that reads dimensions may return this: a part of the dimension file fails its check. */
#define DIMENSIONS_DAMAGED (-3)

enum { CODE_MISSING = 0, CODE_OTHER = 1, CODE_VALUES = 2 };

/* One dimension of a metric. The array has DIMENSIONS_MAX entries for each metric slot. */
typedef struct {
    int64_t key_start; /* the dimension's name is `pool[key_start:key_end]` */
    int64_t key_end;
    int64_t any; /* whether the dimension accepts any value, not only declared ones */
} tm_dimension;

typedef struct {
    int32_t metric;
    int32_t codes[DIMENSIONS_MAX];
} tm_combination;

/* An erased value has no text. Its `since` is PLACEHOLDER_FIRST - (serial * PLACEHOLDER_PARTITIONS +
 * partition). */
#define PLACEHOLDER_FIRST (-2)
#define PLACEHOLDER_PARTITIONS 256

typedef struct {
    int64_t owner; /* index of the value's dimension in `dimensions` */
    int64_t start; /* the value is `pool[start:end]` */
    int64_t end;
    int64_t since; /* the value counts as declared from this offset on; negative: it is erased */
} tm_dimension_value;

typedef struct {
    int64_t combinations; /* this and the next count include those in the file */
    int64_t values;
    int64_t pool_bytes;
    int64_t is_stuck; /* set by a fold that has stopped at a damaged part of the file */
} tm_dimension_counters;

/* An index of a dimension file: lines of 64 bytes. `fold/dimensions.h` describes the format. */
typedef struct {
    int64_t at; /* its position in the file */
    int64_t lines;
    int64_t home_lines; /* a hash selects one of these; the others take the overflow */
} tm_filed_index;

/* A mapped dimension file. The fields `…_at` are positions in it. */
typedef struct {
    const uint8_t *data; /* NULL: the file isn't mapped, and every read finds it damaged */
    int64_t combinations_at;
    int64_t values_at;
    int64_t texts_at;
    int64_t text_bytes;
    tm_filed_index combination_index;
    tm_filed_index value_index;
    uint64_t salt; /* of its checks */
} tm_dimension_file;

/* The lowest numbers are in the file, and the arrays have the others: row 0 of `values` is the value with the
 * number `filed_values`. The indexes in memory have the rows of these arrays. */
typedef struct {
    const tm_dimension *dimensions;
    int64_t dimension_count;
    tm_combination *combinations;
    tm_index combination_index;
    tm_dimension_value *values;
    tm_index value_index;
    uint8_t *pool;
    tm_dimension_counters *counters;
    uint64_t seed;
    const tm_dimension_file *file; /* NULL: both of the next counts are 0 */
    int64_t filed_combinations;
    int64_t filed_values;
    /* The erased values whose texts the file still has: `number << 32 | serial`, ascending. */
    const uint64_t *erased;
    int64_t erased_count;
    int64_t partition;
    int64_t reading; /* one of the READ_… constants; only `tm_read_property_sets` changes it, in a copy */
} tm_dimensions;

/* One value that a filter allows: a dimension, and the code of the value. */
typedef struct {
    int64_t dimension;
    int64_t code;
} tm_filter_code;

/* ---------------------------------------------------------------- finding and reading: fold/dimensions.c */

/* Return the number of an interned value of the dimension `owner`, or -1. No erased value is found. */
TM_QUICK int64_t tm_find_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner);
/* Return the number of the erased value of the dimension `owner` that has this `since`, or -1. */
TM_QUICK int64_t tm_find_erased_value(const tm_dimensions *dimensions, int64_t since, int64_t owner);
/* Return the number of the combination that a property set has at an offset, or -1 if it isn't interned. */
TM_QUICK int64_t tm_find_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *set, int64_t length, int64_t offset);
/* Add a value that the dimension `owner` doesn't have yet, and return its number. */
TM_QUICK int64_t tm_add_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since);
/* Add the combinations (or, with `tm_reindex_values`, the values) in memory from `number` on to their index.
 * Return the number at which to resume after the index has grown, or their count when done. */
TM_LONG int64_t tm_reindex_combinations(const tm_dimensions *dimensions, int64_t number);
TM_LONG int64_t tm_reindex_values(const tm_dimensions *dimensions, int64_t number);
/* Copy the combinations with some numbers. Return `count`. */
TM_QUICK int64_t tm_read_combinations(
    const tm_dimensions *dimensions, const int64_t *numbers, int64_t count, tm_combination *found);
/* Copy the values with some numbers, and their texts to `pool`, one after the other. Return the bytes of all
 * texts. If they exceed `capacity`, `pool` is incomplete. */
TM_QUICK int64_t tm_read_values(const tm_dimensions *dimensions, const int64_t *numbers, int64_t count,
    tm_dimension_value *found, uint8_t *pool, int64_t capacity);
/* For each of some combinations, write to `mask` whether it passes all filters. */
TM_LONG void tm_mask_combinations(const tm_combination *combinations, const tm_filter_code *choices,
    int64_t choice_count, bool *mask, int64_t count);
/* Choose the values that an erasure removes: those of free dimensions whose text no used value has under the
 * same key. `is_used` and `serials` have an entry for each value, and `serials` is all zeros.
 *
 * `next_owners` links the free dimensions with the same key in a ring. Equal values of a ring get the same
 * serial, from `serial` on. Return the next unused serial. */
TM_LONG int64_t tm_choose_erased_values(const tm_dimensions *dimensions, const bool *is_used,
    const int64_t *next_owners, int64_t serial, uint32_t *serials);

/* ---------------------------------------------------------------- the file: fold/dimension_files.c */

#define FILED_COMBINATION_BYTES 40
#define FILED_VALUE_BYTES 32
#define FILED_LINE_ENTRIES 7

/* Write the file's rows for the combinations (or values) that are numbered from `first` on. The values are
 * the result of `tm_read_values`, and `pool` will be at `text_position` among the file's texts. */
TM_LONG void tm_pack_combinations(
    const tm_combination *combinations, int64_t first, int64_t count, uint64_t salt, uint8_t *rows);
TM_LONG void tm_pack_values(const tm_dimension_value *values, const uint8_t *pool, int64_t first,
    int64_t count, int64_t text_position, uint64_t salt, uint8_t *rows);
/* Write the index entries of the values (or else, of the combinations) numbered [first, end). Return their
 * count. */
TM_LONG int64_t tm_list_index_entries(
    const tm_dimensions *dimensions, bool of_values, int64_t first, int64_t end, uint64_t *entries);
/* Fill in the checks of index lines, of which the first will be at `position` in the file. */
TM_LONG void tm_seal_index_lines(uint64_t *lines, int64_t count, int64_t position, uint64_t salt);
/* Return the position of the first row or line of the file that fails its check, or -1. */
TM_LONG int64_t tm_find_damaged_dimensions(
    const tm_dimension_file *file, int64_t combinations, int64_t values);

/* A property set that the fold will look up for a metric. */
typedef struct {
    int64_t metric;
    int64_t width;
    int64_t start; /* the set is `data[start:end]` */
    int64_t end;
    int64_t event; /* the first event that has it */
} tm_wanted_set;

enum {
    READ_ALL = 0,
    READ_LOADED = 1, /* a page that isn't in the page cache counts as damaged, and isn't touched */
    READ_FILE = 2    /* the indexes in memory are skipped, so the fold may go on in another thread */
};

/* List the property sets of a payload's accepted events whose metrics have dimensions. With `skips_repeats`,
 * most sets are listed only once. `sets` has a row for each event. Return the number of rows used. */
TM_QUICK int64_t tm_list_property_sets(const uint8_t *data, const tm_columns *columns,
    const uint8_t *verdicts, const int64_t *slots, const tm_schemas *schemas, bool skips_repeats,
    tm_wanted_set *sets);
/* Look up some property sets, as the fold will. Return how many failed. If `is_unreadable` isn't NULL, set
 * its entries for the events of those sets. */
TM_LONG int64_t tm_read_property_sets(const tm_dimensions *dimensions, int64_t reading, const uint8_t *data,
    const tm_wanted_set *sets, int64_t count, bool *is_unreadable);

#endif
