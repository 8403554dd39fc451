/* The ledger's tables of grants, months and usage rows, and the functions that draw on grants. The code is in
 * `ledger`.
 *
 * The grants of one account and feature form a linked list, the **chain**; an argument named `first` is the
 * row of a chain's first grant, unless it comes with `last`. A `feature` is an index into the partition's
 * features. Each table has an **undo log** (`changes`) with the previous state of the rows that uncommitted
 * records have changed; an `offset` argument names the record that makes a change. */
#ifndef TM_API_LEDGER_H
#define TM_API_LEDGER_H

#include "api/chunks.h"
#include "api/metrics.h"

/* ---------------------------------------------------------------- tables */

#define UNLIMITED (-1ll) /* special amounts: no limit, and no allowance at all */
#define NOTHING (-2ll)

#define FEATURE_THRESHOLDS_MAX 8 /* alert thresholds of each kind that a feature may have */

/* The usage of a grant in one window. */
typedef struct {
    tm_total used;
    tm_total beyond; /* overage: usage that no grant covered */
} tm_window_usage;

/* From rules version 14 on, the highest bits of `percent_high` describe the alert at 100 %. */
#define ALERT_REFUSED 0x80000000u   /* a refusal has raised it, so reaching 100 % doesn't repeat it */
#define ALERT_TOPPED_UP 0x40000000u /* the balance has grown since the alert, so a refusal repeats it */

/* The alert state of one account and feature, and the head of its list of months. It is in the side row of
 * the chain's first grant. */
typedef struct {
    int64_t left;             /* amount left at the last alert check */
    int64_t period_start;     /* start of the newest recurring window at the last alert check */
    int64_t left_low;         /* thresholds on the amount left are armed if they are at most this */
    int64_t due_ns;           /* when a threshold may be crossed without any event; 0: never */
    uint32_t percent;         /* percentage of the recurring grants used at the last alert check */
    uint32_t percent_high;    /* percentage thresholds above this are armed; has the ALERT_ bits too */
    uint32_t thresholds_hash; /* the feature's `thresholds_hash` at the last alert check; 0: never checked */
    uint32_t month;           /* row of the newest month, plus one */
} tm_alert_state;

/* The recount state of one account and feature. It is in the side row of the chain's first grant. */
typedef struct {
    int64_t changed_ns; /* when one of the chain's grants last changed */
    /* If the usage rows include events from before the feature existed: how far back they go. Else 0. */
    int64_t measured_ns;
    uint32_t usage; /* the first usage row, plus one */
    /* Whether a recount is due; until it runs, balances are provisional and months lack some usage. */
    uint32_t is_stale;
} tm_recount_state;

/* A grant, or an account's instance of a default allowance. */
typedef struct {
    uint64_t account;
    uint64_t id_lo; /* with `id_hi`, the key of the grant's id; 0 for a default allowance */
    uint64_t id_hi;
    tm_window_usage present; /* usage in the current window */
    int64_t amount;          /* amount for each window */
    int64_t starts_ns;
    int64_t expires_ns;
    int64_t window_start;
    int64_t window_end;
    int64_t offset;   /* offset of the event that created the grant */
    uint32_t feature; /* index among the partition's features */
    uint32_t next;    /* row of the next grant in the chain, plus one */
    uint16_t every;
    int16_t priority; /* less the default priority, so that a grant without one has 0 */
    /* Hash of the terms as granted. A default allowance has the feature's `rule`, and a plan's trial 1. */
    uint32_t terms;
} tm_grant;

/* A **side row**: the additional fields of a grant whose feature tracks usage. They are in a separate table,
 * because most one-time grants don't need them. */
typedef struct {
    int64_t overage_max; /* overage that takes may add; 0: a hard limit */
    int64_t past_ns;     /* length of the previous window, or 0 if unknown; the next two fields describe it */
    int64_t past_amount;
    tm_window_usage past;
    tm_alert_state alerts;
    tm_recount_state recount;
    int64_t turns_ns; /* when a plan grant's terms change next, which requires renewing its row; 0: never */
} tm_side_row;

