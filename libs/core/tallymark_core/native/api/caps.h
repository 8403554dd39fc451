/* Interface: caps. */
#ifndef TM_API_CAPS_H
#define TM_API_CAPS_H

#include "api/ledger.h"

/* ---------------------------------------------------------------- caps */

#define TENTATIVE INT64_MAX /* the offset of what is counted only while a payload is judged */
#define CAP_SLACK_NS \
    (300ll * 1000000000) /* an event counts in a window that began so long after the event's time */
#define CAP_ALERTS_NS \
    (86400ll * 1000000000)        /* the window in which the alerts of a customer's caps are limited */
#define TEXT_SHARED 0xFFFFFFFDu   /* the count of a whole account, or of its events without the dimension */
#define TEXT_VALUES 0xFFFFFFFEu   /* how many values have a count; without a shape, how many alerts */
#define TEXT_ASSIGNED 0xFFFFFFFFu /* no count, but an account's rules: see `tm_assign_caps` */

enum { WINDOW_CLOCK, WINDOW_DAY, WINDOW_WEEK, WINDOW_MONTH, WINDOW_FIRST_USE, WINDOW_PLAN_MONTH };
enum { CAPS_NEED_RULES = 1, CAPS_NEED_ROOM = 2, CAPS_REFUSED = 3 };
enum { REFUSED_FULL = 1, REFUSED_TOO_LARGE = 2, REFUSED_MISSING = 3, REFUSED_LATE = 4, REFUSED_VALUES = 5 };

/* The same for caps that count the same usage in the same windows. */
typedef struct {
    int64_t checksum; /* CRC-32, but never 0. Callers can make it collide */
    uint64_t lo;      /* with `hi`, BLAKE2b; both are 0 in a log's rules before version 13 */
    uint64_t hi;
} tm_shape;

/* A rule: a cap as the core has it. */
typedef struct {
    tm_shape shape;      /* a checksum of 0 ends a set of rules */
    int64_t values_max;  /* of an account in a window */
    int64_t value_bytes; /* a value counts once more for each so many bytes; 0: it counts once */
    int64_t alerts_max;  /* of all rules of an account that have this limit; 0: there is none */
    int64_t window;
    tm_interval plan_month; /* the running one, for WINDOW_PLAN_MONTH */
    int64_t amount;
    int64_t length_ns;
    int64_t zone; /* where the feature's zone lies in `zones` */
    int64_t is_of_overage;
    int64_t shares_missing;
    tm_interval per; /* in `rule_texts`, as the next two fields; an end of 0: there is none */
    tm_interval where_key;
    tm_interval where_value;
    tm_interval amounts;                      /* of named values, ordered as prices are */
    int64_t percents[FEATURE_THRESHOLDS_MAX]; /* rising, and 0 behind the last one */
} tm_cap;

typedef struct {
    int64_t since_ns; /* events that were stored earlier aren't in it */
    int64_t end_ns;
    int64_t used;
} tm_tally;

/* What is used in the running window. */
typedef struct {
    uint64_t account;
    tm_tally tally;
    uint32_t checksum; /* of the shape, as `lo` and `hi` */
    uint32_t text; /* where the dimension's value lies in `texts`, after two bytes with its length; or from
                      TEXT_SHARED on */
    uint64_t lo;
    uint64_t hi;
} tm_count;

typedef struct {
    int64_t offset; /* of the record */
    int64_t row;
    tm_tally before;
} tm_count_change;

/* A count has reached an alert threshold. */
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
    int64_t counts; /* in use, as in the next three fields */
    int64_t text_bytes;
    int64_t changes;
    int64_t crossings;
    int64_t generation; /* of the rules; assignments of another generation are out of date */
    int64_t need;       /* why `tm_count_events` has stopped */
    uint64_t account;   /* that needs its rules */
    int64_t feature;
    int64_t rule; /* that has refused */
    int64_t reason;
    int64_t retry_ns;
    int64_t left; /* of the cap that has refused; -1 if the refusal isn't about amounts */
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
    const int64_t *common; /* by feature, the first rule of accounts without plans and caps of their own; -1:
                              nobody has a cap */
    const tm_cap *rules;
    const tm_value_rate *amounts;
    const uint8_t *rule_texts;
    const int64_t *zones;
    uint64_t seed;
} tm_caps;

/* An event that Python asks about. */
typedef struct {
    uint64_t account;
    int64_t feature;
    int64_t cost;
    int64_t over; /* the overage that it adds */
    int64_t time;
    int64_t now_ns;
    int64_t checks;
    int64_t counts;
} tm_cap_request;

/* Check that the caps have room for a `tm_cap_request` with a property set, and count it tentatively, as far
 * as it asks for these. Return 0, CAPS_REFUSED, or what is needed first. */
TM_DIRECT int64_t tm_judge_caps(
    const tm_caps *caps, const tm_ledger *ledger, const uint8_t *asked, const uint8_t *set, int64_t length);
/* Count the accepted events [first, last) of a payload. The property set `others` stands in for properties
 * that an event lacks. Return the event to go on with, once `state->need` is served. */
TM_LONG int64_t tm_count_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const uint8_t *others, int64_t length, const tm_ledger *ledger, const tm_caps *caps);
/* Change what an earlier event adds to the running counts of some rules, by the request's cost. Return false
 * without room. */
TM_QUICK bool tm_correct_counts(const tm_caps *caps, const tm_ledger *ledger, int64_t first_rule,
    const uint8_t *asked, const uint8_t *set, int64_t length, int64_t stored_ns, int64_t offset);
/* Write three numbers: an account's count of a rule, when its window ends (0: none is open), and since when
 * counts are running. */
TM_QUICK void tm_read_cap(const tm_caps *caps, const tm_ledger *ledger, int64_t rule, uint64_t account,
    int64_t feature, int64_t now, int64_t *found);
/* Note where an account's rules begin until an instant. Return false if there is no room. */
TM_QUICK bool tm_assign_caps(
    const tm_caps *caps, uint64_t account, int64_t feature, int64_t rule, int64_t until_ns);
/* Take back what the records from an offset on have counted. */
TM_QUICK void tm_roll_back_counts(const tm_caps *caps, int64_t offset);
/* Copy some counts and their texts. Return the bytes of these texts. */
TM_LONG int64_t tm_copy_counts(const tm_count *counts, const uint8_t *texts, const int64_t *rows,
    int64_t count, tm_count *kept, uint8_t *kept_texts);
/* Index the counts from a row on. Return the row to go on with once there is room. */
TM_LONG int64_t tm_index_counts(const tm_caps *caps, int64_t row);
/* Return a digest of counts, whatever their order. */
TM_LONG uint64_t tm_digest_counts(const tm_count *counts, const uint8_t *texts, int64_t count);

#endif
