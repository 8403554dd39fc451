/* Folds a payload in one pass: each accepted event updates its cells, its set and its thresholds.
 *
 * Events are processed in log order, in blocks. The planning step computes the cells of all events of a
 * block, and prefetches first their index entries and then the cells. The update step then applies the events
 * one by one. With a million cells that aren't in the CPU's cache, the cache misses overlap instead of adding
 * up.
 *
 * The pass returns between two events if an index has to grow, if Python has to reload a cell group from a
 * file, or if the dimension file is damaged. */
#include "common/defects.h"
#include "fold/cell_groups.h"
#include "fold/dimensions.h"
#include "fold/levels.h"
#include "metrics/billings.h"
#include "metrics/calendar.h"

enum { BLOCK = 64, REINDEX_AHEAD = 16 /* prefetch distance, in rows */ };

/* One event of a block, with the cells that it will update. */
typedef struct {
    int64_t metric; /* the metric's slot; -1: the event is skipped */
    int64_t aggregation;
    uint64_t account;
    int64_t time; /* order time (event_order.h); event time for a time-weighted metric */
    tm_interval period;
    int64_t day_start;
    int64_t combination; /* negative: the combination isn't interned yet, or can't be read */
    uint64_t period_hash;
    uint64_t day_hash;
    int64_t period_row; /* this and the other rows are guesses until the update step; -1: none found */
    int64_t day_row;
    tm_interval month; /* the account's billing month if that has a cell, else empty */
    uint64_t month_hash;
    int64_t month_row;
} planned_event;

/* The arguments of one pass over a payload. */
typedef struct {
    const uint8_t *data;
    const tm_columns *columns;
    const uint8_t *verdicts; /* NULL: all events are accepted */
    const int64_t *slots;    /* the slot of each entry of the payload's metric table */
    const tm_schemas *schemas;
    const tm_dimensions *dimensions;
    const tm_fold *fold;
    const tm_billings *billings; /* NULL: no account has a billing day */
    tm_memo *memo;
    int64_t memo_mask;
    int64_t base_offset;
    int64_t append_ns;
    event_order order;
} fold_pass;

static int64_t event_combination(const fold_pass *p, int64_t event, int64_t metric, bool intern) {
    span set = property_set_span(p->data, p->columns, event_set_number(p->data, p->columns, event));
    int64_t width = p->schemas->metrics[metric].dimensions;
    return resolve_combination(p->dimensions, metric, width, p->data, set, p->base_offset + event, intern);
}

/* Return the number of an event's combination, or a negative number if it isn't found. Property sets repeat
 * often, so results are memoized. */
static int64_t memoized_combination(const fold_pass *p, int64_t event, int64_t metric_index, int64_t metric) {
    int64_t properties = event_set_number(p->data, p->columns, event);
    int64_t asked = metric_index << 32 | properties;
    tm_memo *memo = &p->memo[(metric_index * 31 + properties) & p->memo_mask];
    if (memo->asked == asked) return memo->combination;
    int64_t combination = event_combination(p, event, metric, false);
    if (combination >= 0) *memo = (tm_memo){asked, combination};
    return combination;
}

/* ---------------------------------------------------------------- the planning step */

/* The values that all events of one metric, period and day have in common. Consecutive events reuse them. */
typedef struct {
    int64_t metric_index;
    int64_t metric;
    int64_t aggregation;
    int64_t width;
    bool skips_zero;   /* whether events with the value 0 are skipped */
    tm_interval valid; /* the event times for which the other fields are valid */
    tm_interval period;
    int64_t day_start;
    uint64_t period_hash;
    uint64_t day_hash;
} common_fields;

static void fill_common_fields(const fold_pass *p, common_fields *s, int64_t metric_index, int64_t time) {
    int64_t metric = p->slots[metric_index];
    s->metric_index = metric_index;
    s->metric = metric;
    s->aggregation = p->schemas->metrics[metric].aggregation;
    s->width = p->schemas->metrics[metric].dimensions;
    s->skips_zero =
        p->schemas->metrics[metric].is_audit_log && p->base_offset >= p->fold->counters->uncounted_from;
    s->period = metric_period_at(p->schemas, metric, time);
    tm_interval day = metric_day_at(p->schemas, metric, time);
    s->day_start = day.start;
    s->valid = (tm_interval){max_i64(s->period.start, day.start), min_i64(s->period.end, day.end)};
    s->period_hash = start_and_key_hash(s->period.start, cell_key(metric, PERIOD), p->fold->seed);
    s->day_hash = start_and_key_hash(day.start, cell_key(metric, NO_COMBINATION), p->fold->seed);
}

