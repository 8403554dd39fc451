/* Folds events into cells, sets and threshold alerts. The code is in `fold`. */
#ifndef TM_API_FOLD_H
#define TM_API_FOLD_H

#include "api/dimensions.h"

/* ---------------------------------------------------------------- the fold's state: cells.h, sets.h */

#define NO_COMBINATION 0u          /* the combination of a day cell whose metric has no dimensions */
#define MEMBERS_RECORD 0xFFFFFFFCu /* this and the next value occur only in files (cell_groups.h) */
#define THRESHOLDS_RECORD 0xFFFFFFFDu
#define HEAD_KEY 0xFFFFFFFEu /* used only to hash the second index entry of a chain's head */
#define PERIOD 0xFFFFFFFFu
#define FREE_CELL (-1ll)

#define CELL_HEAD (1u << 30) /* flags and mask of `tm_cell.aux` */
#define CELL_OVERFLOW (1u << 31)
#define CELL_LENGTH (CELL_HEAD - 1)

/* A cell: the statistics of one account and metric, for a billing period or for one combination of dimension
 * values on one day.
 *
 * The cells of one account, metric and day form a linked list, the day's chain. The first cell is the head.
 * Its `aux` holds the flag CELL_HEAD, the chain's length, and CELL_OVERFLOW if a combination was dropped
 * because the chain was full. If the metric has dimensions, the head has a second index entry, under the
 * combination HEAD_KEY.
 *
 * For COUNT_UNIQUE, `count` is the number of operations, `lo` the size of the set, and `last_offset` the
 * offset of the last recount. COUNT ignores values. If corrections have removed all events of a cell, its
 * `count` is 0. A free row has the key FREE_CELL, and `account` holds the next free row plus one.
 *
 * For a time-weighted metric, `moment` replaces three statistics, and `last_time` is an event time. Its
 * period cell may exist without events, only to hold the state of thresholds. */
typedef struct {
    uint64_t account;
    int64_t start; /* start of the period or the day */
    union {
        int64_t key;
        struct {
            uint32_t metric; /* the metric's slot */
            uint32_t combination;
        };
    };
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
    int64_t last_time; /* order time of the latest event (event_order.h) */
    int64_t last_offset;
    union {
        int64_t links;
        struct {           /* in a day cell */
            uint32_t next; /* the next row of the chain, plus one; 0 at its end */
            uint32_t aux;
        };
        struct {                    /* in a period cell */
            uint8_t fired;          /* bit mask: which of the first eight thresholds have fired */
            uint8_t thresholds;     /* number of the cell's threshold rows */
            uint16_t fired_later;   /* bit mask for the remaining thresholds */
            uint32_t threshold_row; /* the first threshold row, plus one; 0: none */
        };
    };
} tm_cell;

/* An entry of a COUNT_UNIQUE set: a value in a period, and the latest operation on it. In a free row, `owner`
 * and `operation` have all bits set, and `lo` holds the next free row plus one. */
typedef struct {
    uint32_t owner; /* row of the period's cell */
    uint32_t operation;
    uint64_t lo; /* with `hi`, the value (see `unique_value`) */
    uint64_t hi;
    int64_t time; /* order time of the operation */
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
    int64_t cells; /* this and the next three fields are array lengths, including free rows */
    int64_t members;
    int64_t rows;
    int64_t alerts;
    int64_t free_cells; /* number of free cell rows */
    /* Head of the free list: a row plus one, or 0; likewise `free_rows` and `free_member`. */
    int64_t free_cell;
    int64_t free_rows[THRESHOLD_POSITIONS_MAX]; /* free lists of threshold rows, by range length minus one */
    int64_t spilled;                            /* number of cells that are only in files */
    int64_t free_members;
    int64_t free_member;
    int64_t spilled_members;
    /* If the fold stopped to have a cell group reloaded: its length, or -1 if it is damaged. Else 0. */
    int64_t need;
    int64_t need_file;
    int64_t need_record;
    int64_t loaded;        /* row of the first cell of the group that is being reloaded */
    int64_t alert_base;    /* position in the alert sequence of the first record in memory */
    int64_t ordered_from;  /* first offset of rules version 2 (event_order.h) */
    int64_t ordered_since; /* when rules version 2 began (event_order.h) */
    int64_t changes_from;  /* earliest event time of any time-weighted metric; TIME_END: no such event */
    int64_t changes;       /* incremented when a time-weighted cell changes; local to the process */
    int64_t keeps_levels;  /* whether the log's rules version has level cells */
    int64_t levels_until;  /* exclusive bound on the event times in level cells; 0: there are none */
    int64_t earliest;      /* earliest event time folded since Python reset this; local to the process */
    /* From this offset on, audit log events with the value 0 aren't added to cells. */
    int64_t uncounted_from;
} tm_counters;

