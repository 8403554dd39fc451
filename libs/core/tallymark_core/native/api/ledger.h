/* Interface: ledger. */
#ifndef TM_API_LEDGER_H
#define TM_API_LEDGER_H

#include "api/chunks.h"
#include "api/metrics.h"

/* ---------------------------------------------------------------- the ledger: ledger.c, drawing.c, books.c,
 * usage.c, intervals.c */

#define UNLIMITED (-1ll) /* an amount */
#define NOTHING (-2ll)

#define FEATURE_THRESHOLDS_MAX 8 /* of each kind, of a feature */

/* What was used of a grant in one of its windows. */
typedef struct {
    tm_total used;
    tm_total beyond; /* usage for which no grant had anything left */
} tm_window_usage;

/* What the ledger knows of an account and a feature as a whole. The first grant of their chain has it. */
typedef struct {
    int64_t left;             /* at the last review, as in the next field */
    int64_t period_start;     /* of the recurring grant whose window began last */
    int64_t left_low;         /* marks of what is left are armed up to this amount */
    int64_t due_ns;           /* when time alone may reach a mark; 0: never */
    uint32_t percent;         /* of the recurring grants that was used at the last review */
    uint32_t percent_high;    /* marks in percent are armed above this */
    uint32_t thresholds_hash; /* as the feature had them at the last review; 0: there was no review */
    uint32_t month;           /* the row of the newest month, plus one */
} tm_alert_state;

/* What a recount needs of an account and a feature as a whole. The first grant of their chain has it. */
typedef struct {
    int64_t changed_ns;  /* when a grant was changed last */
    int64_t measured_ns; /* events from before the feature are in the usage rows from this event time on; 0:
                            none are */
    uint32_t usage;      /* the first usage row, plus one */
    uint32_t
        is_stale; /* whether a recount is due: until then balances are provisional, and months lack usage */
} tm_recount_state;

/* A grant. */
typedef struct {
    uint64_t account;
    uint64_t id_lo; /* the key of its id; 0 of a default allowance */
    uint64_t id_hi;
    tm_window_usage present; /* in the window */
    int64_t amount;          /* for each window */
    int64_t starts_ns;
    int64_t expires_ns;
    int64_t window_start;
    int64_t window_end;
    int64_t offset;   /* of the event that made it */
    uint32_t feature; /* its place among the partition's features */
    uint32_t next;    /* the row of the account's next grant of the feature, plus one */
    uint32_t every;
    uint32_t terms; /* a hash of the first terms; of a default allowance the feature's `rule`; of a trial 1 */
} tm_grant;

/* What a grant has besides if its feature has books. These rows lie apart, and most one-time grants have
 * none. */
typedef struct {
    int64_t overage_max; /* up to which events are taken beyond the amount; 0: the limit is hard */
    int64_t past_ns;     /* the length of the window before, as far as it is remembered */
    int64_t past_amount;
    tm_window_usage past;
    tm_alert_state alerts;
    tm_recount_state history;
    int64_t
        turns_ns; /* when the terms of a plan's grant change, so that its row has to be renewed; 0: never */
} tm_side_row;

typedef struct {
    tm_grant grant;
    tm_side_row side_row;
} tm_whole_grant;

/* A grant before a record changed it. */
typedef struct {
    int64_t offset; /* of the record */
    int64_t row;    /* ~row: the record added this row, and the rows up to the next change */
    tm_whole_grant before;
} tm_grant_change;

/* What an account has used of a feature in one of its billing months. */
typedef struct {
    uint64_t account;
    tm_interval period;
    tm_total included; /* usage that grants have covered */
    tm_total over;     /* all other usage */
    union {
        int64_t hard; /* the part of `over` that came under a hard limit */
        int64_t
            prepaid; /* before rules 12: the part of `included` that grants have covered which come once */
    };
    tm_interval bare; /* before rules 12: the offsets between which events lie that came while no grant was in
                         force */
    uint32_t feature;
    uint32_t next; /* the row of another month of the account and the feature, plus one */
} tm_month;