static uint64_t day_head_hash(const fold_pass *p, const planned_event *event) {
    return cell_hash(event->account, event->day_start, cell_key(event->metric, HEAD_KEY), p->fold->seed);
}

static inline bool has_month_cell(const planned_event *event) {
    return event->month.start < event->month.end;
}

static void plan_month_cell(const fold_pass *p, planned_event *event, int64_t time) {
    own_month own = account_month_at(p->billings, event->account, time);
    if (!month_has_cell(own)) return;
    event->month = own.month;
    event->month_hash = cell_hash(
        event->account, own.month.start | OWN_MONTH, cell_key(event->metric, PERIOD), p->fold->seed);
    prefetch_entry(&p->fold->cell_index, event->month_hash);
}

/* Compute the cells of the events [first, first + count), and prefetch them. */
static void plan_block(const fold_pass *p, int64_t first, int64_t count, planned_event *block) {
    const tm_fold *fold = p->fold;
    int64_t latest = order_time_limit(p->base_offset, p->append_ns, p->order);
    common_fields s = {.metric_index = -1};
    bool has_more = false; /* whether some event's metric has thresholds or dimensions */
    for (int64_t j = 0; j < count; j++) {
        int64_t i = first + j;
        planned_event *event = &block[j];
        event->metric = -1;
        if (p->verdicts && p->verdicts[i] != ACCEPTED) continue;
        int64_t metric_index = event_metric_index(p->data, p->columns, i);
        int64_t time = event_time(p->data, p->columns, i, p->append_ns);
        if (metric_index != s.metric_index || time < s.valid.start || time >= s.valid.end) {
            fill_common_fields(p, &s, metric_index, time);
            has_more = has_more || s.width > 0 || p->schemas->metrics[s.metric].thresholds > 0;
        }
        if (s.skips_zero && event_value(p->data, p->columns, i) == 0) continue;
        event->metric = s.metric;
        event->aggregation = s.aggregation;
        event->account = event_account(p->data, p->columns, i);
        event->time = is_time_weighted(s.aggregation) ? time : min_i64(time, latest);
        event->period = s.period;
        event->period_hash = account_hash(event->account, s.period_hash, fold->seed);
        prefetch_entry(&fold->cell_index, event->period_hash);
        event->month = (tm_interval){0, 0};
        event->month_row = -1;
        if (p->billings && p->schemas->metrics[s.metric].months != MONTHS_IGNORED)
            plan_month_cell(p, event, time);
        event->combination = -1;
        if (s.aggregation == AGGREGATION_COUNT_UNIQUE) continue;
        event->day_start = s.day_start;
        if (s.width == 0) {
            event->combination = NO_COMBINATION;
            event->day_hash = account_hash(event->account, s.day_hash, fold->seed);
        } else {
            event->combination = memoized_combination(p, i, metric_index, s.metric);
            if (event->combination < 0) continue;
            int64_t key = cell_key(s.metric, (uint32_t)event->combination);
            event->day_hash = cell_hash(event->account, s.day_start, key, fold->seed);
        }
        prefetch_entry(&fold->cell_index, event->day_hash);
    }
    for (int64_t j = 0; j < count; j++) {
        planned_event *event = &block[j];
        if (event->metric < 0) continue;
        event->period_row = guess_cell_row(fold, event->period_hash);
        if (has_month_cell(event)) event->month_row = guess_cell_row(fold, event->month_hash);
        event->day_row = event->combination >= 0 ? guess_cell_row(fold, event->day_hash) : -1;
        bool is_new = event->combination >= 0 && event->day_row < 0;
        /* A new cell will need the head of its day's chain. */
        if (is_new && p->schemas->metrics[event->metric].dimensions > 0)
            prefetch_entry(&fold->cell_index, day_head_hash(p, event));
    }
    for (int64_t j = 0; has_more && j < count; j++) {
        const planned_event *event = &block[j];
        if (event->metric < 0) continue;
        const tm_metric *metric = &p->schemas->metrics[event->metric];
        if (metric->thresholds > 0 && event->period_row >= 0 &&
            fold->cells[event->period_row].threshold_row > 0)
            TM_PREFETCH(&fold->rows[fold->cells[event->period_row].threshold_row - 1]);
        if (event->combination >= 0 && event->day_row < 0 && metric->dimensions > 0)
            guess_cell_row(fold, day_head_hash(p, event));
    }
}

