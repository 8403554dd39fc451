/* Scans raw events in the log and in the archive. The code is in `scans`.
 *
 * A **bucket** is one of the time ranges for which a query wants a total. */
#ifndef TM_API_SCANS_H
#define TM_API_SCANS_H

#include "api/fold.h"

/* ---------------------------------------------------------------- log scans: scan_rows.h, record_scans.c */

/* A log record with events. Its body is `data[body:body + length]`, in a buffer with several records. */
typedef struct {
    int64_t base_offset;
    int64_t count;
    int64_t append_ns;
    int64_t body;
    int64_t length;
} tm_record;

enum {
    SCAN_DONE = 0,
    SCAN_NEEDS_ROWS = 1,
    SCAN_NEEDS_GROUPS = 2,
    SCAN_NEEDS_VALUES = 3,
    SCAN_NEEDS_UNIQUES = 4,
    SCAN_FULL = 5,
    SCAN_MALFORMED = 6, /* `tm_scan_state.record` is the malformed record */
};
/* Which statistics a scan computes. */
enum { SCAN_COUNT = 0, SCAN_VALUES = 1, SCAN_UNIQUES = 2, SCAN_CHANGES = 3 };

typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t aggregation; /* a SCAN_ value */
    int64_t uid;
    /* A large COUNT_UNIQUE scan runs in `passes` passes, each for one hash class of the values. */
    int64_t pass;
    int64_t passes;
    int64_t keep_accounts; /* whether each account gets its own rows */
    int64_t ordered_from;  /* first offset of rules version 2 (event_order.h) */
    int64_t ordered_since; /* when rules version 2 began (event_order.h) */
} tm_scan_request;

typedef struct {
    int64_t record; /* the record at which to resume */
    int64_t event;  /* the event at which to resume */
    int64_t rows;   /* this and the next fields are the used lengths of the scan's tables */
    int64_t groups;
    int64_t values;
    int64_t pool; /* in bytes */
    int64_t uniques;
    int64_t hits;
} tm_scan_state;

typedef struct {
    int64_t bucket;
    int64_t account;
    int64_t group;
    int64_t count;
    uint64_t lo; /* with `hi`, the 128-bit sum */
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* for a time-weighted metric */
    };
    int64_t last_time; /* order time of the latest event */
    int64_t last_offset;
    int64_t uniques; /* number of distinct values in the row's set */
} tm_scan_row;

enum { UNIQUE_FREE = 0, UNIQUE_MEMBER = 1, UNIQUE_REMOVED = 2 };

typedef struct {
    int64_t row;
    uint64_t lo; /* with `hi`, the value (see `unique_value`) */
    uint64_t hi;
    int64_t time; /* order time of the operation */
    int64_t offset;
    int64_t state; /* a UNIQUE_ value */
} tm_scan_unique;

typedef struct {
    int64_t key_start; /* the dimension's name is `keys[key_start:key_end]` */
    int64_t key_end;
    int64_t any;         /* whether the dimension accepts any value, not only declared ones */
    int64_t is_filtered; /* whether only values with `is_allowed` pass */
    int64_t group;       /* its position among the group-by dimensions; -1: the scan doesn't group by it */
} tm_scan_dimension;

typedef struct {
    int64_t dimension;
    int64_t start; /* the value is `pool[start:end]` */
    int64_t end;
    int64_t since; /* offset from which the value is declared */
    int64_t is_allowed;
} tm_scan_value;

/* A range of event times in which one account's events count towards a bucket. */
typedef struct {
    uint64_t account;
    int64_t start;
    int64_t end;
    int64_t end_offset; /* events from this offset on don't count */
    int64_t bucket;
} tm_scan_span;

/* The request, the working tables and the results of a scan. The size of each hash index is a power of two,
 * and -1 marks an empty slot. */