/* A month before a record changed it, as in `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_month before;
} tm_month_change;

/* The cost of an account's events within an interval in which no grant, window or month changes. A recount
 * replays these rows. */
typedef struct {
    uint64_t account;
    tm_interval period; /* of event times that the row accepts; empty: none */
    int64_t last_ns;    /* no event of the row is timed later; below `period.start`: the row is free */
    tm_total cost;
    tm_total over; /* as posted */
    uint32_t feature;
    uint32_t source;      /* 0: the metrics' own events; else the slot of a load, plus one */
    uint32_t next;        /* the row of further usage of the account and the feature, plus one */
    uint32_t is_withheld; /* whether `over` was posted as withheld */
} tm_usage;

/* A usage row before a record changed it, as in `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_usage before;
} tm_usage_change;

enum { PENDING_OVERAGE, PENDING_PERCENT, PENDING_BELOW, PENDING_CAP, PENDING_PACE };

/* An event that the leader has to store: overage, or an alert. */
typedef struct {
    int64_t offset; /* of the record that has caused it */
    uint64_t account;
    int64_t time;
    int64_t value; /* the overage, the mark, or when the grants run out */
    uint32_t feature;
    uint32_t kind;
    int64_t used; /* of overage, the withheld part; the next fields are those of an alert */
    int64_t included;
    int64_t left;
    tm_interval period; /* empty: no grant in force recurs */
} tm_pending_event;

/* What an event of a metric uses; by the metric's slot. Earlier rates follow the rows of all slots. */
typedef struct {
    int64_t feature;   /* -1: nothing */
    int64_t rate;      /* of an event that no price is for */
    int64_t counts;    /* whether each event uses the rate itself, whatever its value */
    int64_t key_start; /* of the dimension on which the rate depends, in the ledger's texts */
    int64_t key_end;
    int64_t first_value_rate; /* [first_price, end_price): by the length of their values, then by the bytes */
    int64_t end_value_rate;
    int64_t since_ns; /* events of an earlier time go by the row `earlier` */
    int64_t earlier;
    int64_t source;    /* as in `tm_usage` */
    int64_t is_staged; /* whether the events are those of a load that doesn't count */
} tm_draw;

/* The rate of events that have a value of a dimension. */
typedef struct {
    int64_t start; /* of the value, in the ledger's texts */
    int64_t end;
    int64_t rate;
} tm_value_rate;

/* A feature, with its default allowance. */
typedef struct {
    int64_t amount;     /* NOTHING: there is none */
    tm_interval window; /* that has the append time */
    uint64_t uid;
    int64_t tracks_usage; /* if not, the other fields are 0 */
    int64_t rule;         /* stands for the way in which the allowance's windows follow each other; above 0 */
    int64_t past_ns;      /* the length of the window before */
    int64_t overage_max;
    tm_interval month;       /* of accounts without a billing day, that has the append time */
    int64_t thresholds_hash; /* stands for the marks and the allowance; 0: there is no mark */
    int64_t percents[FEATURE_THRESHOLDS_MAX]; /* rising, and 0 behind the last one */
    int64_t belows[FEATURE_THRESHOLDS_MAX];   /* falling */
    int64_t is_recounted;                     /* whether the ledger keeps usage rows of the feature */
    int64_t changed_ns;                       /* when the feature began, or its default allowance changed */
    int64_t unmeasured_ns; /* usage rows may lack events that were stored before this instant */
    int64_t withholds_ns;  /* overage that isn't payable is withheld from this event time on */
} tm_feature;

enum {
    BOUNDARY_INSTANT, /* intervals end at `period.start` */
    BOUNDARY_WINDOW,  /* a window that doesn't follow the calendar, of the next term of a later kind */
    BOUNDARY_GRANT,   /* a grant is in force during `period` */
    BOUNDARY_DEFAULT /* so is the default allowance, unless a grant among the earlier terms takes its place */
};