/* ---------------------------------------------------------------- finding and creating cells */

/* Find or create the day cell of an event whose metric has dimensions, and return its row. Return -1 if the
 * day already has the maximum number of combinations, and DIMENSIONS_DAMAGED if the combination is
 * unreadable.
 *
 * If `event->combination` is known, the caller has already searched for the cell in vain. */
static int64_t find_or_add_day_cell(const fold_pass *p, int64_t i, const planned_event *event) {
    const tm_fold *fold = p->fold;
    int64_t combination = event->combination;
    if (combination < 0) { /* an earlier event of the block may have interned it */
        combination = event_combination(p, i, event->metric, false);
        if (combination == DIMENSIONS_DAMAGED) return combination;
        if (combination >= 0) {
            int64_t key = cell_key(event->metric, (uint32_t)combination);
            uint64_t hash = cell_hash(event->account, event->day_start, key, fold->seed);
            int64_t row = find_cell(fold, hash, event->account, event->day_start, key);
            if (row >= 0) return row;
        }
    }
    int64_t head =
        find_day_head(fold, day_head_hash(p, event), event->account, event->day_start, event->metric);
    if (head >= 0 && (fold->cells[head].aux & CELL_LENGTH) >= DIMENSION_COMBINATIONS_MAX) {
        fold->cells[head].aux |= CELL_OVERFLOW;
        return -1;
    }
    if (combination < 0) combination = event_combination(p, i, event->metric, true);
    if (combination == DIMENSIONS_DAMAGED) return combination;
    int64_t key = cell_key(event->metric, (uint32_t)combination);
    uint64_t hash = cell_hash(event->account, event->day_start, key, fold->seed);
    int64_t row = new_cell(fold, hash, event->account, event->day_start, key);
    link_into_day_chain(fold, head, row);
    return row;
}

/* Reload an event's period and day from files, if they were spilled. Return false if Python has to do it (see
 * `reload_group`). */
static bool reload_cells(const fold_pass *p, planned_event *event) {
    const tm_fold *fold = p->fold;
    bool is_set = event->aggregation == AGGREGATION_COUNT_UNIQUE;
    int64_t start = event->period.start, key = cell_key(event->metric, PERIOD);
    if (event->period_row < 0 || !cell_has_key(&fold->cells[event->period_row], event->account, start, key)) {
        event->period_row = find_cell(fold, event->period_hash, event->account, start, key);
        tm_group_name group = {event->metric << 1 | 1, event->account, start};
        if (event->period_row < 0 && !reload_group(fold, p->dimensions, group, is_set)) return false;
    }
    if (is_set) return true;
    start = event->day_start;
    if (event->combination >= 0) {
        key = cell_key(event->metric, (uint32_t)event->combination);
        if (event->day_row < 0 || !cell_has_key(&fold->cells[event->day_row], event->account, start, key))
            event->day_row = find_cell(fold, event->day_hash, event->account, start, key);
        if (event->day_row >= 0) return true;
    }
    tm_group_name group = {event->metric << 1, event->account, start};
    return find_group_in_memory(fold, p->schemas, group) >= 0 ||
           reload_group(fold, p->dimensions, group, false);
}

static bool is_any_index_full(const fold_pass *p) {
    return is_index_full(&p->fold->cell_index) || is_index_full(&p->fold->member_index) ||
           is_index_full(&p->dimensions->combination_index) || is_index_full(&p->dimensions->value_index);
}

/* Find, reload or create an event's period cell and day cell, and store their rows in `event`.
 *
 * The day's row is -1 if the day has too many combinations. Return false if the pass must stop before this
 * event. */