typedef struct {
    const tm_scan_request *request;
    const int64_t *starts; /* interval i is [starts[i], ends[i]), and counts towards `buckets[i]` */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t interval_count;
    /* Sorted by account and time, disjoint; if any exist, they replace the intervals. */
    const tm_scan_span *spans;
    int64_t span_count;
    const tm_scan_dimension *dimensions;
    int64_t dimension_count;
    const uint8_t *keys;
    uint8_t *pool;
    int64_t pool_size;
    tm_scan_value *values;
    int64_t value_capacity;
    int32_t *value_index;
    int64_t value_index_size;
    int64_t *groups; /* `group_width` dimension codes for each group */
    int64_t group_width;
    int64_t group_capacity;
    int32_t *group_index;
    int64_t group_index_size;
    tm_scan_row *rows;
    int64_t row_capacity;
    int32_t *row_index;
    int64_t row_index_size;
    tm_scan_unique *uniques; /* a hash table, without a separate index */
    int64_t unique_capacity;
    const int64_t *skipped; /* sorted offsets of events that corrections exclude */
    int64_t skipped_count;
    tm_scan_state *state;
} tm_scan;

/* Add the matching events of records to the scan's rows, resuming where `scan->state` says. Return a SCAN_
 * status.
 *
 * An event matches if it is accepted, has the metric `code` and the requested account, falls into one of the
 * intervals, and passes the filters. `match` and `memo` are scratch, with an entry for each metric and for
 * each property set of a record. */
TM_LONG int64_t tm_scan_totals(const tm_scan *scan, const uint8_t *data, int64_t size,
    const tm_record *records, int64_t record_count, const uint8_t *code, int64_t code_length, uint8_t *match,
    int64_t *memo);

/* Selects individual events by account, metric and offset, with event times in [start, end). */
typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t uid;
    int64_t all_metrics;
    int64_t start;
    int64_t end;
    int64_t first_offset;
    int64_t with_refused; /* include events that weren't accepted, which only the log has */
    int64_t only_refused;
} tm_event_filter;

typedef struct {
    int64_t record;
    int64_t event;
} tm_hit;

/* The fields of one event. Strings are byte ranges in the buffer, and empty if absent. */
typedef struct {
    int64_t offset;
    int64_t append_ns;
    uint64_t account;
    int64_t value;
    int64_t time;
    int64_t operation;
    tm_interval code;
    tm_interval properties;
    tm_interval id;
    tm_interval text;
    int64_t verdict;
} tm_event_parts;

/* Collect matching events in log order, until `hits` is full. An empty code matches every metric. Return a
 * SCAN_ status. */
TM_LONG int64_t tm_select_events(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_filter *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, tm_hit *hits, int64_t capacity, tm_scan_state *state);
TM_LONG void tm_describe_events(const uint8_t *data, int64_t size, const tm_record *records,
    const tm_hit *hits, int64_t count, tm_event_parts *events);
/* Count the matching events that weren't accepted, by verdict. Return -1, or a malformed record's index. */
TM_LONG int64_t tm_count_unaccepted_events(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_filter *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, int64_t *counts);

