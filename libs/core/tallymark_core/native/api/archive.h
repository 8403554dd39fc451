/* Converts log records to the columns of the archive, and sorts their rows. The code is in `archive`. */
#ifndef TM_API_ARCHIVE_H
#define TM_API_ARCHIVE_H

#include "api/scans.h"

typedef struct {
    int64_t start; /* the code is `pool[start:end]` */
    int64_t end;
    int64_t first; /* its versions are `versions[first:first + count]` */
    int64_t count;
} tm_code;

typedef struct {
    int64_t offset; /* from this offset on, the code refers to `metric` */
    int64_t metric;
} tm_code_version;

typedef struct {
    const uint8_t *pool;
    const tm_code *codes;
    const tm_code_version *versions;
    int32_t *index;
    int64_t index_size;
} tm_code_table;

TM_LONG void tm_index_codes(const tm_code_table *table, int64_t count);

enum {
    WIDE_METRIC,
    WIDE_ACCOUNT,
    WIDE_TIME,
    WIDE_APPEND,
    WIDE_VALUE,
    WIDE_OFFSET,
    WIDE_SET /* the property set's number, plus one; 0: none */
};
enum {
    NARROW_OPERATION,
    NARROW_TIME_GIVEN,
    NARROW_ID_KIND /* the id's type tag; 0: no id */,
    NARROW_TEXT_KIND
};
enum {
    DECODE_DONE = 0,
    DECODE_MALFORMED = 1,
    DECODE_NO_METRIC = 2 /* no metric had an accepted event's code at its offset */
};

/* The byte ranges of an event's id and text value in the buffer. A range is empty if the event has none. */
typedef struct {
    tm_interval id;
    tm_interval text;
} tm_text_spans;

typedef struct {
    int64_t rows;     /* accepted events written to the columns so far */
    int64_t run_rows; /* accepted events of the current run of records */
    int64_t sets;     /* property sets used in the run, counted once for each record */
    int64_t sets_before;
    int64_t id_bytes;   /* upper bound of the bytes of the run's ids as text */
    int64_t text_bytes; /* upper bound of the bytes of the run's text values */
    int64_t record;     /* the record that caused an error status */
} tm_decoding_state;

/* The output of `tm_decode_records`. Each 64-bit (WIDE_) or 8-bit (NARROW_) column has `capacity` rows. */
typedef struct {
    int64_t *wide;
    uint8_t *narrow;
    int64_t capacity;
    tm_text_spans *spans;
    tm_interval *sets;
    int64_t *memo;    /* scratch: an entry for each property set of a record; initially -1 */
    int64_t *metrics; /* scratch: an entry for each metric of a record */
    tm_decoding_state *state;
} tm_decoding;

/* Append the accepted events of a run of records to the columns, in log order. Return a DECODE_ status. */
TM_LONG int64_t tm_decode_records(const uint8_t *data, int64_t size, const tm_record *records, int64_t count,
    const tm_code_table *codes, const tm_decoding *to);
/* Write a run's event ids (or, with `tm_write_texts`, its text values) to `pool` as strings, and the end of
 * each string to `ends`. Return the number of bytes written. */
TM_LONG int64_t tm_write_ids(
    const uint8_t *data, const tm_text_spans *spans, int64_t count, uint8_t *pool, int64_t *ends);
TM_LONG int64_t tm_write_texts(
    const uint8_t *data, const tm_text_spans *spans, int64_t count, uint8_t *pool, int64_t *ends);
/* Copy a run's property sets to `pool` unchanged, and update `sets` to their new positions. */
TM_LONG void tm_copy_property_sets(const uint8_t *data, tm_interval *sets, int64_t count, uint8_t *pool);

/* A property set together with a metric, which determines which of its properties are dimensions. */
typedef struct {
    tm_interval set;
    int64_t metric;
} tm_set_entry;

/* List the distinct (property set, metric) pairs of rows that are sorted by metric.
 *
 * `alike` maps each metric to the first metric that declares the same dimensions. `memo` is scratch, with -1
 * for each set. `found` gets each row's entry plus one, or 0 for a row without properties. Return the number
 * of rows processed: at least one, and more while their sets fit in `bytes_max`. */
TM_LONG int64_t tm_list_property_set_entries(const int64_t *numbers, const int64_t *metrics, int64_t rows,
    const int64_t *alike, const tm_interval *sets, int64_t bytes_max, int64_t *memo, tm_set_entry *entries,
    int64_t *found, int64_t *entry_count);

/* The dimensions that metrics declare. `of_metric` has each metric's range in `bounds`, and `bounds` has each
 * dimension's name as a range in `keys`. */
typedef struct {
    const uint8_t *keys;
    const tm_interval *bounds;
    const tm_interval *of_metric;
} tm_declared_keys;

/* Write each entry as two JSON objects: the metric's declared dimensions, and the other properties. An object
 * without properties is written as an empty string. Properties keep their order, so equal sets give equal
 * JSON. */
TM_LONG void tm_property_sets_to_json(const uint8_t *data, const tm_set_entry *entries, int64_t count,
    const tm_declared_keys *declared, uint8_t *declared_pool, int64_t *declared_ends, uint8_t *other_pool,
    int64_t *other_ends);

/* Convert event ids from the archive's text to the log's tagged form. `kinds` has each id's type tag, or 0
 * for no id. `out` must hold the strings, plus one byte for each; `ends` gets the end of each id in it.
 * Return the bytes written, or -1 if an id is malformed. */
TM_LONG int64_t tm_parse_ids(const int8_t *kinds, const uint8_t *data, const tm_interval *bounds,
    int64_t count, uint8_t *out, uint32_t *ends);
/* Merge each pair of property sets in `data`, which have no key in common, into one property set. `out` must
 * hold all of them; `ends` gets the end of each result in it. */
TM_LONG void tm_merge_property_sets(const uint8_t *data, const tm_interval *declared,
    const tm_interval *other, int64_t count, uint8_t *out, uint32_t *ends);

TM_LONG bool tm_are_keys_sorted(const uint64_t *key, int64_t count);
/* Stably sort the row numbers in `order` by a key of `bits` bits. Return true if the result is in `spare`,
 * and false if it is in `order`. */
TM_LONG bool tm_sort_rows_by_key(
    const uint64_t *key, int64_t count, int64_t bits, int32_t *order, int32_t *spare);
/* Stably merge the next `count` rows of runs that are each sorted by (uid, account, time).
 *
 * `at` has the next row of each run, and is advanced. `order` gets indexes into the concatenation of the rows
 * consumed from each run. Return OK or NO_MEMORY. */
TM_LONG int64_t tm_merge_sorted_rows(const uint64_t *uid, const uint64_t *account, const uint64_t *time,
    int64_t *at, const int64_t *ends, int64_t run_count, int32_t *order, int64_t count);

#endif