/* Something that divides event time into intervals. */
typedef struct {
    int64_t kind;
    tm_interval period;
    int64_t every;     /* as in `tm_grant`; of a default allowance 0 to 3 */
    int64_t anchor_ns; /* from which a grant's windows follow each other */
    int64_t zone;      /* where the feature's zone lies in `zones` */
} tm_boundary_rule;

/* The terms that all accounts have of a feature. */
typedef struct {
    tm_interval terms; /* a range of the ledger's */
    int64_t zone;      /* as in `tm_boundary_rule` */
    int64_t begins_ns; /* from when on the feature applies to an account without an earlier grant */
} tm_feature_boundaries;

/* The terms of an account and a feature that the rows of their grants lack. */
typedef struct {
    tm_interval terms; /* a range of the ledger's; an end of 0: there is no outline */
    int64_t is_whole;  /* whether these are all terms, also those of the rows and the feature */
} tm_chain_boundaries;

/* Units of a plan grant's window that expire together (`rules/draw_order.py`). */
typedef struct {
    int64_t until; /* the window's usage at which they are used up */
    int64_t expires_ns;
    int64_t seniority; /* of the grant */
    int64_t is_last;   /* of the grant's tranches, which follow each other by their expiry */
} tm_tranche;

typedef struct {
    int64_t grants;  /* rows in use, as in the next fields */
    int64_t changes; /* by records that aren't committed */
    int64_t months;
    int64_t month_changes;
    int64_t pending_events;
    int64_t need; /* the grant that needs its next window, or the first grant of a chain that needs a month;
                     -1: none */
    int64_t need_ns; /* an instant of that month; -1: a window is needed */
    int64_t due_ns;  /* no book is due earlier */
    int64_t usages;  /* rows in use, as in the next field */
    int64_t usage_changes;
    int64_t need_source; /* terms are needed for a usage row of this source, in place of a month; -1: none */
    int64_t has_stale;   /* whether some account may be due for a recount; the leader clears it */
    int64_t has_boundary_rules; /* whether the ledger's fields from `terms` on are up to date */
    int64_t
        needs_tranches; /* whether the chain `need` lacks the tranches of its grants in force at `need_ns` */
    int64_t side_rows;  /* the last one in use */
} tm_ledger_counters;

#define CHANGE_HINTS 4096

/* Where in its list the latest change of a row may be, by the row's number modulo CHANGE_HINTS. A wrong hint
 * costs one entry. */
typedef struct {
    uint32_t grants[CHANGE_HINTS];
    uint32_t months[CHANGE_HINTS];
    uint32_t usages[CHANGE_HINTS];
} tm_change_hints;

typedef struct {
    tm_grant *grants;
    int64_t grants_capacity;
    tm_side_row *side_rows;   /* one more than `grants_capacity`; the first one stays empty */
    uint32_t *side_row_index; /* by the row of a grant; a row that is taken back keeps its annex for the next
                                 grant */
    tm_index index;
    tm_grant_change *changes;
    int64_t changes_capacity;
    tm_month *months;
    int64_t months_capacity;
    tm_month_change *month_changes;
    int64_t month_changes_capacity;
    tm_pending_event *pending_events;
    int64_t pending_events_capacity;
    tm_usage *usages;
    int64_t usages_capacity;
    tm_usage_change *usage_changes;
    int64_t usage_changes_capacity;
    tm_change_hints *hints;
    const tm_billings *billings; /* NULL: no account has a billing day */
    const tm_draw *draws;
    const tm_value_rate *value_rates;
    const uint8_t *texts;
    const tm_feature *features;
    tm_ledger_counters *counters;
    uint64_t seed;
    const tm_boundary_rule *boundary_rules;
    const int64_t *zones;
    const tm_feature_boundaries *feature_boundaries;
    tm_chain_boundaries *chain_boundaries; /* by the first grant of a chain */
    int64_t chain_boundary_count;
    const uint64_t *irregular_accounts; /* rising; those with windows that don't follow the calendar */
    int64_t irregular_account_count;
    const uint64_t *partial_loads; /* rising; the sources that count only for some periods */
    int64_t partial_load_count;
    const tm_tranche *tranches;
    const int64_t
        *tranche_starts; /* by a grant's row: its first tranche, plus one; 0: Python has yet to give them */
    int64_t tranche_start_count;
    int64_t tranches_ns; /* the windows of plan grants have tranches if they start at this instant or later */
} tm_ledger;

