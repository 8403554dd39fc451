/* Interface: fold. */
#ifndef TM_API_FOLD_H
#define TM_API_FOLD_H

#include "api/judge.h"

/* ---------------------------------------------------------------- the fold's state: hash_index.h, cells.h,
 * sets.h */

#define NO_COMBINATION 0u          /* of a metric without dimensions */
#define MEMBERS_RECORD 0xFFFFFFFCu /* in files only, see cell_groups.h */
#define THRESHOLDS_RECORD 0xFFFFFFFDu
#define HEAD_KEY 0xFFFFFFFEu /* in hashes only */
#define PERIOD 0xFFFFFFFFu
#define FREE_CELL (-1ll)

#define CELL_HEAD (1u << 30) /* in `aux` */
#define CELL_OVERFLOW (1u << 31)
#define CELL_LENGTH (CELL_HEAD - 1)

/* The statistics of an account's metric in a billing period, or in a day for one combination of dimension
 * values.
 *
 * The cells of one account, metric and day form a chain. Its first cell is the head, whose `aux` has the flag
 * CELL_HEAD, the chain's length, and CELL_OVERFLOW if a combination was refused because the chain was full.
 * If the metric has dimensions, the head has a second index entry, under the combination HEAD_KEY.
 *
 * Of a COUNT_UNIQUE metric, `count` is the number of operations, `lo` the number of members, and
 * `last_offset` that of the last recount. COUNT ignores values. A cell whose events were all taken out by
 * corrections has the count 0. A freed row has the key FREE_CELL, and in `account` one plus the next freed
 * row.
 *
 * A metric over time has a moment in place of three statistics, and `last_time` is an event time. Its period
 * cell may have no event, and only the state of thresholds. */
typedef struct {
    uint64_t account;
    int64_t start; /* of the period or the day */
    union {
        int64_t key;
        struct {
            uint32_t metric; /* its slot */
            uint32_t combination;
        };
    };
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
    int64_t last_time; /* order time, see event_order.h */
    int64_t last_offset;
    union {
        int64_t links;
        struct {           /* of a day */
            uint32_t next; /* one plus the next row of the chain, 0 at its end */
            uint32_t aux;
        };
        struct {                    /* of a period */
            uint8_t fired;          /* a bit for each of the first eight thresholds that has fired */
            uint8_t thresholds;     /* how many its rows know */
            uint16_t fired_later;   /* the same for the other thresholds */
            uint32_t threshold_row; /* one plus the first one, 0 if there is none */
        };
    };
} tm_cell;

/* An entry of a set: a value in a period, and the operation that counts. A freed one has all bits of its
 * first word set, and in `lo` one plus the next freed row. */
typedef struct {
    uint32_t owner; /* row of the period's cell */
    uint32_t operation;
    uint64_t lo; /* of the value: see `unique_value` */
    uint64_t hi;
    int64_t time; /* order time */
    int64_t offset;
} tm_member;

typedef struct {
    uint64_t account;
    uint32_t metric;
    uint32_t threshold;
    tm_interval period;
    tm_total value;
    tm_total first_multiple;
    tm_total last_multiple;
    int64_t offset;
    int64_t append_ns;
} tm_alert;

typedef struct {
    int64_t cells; /* rows in use or freed, as in the next three fields */
    int64_t members;
    int64_t rows;
    int64_t alerts;
    int64_t free_cells; /* how many cells are freed */
    int64_t free_cell;  /* one plus the first freed row, 0 if there is none, as in the next fields */
    int64_t free_rows[THRESHOLD_POSITIONS_MAX]; /* runs of one threshold row, of two, ... */
    int64_t spilled;                            /* cells that only files have */
    int64_t free_members;
    int64_t free_member;
    int64_t spilled_members;
    int64_t need; /* why a pass has stopped: the length of the group to bring back; 0: not for a group; -1: it
                     is damaged */
    int64_t need_file;
    int64_t need_record;
    int64_t loaded;        /* row of a group's first cell while it is being brought back */
    int64_t alert_base;    /* the position of the first alert record in memory */
    int64_t ordered_from;  /* see event_order.h */
    int64_t ordered_since; /* see event_order.h */
    int64_t changes_from;  /* no change of a metric over time is timed earlier; TIME_END: there is none */
    int64_t changes;       /* grows whenever cells of such a metric change; of this process only */
    int64_t keeps_levels;  /* whether the log's rules have level cells */
    int64_t levels_until;  /* all changes in level cells are timed earlier; 0: there is no such cell */
    int64_t earliest;      /* no event was timed earlier since Python has set this; of this process only */
    /* From this offset on, the audit log's events with the value 0 are in no cell. */
    int64_t uncounted_from;
} tm_counters;

/* ---------------------------------------------------------------- files of cells: cell_groups.h, groups.c,
 * cell_files.c */

#define CELL_BLOCK_RECORDS 42
#define THRESHOLDS_PER_RECORD 4
#define MEMBERS_PER_RECORD 2