typedef struct {
    tm_grant grant;
    tm_side_row side_row;
} tm_whole_grant;

/* An undo log entry: a grant as it was before a record changed it. */
typedef struct {
    int64_t offset; /* offset of the record that made the change */
    int64_t row;    /* if negative, the record added the rows from `~row` on, up to the next entry */
    tm_whole_grant before;
} tm_grant_change;

/* A month's debt (ADR 60). It shares its bytes with offsets, which are never negative: unless
 * `incurred_inverted` is negative, the month has neither debt nor payments. */
typedef struct {
    int64_t incurred_inverted; /* `~` of the part of `hard` that became debt */
    int64_t paid;              /* by one-time grants; only a recount sets it */
} tm_month_debt;

/* An account's usage of a feature in one billing month. */
typedef struct {
    uint64_t account;
    tm_interval period;
    tm_total included; /* usage that grants covered */
    tm_total over;     /* overage: all other usage */
    union {
        int64_t hard;    /* the part of `over` that isn't payable: under a hard limit or in a trial */
        int64_t prepaid; /* before rules version 12: the part of `included` that one-time grants covered */
    };
    union {
        /* Before rules version 12: the range of offsets of events for which no grant was in force. */
        tm_interval bare;
        tm_month_debt debt;
    };
    uint32_t feature;
    uint32_t next; /* row of the next month of the same account and feature, plus one */
} tm_month;

/* An undo log entry for a month. See `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_month before;
} tm_month_change;

/* A **usage row**: the total cost of an account's events in an interval during which no grant, window or
 * month changes. A recount replays these rows instead of the events. */
typedef struct {
    uint64_t account;
    tm_interval period; /* the event times that belong to the row; may be empty */
    int64_t last_ns;    /* upper bound of the row's event times; below `period.start` in a free row */
    tm_total cost;
    tm_total over; /* the overage that was queued for these events */
    uint32_t feature;
    uint32_t source;      /* 0: ordinary events; otherwise the slot of a load's metric, plus one */
    uint32_t next;        /* row of the next usage row of the same account and feature, plus one */
    uint32_t is_withheld; /* whether `over` was queued as withheld */
} tm_usage;

/* An undo log entry for a usage row. See `tm_grant_change`. */
typedef struct {
    int64_t offset;
    int64_t row;
    tm_usage before;
} tm_usage_change;

enum {
    PENDING_OVERAGE,
    PENDING_PERCENT,
    PENDING_BELOW,
    PENDING_CAP,
    PENDING_PACE,
    PENDING_RECHARGE_DUE,
    PENDING_RECHARGE_PAUSED
};

/* A **pending event**: overage or an alert that the leader has yet to write to the log. */
typedef struct {
    int64_t offset; /* offset of the record that caused it */
    uint64_t account;
    int64_t time;
    int64_t value; /* by kind: the overage, the alert threshold, or the time at which the grants run out */
    uint32_t feature;
    uint32_t kind;
    int64_t used; /* for overage, the withheld part; an alert has its balance in the fields from here on */
    int64_t included;
    int64_t left;
    tm_interval period; /* the window that ends first; empty if no recurring grant is in force */
} tm_pending_event;

/* How the events of a metric draw on a feature. The array is indexed by metric slot; rows for earlier rates
 * follow after all slots. */
typedef struct {
    int64_t feature;   /* -1: the metric draws on no feature */
    int64_t rate;      /* the default rate, for events that match no entry of `value_rates` */
    int64_t counts;    /* whether each event costs the rate once, regardless of its value */
    int64_t key_start; /* range in `texts`: the name of the dimension on which the rate depends */
    int64_t key_end;
    /* Range in `texts`: the dimension whose value is looked up if the first has no rate. Empty: none. */
    int64_t else_key_start;
    int64_t else_key_end;
    /* Range in `value_rates`, sorted by the length of the value, then by its bytes. */
    int64_t first_value_rate;
    int64_t end_value_rate;
    int64_t ceiling;  /* a row whose rate applies where it is lower, after a backdating; 0: none */
    int64_t since_ns; /* events with earlier event times use the row `earlier` instead */
    int64_t earlier;
    int64_t source;    /* 0, or the slot of a load's metric plus one */
    int64_t is_staged; /* whether the events belong to a load that isn't applied */
} tm_draw;