static bool fetch_cells(const fold_pass *p, int64_t i, planned_event *event) {
    const tm_fold *fold = p->fold;
    if (is_any_index_full(p)) return false;
    if (fold->file_count > 0 && !reload_cells(p, event)) return false;
    int64_t start = event->period.start, key = cell_key(event->metric, PERIOD);
    int64_t row = event->period_row;
    if (row < 0 || !cell_has_key(&fold->cells[row], event->account, start, key))
        row = find_cell(fold, event->period_hash, event->account, start, key);
    if (row < 0) row = new_cell(fold, event->period_hash, event->account, start, key);
    event->period_row = row;
    if (event->aggregation == AGGREGATION_COUNT_UNIQUE) return true;
    start = event->day_start;
    row = -1;
    if (event->combination >= 0) {
        key = cell_key(event->metric, (uint32_t)event->combination);
        row = find_cell(fold, event->day_hash, event->account, start, key);
    }
    if (row < 0 && p->schemas->metrics[event->metric].dimensions == 0) {
        row = new_cell(fold, event->day_hash, event->account, start, key);
        fold->cells[row].aux = CELL_HEAD | 1;
    } else if (row < 0) {
        row = find_or_add_day_cell(p, i, event);
    }
    if (row == DIMENSIONS_DAMAGED) {
        p->dimensions->counters->is_stuck = 1;
        return false;
    }
    event->day_row = row;
    return true;
}

/* Find, reload or create the cell of the account's billing month. Return false if the pass must stop. */
static bool fetch_month_cell(const fold_pass *p, planned_event *event) {
    const tm_fold *fold = p->fold;
    int64_t start = event->month.start | OWN_MONTH, key = cell_key(event->metric, PERIOD);
    if (event->month_row >= 0 && cell_has_key(&fold->cells[event->month_row], event->account, start, key))
        return true;
    if (is_any_index_full(p)) return false;
    int64_t row = find_cell(fold, event->month_hash, event->account, start, key);
    if (row < 0 && fold->file_count > 0) {
        tm_group_name group = {event->metric << 1 | 1, event->account, start};
        if (!reload_group(fold, p->dimensions, group, event->aggregation == AGGREGATION_COUNT_UNIQUE))
            return false;
        if (is_any_index_full(p)) return false;
        row = find_cell(fold, event->month_hash, event->account, start, key);
    }
    event->month_row = row >= 0 ? row : new_cell(fold, event->month_hash, event->account, start, key);
    return true;
}

/* Whether the rows guessed in the planning step are the event's cells. If so, as usual, no search runs. */
static inline bool are_guessed_rows_right(const tm_fold *fold, const planned_event *event) {
    if (event->period_row < 0) return false;
    const tm_cell *cell = &fold->cells[event->period_row];
    if (!cell_has_key(cell, event->account, event->period.start, cell_key(event->metric, PERIOD)))
        return false;
    if (event->aggregation == AGGREGATION_COUNT_UNIQUE) return true;
    if (event->combination < 0 || event->day_row < 0) return false;
    int64_t key = cell_key(event->metric, (uint32_t)event->combination);
    return cell_has_key(&fold->cells[event->day_row], event->account, event->day_start, key);
}

/* ---------------------------------------------------------------- the update step */

/* Apply an add or remove operation to the set of the period cell `owner`. Return the change in its size. */
static int64_t apply_set_operation(const tm_fold *fold, int64_t owner, tm_key value, int64_t time,
    int64_t offset, int64_t operation, event_order order) {
    int64_t added = operation != OPERATION_REMOVE;
    uint64_t hash = set_entry_hash(owner, value.lo, value.hi, fold->seed);
    tm_member *member = find_set_entry(fold, hash, owner, value);
    if (member) {
        if (!is_new_latest(time, member->time, member->offset, order) && !HAS_DEFECT(DEFECT_SET_BY_ARRIVAL))
            return 0;
        int64_t before = member->operation != OPERATION_REMOVE;
        member->operation = (uint32_t)operation;
        member->time = time;
        member->offset = offset;
        return added - before;
    }
    int64_t row = new_set_entry_row(fold);
    fold->members[row] = (tm_member){(uint32_t)owner, (uint32_t)operation, value.lo, value.hi, time, offset};
    index_row(&fold->member_index, hash, row);
    return added;
}