/* ---------------------------------------------------------------- cell files: cell_groups.h */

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

/* A memory-mapped cell file. In the two-element arrays, index 0 is for days and index 1 for periods. */
typedef struct {
    const tm_cell_block *blocks;
    int64_t records;
    int64_t block_count;
    const tm_group_name *index; /* the first group of each block; a hint, checked against the blocks */
    /* Verified Bloom filter, in lines of eight words; NULL: not loaded, so every group passes. */
    const uint64_t *filter;
    int64_t filter_lines;
    int64_t first_start[2];
    int64_t last_start[2];
    int64_t month_kind;  /* 1: days of one month; 2: periods of one month; 0: groups of any month */
    int64_t month_start; /* the month's groups start in [month_start, month_end) */
    int64_t month_end;
    int64_t salt;      /* of the blocks' checksums, so that no block of another file passes for this file's */
    int64_t *failures; /* if not NULL, it is set to 1 when damage is found in this file */
} tm_cell_file_view;

/* A metric's retention floors: cell groups that start earlier are deleted. 0 means that none are. */
typedef struct {
    int64_t days;
    int64_t periods;
    int64_t own_months; /* for billing months of accounts, without the OWN_MONTH bit */
} tm_floors;

/* The state of one partition that the fold updates, except for the dimensions. */
typedef struct {
    tm_cell *cells;
    int64_t cell_capacity;
    tm_index cell_index;
    tm_member *members;
    tm_index member_index;
    tm_total *rows; /* threshold rows: the totals at which thresholds fire next */
    tm_alert *alerts;
    tm_counters *counters;
    /* Sorted by kind and month, then the files with mixed months; newer copies of a group come first. */
    const tm_cell_file_view *files;
    int64_t file_count;
    const tm_floors *floors; /* by metric slot; file lookups ignore cell groups below these floors */
    int64_t floor_count;
    uint64_t seed; /* seeds the hashes of cells and set entries */
} tm_fold;

/* ---------------------------------------------------------------- folding events: folding.c, thresholds.c */

/* A cache entry that maps a payload's (metric, property set) pair to a combination. All entries are set to -1
 * before each payload. */
typedef struct {
    int64_t asked;
    int64_t combination;
} tm_memo;

/* Fold a payload's accepted events, starting at event `first`. If `verdicts` is NULL, all events are
 * accepted. The caller has reserved array space for everything that the payload can add.
 *
 * Return the event at which to resume, which is the number of events when done. The function returns early if
 * an index has to grow, or if `counters->need` asks for a cell group to be reloaded. */
TM_LONG int64_t tm_fold_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t base_offset, int64_t append_ns, const int64_t *slots, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings, tm_memo *memo,
    int64_t memo_length);

/* A set entry as computed by a recount. */
typedef struct {
    uint64_t account;
    int64_t start; /* start of the period */
    int64_t metric;
    uint64_t lo; /* with `hi`, the value (see `unique_value`) */
    uint64_t hi;
    int64_t time; /* order time of the latest operation; -1 if no operation remains */
    int64_t offset;
    int64_t is_member;
} tm_counted_member;

/* Overwrite the statistics of the fold's cells with those of the recounted cells [first, count). Return the
 * index at which to resume, as `tm_fold_events` does. The code is in recounts.c. */
TM_LONG int64_t tm_replace_cells(const tm_cell *cells, int64_t first, int64_t count,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold);
/* Overwrite set entries with recounted ones, after `tm_replace_cells` has replaced their cells. */
TM_LONG void tm_replace_set_entries(const tm_counted_member *members, int64_t count, const tm_fold *fold);

/* An account's total of a time-weighted metric, as computed by the leader. */
typedef struct {
    uint64_t account;
    tm_total total;
} tm_reached;

/* Check the totals [first, count) against the metric's thresholds, in the billing period that contains
 * `time`, and write alert records. Return the index at which to resume, as `tm_fold_events` does. The code is
 * in reached_totals.c. */
TM_LONG int64_t tm_apply_reached_totals(const tm_reached *totals, int64_t first, int64_t count,
    int64_t metric, int64_t time, int64_t offset, int64_t append_ns, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings);

/* One of several small log records that share a buffer and are folded together as a **run**. Positions count
 * from the start of the buffer. */