typedef struct {
    tm_cell records[CELL_BLOCK_RECORDS];
    int64_t count;
    int64_t checksum;
    int64_t zeros[6];
} tm_cell_block;

typedef struct {
    int64_t kind; /* twice the metric's slot, plus one for a period */
    uint64_t account;
    int64_t start;
} tm_group_name;

typedef struct {
    uint64_t lo;
    uint64_t hi;
    int64_t time;
    int64_t offset;
} tm_stored_member;

/* A mapped file. In pairs the first number is of days, the second of periods. */
typedef struct {
    const tm_cell_block *blocks;
    int64_t records;
    int64_t block_count;
    const tm_group_name *index; /* the first group of each block; only a hint, which the blocks confirm */
    const uint64_t
        *filter; /* lines of eight words, verified; NULL: the file is cold, and every group passes */
    int64_t filter_lines;
    int64_t first_start[2];
    int64_t last_start[2];
    int64_t month_kind;  /* 1: it has days of one month, 2: periods of one month; 0: it is unsorted */
    int64_t month_start; /* the starts of that month's groups, half-open */
    int64_t month_end;
} tm_cell_file_view;

/* The lowest starts of a metric's groups that retention has kept; 0: it has kept all. */
typedef struct {
    int64_t days;
    int64_t periods;
    int64_t own_months; /* without the bit OWN_MONTH */
} tm_floors;

/* The state of one partition that events change, except for the dimensions. */
typedef struct {
    tm_cell *cells;
    int64_t cell_capacity;
    tm_index cell_index;
    tm_member *members;
    tm_index member_index;
    tm_total *rows; /* the totals at which thresholds fire next */
    tm_alert *alerts;
    tm_counters *counters;
    const tm_cell_file_view
        *files; /* by kind and month, then the unsorted ones; of those with a group the newest is first */
    int64_t file_count;
    const tm_floors *floors; /* by slot; groups below them count as missing in files */
    int64_t floor_count;
    uint64_t seed; /* of the hashes of cells and members */
} tm_fold;

/* ---------------------------------------------------------------- dimensions: dimensions.h, dimensions.c */

enum { CODE_MISSING = 0, CODE_OTHER = 1, CODE_VALUES = 2 };

/* A dimension of a metric; DIMENSIONS_MAX for each slot. */
typedef struct {
    int64_t key_start; /* in the pool */
    int64_t key_end;
    int64_t any; /* every value counts as declared */
} tm_dimension;

typedef struct {
    int32_t metric;
    int32_t codes[DIMENSIONS_MAX];
} tm_combination;

typedef struct {
    int64_t owner; /* the number of its dimension */
    int64_t start; /* in the pool */
    int64_t end;
    int64_t since; /* the value counts as declared from this offset on */
} tm_dimension_value;

typedef struct {
    int64_t combinations;
    int64_t values;
    int64_t pool_bytes;
} tm_dimension_counters;

typedef struct {
    const tm_dimension *dimensions;
    tm_combination *combinations;
    tm_index combination_index;
    tm_dimension_value *values;
    tm_index value_index;
    uint8_t *pool;
    tm_dimension_counters *counters;
    uint64_t seed;
} tm_dimensions;

/* A code that a filter passes. */
typedef struct {
    int64_t dimension;
    int64_t code;
} tm_filter_code;

/* Return the number of a value of a dimension, -1 if it has none. */
TM_QUICK int64_t tm_find_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner);
/* Return the combination of the property set of an event at an offset, -1 if it has no number. */
TM_QUICK int64_t tm_find_combination(const tm_dimensions *dimensions, int64_t metric, int64_t width,
    const uint8_t *set, int64_t length, int64_t offset);
/* Return the number of a value, which gets one if it has none. */
TM_QUICK int64_t tm_intern_value(
    const tm_dimensions *dimensions, const uint8_t *text, int64_t length, int64_t owner, int64_t since);
/* Add the rows from `row` on to their index. Return the row to go on with: the index is due to grow, or it
 * has them all. */
TM_LONG int64_t tm_reindex_combinations(const tm_dimensions *dimensions, int64_t row);
TM_LONG int64_t tm_reindex_values(const tm_dimensions *dimensions, int64_t row);
/* Write for each combination whether it passes every filter. */
TM_LONG void tm_mask_combinations(const tm_combination *combinations, const tm_filter_code *choices,
    int64_t choice_count, bool *mask, int64_t count);

/* ---------------------------------------------------------------- folding events: folding.c, thresholds.c */

/* The combination of a payload's metric and property set; -1 everywhere at the start of a payload. */
typedef struct {
    int64_t asked;
    int64_t combination;
} tm_memo;

/* Fold a payload's accepted events from event `first` on. `verdicts` may be NULL: all are accepted.
 *
 * Return the event to go on with; at the end, their number. It is less if an index is due to grow, or if
 * `counters->need` says that a group has to be brought back first. Dense arrays have room for everything that
 * the payload can add. */
