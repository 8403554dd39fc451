/* Interface: archive. */
#ifndef TM_API_ARCHIVE_H
#define TM_API_ARCHIVE_H

#include "api/scans.h"

/* ---------------------------------------------------------------- writing the archive: archive_columns.c,
 * sorting.c */

typedef struct {
    int64_t start; /* in the pool of codes */
    int64_t end;
    int64_t first; /* of its versions */
    int64_t count;
} tm_code;

typedef struct {
    int64_t offset; /* the code means the metric from here on */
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
    WIDE_SET /* 0: none, else 1 + number */
};
enum { NARROW_OPERATION, NARROW_TIME_GIVEN, NARROW_ID_KIND /* 0: no id, else its tag */, NARROW_TEXT_KIND };
enum {
    DECODE_DONE = 0,
    DECODE_MALFORMED = 1,
    DECODE_NO_METRIC = 2 /* an accepted event's code meant no metric there */
};

/* Where an event's texts lie in the buffer; equal where there is none. */
typedef struct {
    tm_interval id;
    tm_interval text;
} tm_text_spans;

typedef struct {
    int64_t rows;     /* accepted events so far, of the slice */
    int64_t run_rows; /* and of the run */
    int64_t sets;     /* property sets that events of the run have, each once per record */
    int64_t sets_before;
    int64_t id_bytes;   /* that the run's ids need at most */
    int64_t text_bytes; /* that the run's texts need at most */
    int64_t record;     /* where it went wrong */
} tm_decoding_state;

/* The columns that records are decoded to: `room` entries for each WIDE_ and each NARROW_ column. */
typedef struct {
    int64_t *wide;
    uint8_t *narrow;
    int64_t room;
    tm_text_spans *spans;
    tm_interval *sets;
    int64_t *memo;    /* a number for each set of a record; -1 at the start */
    int64_t *metrics; /* room for each metric of a record */
    tm_decoding_state *state;
} tm_decoding;

/* Append a run's accepted events to the columns, in log order. Return a DECODE_ status. */
TM_LONG int64_t tm_decode_records(const uint8_t *data, int64_t size, const tm_record *records, int64_t count,
    const tm_code_table *codes, const tm_decoding *to);
/* Write a run's ids, or values that are texts, as text; `ends` gets where each ends. Return how many bytes.
 */
TM_LONG int64_t tm_write_ids(
    const uint8_t *data, const tm_text_spans *spans, int64_t count, uint8_t *pool, int64_t *ends);
TM_LONG int64_t tm_write_texts(
    const uint8_t *data, const tm_text_spans *spans, int64_t count, uint8_t *pool, int64_t *ends);
/* Copy a run's property sets as they are; `sets` then says where they are in the pool. */
TM_LONG void tm_copy_sets(const uint8_t *data, tm_interval *sets, int64_t count, uint8_t *pool);

/* A property set as one metric looks at it. */
typedef struct {
    tm_interval set;
    int64_t metric;
} tm_set_entry;

/* Make an entry of each property set that rows have, as their metrics look at it; rows are in the order of
 * metrics.
 *
 * `alike` has for each metric the first one that declares the same dimensions, `memo` -1 for each set.
 * `found` gets 0, or one plus the row's entry. Return the number of rows taken: the first one, and further
 * ones while their sets are within `bytes_max`. */
TM_LONG int64_t tm_number_sets(const int64_t *numbers, const int64_t *metrics, int64_t rows,
    const int64_t *alike, const tm_interval *sets, int64_t bytes_max, int64_t *memo, tm_set_entry *entries,
    int64_t *found, int64_t *entry_count);

/* The dimensions that metrics declare: for each metric which keys, for each key its text. */
typedef struct {
    const uint8_t *keys;
    const tm_interval *bounds;
    const tm_interval *of_metric;
} tm_declared_keys;

/* Write entries as JSON objects, dimensions that the metric declares and the rest apart; an empty text for an
 * empty one. Properties keep their order, so that equal sets give equal text. */
TM_LONG void tm_write_sets(const uint8_t *data, const tm_set_entry *entries, int64_t count,
    const tm_declared_keys *declared, uint8_t *declared_pool, int64_t *declared_ends, uint8_t *other_pool,
    int64_t *other_ends);

TM_LONG bool tm_is_ordered(const uint64_t *key, int64_t count);
/* Sort rows by a key of so many bits, stably. Return whether the result is in `spare`. */
TM_LONG bool tm_order_by(const uint64_t *key, int64_t count, int64_t bits, int32_t *order, int32_t *spare);
/* Merge the next `count` rows of runs that are sorted, each by itself, by (uid, account, time), stably.
 *
 * `at` has each run's next row and is moved on. `order` gets row numbers among the rows that are taken, one
 * run's behind the other's. Return OK or NO_MEMORY. */
TM_LONG int64_t tm_merge_runs(const uint64_t *uid, const uint64_t *account, const uint64_t *time, int64_t *at,
    const int64_t *ends, int64_t run_count, int32_t *order, int64_t count);

#endif