typedef struct {
    int64_t payload;
    int64_t payload_bytes;
    int64_t verdicts;
    int64_t verdicts_end; /* equal to `verdicts` if all events are accepted */
    int64_t base_offset;
    int64_t append_ns;
    int64_t slots; /* [slots, slots_end) is the record's range in the run's array of metric slots */
    int64_t slots_end;
} tm_batch;

/* Fill `columns` for each record of a run. Return OK, or the first error status. */
TM_LONG int64_t tm_locate_run_columns(
    const uint8_t *data, int64_t size, const tm_batch *batches, int64_t count, tm_columns *columns);
/* Write the chunks of a run's records to `chunks`, except for repeats. Return their number, or -1 if their
 * event counts are inconsistent. */
TM_LONG int64_t tm_chunks_of_run(
    const uint8_t *data, const tm_batch *batches, int64_t count, const tm_columns *columns, tm_chunk *chunks);
/* Fold a run of records, as `tm_fold_events` folds one. `position` holds the record and the event at which to
 * resume, and is updated. */
TM_LONG void tm_fold_run(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, int64_t *position, const int64_t *slots, bool has_dimensions,
    const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    const tm_billings *billings, tm_memo *memo, int64_t memo_length);
/* Call `tm_list_property_sets` for each batch of a run. */
TM_QUICK int64_t tm_list_run_property_sets(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, tm_wanted_set *sets);

/* Whether any accepted event has a metric code without a slot. */
TM_LONG bool tm_has_unknown_metric(
    const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, const int64_t *slots);
/* Add the cells (or, with `tm_reindex_set_entries`, the set entries) from `row` on to their index. Return the
 * row at which to resume. */
TM_LONG int64_t tm_reindex_cells(const tm_fold *fold, int64_t row);
TM_LONG int64_t tm_reindex_set_entries(const tm_fold *fold, int64_t row);
/* Validate all row references in a restored state; other functions follow them without checks. `metrics` and
 * `combinations` are the sizes of those tables. Return the number of entries that the cell index needs, or -1
 * if a reference is invalid. */
TM_LONG int64_t tm_check_references(const tm_fold *fold, int64_t metrics, int64_t combinations);
/* ---------------------------------------------------------------- level cells: levels.c */

/* The `start` of a **level cell**, which sums all changes of an account's level, for a metric whose level
 * carries over between periods. It is laid out like a period cell. A metric with dimensions also has a chain
 * of level cells, like a day's chain; there CELL_OVERFLOW means that some day had too many combinations.
 * `last_time` is an upper bound of the changes' event times, and `last_offset` is 0. Level cells are never
 * spilled. */
#define LEVEL_START INT64_MAX

/* Add the cells [first, end) to their level cells. Return where to resume after the hash index has grown. */
TM_LONG int64_t tm_add_to_levels(
    const tm_fold *fold, const tm_schemas *schemas, const tm_cell *cells, int64_t first, int64_t end);
/* Write the rows of all accounts' level cells of a metric to `found`. Return their total number, even if it
 * exceeds `capacity`, or -1 if a chain has overflowed. */
TM_LONG int64_t tm_scan_levels(const tm_fold *fold, int64_t metric, bool by_combination, bool keeps_zero,
    int64_t *found, int64_t capacity);

/* ---------------------------------------------------------------- near the memory limit: restrictions.c */

/* Set `sizes` to the bytes of the dimension values that each event would add, with `value_bytes` for each
 * besides its text, and add a hash of its values to `keys`. Optionally, a new combination of undeclared
 * values or a new value of a set counts too. Events whose slot is negative are skipped.
 *
 * `schemas` are the judge's, so they may have metrics that the fold lacks; all values of those are new. The
 * key of a free dimension is `free_keys[free_key_starts[owner]:free_key_starts[owner + 1]]`. That text is
 * empty for any other dimension. The values in `rated` count as known. */
TM_LONG void tm_find_new_values(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    int64_t append_ns, const tm_schemas *schemas, const uint8_t *free_keys, const int64_t *free_key_starts,
    const tm_dimensions *dimensions, const tm_dimensions *rated, const tm_fold *fold, bool with_combinations,
    bool with_sets, int64_t value_bytes, int64_t *sizes, uint64_t *keys);
/* Write the accounts of a file's records [first, end), without consecutive repeats. Return their number. */
TM_LONG int64_t tm_accounts_of_records(
    const tm_cell_file_view *file, int64_t first, int64_t end, uint64_t *accounts);

#endif