/* ---------------------------------------------------------------- the ledger's functions */

/* Let the accepted events [first, last) of a payload use grants up. Return the event to go on with: less than
 * `last` if a window or a month has to be made first (`counters->need`), or if there may be no room. `kept`
 * has by event the part of its cost that the event has used already which it amends; NULL: no event has. */
TM_LONG int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const int64_t *kept, const tm_ledger *ledger);
/* Use up a cost as an event of some time does that is stored in a record. Return false where `tm_draw_events`
 * would stop. */
TM_QUICK bool tm_draw_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t cost,
    int64_t time, int64_t place, int64_t offset, int64_t append_ns);
/* Add a cost, which may be below 0, to an account's usage rows, and make its recount due. Return as
 * `tm_draw_cost` does. */
TM_QUICK bool tm_add_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t source,
    int64_t cost, int64_t time, int64_t offset, int64_t append_ns);
/* Renew an account's windows. Write when one of its grants or windows has changed last, and when the next one
 * will. Return as `tm_draw_cost` does. */
TM_QUICK bool tm_find_changes(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset,
    int64_t append_ns, int64_t *instants);
/* Return the last instant up to `now` at which an account's rows show a change of a grant or a window. No
 * window is renewed. */
TM_QUICK int64_t tm_last_change(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now);
/* Return what an account's accepted events [first, last) of a payload use of a feature, up to INT64_MAX. */
TM_LONG int64_t tm_cost_of_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t append_ns, const int64_t *slots, uint64_t account, int64_t feature,
    const tm_ledger *ledger);
/* Return whether an event of a payload is of a chain whose recount is due. `features` go by the payload's
 * metrics; -1: none. */
TM_QUICK bool tm_touches_stale_chain(
    const uint8_t *data, const tm_columns *columns, const int64_t *features, const tm_ledger *ledger);
/* Make the recounts of the chains due that the grants `firsts[done:count]` begin. Return the place to go on
 * with once there is room. */
TM_LONG int64_t tm_make_stale(
    const tm_ledger *ledger, const int64_t *firsts, int64_t done, int64_t count, int64_t offset);
/* Add the row of an account's default allowance, and return it. There is room for a grant, and for two
 * changes. */
TM_QUICK int64_t tm_add_default(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset);
/* Add a free usage row to the chain that a grant begins, and return the row. There is room for it, and for
 * two changes of each kind. */
TM_QUICK int64_t tm_add_usage(const tm_ledger *ledger, int64_t offset, int64_t first);
/* Give a grant an annex of its own, unless it has one. */
TM_QUICK void tm_allocate_side_row(const tm_ledger *ledger, int64_t row);
/* Remove a usage row from its chain. The table's last row takes its place. There is room for four changes of
 * each kind. */
