/* Orders two events by time, for LATEST, `last_event_at` and the operations of COUNT_UNIQUE.
 *
 * An event can't have happened after it was stored. Cells, sets and scans therefore keep the event's **order
 * time** with its offset: the earlier of event time and append time. Periods, days and ranges use the event
 * time.
 *
 * `from` is the first offset under version 2 of the log's rules. Below it, the order time is the event time,
 * however wrong the host's clock was. `since` is the append time of the record that raised the version; no
 * earlier event has a later append time. `tallymark_store.fold.tables.event_order` describes the order in
 * full. */
#ifndef TM_EVENT_ORDER_H
#define TM_EVENT_ORDER_H

#include "common/bytes.h"

typedef struct {
    int64_t from;
    int64_t since;
} event_order;

/* Return the upper bound of the order times of a record's events. */
static inline int64_t order_time_limit(int64_t base_offset, int64_t append_ns, event_order order) {
    return base_offset >= order.from ? append_ns : INT64_MAX;
}

/* Whether the event being folded is later than an event that was folded before. Both times are order times.
 * While the fold is below the offset `from`, `since` is greater than every time. */
static inline bool is_new_latest(int64_t time, int64_t last_time, int64_t last_offset, event_order order) {
    return time >= last_time || (time >= order.since && last_offset < order.from);
}

/* Whether an event is later than another one. Both times are order times. */
static inline bool is_later_event(
    int64_t time, int64_t offset, int64_t other_time, int64_t other_offset, event_order order) {
    if (offset < order.from && order.from <= other_offset)
        time = min_i64(time, order.since);
    else if (other_offset < order.from && order.from <= offset)
        other_time = min_i64(other_time, order.since);
    return time > other_time || (time == other_time && offset > other_offset);
}

#endif
