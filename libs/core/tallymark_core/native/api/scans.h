/* Interface: scans. */
#ifndef TM_API_SCANS_H
#define TM_API_SCANS_H

#include "api/fold.h"

/* ---------------------------------------------------------------- scans over raw events: scan_rows.h,
 * record_scans.c */

/* An event batch of the log, in a buffer with others. */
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
    SCAN_MALFORMED = 6, /* the record that the state points at */
};
enum { SCAN_COUNT = 0, SCAN_VALUES = 1, SCAN_UNIQUES = 2, SCAN_CHANGES = 3 }; /* COUNT ignores values */

typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t aggregation; /* a SCAN_ value */
    int64_t uid;
    int64_t pass; /* COUNT_UNIQUE in several passes: this one takes the values whose hash says so */
    int64_t passes;
    int64_t keep_accounts; /* rows are per account */
    int64_t ordered_from;  /* see event_order.h */
    int64_t ordered_since; /* see event_order.h */
} tm_scan_request;

typedef struct {
    int64_t record; /* the record at which to go on */
    int64_t event;  /* the event at which to go on */
    int64_t rows;   /* used entries of each table */
    int64_t groups;
    int64_t values;
    int64_t pool; /* used bytes of the value pool */
    int64_t uniques;
    int64_t hits;
} tm_scan_state;

typedef struct {
    int64_t bucket;
    int64_t account;
    int64_t group;
    int64_t count;
    uint64_t lo; /* of the sum */
    int64_t hi;
    union {
        struct {
            int64_t min;
            int64_t max;
            int64_t last_value;
        };
        tm_moment_sum moment; /* of a metric over time */
    };
    int64_t last_time; /* order time */
    int64_t last_offset;
    int64_t uniques; /* members of its set */
} tm_scan_row;

enum { UNIQUE_FREE = 0, UNIQUE_MEMBER = 1, UNIQUE_REMOVED = 2 };

typedef struct {
    int64_t row;
    uint64_t lo; /* of the value */
    uint64_t hi;
    int64_t time; /* order time */
    int64_t offset;
    int64_t state; /* a UNIQUE_ value */
} tm_scan_unique;

typedef struct {
    int64_t key_start; /* in the pool of keys */
    int64_t key_end;
    int64_t any;         /* every value counts as declared */
    int64_t is_filtered; /* only values that are allowed pass */
    int64_t group;       /* its place in the group, -1: not grouped by */
} tm_scan_dimension;

typedef struct {
    int64_t dimension;
    int64_t start; /* in the pool of values */
    int64_t end;
    int64_t since; /* events below this offset came before the value was declared */
    int64_t is_allowed;
} tm_scan_value;

/* Event times in which one account's events count for a bucket. */
typedef struct {
    uint64_t account;
    int64_t start;
    int64_t end;
    int64_t end_offset; /* events from this offset on don't count */
    int64_t bucket;
} tm_scan_span;

/* What a scan looks for, and what it has found. All indexes are powers of two, with -1 in free places. */
typedef struct {
    const tm_scan_request *request;
    const int64_t
        *starts; /* of the intervals, as are the ends, and the buckets that the intervals count for */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t interval_count;
    const tm_scan_span
        *spans; /* by account and time, disjoint; if there are any, they replace the intervals */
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
    int64_t *groups; /* `group_width` codes each */
    int64_t group_width;
    int64_t group_capacity;
    int32_t *group_index;
    int64_t group_index_size;
    tm_scan_row *rows;
    int64_t row_capacity;
    int32_t *row_index;
    int64_t row_index_size;
    tm_scan_unique *uniques; /* itself an index */
    int64_t unique_capacity;
    const int64_t *skipped; /* ascending offsets of events that don't count */
    int64_t skipped_count;
    tm_scan_state *state;
} tm_scan;

/* Add the wanted events of records to the rows, from where the state says. Return a SCAN_ status.
 *
 * An event is wanted when it is accepted, of the metric `code`, of the account, timed in one of the
 * intervals, and passed by the filters. `match` has room for a byte of each metric of a record, `memo` for a
 * group of each property set. */
TM_LONG int64_t tm_scan_totals(const tm_scan *scan, const uint8_t *data, int64_t size,
    const tm_record *records, int64_t record_count, const uint8_t *code, int64_t code_length, uint8_t *match,
    int64_t *memo);

/* Which single events are wanted: those timed in [start, end). */
typedef struct {
    uint64_t account;
    int64_t all_accounts;
    int64_t uid;
    int64_t all_metrics;
    int64_t start;
    int64_t end;
    int64_t first_offset;
    int64_t with_refused; /* of the log: also events that weren't accepted */
    int64_t only_refused;
} tm_event_filter;

typedef struct {
    int64_t record;
    int64_t event;
} tm_hit;

/* The fields of an event; texts as positions in the buffer, equal where there is none. */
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

/* Collect wanted events in log order, until there is no room for the next one. An empty code is every metric.
 */
TM_LONG int64_t tm_select_events(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_filter *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, tm_hit *hits, int64_t room, tm_scan_state *state);
TM_LONG void tm_describe_events(const uint8_t *data, int64_t size, const tm_record *records,
    const tm_hit *hits, int64_t count, tm_event_parts *events);
/* Count by verdict the wanted events that weren't accepted. Return -1, or the number of a malformed record.
 */
