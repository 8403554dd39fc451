/* Predicts which blocks of cell files a fold or a query will read, so that a thread can load them in advance.
 * The leader uses the same predictions to find the events that need damaged blocks, before it logs them. */
#include "chunks/columns.h"
#include "fold/cell_groups.h"
#include "metrics/billings.h"
#include "metrics/calendar.h"

/* A list of cell groups to prefetch. `count` may exceed `capacity`, to report the size needed. */
typedef struct {
    const tm_fold *fold;
    const tm_schemas *schemas;
    tm_wanted_groups *entries;
    int64_t capacity;
    int64_t count;
    bool *is_damaged; /* by event; if not NULL, the groups are read and verified instead of listed */
} prefetch_list;

static void list_reads_in_files(prefetch_list *list, tm_interval files, tm_group_name group) {
    for (int64_t f = files.start; f < files.end; f++) {
        if (!may_have_group(&list->fold->files[f], group)) continue;
        if (find_group_in_memory(list->fold, list->schemas, group) >= 0) return;
        if (list->count < list->capacity)
            list->entries[list->count] = (tm_wanted_groups){f, group, group.start};
        list->count++;
    }
}

static bool is_group_readable(const prefetch_list *list, tm_group_name group) {
    if (find_group_in_memory(list->fold, list->schemas, group) >= 0) return true;
    int64_t record, file = find_group_in_files(list->fold, group, &record);
    return file == -1 || (file != DAMAGED && group_length(&list->fold->files[file], record) != DAMAGED);
}

static void list_group_reads(prefetch_list *list, int64_t event, tm_group_name group) {
    const tm_fold *fold = list->fold;
    if (is_dropped_by_retention(fold, group)) return;
    if (list->is_damaged) {
        if (is_group_readable(list, group)) return;
        list->is_damaged[event] = true;
        list->count++;
        return;
    }
    list_reads_in_files(list, month_files_of_group(fold->files, fold->file_count, group), group);
    list_reads_in_files(list, mixed_month_files(fold->files, fold->file_count), group);
}

int64_t tm_list_period_reads(const tm_fold *fold, const tm_schemas *schemas, int64_t metric, uint64_t account,
    int64_t time, tm_wanted_groups *wanted, int64_t capacity) {
    prefetch_list list = {fold, schemas, wanted, capacity, 0, NULL};
    list_group_reads(
        &list, 0, (tm_group_name){metric << 1 | 1, account, metric_period_at(schemas, metric, time).start});
    return list.count;
}

/* The latest start of a cell group in any file. Events with later starts, which are most, need no search. */
typedef struct {
    int64_t day;
    int64_t period;
    int64_t own_month; /* without the OWN_MONTH bit */
} latest_starts;

static latest_starts latest_starts_in_files(const tm_fold *fold) {
    latest_starts latest = {INT64_MIN, INT64_MIN, INT64_MIN};
    for (int64_t f = 0; f < fold->file_count; f++) {
        const tm_cell_file_view *file = &fold->files[f];
        latest.day = max_i64(latest.day, file->last_start[0]);
        latest.period = max_i64(latest.period, file->last_start[1]);
        if (!is_own_month(file->first_start[1])) continue;
        int64_t last = is_own_month(file->last_start[1]) ? file->last_start[1] & INT64_MAX : INT64_MAX;
        latest.own_month = max_i64(latest.own_month, last);
    }
    return latest;
}

static inline void list_groups_of_change(prefetch_list *list, latest_starts latest, int64_t event,
    tm_cell_change change, int64_t period_start, int64_t day_start, const tm_billings *billings) {
    const tm_metric *schema = &list->schemas->metrics[change.metric];
    int64_t days = change.metric << 1, periods = days | 1;
    if (period_start <= latest.period)
        list_group_reads(list, event, (tm_group_name){periods, change.account, period_start});
    if (day_start <= latest.day && schema->aggregation != AGGREGATION_COUNT_UNIQUE)
        list_group_reads(list, event, (tm_group_name){days, change.account, day_start});
    if (!billings || schema->months == MONTHS_IGNORED || change.time - MONTH_NS_MAX > latest.own_month)
        return;
    own_month own = account_month_at(billings, change.account, change.time);
    if (month_has_cell(own))
        list_group_reads(list, event, (tm_group_name){periods, change.account, own.month.start | OWN_MONTH});
}