/* The rate for one value of a dimension. */
typedef struct {
    int64_t start; /* the value is `texts[start:end]` */
    int64_t end;
    int64_t rate;
} tm_value_rate;

/* A feature, with its default allowance. */
typedef struct {
    int64_t amount;     /* amount of the default allowance; NOTHING: there is none */
    tm_interval window; /* its window that contains the append time */
    uint64_t uid;
    int64_t tracks_usage; /* if 0, the following fields are 0 too */
    int64_t rule;         /* positive code of the reset schedule of the default allowance */
    int64_t past_ns;      /* length of the previous window */
    int64_t overage_max;
    tm_interval month;       /* the current month of accounts without a billing day */
    int64_t thresholds_hash; /* hash of the alert thresholds and the allowance; 0: no thresholds */
    /* Alert thresholds in percent used, ascending, padded with zeros. */
    int64_t percents[FEATURE_THRESHOLDS_MAX];
    int64_t belows[FEATURE_THRESHOLDS_MAX]; /* alert thresholds on the amount left, descending */
    int64_t is_recounted;                   /* whether the ledger keeps usage rows for the feature */
    int64_t changed_ns;    /* when the feature was created, or its default or `carries_debt` last changed */
    int64_t unmeasured_ns; /* usage rows may lack events that were stored before this instant */
    int64_t withholds_ns;  /* overage that isn't payable is withheld from this event time on */
    int64_t carries_debt;  /* whether excess over a hard limit is a debt at present */
} tm_feature;

enum {
    BOUNDARY_INSTANT, /* a single boundary, at `period.start` */
    BOUNDARY_WINDOW,  /* an irregular window that belongs to the next GRANT or DEFAULT rule */
    BOUNDARY_GRANT,   /* a grant that is in force during `period` */
    BOUNDARY_DEFAULT  /* a default allowance during `period`, unless an earlier rule's grant replaces it */
};

/* A **boundary rule**: it says where event time is divided into the intervals of usage rows. */
typedef struct {
    int64_t kind;
    tm_interval period;
    int64_t every;     /* an EVERY_ value; 0 to 3 for a default allowance */
    int64_t anchor_ns; /* the start of the grant's first window */
    int64_t zone;      /* position of the feature's time zone in `zones` */
} tm_boundary_rule;

/* The boundary rules of a feature that apply to all accounts. */
typedef struct {
    tm_interval rules; /* range in `boundary_rules` */
    int64_t zone;      /* position of the feature's time zone in `zones` */
    int64_t begins_ns; /* when the feature starts to apply to an account that has no earlier grant */
} tm_feature_boundaries;

/* The boundary rules of one account and feature that can't be derived from its grant rows. */
typedef struct {
    tm_interval rules; /* range in `boundary_rules`; an end of 0: Python hasn't supplied them */
    int64_t is_whole;  /* whether they also include the rules of the grant rows and the feature */
} tm_chain_boundaries;

/* A tranche: the units of a plan grant's window that expire together (`rules/draw_order.py`). */
typedef struct {
    int64_t until; /* the tranche is exhausted when the window's usage reaches this */
    int64_t expires_ns;
    int64_t seniority; /* the grant's seniority, which breaks ties in the draw order */
    int64_t is_last;   /* whether it is the grant's last tranche; tranches are sorted by expiry */
} tm_tranche;