/* Add a change of a level to the level cells. `day` is the event's day cell; NULL if the day overflowed. */
static void update_level_cells(
    const tm_fold *fold, const planned_event *event, const tm_cell *day, int64_t value) {
    tm_cell change = {.account = event->account, .key = cell_key(event->metric, PERIOD)};
    add_change_to_cell(&change, value, event->time, 0, fold_event_order(fold));
    add_to_level_cell(fold, &change, false);
    if (!day) {
        flag_level_overflow(fold, event->account, event->metric);
    } else if (adds_to_level_cell(day)) {
        change.key = day->key;
        add_to_level_cell(fold, &change, false);
    }
}

static inline void update_cells(const fold_pass *p, int64_t i, const planned_event *event) {
    const tm_fold *fold = p->fold;
    tm_cell *cell = &fold->cells[event->period_row];
    /* An event has no day cell if its day has too many combinations. */
    tm_cell *day = event->day_row >= 0 ? &fold->cells[event->day_row] : NULL;
    tm_cell *month = event->month_row >= 0 ? &fold->cells[event->month_row] : NULL;
    int64_t offset = p->base_offset + i;
    if (event->time < fold->counters->earliest) fold->counters->earliest = event->time;
    if (event->aggregation == AGGREGATION_COUNT) {
        count_event_in_cell(cell, event->time, offset, p->order);
        if (day) count_event_in_cell(day, event->time, offset, p->order);
        if (month) count_event_in_cell(month, event->time, offset, p->order);
    } else if (event->aggregation == AGGREGATION_COUNT_UNIQUE) {
        tm_key value = unique_value(p->data, p->columns, i, p->schemas->uids[event->metric]);
        int64_t operation = event_operation(p->data, p->columns, i);
        cell->lo += (uint64_t)apply_set_operation(
            fold, event->period_row, value, event->time, offset, operation, p->order);
        cell->count++;
        if (month) {
            month->lo += (uint64_t)apply_set_operation(
                fold, event->month_row, value, event->time, offset, operation, p->order);
            month->count++;
        }
    } else if (is_time_weighted(event->aggregation)) {
        int64_t value = event_value(p->data, p->columns, i);
        add_change_to_cell(cell, value, event->time, offset, p->order);
        if (day) add_change_to_cell(day, value, event->time, offset, p->order);
        if (month) add_change_to_cell(month, value, event->time, offset, p->order);
        if (has_level_cells(fold, &p->schemas->metrics[event->metric]))
            update_level_cells(fold, event, day, value);
        fold->counters->changes_from = min_i64(fold->counters->changes_from, event->time);
        fold->counters->changes++;
        return; /* the leader checks time-weighted thresholds: see reached_totals.c */
    } else {
        int64_t value = event_value(p->data, p->columns, i);
        add_value_to_cell(cell, value, event->time, offset, p->order);
        if (day) add_value_to_cell(day, value, event->time, offset, p->order);
        if (month) add_value_to_cell(month, value, event->time, offset, p->order);
    }
    const tm_metric *metric = &p->schemas->metrics[event->metric];
    int64_t count = metric->thresholds;
    if ((count | metric->role) == 0) return;
    /* An event of the alerts metric with a value other than 0 records withheld overage, not an alert. */
    if (metric->role == ROLE_ALERTS && event_value(p->data, p->columns, i) == 0)
        record_feature_alert(
            fold, cell, p->data, p->columns, i, (crossing){.offset = offset, .append_ns = p->append_ns});
    if (metric->role == ROLE_ALERTS || count == 0) return;
    bool is_own = month && metric->months == MONTHS_BILLED;
    if (is_own) cell = month;
    wide aggregate = total_from_stats(event->aggregation, cell_stats(cell));
    if (is_below_thresholds(fold, cell, count, aggregate)) return;
    crossing found = {is_own ? event->month : event->period, offset, p->append_ns};
    check_thresholds(fold, cell, &p->schemas->thresholds[event->metric * THRESHOLD_POSITIONS_MAX], count,
        aggregate, found);
}