TM_LONG int64_t tm_count_refused(const uint8_t *data, int64_t size, const tm_record *records,
    int64_t record_count, const tm_event_filter *choice, const uint8_t *code, int64_t code_length,
    uint8_t *match, int64_t *counts);

/* Make or fill indexes after a table has grown. */
TM_LONG void tm_index_scan_rows(const tm_scan_row *rows, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_groups(
    const int64_t *groups, int64_t count, int64_t row_width, int64_t width, int32_t *index, int64_t size);
TM_LONG void tm_index_scan_values(
    const uint8_t *pool, const tm_scan_value *values, int64_t count, int32_t *index, int64_t size);
TM_LONG void tm_move_scan_uniques(
    const tm_scan_unique *old, int64_t old_capacity, tm_scan_unique *uniques, int64_t room);

/* Whole days that are added up from cells, sorted and disjoint, and the days among them that are left out. */
typedef struct {
    const int64_t *starts; /* of the days, as are the ends, and the buckets that the days count for */
    const int64_t *ends;
    const int64_t *buckets;
    int64_t count;
    const int64_t *skipped; /* starts of days */
    int64_t skipped_count;
} tm_day_ranges;

/* Add all accounts' day cells to the rows of a scan, from the cell `begin` on. `signs` says by metric whether
 * its cells are added (1), subtracted (-1) or left out (0), and `groups` has the group of each combination;
 * below 0: it is left out.
 *
 * Return the cell to go on from once there is more room for rows; the number of cells at the end. `lacking`
 * gets the starts of days whose cells are incomplete, their number first: it needs room for each day. */
TM_LONG int64_t tm_add_days_to_rows(const tm_scan *scan, const tm_fold *fold, const tm_day_ranges *ranges,
    const int64_t *signs, int64_t metrics, const int64_t *groups, int64_t begin, int64_t *lacking);
/* Add all accounts' cells of the periods that begin at `starts`, which are sorted, to the rows of a scan.
 * `signs` and the result are as for `tm_add_days_to_rows`. */
TM_LONG int64_t tm_add_periods_to_rows(const tm_scan *scan, const tm_fold *fold, const int64_t *signs,
    int64_t metrics, const int64_t *starts, const int64_t *buckets, int64_t count, int64_t begin);
/* Write the numbers of the best rows, the best one first. Return how many. */
TM_LONG int64_t tm_rank_rows(
    const tm_scan_row *rows, int64_t used, int64_t rank_by, int64_t *heap, int64_t room);

/* How a bucket is answered: from a period cell, or from day cells and the raw events before and behind them.
 */
typedef struct {
    int64_t is_period; /* the period cell at `period_start` holds exactly the bucket's events */
    int64_t period_start;
    tm_interval days; /* empty intervals have nothing */
    tm_interval head;
    tm_interval tail;
} tm_bucket_plan;

/* Plan buckets [starts, ends); all events lie in [low, high), and `plans` is zero. */
TM_LONG void tm_plan_buckets(const tm_schemas *schemas, int64_t metric, const int64_t *starts,
    const int64_t *ends, int64_t count, int64_t low, int64_t high, bool use_period, bool use_days,
    tm_bucket_plan *plans);

/* ---------------------------------------------------------------- scans over archived events:
 * archive_scans.c */

/* A column of the archive: an entry a row, or with the step 0 a single entry for all rows. */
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
    tm_int64_column number; /* 0 where the value is a text */
    tm_int8_column operation;
    tm_int8_column kind;    /* of the value: 0 for a number, else a tag */
    tm_int32_column set_of; /* the row's set of dimensions; 0: none */
    const uint8_t *texts;   /* values that are texts, in the log's form; the sets have it, too */
    const tm_interval *text_bounds;
    const uint8_t *sets;
    const tm_interval *set_bounds;
    const int64_t *sinces; /* the offsets, sorted, at which a declared value began to be one */
    int64_t since_count;
} tm_archived_events;

/* Add the wanted events at offsets of [first, last) to the rows, as `tm_scan_totals` does. `memo` has a group
 * for each set and each range of offsets between declarations. */
TM_LONG int64_t tm_scan_archived(
    const tm_scan *scan, const tm_archived_events *events, int64_t first, int64_t last, int64_t *memo);
/* Collect the wanted rows below the offset `last`, as (offset, row). Return how many. */
TM_LONG int64_t tm_select_archived(
    const tm_archived_events *events, const tm_event_filter *choice, int64_t last, tm_hit *found);
/* Write for each of some property sets, in the log's form, which of the ascending `values` a key has there:
 * its position plus one, or 0. In record_scans.c. */
TM_LONG void tm_choose_values(const uint8_t *data, const tm_interval *sets, int64_t count, const uint8_t *key,
    int64_t key_length, const uint8_t *texts, const tm_interval *values, int64_t value_count, int64_t *found);
/* Bring property sets from JSON back to the log's form. Text k lies between two of the ends; set k + 1 gets
 * its bounds, and set 0 is that of no properties. Return the bytes written, -1 if a text is none of ours. */
TM_LONG int64_t tm_parse_sets(
    const uint8_t *data, const int32_t *ends, int64_t count, uint8_t *out, int64_t room, tm_interval *bounds);
/* Bring values that are texts to the log's form; `out` has room for the texts and nine bytes more for each.
 * Return the bytes written, -1 if digits make no number. */
TM_LONG int64_t tm_tag_texts(const int8_t *kinds, const uint8_t *data, const int32_t *ends, int64_t count,
    uint8_t *out, tm_interval *bounds);

#endif