static void list_groups_of_events(prefetch_list *list, latest_starts latest, const uint8_t *data,
    const tm_columns *columns, bool has_verdicts, const uint8_t *verdicts, int64_t append_ns,
    const int64_t *slots, const tm_billings *billings) {
    int64_t metric = -1;
    tm_interval period = {0, 0}, day = {0, 0};
    for (int64_t i = 0; i < columns->events; i++) {
        if (has_verdicts && verdicts[i] != ACCEPTED) continue;
        int64_t slot = slots[event_metric_index(data, columns, i)],
                time = event_time(data, columns, i, append_ns);
        if (slot < 0 || time < 0 || time > append_ns + TIME_FUTURE_NS_MAX) continue; /* not judged yet */
        if (slot != metric || time < max_i64(period.start, day.start) ||
            time >= min_i64(period.end, day.end)) {
            metric = slot;
            period = metric_period_at(list->schemas, metric, time);
            day = metric_day_at(list->schemas, metric, time);
        }
        tm_cell_change change = {metric, event_account(data, columns, i), time};
        list_groups_of_change(list, latest, i, change, period.start, day.start, billings);
    }
}

int64_t tm_list_event_reads(const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    int64_t append_ns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t capacity) {
    prefetch_list list = {fold, schemas, wanted, capacity, 0, NULL};
    list_groups_of_events(&list, latest_starts_in_files(fold), data, columns, verdicts != NULL, verdicts,
        append_ns, slots, billings);
    return list.count;
}

int64_t tm_list_run_reads(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold,
    const tm_billings *billings, tm_wanted_groups *wanted, int64_t capacity) {
    prefetch_list list = {fold, schemas, wanted, capacity, 0, NULL};
    latest_starts latest = latest_starts_in_files(fold);
    for (int64_t b = 0; b < count; b++) {
        const tm_batch *batch = &batches[b];
        list_groups_of_events(&list, latest, data, &columns[b], batch->verdicts_end > batch->verdicts,
            data + batch->verdicts, batch->append_ns, slots + batch->slots, billings);
    }
    return list.count;
}

bool tm_find_unreadable_events(const uint8_t *data, const tm_columns *columns, int64_t append_ns,
    const int64_t *slots, const tm_schemas *schemas, const tm_fold *fold, const tm_billings *billings,
    bool *is_damaged) {
    prefetch_list list = {fold, schemas, NULL, 0, 0, NULL};
    list.is_damaged = is_damaged;
    list_groups_of_events(
        &list, latest_starts_in_files(fold), data, columns, false, NULL, append_ns, slots, billings);
    return list.count > 0;
}

bool tm_are_changes_readable(const tm_cell_change *changes, int64_t count, const tm_schemas *schemas,
    const tm_fold *fold, const tm_billings *billings) {
    bool is_damaged = false;
    prefetch_list list = {fold, schemas, NULL, 0, 0, &is_damaged};
    latest_starts latest = latest_starts_in_files(fold);
    for (const tm_cell_change *change = changes; change < changes + count && !is_damaged; change++)
        list_groups_of_change(&list, latest, 0, *change,
            metric_period_at(schemas, change->metric, change->time).start,
            metric_day_at(schemas, change->metric, change->time).start, billings);
    return !is_damaged;
}

void tm_blocks_of_groups(
    const tm_cell_file_view *files, const tm_wanted_groups *wanted, int64_t count, tm_interval *blocks) {
    for (int64_t i = 0; i < count; i++) {
        const tm_cell_file_view *file = &files[wanted[i].file];
        tm_group_name last = {wanted[i].first.kind, wanted[i].first.account, wanted[i].last_start};
        int64_t first = first_block_from(file, wanted[i].first),
                end = max_i64(first_block_from(file, last), first);
        while (end < file->block_count && is_same_group(file->index[end], last)) end++;
        /* A cell group may start in the previous block, and finding its end may read the next block. */
        blocks[i] = (tm_interval){max_i64(first - 1, 0), min_i64(end + 1, file->block_count)};
    }
}

int64_t tm_list_run_property_sets(const uint8_t *data, const tm_batch *batches, int64_t count,
    const tm_columns *columns, const int64_t *slots, const tm_schemas *schemas, tm_wanted_set *sets) {
    int64_t listed = 0;
    for (int64_t b = 0; b < count; b++) {
        const tm_batch *batch = &batches[b];
        const uint8_t *verdicts = batch->verdicts_end > batch->verdicts ? data + batch->verdicts : NULL;
        listed += tm_list_property_sets(
            data, &columns[b], verdicts, slots + batch->slots, schemas, true, sets + listed);
    }
    return listed;
}