static int64_t fold_payload(const fold_pass *p, int64_t first) {
    planned_event block[BLOCK];
    int64_t n = p->columns->events;
    for (; first < n; first += BLOCK) {
        int64_t count = min_i64(BLOCK, n - first);
        plan_block(p, first, count, block);
        for (int64_t j = 0; j < count; j++) {
            planned_event *event = &block[j];
            if (event->metric < 0) continue;
            if (has_month_cell(event) && !fetch_month_cell(p, event)) return first + j;
            if (!are_guessed_rows_right(p->fold, event)) {
                if (!fetch_cells(p, first + j, event))
                    return first + j - (HAS_DEFECT(DEFECT_FOLD_AGAIN) && j > 0);
            } else if (event->aggregation == AGGREGATION_COUNT_UNIQUE &&
                       is_index_full(&p->fold->member_index)) {
                return first + j;
            }
            if (is_time_weighted(event->aggregation) && is_index_full(&p->fold->cell_index))
                return first + j; /* the event may create level cells */
            update_cells(p, first + j, event);
        }
    }
    return n;
}

int64_t tm_fold_events(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, int64_t first,
    int64_t base_offset, int64_t append_ns, const int64_t *slots, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings, tm_memo *memo,
    int64_t memo_length) {
    fold_pass p = {data, columns, verdicts, slots, schemas, dimensions, fold, billings, memo, memo_length - 1,
        base_offset, append_ns, fold_event_order(fold)};
    return fold_payload(&p, first);
}

/* ---------------------------------------------------------------- runs of small records */

int64_t tm_locate_run_columns(
    const uint8_t *data, int64_t size, const tm_batch *batches, int64_t count, tm_columns *columns) {
    for (int64_t b = 0; b < count; b++) {
        int64_t status =
            tm_locate_columns(data, size, batches[b].payload, batches[b].payload_bytes, &columns[b]);
        if (status != OK) return status;
    }
    return OK;
}

int64_t tm_chunks_of_run(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, tm_chunk *chunks) {
    int64_t found = 0;
    for (int64_t b = 0; b < count; b++) {
        const tm_batch *batch = &batches[b];
        bool has_verdicts = batch->verdicts_end > batch->verdicts;
        const uint8_t *entry = data + columns[b].chunk_table;
        int64_t first = 0;
        for (int64_t c = 0; c < columns[b].chunks; c++, entry += CHUNK_ENTRY_BYTES) {
            int64_t events = get_u32(entry + 28);
            if (events < 1 || first + events > columns[b].events) return -1;
            if (!has_verdicts || data[batch->verdicts + first] != REPEAT)
                chunks[found++] = (tm_chunk){get_u64(entry), get_u64(entry + 8), get_u64(entry + 24),
                    (uint64_t)(batch->base_offset + first), batch->base_offset, batch->append_ns};
            first += events;
        }
    }
    return found;
}

void tm_fold_run(const uint8_t *data, const tm_batch *batches, int64_t count, const tm_columns *columns,
    int64_t *position, const int64_t *slots, bool has_dimensions, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings, tm_memo *memo,
    int64_t memo_length) {
    for (; position[0] < count; position[0]++, position[1] = 0) {
        const tm_batch *batch = &batches[position[0]];
        if (has_dimensions && position[1] == 0) /* the memo is valid for one payload's property sets */
            memset(memo, 0xFF, (size_t)memo_length * sizeof *memo);
        const uint8_t *verdicts = batch->verdicts_end > batch->verdicts ? data + batch->verdicts : NULL;
        position[1] = tm_fold_events(data, &columns[position[0]], verdicts, position[1], batch->base_offset,
            batch->append_ns, slots + batch->slots, schemas, dimensions, fold, billings, memo, memo_length);
        if (position[1] < columns[position[0]].events) return;
    }
}

/* ---------------------------------------------------------------- checks and reindexing */

bool tm_has_unknown_metric(
    const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts, const int64_t *slots) {
    for (int64_t i = 0; i < columns->events; i++)
        if ((!verdicts || verdicts[i] == ACCEPTED) && slots[event_metric_index(data, columns, i)] < 0)
            return true;
    return false;
}

