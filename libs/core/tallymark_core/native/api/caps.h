/* Counts usage against caps, and refuses events that would exceed one. The code is in `ledger/caps.c`
 * and `ledger/budgets.c`. */
#ifndef TM_API_CAPS_H
#define TM_API_CAPS_H

#include "api/ledger.h"

#define TENTATIVE INT64_MAX /* the undo log's offset for counts that last only while a payload is judged */
/* An event counts in a window that started at most this long after its event time. */
#define CAP_SLACK_NS (300ll * 1000000000)
#define CAP_ALERTS_NS (86400ll * 1000000000) /* the window of the limit on an account's cap alerts */
#define TEXT_SHARED 0xFFFFFFFDu   /* the count of a whole account, or of events without the dimension */
#define TEXT_VALUES 0xFFFFFFFEu   /* the count of distinct dimension values; if the shape is 0, of alerts */
#define TEXT_ASSIGNED 0xFFFFFFFFu /* not a count: stores an account's rules (`tm_assign_caps`) */

enum { WINDOW_CLOCK, WINDOW_DAY, WINDOW_WEEK, WINDOW_MONTH, WINDOW_FIRST_USE, WINDOW_PLAN_MONTH };
enum { CAPS_NEED_RULES = 1, CAPS_NEED_SPACE = 2, CAPS_REFUSED = 3 };
enum { REFUSED_FULL = 1, REFUSED_TOO_LARGE = 2, REFUSED_MISSING = 3, REFUSED_LATE = 4, REFUSED_VALUES = 5 };

/* Identifies a cap's shape. Caps that count the same usage in the same windows have equal shapes. */
typedef struct {
    int64_t checksum; /* CRC-32, but never 0; a caller could force collisions */
    uint64_t lo;      /* `lo` and `hi` are a BLAKE2b digest; both are 0 before rules version 13 */
    uint64_t hi;
} tm_shape;

/* A **rule**: a cap, encoded for the core. An account's rules are consecutive rows. */
typedef struct {
    tm_shape shape;      /* a checksum of 0 terminates a list of rules */
    int64_t values_max;  /* limit on an account's distinct dimension values in a window */
    int64_t value_bytes; /* a long value counts as one more value for each `value_bytes` bytes; 0: off */
    int64_t alerts_max;  /* daily limit on an account's alerts, over all rules with a limit; 0: none */
    int64_t full_key;    /* tells a budget from those with another code, amount or owner; at least 2^32 */
    int64_t window;
    tm_interval plan_month; /* the plan's running month, for WINDOW_PLAN_MONTH */
    int64_t has_all_usage;  /* the ledger's months add up to the usage of `plan_month` */
    int64_t amount;
    int64_t length_ns;
    int64_t zone; /* position of the feature's time zone in `zones` */
    int64_t is_of_overage;
    int64_t has_common_count;
    tm_interval per; /* this and the next two fields are ranges in `rule_texts`; an end of 0: not set */
    tm_interval where_key;
    tm_interval where_value;
    /* Range in `tm_caps.amounts`: amounts for specific values, sorted by length and bytes. */
    tm_interval amounts;
    int64_t percents[FEATURE_THRESHOLDS_MAX]; /* alert thresholds, ascending, padded with zeros */
} tm_cap;

typedef struct {
    int64_t since_ns; /* the count excludes events that were stored earlier */
    int64_t end_ns;
    int64_t used;
} tm_tally;

/* A count: the usage of one account, shape and dimension value in the running window. */
typedef struct {
    uint64_t account;
    tm_tally tally;
    uint32_t checksum; /* with `lo` and `hi`, the shape */
    /* Position in `texts` of the dimension value, which has a two-byte length prefix; or a TEXT_ constant. */
    uint32_t text;
    uint64_t lo;
    uint64_t hi;
} tm_count;

typedef struct {
    int64_t offset; /* offset of the record that made the change */
    int64_t row;
    tm_tally before;
} tm_count_change;

/* Reports that a count has reached an alert threshold. */
typedef struct {
    int64_t rule;
    int64_t row;
    int64_t feature;
    int64_t percent;
    int64_t used;
    int64_t amount;
    tm_interval window;
} tm_crossing;

typedef struct {
    int64_t counts; /* this and the next three fields are the used lengths of the arrays in `tm_caps` */
    int64_t text_bytes;
    int64_t changes;
    int64_t crossings;
    int64_t generation; /* version of the rules; assignments from another generation are stale */
    int64_t need;       /* why `tm_count_events_for_caps` returned early: a CAPS_NEED_ value */
    uint64_t account;   /* the account whose rules for `feature` Python has to assign */
    int64_t feature;
    /* The rule that refused an event, or else the rule with room for the fewest equal events; -1: none. The
     * next fields describe that rule's cap. */
    int64_t rule;
    int64_t amount;
    int64_t end_ns; /* of the running window, if the event is allowed */
    int64_t reason;
    int64_t retry_ns;
    int64_t left;        /* what is left of the cap; -1 if the refusal isn't about the amount */
    int64_t full_budget; /* the lowest amount of the budgets that lack room for the event; -1: none */
} tm_cap_state;