TM_QUICK void tm_drop_usage(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Do the same for a month. */
TM_QUICK void tm_drop_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return how many usage rows the chain has that a grant begins. */
TM_QUICK int64_t tm_count_usages(const tm_ledger *ledger, int64_t first);
/* Return whether a usage row of the chain that a grant begins has, or accepts, events of an instant or later.
 */
TM_QUICK bool tm_has_usage_from(const tm_ledger *ledger, int64_t first, int64_t time);
/* Remember a usage row as `tm_save_grant` does a grant. */
TM_QUICK void tm_save_usage(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Compare what the accounts [first, last) have of a feature with its marks, and post an alert for each mark
 * that is reached. Without `arms`, no mark is armed again. Return the account to go on with, as
 * `tm_draw_events` does. */
TM_LONG int64_t tm_check_alerts(const tm_ledger *ledger, const uint64_t *accounts, int64_t first,
    int64_t last, int64_t feature, int64_t offset, int64_t append_ns, bool arms);
/* Write four numbers: what an account has left of a feature (UNLIMITED; NOTHING without a grant or a default
 * allowance in force), when some amount is there anew, the overage, and the highest overage (UNLIMITED).
 * Where the second number is `now`, a window is over and the other numbers say nothing. */
TM_QUICK void tm_read_balance(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *room);
/* Do the same for each of some accounts with its feature; for a feature below 0 nothing is written. */
TM_LONG void tm_read_balances(const tm_ledger *ledger, const uint64_t *accounts, const int64_t *features,
    int64_t count, int64_t now, int64_t *rooms);
/* Return the row of an account's first grant of a feature, -1 if it has none. */
TM_QUICK int64_t tm_first_grant(const tm_ledger *ledger, uint64_t account, int64_t feature);
/* Judge `count` accepted events that make grants. The grant of the event at `events[i]` is
 * `patterns[pattern_of[i]]`, with the event's account, id and value. */
TM_LONG void tm_judge_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t count, const tm_whole_grant *patterns, const tm_ledger *ledger,
    uint8_t *verdicts);
/* Make the grants of such events of a record, from the event `done` on. Return the event to go on with once
 * there is room. */
TM_LONG int64_t tm_make_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t done, int64_t count, const tm_whole_grant *patterns,
    int64_t base_offset, const tm_ledger *ledger);
/* Remember a grant as it is before the record at an offset changes it, unless it is remembered. There is room
 * for a change. */
TM_QUICK void tm_save_grant(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Remember a month as `tm_save_grant` does a grant. */
TM_QUICK void tm_save_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return the row of the month that has an instant, of the chain that a grant begins; -1 if there is none. */
TM_QUICK int64_t tm_find_month(const tm_ledger *ledger, int64_t first, int64_t time);
/* Add a month to the chain that a grant begins, and return its row. There is room for it, and for two changes
 * of each kind. */
TM_QUICK int64_t tm_add_month(
    const tm_ledger *ledger, int64_t offset, int64_t first, int64_t start, int64_t end);
/* Post overage, which may be below 0. There is room for a posting. */
TM_QUICK void tm_queue_overage(const tm_ledger *ledger, int64_t offset, uint64_t account, int64_t feature,
    int64_t time, int64_t value, int64_t withheld);
/* Chain and index the grants from `row` on, as `tm_reindex_values` does. */
TM_LONG int64_t tm_index_grants(const tm_ledger *ledger, int64_t row);
/* Take back what records from an offset on have changed. */
TM_LONG void tm_roll_back_grants(const tm_ledger *ledger, int64_t offset);
/* Do the same in a copy of all grants only. Return how many of them there were. */
TM_LONG int64_t tm_earlier_grants(const tm_ledger *ledger, int64_t offset, tm_grant *copy);
/* Do the same in the months, or in a copy of them that has room for the dropped rows. */
TM_LONG int64_t tm_earlier_months(const tm_ledger *ledger, int64_t offset, tm_month *months);
/* Do the same in the usage rows, or in a copy of them. */
TM_LONG int64_t tm_earlier_usages(const tm_ledger *ledger, int64_t offset, tm_usage *usages);
/* Return a digest that depends on no order. */
TM_LONG uint64_t tm_digest_grants(const tm_grant *grants, int64_t count);

#endif