typedef struct {
    int64_t grants; /* this and the next four fields are the used lengths of the arrays in `tm_ledger` */
    int64_t changes;
    int64_t months;
    int64_t month_changes;
    int64_t pending_events;
    /* Why a function returned early: the grant whose window Python has to renew, or the first grant of a
     * chain that lacks a month; -1: neither. */
    int64_t need;
    int64_t need_ns; /* an instant in the missing month; -1: a window is needed; -2: a plan grant has ended */
    int64_t due_ns;  /* lower bound of `due_ns` in all alert states */
    int64_t usages;  /* used length of `usages`; likewise the next field */
    int64_t usage_changes;
    int64_t need_source; /* unless -1: the `tm_usage.source` for which the chain lacks boundary rules */
    int64_t has_stale;   /* whether any account may need a recount; the leader clears it */
    /* Whether the fields of `tm_ledger` from `boundary_rules` on are up to date. */
    int64_t has_boundary_rules;
    int64_t needs_tranches; /* whether the chain `need` lacks the tranches for the time `need_ns` */
    int64_t side_rows;      /* the highest side row in use */
} tm_ledger_counters;

#define CHANGE_HINTS 4096

/* The probable index of a row's latest entry in its undo log, by row number modulo CHANGE_HINTS. This avoids
 * saving a row twice for one record. A wrong hint only costs a redundant entry. */
typedef struct {
    uint32_t grants[CHANGE_HINTS];
    uint32_t months[CHANGE_HINTS];
    uint32_t usages[CHANGE_HINTS];
} tm_change_hints;

typedef struct {
    tm_grant *grants;
    int64_t grants_capacity;
    tm_side_row *side_rows; /* `grants_capacity` + 1 entries; entry 0 is the shared empty side row */
    /* By grant row; after a rollback, the next grant in the row reuses its side row. */
    uint32_t *side_row_index;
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
    tm_chain_boundaries *chain_boundaries; /* indexed by the row of a chain's first grant */
    int64_t chain_boundary_count;
    const uint64_t *irregular_accounts; /* sorted; accounts with windows that don't follow the calendar */
    int64_t irregular_account_count;
    const uint64_t *partial_loads; /* sorted; `tm_usage.source` of loads that count only in some periods */
    int64_t partial_load_count;
    const tm_tranche *tranches;
    /* By grant row: its first tranche, plus one; 0: Python hasn't supplied them. */
    const int64_t *tranche_starts;
    int64_t tranche_start_count;
    int64_t tranches_ns;    /* plan grants have tranches in windows that start at or after this instant */
    int64_t has_v14_alerts; /* whether the log has reached rules version 14 */
    int64_t histories_ns;   /* after this instant, the end of a calendar month ends every usage row */
} tm_ledger;

/* ---------------------------------------------------------------- functions */

/* Draw the cost of a payload's accepted events [first, last) from grants. For an amendment, `kept` has the
 * part of each event's cost that the amended event has already drawn; it may be NULL.
 *
 * Return the event at which to resume. It is below `last` if Python has to act on `counters->need`, or to
 * grow a table. */
TM_LONG int64_t tm_draw_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t base_offset, int64_t append_ns, const int64_t *slots,
    const int64_t *kept, const tm_ledger *ledger);
/* Draw a cost as an event with the event time `time` and the offset `event_offset` would. Return false if
 * Python has to act on `counters->need`, or to grow a table. */
TM_QUICK bool tm_draw_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t cost,
    int64_t time, int64_t event_offset, int64_t offset, int64_t append_ns);
/* Add a cost, which may be negative, to an account's usage rows, and flag the account for a recount. Return
 * false if Python has to act first, as `tm_draw_cost` does. */
TM_QUICK bool tm_add_cost(const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t source,
    int64_t cost, int64_t time, int64_t offset, int64_t append_ns);
/* Renew an account's windows. Write two times to `instants`: the last and the next change of one of its
 * grants or windows. Return false if Python has to act first, as `tm_draw_cost` does. */
TM_QUICK bool tm_find_grant_change_times(const tm_ledger *ledger, uint64_t account, int64_t feature,
    int64_t offset, int64_t append_ns, int64_t *instants);