typedef struct {
    tm_count *counts;
    int64_t counts_capacity;
    uint8_t *texts;
    int64_t texts_capacity;
    tm_index index;
    tm_count_change *changes;
    int64_t changes_capacity;
    tm_crossing *crossings;
    int64_t crossings_capacity;
    tm_cap_state *state;
    /* By feature: the first rule for accounts with neither plans nor caps of their own; -1: uncapped. */
    const int64_t *common;
    const tm_cap *rules;
    const tm_value_rate *amounts;
    const uint8_t *rule_texts;
    const int64_t *zones;
    uint64_t seed;
} tm_caps;

/* One event that Python wants checked against the caps (`checks`), counted (`counts`), or both. */
typedef struct {
    uint64_t account;
    int64_t feature;
    int64_t cost;
    int64_t over; /* the overage that the event would add */
    int64_t time;
    int64_t now_ns;
    int64_t checks;
    int64_t counts;
} tm_cap_request;

/* Check an event against the caps, and count it tentatively, as `asked` specifies. `asked` is a
 * `tm_cap_request`, and `set` the event's property set. Return 0, CAPS_REFUSED or a CAPS_NEED_ value. */
TM_DIRECT int64_t tm_judge_caps(
    const tm_caps *caps, const tm_ledger *ledger, const uint8_t *asked, const uint8_t *set, int64_t length);
/* Add to `sizes` the bytes of the counts that each event from `first` on would begin for values longer than
 * `short_bytes`, and their hashes to `keys`. `features` has a feature with caps for each metric, or -1.
 * Return the event at which to resume after Python has handled CAPS_NEED_RULES. */
TM_LONG int64_t tm_find_uncounted_values(const uint8_t *data, const tm_columns *columns, int64_t first,
    int64_t append_ns, const int64_t *features, const tm_ledger *ledger, const tm_caps *caps,
    int64_t short_bytes, int64_t *sizes, uint64_t *keys);
/* Count the accepted events [first, last) of a payload. The property set `others` supplies the properties
 * that an event lacks. Return the event at which to resume after Python has handled `state->need`. */
TM_LONG int64_t tm_count_events_for_caps(const uint8_t *data, const tm_columns *columns,
    const uint8_t *verdicts, int64_t first, int64_t last, int64_t base_offset, int64_t append_ns,
    const int64_t *slots, const uint8_t *others, int64_t length, const tm_ledger *ledger,
    const tm_caps *caps);
/* Correct an earlier event: add the request's cost, which may be negative, to the running counts that include
 * the event. Return false if the undo log is full. */
TM_QUICK bool tm_correct_counts(const tm_caps *caps, const tm_ledger *ledger, int64_t first_rule,
    const uint8_t *asked, const uint8_t *set, int64_t length, int64_t stored_ns, int64_t offset);
/* Write three numbers to `found`: an account's usage under a rule, the end of the window (0 if none is open),
 * and the start of a monthly window (0 for other windows). */
TM_QUICK void tm_read_cap(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t feature, int64_t now, int64_t *found);
/* Write the start and the end of a rule's window at any instant to `found`. Not for WINDOW_MONTH. */
TM_QUICK void tm_find_cap_window(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t time, int64_t *found);
/* Check the alert thresholds of the budgets whose overage the pending events [first, last) have changed.
 * Return the pending event at which to resume after Python has handled `state->need`. */
TM_LONG int64_t tm_check_budgets(
    const tm_caps *caps, const tm_ledger *ledger, int64_t first, int64_t last, int64_t append_ns);
/* Raise the alert at 100 % of an account's budgets with this amount, which have refused a request, unless
 * it was raised before. Return 0, or a CAPS_NEED_ value. */
TM_QUICK int64_t tm_alert_full_budgets(const tm_caps *caps, const tm_ledger *ledger, uint64_t account,
    int64_t feature, int64_t amount, int64_t offset, int64_t append_ns);
/* Return the index of an account's first rule, and write until when its rules hold. Return -1 if Python has
 * yet to assign them. */
TM_QUICK int64_t tm_assigned_caps(const tm_caps *caps, const tm_ledger *ledger, uint64_t account,
    int64_t feature, int64_t now, int64_t *until_ns);
/* Record that an account's caps start at the row `rule`, until `until_ns`. Return false if out of space. */
TM_QUICK bool tm_assign_caps(
    const tm_caps *caps, uint64_t account, int64_t feature, int64_t rule, int64_t until_ns);
/* Roll back the counts to their state before the record at `offset`. */
TM_QUICK void tm_roll_back_counts(const tm_caps *caps, int64_t offset);
/* Copy the counts at `rows`, and their dimension values, to compact arrays. Return the bytes written to
 * `kept_texts`. */
TM_LONG int64_t tm_copy_counts(const tm_count *counts, const uint8_t *texts, const int64_t *rows,
    int64_t count, tm_count *kept, uint8_t *kept_texts);
/* Add the counts from `row` on to the index. Return the row at which to resume after the index has grown. */
TM_LONG int64_t tm_index_counts(const tm_caps *caps, int64_t row);
/* Return a digest of counts that doesn't depend on their order. */
TM_LONG uint64_t tm_digest_counts(const tm_count *counts, const uint8_t *texts, int64_t count);

#endif