TM_LONG int64_t tm_fold_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t base_offset, int64_t append_ns, const int64_t *slots, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings, tm_memo *memo,
    int64_t memo_length);

/* An entry of a set as a recount has found it. */
typedef struct {
    uint64_t account;
    int64_t start; /* of the period */
    int64_t metric;
    uint64_t lo; /* of the value */
    uint64_t hi;
    int64_t time; /* order time of the operation that counts; -1 if no operation is left */
    int64_t offset;
    int64_t is_member;
} tm_counted_member;

/* Give the fold's cells the statistics of the recounted cells [first, count); in recounts.c. Return as
 * `tm_fold_events` does. */
TM_LONG int64_t tm_replace_cells(const tm_cell *cells, int64_t first, int64_t count,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold);
/* Do the same for entries of sets, whose cells were just replaced. */
TM_LONG void tm_replace_members(const tm_counted_member *members, int64_t count, const tm_fold *fold);

/* The total of a metric over time that a leader has found for an account. */
typedef struct {
    uint64_t account;
    tm_total total;
} tm_reached;

/* Compare the totals [first, count) of the billing period that contains `time` with the metric's thresholds,
 * and write alert records; in reached_totals.c. Return as `tm_fold_events` does. */
TM_LONG int64_t tm_apply_reached_totals(const tm_reached *totals, int64_t first, int64_t count,
    int64_t metric, int64_t time, int64_t offset, int64_t append_ns, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings);

/* A small event batch among others in one buffer; all positions are in the buffer. */
typedef struct {
    int64_t payload;
    int64_t payload_bytes;
    int64_t verdicts;
    int64_t verdicts_end; /* equal to `verdicts` if all events are accepted */
    int64_t base_offset;
    int64_t append_ns;
    int64_t slots; /* where the batch's slots begin among those of the run */
    int64_t slots_end;
} tm_batch;

/* Place the columns of each batch. Return OK, or the first status that isn't. */
TM_LONG int64_t tm_locate_run_columns(
    const uint8_t *data, int64_t size, const tm_batch *batches, int64_t count, tm_columns *columns);
/* Write each chunk of the batches that is no repeat. Return their number, -1 if counts don't add up. */
TM_LONG int64_t tm_chunks_of_run(
    const uint8_t *data, const tm_batch *batches, int64_t count, const tm_columns *columns, tm_chunk *chunks);
/* Fold batches as `tm_fold_events` does. `position` has the batch, and the event in it, to go on with. */
TM_LONG void tm_fold_run(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, int64_t *position, const int64_t *slots, bool has_dimensions,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    const tm_billings *billings, tm_memo *memo, int64_t memo_length);

/* Whether an accepted event names a metric that has no slot. */
TM_LONG bool tm_names_unknown_metric(
    const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, const int64_t *slots);
/* Add the rows from `row` on to their index, as `tm_reindex_values` does. */
TM_LONG int64_t tm_reindex_cells(const tm_fold *fold, int64_t row);
TM_LONG int64_t tm_reindex_members(const tm_fold *fold, int64_t row);
/* Check all references in a restored state, which other functions follow without checks. `metrics` and
 * `combinations` are their numbers. Return how many entries the index of the cells will have; -1 if a
 * reference leads to no row. */
TM_LONG int64_t tm_check_references(const tm_fold *fold, int64_t metrics, int64_t combinations);
/* ---------------------------------------------------------------- the sums of all changes of an amount:
 * levels.c */

/* The start of a **level cell**, which has all changes of an account's amount that carries over. It is laid
 * out as a period cell. A metric with dimensions also has a chain of such cells, as a day has; its flag
 * OVERFLOW means that some day has overflowed. No change was ever timed after `last_time`, and `last_offset`
 * is 0. Level cells never leave memory. */
#define LEVEL_START INT64_MAX

/* Add the cells [first, end) to their level cells. Return the row to go on with, once the index has grown. */
TM_LONG int64_t tm_add_to_levels(
    const tm_fold *fold, const tm_schemas *schemas, const tm_cell *cells, int64_t first, int64_t end);
/* Find all accounts' level cells of a metric. Return their number, even if there is no room for all; -1: a
 * chain has overflowed. */
TM_LONG int64_t tm_scan_levels(
    const tm_fold *fold, int64_t metric, bool by_combination, bool keeps_zero, int64_t *found, int64_t room);

/* ---------------------------------------------------------------- near the limit of memory: restrictions.c
 */

/* Mark the events that would give a dimension a new value; if asked also those with a new combination of
 * undeclared values, or a new value of a set. Events whose slot is below 0, or unknown to the fold, stay
 * unmarked. */
TM_LONG void tm_find_new_values(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    int64_t append_ns, const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    bool with_combinations, bool with_sets, bool *is_new);
/* Write the accounts of a file's records [first, end), once for each run of equal ones. Return how many. */
TM_LONG int64_t tm_accounts_of_records(
    const tm_cell_file_view *file, int64_t first, int64_t end, uint64_t *accounts);

#endif