int64_t tm_reindex_cells(const tm_fold *fold, int64_t row) {
    int64_t count = fold->counters->cells;
    for (; row < count && !is_index_full(&fold->cell_index); row++) {
        if (row + REINDEX_AHEAD < count) {
            const tm_cell *ahead = &fold->cells[row + REINDEX_AHEAD];
            prefetch_entry(
                &fold->cell_index, cell_hash(ahead->account, ahead->start, ahead->key, fold->seed));
        }
        const tm_cell *cell = &fold->cells[row];
        if (cell->key == FREE_CELL) continue;
        index_row(&fold->cell_index, cell_hash(cell->account, cell->start, cell->key, fold->seed), row);
        if (cell->start == LEVEL_START) raise_levels_until(fold, cell);
        if (cell->combination == PERIOD || cell->combination == NO_COMBINATION || !(cell->aux & CELL_HEAD))
            continue;
        /* The head of a chain with combinations has a second index entry. */
        int64_t key = cell_key(cell->metric, HEAD_KEY);
        index_row(&fold->cell_index, cell_hash(cell->account, cell->start, key, fold->seed), row);
    }
    return row;
}

int64_t tm_reindex_set_entries(const tm_fold *fold, int64_t row) {
    for (; row < fold->counters->members && !is_index_full(&fold->member_index); row++) {
        const tm_member *member = &fold->members[row];
        if (is_free_set_entry(member)) continue;
        index_row(
            &fold->member_index, set_entry_hash(member->owner, member->lo, member->hi, fold->seed), row);
    }
    return row;
}

static bool has_valid_thresholds(const tm_fold *fold, const tm_cell *cell) {
    if (cell->thresholds > THRESHOLD_POSITIONS_MAX || (cell->thresholds > 0 && cell->threshold_row == 0))
        return false;
    return (int64_t)cell->threshold_row - 1 + cell->thresholds <= fold->counters->rows;
}

/* Whether a day's chain has exactly the length that its head states, and contains only cells of that day. */
static bool is_valid_chain(const tm_fold *fold, const tm_cell *head) {
    int64_t left = head->aux & CELL_LENGTH;
    const tm_cell *cell = head;
    for (int64_t row; --left > 0; cell = &fold->cells[row]) {
        row = next_cell_in_day(cell);
        if (row < 0 || row >= fold->counters->cells) return false;
        const tm_cell *next = &fold->cells[row];
        bool is_of_day =
            next->metric == head->metric && next->start == head->start && next->account == head->account;
        if (!is_of_day || next->combination == PERIOD || (next->aux & CELL_HEAD)) return false;
    }
    return left == 0 && next_cell_in_day(cell) < 0;
}

int64_t tm_check_references(const tm_fold *fold, int64_t metrics, int64_t combinations) {
    int64_t cells = fold->counters->cells, members = fold->counters->members, entries = 0;
    int64_t chained = 0; /* total length of all chains so far; no cell is in two chains */
    for (int64_t row = 0; row < cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->key == FREE_CELL) continue;
        if (cell->metric >= metrics) return -1;
        entries++;
        if (cell->combination == PERIOD) {
            if (!has_valid_thresholds(fold, cell)) return -1;
            continue;
        }
        if (cell->combination >= combinations) return -1;
        if (cell->aux & CELL_HEAD) {
            chained += cell->aux & CELL_LENGTH;
            if (chained > cells || !is_valid_chain(fold, cell)) return -1;
            entries += cell->combination != NO_COMBINATION; /* the head's second index entry */
        } else if (cell->combination == NO_COMBINATION && cell->next != 0) {
            return -1; /* without dimensions, a cell is read without its head being validated */
        }
    }
    for (int64_t row = 0; row < members; row++) {
        if (row + REINDEX_AHEAD < members && fold->members[row + REINDEX_AHEAD].owner < cells)
            TM_PREFETCH(&fold->cells[fold->members[row + REINDEX_AHEAD].owner].key);
        const tm_member *member = &fold->members[row];
        if (is_free_set_entry(member)) continue;
        if (member->owner >= cells || fold->cells[member->owner].key == FREE_CELL) return -1;
    }
    return entries;
}

void tm_day_or_period_bounds(
    const tm_schemas *schemas, int64_t metric, int64_t time, bool is_day, int64_t *bounds) {
    tm_interval found =
        is_day ? metric_day_at(schemas, metric, time) : metric_period_at(schemas, metric, time);
    bounds[0] = found.start;
    bounds[1] = found.end;
}