/* Return the last time, up to `now`, at which an account's grant rows show a change of a grant or a window.
 * No window is renewed. */
TM_QUICK int64_t tm_last_grant_change_time(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now);
/* Sum what a payload's accepted events [first, last) cost one account in one feature, up to INT64_MAX. */
TM_LONG int64_t tm_cost_of_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t first, int64_t last, int64_t append_ns, const int64_t *slots, uint64_t account, int64_t feature,
    const tm_ledger *ledger);
/* Whether any event of a payload belongs to an account and feature that await a recount. `features` maps the
 * payload's metrics to features, or to -1. */
TM_QUICK bool tm_touches_stale_chain(
    const uint8_t *data, const tm_columns *columns, const int64_t *features, const tm_ledger *ledger);
/* Flag the chains with the first grants `firsts[done:count]` for a recount. Return the index at which to
 * resume after the undo log has grown. */
TM_LONG int64_t tm_flag_chains_stale(
    const tm_ledger *ledger, const int64_t *firsts, int64_t done, int64_t count, int64_t offset);
/* Add an account's default allowance row, and return it. The caller has reserved space for one grant and two
 * undo entries. */
TM_QUICK int64_t tm_add_default_allowance(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset);
/* Add a free usage row to a chain, and return it. The caller has reserved space for the row, and for two
 * entries in each undo log. */
TM_QUICK int64_t tm_add_usage_row(const tm_ledger *ledger, int64_t offset, int64_t first);
/* Allocate a side row for a grant, unless it already has its own. */
TM_QUICK void tm_allocate_side_row(const tm_ledger *ledger, int64_t row);
/* Delete a usage row; the table's last row moves into the gap. The caller has reserved four entries in each
 * undo log. */