/* The next four functions rebuild a scan's hash indexes after a table has grown. */
TM_LONG void tm_index_scan_rows(const tm_scan_row *rows, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_groups(
    const int64_t *groups, int64_t count, int64_t row_width, int64_t width, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_values(
    const uint8_t *pool, const tm_scan_value *values, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_rehash_scan_uniques(
    const tm_scan_unique *old, int64_t old_capacity, tm_scan_unique *uniques, int64_t capacity);

/* Sorted, disjoint ranges of whole days to be summed from cells, and the days in them to skip. */
typedef struct {
    const int64_t *starts; /* range i is [starts[i], ends[i]), and counts towards `buckets[i]` */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t count;
    const int64_t *skipped; /* the starts of the days to skip */
    int64_t skipped_count;
} tm_day_ranges;

/* Add all accounts' day cells, from the row `begin` on, to the rows of a scan. `signs` says by metric slot
 * whether cells are added (1), subtracted (-1) or skipped (0). `groups` maps each combination to its group; a
 * negative group is skipped.
 *
 * Return the row at which to resume after the scan's rows have grown, or the number of cells when done.
 * `lacking` gets a count, followed by the starts of the days that have overflowed; it needs an entry for
 * every day. */
TM_LONG int64_t tm_add_days_to_rows(const tm_scan *scan, const tm_fold *fold, const tm_day_ranges *ranges,
    const int64_t *signs, int64_t metrics, const int64_t *groups, int64_t begin, int64_t *lacking);
/* Add all accounts' cells for the periods that start at `starts`, which is sorted, to the rows of a scan.
 * `signs` and the result are as for `tm_add_days_to_rows`. */
TM_LONG int64_t tm_add_periods_to_rows(const tm_scan *scan, const tm_fold *fold, const int64_t *signs,
    int64_t metrics, const int64_t *starts, const int64_t *buckets, int64_t count, int64_t begin);
/* Write to `heap` the indexes of the `capacity` rows with the largest totals, largest first. Return how many
 * were written. */
TM_LONG int64_t tm_rank_rows(
    const tm_scan_row *rows, int64_t used, int64_t rank_by, int64_t *heap, int64_t capacity);

/* How to compute a bucket's total: from one period cell, or from the cells of whole `days` plus a scan of the
 * raw events before them (`head`) and after them (`tail`). */
typedef struct {
    int64_t is_period; /* the period cell at `period_start` holds exactly the bucket's events */
    int64_t period_start;
    tm_interval days; /* this and the next two intervals may be empty */
    tm_interval head;
    tm_interval tail;
} tm_bucket_plan;

/* Plan each bucket [starts[i], ends[i]). All event times are in [low, high). `plans` must be zeroed. */
TM_LONG void tm_plan_buckets(const tm_schemas *schemas, int64_t metric, const int64_t *starts,
    const int64_t *ends, int64_t count, int64_t low, int64_t high, bool use_period, bool use_days,
    tm_bucket_plan *plans);

/* ---------------------------------------------------------------- scans of the archive: archive_scans.c */

/* A column of the archive. `step` is 1 if each row has a value, and 0 if one value applies to all rows. */
typedef struct {
    const int64_t *values;
    int64_t step;
} tm_int64_column;

typedef struct {
    const int32_t *values;
    int64_t step;
} tm_int32_column;

typedef struct {
    const int8_t *values;
    int64_t step;
} tm_int8_column;

typedef struct {
    int64_t count;
    const int64_t *times;
    const int64_t *offsets;
    tm_int64_column uid;
    tm_int64_column account;
    tm_int64_column append_ns;
    tm_int64_column number; /* 0 if the event has a text value */
    tm_int8_column operation;
    tm_int8_column kind;    /* 0 for a numeric value, else the text value's type tag */
    tm_int32_column set_of; /* the row's property set, an index into `set_bounds`; 0: none */
    const uint8_t *texts;   /* text values; like `sets`, in the log's binary form */
    const tm_interval *text_bounds;
    const uint8_t *sets;
    const tm_interval *set_bounds;
    const int64_t *sinces; /* the sorted offsets at which dimension values were declared */
    int64_t since_count;
} tm_archived_events;

/* Add the matching events with offsets in [first, last) to the scan's rows, as `tm_scan_totals` does. `memo`
 * caches a group for each pair of a property set and a range of offsets between two `sinces`. */
TM_LONG int64_t tm_scan_archived(
    const tm_scan *scan, const tm_archived_events *events, int64_t first, int64_t last, int64_t *memo);
/* Collect the matching rows with offsets below `last`, as (offset, row) pairs. Return how many there are. */
TM_LONG int64_t tm_select_archived(
    const tm_archived_events *events, const tm_event_filter *choice, int64_t last, tm_hit *found);
/* Number the distinct values of `key` in binary property sets, from 1; 0: the key is missing. Write each
 * set's number to `found`, and each value's range in `data` to `values`. Return the number of values. `index`
 * has `index_size` zeros, a power of two above `count`. */
TM_LONG int64_t tm_number_property_values(const uint8_t *data, const tm_interval *sets, int64_t count,
    const uint8_t *key, int64_t key_length, int32_t *index, int64_t index_size, tm_interval *values,
    int64_t *found);
/* Convert property sets from JSON to the log's binary form. String k is `data[ends[k]:ends[k + 1]]`, and its
 * result goes to `bounds[k + 1]`; `bounds[0]` is the empty set. Return the bytes written, or -1 if a string
 * isn't in the format that `tm_property_sets_to_json` writes. */
TM_LONG int64_t tm_property_sets_from_json(const uint8_t *data, const int32_t *ends, int64_t count,
    uint8_t *out, int64_t capacity, tm_interval *bounds);
/* Convert text values to the log's tagged form. `out` must hold the strings, plus nine bytes for each. Return
 * the bytes written, or -1 if a number is malformed. */
TM_LONG int64_t tm_encode_text_values(const int8_t *kinds, const uint8_t *data, const int32_t *ends,
    int64_t count, uint8_t *out, tm_interval *bounds);

#endif
