/* What the parts of the ledger share: `ledger.c` has the grants, `drawing.c` uses them up, `books.c` has
 * months and marks, `usage.c` what a recount replays, `intervals.c` the times that its rows cover. */
#ifndef TM_LEDGER_H
#define TM_LEDGER_H

#include "api/ledger.h"
#include "chunks/columns.h"
#include "common/hash_index.h"
#include "fold/thresholds.h"

#define ENDLESS ((wide)1 << 126) /* stands for UNLIMITED in sums */

typedef struct usage_indexes usage_indexes;

/* An event's use of a feature. */
typedef struct {
    int64_t offset; /* of the record */
    int64_t append_ns;
    int64_t time; /* of the event; with books no later than `append_ns` */
    uint64_t account;
    int64_t feature;
    wide cost;
    int64_t place;  /* the event's own offset */
    int64_t source; /* as in `tm_draw`, like the next field */
    bool is_staged;
    usage_indexes *indexes; /* that the events of one call share; NULL: there are none */
} use;

/* What an account has of a feature at an instant. */
typedef struct {
    bool is_granted; /* whether a grant or the default allowance is in force */
    bool is_stale;   /* whether a window is over, so that the other fields say nothing */
    wide left;
    wide over;
    wide overage_max;
    wide included;        /* by the recurring grants, as in the next fields */
    wide used;            /* with their overage */
    tm_interval period;   /* the window that ends first */
    int64_t period_start; /* of the window that began last */
    int64_t resets;       /* when some amount is there anew */
    int64_t turns;        /* when the next grant starts or expires */
} feature_balance;

/* Whether the entry at a hint, in a list of `count` changes, has a row as it was before the record at an
 * offset. */
#define IS_SAVED(changes, count, hint, record_offset, row_number) \
    ((hint) < (count) && (changes)[hint].row == (row_number) && (changes)[hint].offset == (record_offset))

/* A one-time grant that doesn't begin its chain may share the empty annex, which is never written. */
static inline tm_side_row *side_row_of(const tm_ledger *ledger, int64_t row) {
    return &ledger->side_rows[ledger->side_row_index[row]];
}

static inline int64_t next_grant(const tm_ledger *ledger, int64_t row) {
    return (int64_t)ledger->grants[row].next - 1;
}

static inline int64_t first_usage(const tm_ledger *ledger, int64_t first) {
    return (int64_t)side_row_of(ledger, first)->history.usage - 1;
}

static inline int64_t next_usage(const tm_ledger *ledger, int64_t row) {
    return (int64_t)ledger->usages[row].next - 1;
}

static inline bool takes_place_of_default(int64_t every) {
    return every != EVERY_ADDED && !(every & EVERY_ADD_ON);
}

static inline bool is_in_force(const tm_grant *grant, int64_t time) {
    return grant->starts_ns <= time && time < grant->expires_ns;
}

static inline int64_t clamped(wide number) {
    return number > INT64_MAX ? INT64_MAX : (int64_t)number;
}

static inline void add_to(tm_total *total, wide number) {
    *total = to_total(to_wide(*total) + number);
}

static inline bool has_billing_day(const tm_ledger *ledger, uint64_t account) {
    return ledger->billings && tm_find_billings(ledger->billings, account, NULL, 0) > 0;
}

/* There is room for the grant, and for two changes. */
int64_t add_grant(const tm_ledger *ledger, int64_t offset, const tm_whole_grant *whole);

feature_balance balance_of(
    const tm_ledger *ledger, int64_t first, uint64_t account, int64_t feature, int64_t now);

/* Return the rate of events whose priced dimension has a value. */
int64_t rate_of_value(const uint8_t *data, span value, const tm_draw *rule, const tm_ledger *ledger);

/* Write how an event of a payload uses a feature. Return false if it uses none. */
bool use_of(const uint8_t *data, const tm_columns *columns, int64_t position, int64_t base_offset,
    int64_t append_ns, const int64_t *slots, const tm_ledger *ledger, use *event);

/* Return the row of the month that has an event's time; -1 if the caller has to add it (`counters->need`). */
int64_t month_of(const tm_ledger *ledger, const use *event, int64_t first);

/* Do the work of `tm_check_alerts` for a chain whose windows all have the append time. */
void check_alerts(const tm_ledger *ledger, const use *event, int64_t first, bool arms);

/* Write the interval that has an instant, for a chain whose windows all have the append time. Return false if
 * terms are lacking. */
bool interval_of(const tm_ledger *ledger, int64_t first, int64_t time, tm_interval *found);

/* Drop the outline of a chain that gets its first usage row of a source, if that source has terms of its own.
 */
void forget_outline(const tm_ledger *ledger, int64_t first, int64_t source);

/* Return the usage row that accepts an event, which may be new; -1 if the caller has to give terms
 * (`counters->need`). */
int64_t usage_of(const tm_ledger *ledger, const use *event, int64_t first);

/* Return the usage row for an event of the running interval, which has begun at `since`. */
int64_t running_usage(const tm_ledger *ledger, const use *event, int64_t first, int64_t since);

/* Add an event's cost, of which some is overage, to a usage row. */
void add_to_usage(const tm_ledger *ledger, const use *event, int64_t row, wide over);

/* There is room for a change. */
void make_stale(const tm_ledger *ledger, int64_t offset, int64_t first);

#endif