TM_QUICK void tm_drop_usage_row(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Delete a month, in the same way as `tm_drop_usage_row`. */
TM_QUICK void tm_drop_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return the number of a chain's usage rows. */
TM_QUICK int64_t tm_count_usage_rows(const tm_ledger *ledger, int64_t first);
/* Whether any usage row of a chain contains, or has an interval for, events at or after `time`. */
TM_QUICK bool tm_has_usage_from(const tm_ledger *ledger, int64_t first, int64_t time);
/* Save a usage row in its undo log, as `tm_save_grant` does for a grant. */
TM_QUICK void tm_save_usage_row(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Advance the grants of `accounts[first:last]` to their latest windows, as an event would. If the feature has
 * alert thresholds, queue an alert for each that a balance has crossed. Thresholds are re-armed only if
 * `arms` is set. Return the index at which to resume, as `tm_draw_events` does. */
TM_LONG int64_t tm_renew_windows(const tm_ledger *ledger, const uint64_t *accounts, int64_t first,
    int64_t last, int64_t feature, int64_t offset, int64_t append_ns, bool arms);
/* List the account and the feature of each event of a payload for which Python would have to renew a window.
 * Both arrays have room for all events. A slot may be -1. Return the number of entries. */
TM_LONG int64_t tm_list_renewals(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    int64_t now, const tm_ledger *ledger, uint64_t *accounts, int64_t *features);
/* Return how many of the first `count` accounts come before Python would renew windows for more than `most`.
 */
TM_QUICK int64_t tm_count_within_renewals(const tm_ledger *ledger, const uint64_t *accounts, int64_t count,
    int64_t feature, int64_t now, int64_t most);
/* Whether a refusal for lack of balance may raise the alert at 100 %, which the feature must have. */
TM_QUICK bool tm_is_refusal_alert_due(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now);
/* Raise the alert at 100 % for a refused account, if it is due. The account's windows are renewed, and its
 * thresholds checked. The caller has reserved one pending event and one undo entry. */
TM_QUICK void tm_raise_refusal_alert(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t offset, int64_t append_ns);
/* Write an account's balance of a feature as four numbers:
 *
 * - the amount left; may be UNLIMITED, or NOTHING if no grant or default allowance is in force
 * - the time of the next reset; if it equals `now`, a window has ended and the other numbers are invalid
 * - the overage
 * - the maximum overage; may be UNLIMITED */
TM_QUICK void tm_read_balance(
    const tm_ledger *ledger, uint64_t account, int64_t feature, int64_t now, int64_t *balance);
/* Call `tm_read_balance` for each pair of account and feature. Pairs with a negative feature are skipped. */
TM_LONG void tm_read_balances(const tm_ledger *ledger, const uint64_t *accounts, const int64_t *features,
    int64_t count, int64_t now, int64_t *balances);
/* Return the row of the first grant of an account's chain for a feature, or -1. */
TM_QUICK int64_t tm_first_grant(const tm_ledger *ledger, uint64_t account, int64_t feature);
/* Return the first of the rows `[first, end)` whose grant has an id, in its typed form; `end` if none has. */
TM_LONG int64_t tm_find_grant_with_id(
    const tm_ledger *ledger, const uint8_t *id, int64_t length, int64_t first, int64_t end);
/* Judge `count` accepted events that create grants. The grant of the event `events[i]` is the template
 * `patterns[pattern_of[i]]`, with the event's account, id and value filled in. */
TM_LONG void tm_judge_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t count, const tm_whole_grant *patterns, const tm_ledger *ledger,
    uint8_t *verdicts);
/* Create the grants of the events `events[done:count]`, which are described as for `tm_judge_grants`. Return
 * the index at which to resume after the tables have grown. */
TM_LONG int64_t tm_make_grants(const uint8_t *data, const tm_columns *columns, const int64_t *events,
    const int64_t *pattern_of, int64_t done, int64_t count, const tm_whole_grant *patterns,
    int64_t base_offset, const tm_ledger *ledger);
/* Save a grant in the undo log before the record at `offset` changes it, unless it is already saved for that
 * record. The caller has reserved one entry. */
TM_QUICK void tm_save_grant(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Save a month in its undo log, as `tm_save_grant` does for a grant. */
TM_QUICK void tm_save_month(const tm_ledger *ledger, int64_t offset, int64_t row);
/* Return the row of a chain's month that contains `time`, or -1. */
TM_QUICK int64_t tm_find_month(const tm_ledger *ledger, int64_t first, int64_t time);
/* Add a month to a chain, and return its row. The caller has reserved space for the row, and for two entries
 * in each undo log. */
TM_QUICK int64_t tm_add_month(
    const tm_ledger *ledger, int64_t offset, int64_t first, int64_t start, int64_t end);
/* Queue overage, which may be negative, as a pending event. The caller has reserved space for one. */
TM_QUICK void tm_queue_overage(const tm_ledger *ledger, int64_t offset, uint64_t account, int64_t feature,
    int64_t time, int64_t value, int64_t withheld);
/* Link the grants from `row` on into their chains, and index them. Return the row at which to resume after
 * the index has grown. */
TM_LONG int64_t tm_index_grants(const tm_ledger *ledger, int64_t row);
/* Roll back the grants to their state before the record at `offset`. */
TM_LONG void tm_roll_back_grants(const tm_ledger *ledger, int64_t offset);
/* Roll back `copy`, a copy of all grants, to before the record at `offset`. Return its new length. */
TM_LONG int64_t tm_roll_back_grant_copy(const tm_ledger *ledger, int64_t offset, tm_grant *copy);
/* Roll back the months, or a copy with space for deleted rows, to their state before the record at `offset`.
 * Return the number of months then. */
TM_LONG int64_t tm_roll_back_months(const tm_ledger *ledger, int64_t offset, tm_month *months);
/* Roll back the usage rows, or a copy of them, as `tm_roll_back_months` does the months. */
TM_LONG int64_t tm_roll_back_usage_rows(const tm_ledger *ledger, int64_t offset, tm_usage *usages);
/* Return a digest of grants that doesn't depend on their order. */
TM_LONG uint64_t tm_digest_grants(const tm_grant *grants, int64_t count);

#endif
