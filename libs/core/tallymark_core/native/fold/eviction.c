/* Spills cell groups from memory, in two steps: it copies the cold groups, and later evicts those that
 * haven't changed since.
 *
 * In between, a thread writes the copies to a file (cell_files.c) while the fold continues. The entries of
 * one set are scattered among those of all sets, so one pass counts each set's entries, and another copies
 * them for all sets of a batch at once. A set that changes in the meantime stays in memory. */
#include "common/defects.h"
#include "fold/cell_groups.h"
#include "metrics/calendar.h"

/* Whether a cell group is cold enough to be spilled. `ends` is the end of its period or day, and `touched`
 * the offset of its last change. */
static bool is_group_cold(const tm_cutoff *cutoff, bool is_set, int64_t ends, int64_t touched) {
    bool is_over = ends <= cutoff->log_time;
    if (is_set) /* a set doesn't record its last change, so an open period's set may be in use */
        return is_over ? cutoff->over > 0 : cutoff->open == INT64_MAX;
    return touched < (is_over ? cutoff->over : cutoff->open);
}

/* Whether a cell group is old enough to be spilled, however recently it changed. */
static bool is_group_old(const tm_cutoff *cutoff, const tm_cell *cell, int64_t ends) {
    if (cell->combination != PERIOD) return max_i64(cell->start, 0) < cutoff->days_before;
    return is_own_month(cell->start) ? (cell->start & INT64_MAX) < cutoff->own_months_before
                                     : ends <= cutoff->periods_until;
}

static tm_interval cell_time_range(const tm_schemas *schemas, const tm_cell *cell) {
    if (cell->combination == PERIOD && is_own_month(cell->start)) { /* an upper bound of the end suffices */
        int64_t start = cell->start & INT64_MAX;
        return (tm_interval){start, min_i64(start, TIME_END - MONTH_NS_MAX) + MONTH_NS_MAX};
    }
    if (cell->combination == PERIOD) return metric_period_at(schemas, cell->metric, cell->start);
    return metric_day_at(schemas, cell->metric, cell->start);
}

void tm_read_cell_end_times(const tm_fold *fold, const tm_schemas *schemas, const int64_t *rows,
    int64_t count, int64_t *ends, int64_t *touched) {
    for (int64_t i = 0; i < count; i++) {
        const tm_cell *cell = &fold->cells[rows[i]];
        ends[i] = -1;
        if (cell->key == FREE_CELL || cell->start == LEVEL_START) continue;
        if (schemas->metrics[cell->metric].aggregation == AGGREGATION_COUNT_UNIQUE) continue;
        ends[i] = cell_time_range(schemas, cell).end;
        touched[i] = cell->last_offset;
    }
}

/* ---------------------------------------------------------------- copying */

/* The size that a cell group would have in a file. `length` is 0 if the row isn't the first cell of a group,
 * or if the group can't be spilled. */
typedef struct {
    int64_t length; /* in records */
    int64_t entries;
    int64_t touched;
    int64_t threshold_records;
} group_size;

static group_size measure_group(const tm_fold *fold, const tm_cell *cell, int64_t row, bool is_set,
    const int32_t *set_sizes, int64_t size_count) {
    group_size group = {.touched = cell->last_offset};
    if (cell->combination == PERIOD) {
        group.threshold_records = (cell->thresholds + THRESHOLDS_PER_RECORD - 1) / THRESHOLDS_PER_RECORD;
        if (is_set && row >= size_count) return group; /* the set was created after the counting pass */
        if (is_set) group.entries = set_sizes[row];
        group.length =
            1 + group.threshold_records + (group.entries + MEMBERS_PER_RECORD - 1) / MEMBERS_PER_RECORD;
    } else if (cell->aux & CELL_HEAD) {
        group.length = cell->aux & CELL_LENGTH;
        group.touched = 0;
        for (int64_t r = row; r >= 0; r = next_cell_in_day(&fold->cells[r]))
            group.touched = max_i64(group.touched, fold->cells[r].last_offset);
    }
    return group;
}

static tm_cell empty_record_for_group(const tm_cell *cell, uint32_t combination) {
    return (tm_cell){
        .account = cell->account, .start = cell->start, .key = cell_key(cell->metric, combination)};
}

/* Copy a period's cell and thresholds to records, and add empty records for the entries of its set. Return
 * the next free record. */
static tm_cell *copy_period_group(
    const tm_fold *fold, const tm_cell *cell, const group_size *group, tm_cell *records) {
    tm_cell *past = records + group->length;
    *records = *cell;
    records++->links = cell->links & 0xFFFFFFFF;
    for (int64_t part = 0; part < group->threshold_records; part++) {
        tm_cell *record = records++;
        *record = empty_record_for_group(cell, THRESHOLDS_RECORD);
        record->links = part;
        tm_total *totals = record_content(record);
        for (int64_t q = 0; q < THRESHOLDS_PER_RECORD; q++) {
            int64_t t = part * THRESHOLDS_PER_RECORD + q;
            if (t < cell->thresholds) totals[q] = fold->rows[(int64_t)cell->threshold_row - 1 + t];
        }
    }
    while (records < past) *records++ = empty_record_for_group(cell, MEMBERS_RECORD);
    return past;
}

static tm_cell *copy_day_group(const tm_fold *fold, const tm_cell *head, tm_cell *records) {
    *records = *head;
    records++->next = 0;
    for (int64_t row = next_cell_in_day(head); row >= 0; row = next_cell_in_day(&fold->cells[row])) {
        *records = fold->cells[row];
        records++->links = 0;
    }
    return records;
}

int64_t tm_collect_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t first, int64_t end,
    const tm_cutoff *cutoff, tm_cell *records, int64_t record_capacity, tm_cell_group *groups,
    int64_t group_capacity, int64_t group_records_max, const int32_t *set_sizes, int64_t size_count,
    int64_t *set_groups, int64_t *counts) {
    for (int64_t row = first; row < end; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->key == FREE_CELL || cell->start == LEVEL_START) continue;
        bool is_set = schemas->metrics[cell->metric].aggregation == AGGREGATION_COUNT_UNIQUE;
        group_size group = measure_group(fold, cell, row, is_set, set_sizes, size_count);
        if (group.length == 0 || group.length > group_records_max) continue;
        int64_t ends = cell_time_range(schemas, cell).end;
        if (!is_group_cold(cutoff, is_set, ends, group.touched) && !is_group_old(cutoff, cell, ends))
            continue;
        /* A group that was created below the retention floor stays: lookups in files would ignore it. */
        if (is_dropped_by_retention(fold, cell_group_name(cell))) continue;
        if (counts[0] + group.length > record_capacity || counts[1] == group_capacity) return row;
        bool is_period = cell->combination == PERIOD;
        groups[counts[1]++] = (tm_cell_group){
            .name = {(int64_t)cell->metric << 1 | is_period, cell->account, cell->start},
            .first = counts[0],
            .length = group.length,
            .entries = group.entries,
            .members = counts[0] + 1 + group.threshold_records,
        };
        if (is_set) set_groups[row] = counts[1];
        tm_cell *to = records + counts[0];
        counts[0] = (is_period ? copy_period_group(fold, cell, &group, to) : copy_day_group(fold, cell, to)) -
                    records;
    }
    return end;
}

void tm_count_set_entries(
    const tm_fold *fold, int64_t first, int64_t end, int32_t *sizes, int64_t size_count) {
    for (int64_t row = first; row < end; row++) {
        const tm_member *member = &fold->members[row];
        if (!is_free_set_entry(member) && member->owner < size_count) sizes[member->owner]++;
    }
}

void tm_copy_set_entries(const tm_fold *fold, int64_t first, int64_t end, const int64_t *set_groups,
    int64_t set_count, tm_cell_group *groups, tm_cell *records, int64_t *entry_rows) {
    for (int64_t row = first; row < end; row++) {
        const tm_member *member = &fold->members[row];
        if (is_free_set_entry(member) || member->owner >= set_count || set_groups[member->owner] == 0)
            continue;
        tm_cell_group *group = &groups[set_groups[member->owner] - 1];
        int64_t found = group->found++;
        if (found >= group->entries) continue; /* the set has grown, so it won't be evicted */
        int64_t at = group->members + found / MEMBERS_PER_RECORD, q = found % MEMBERS_PER_RECORD;
        tm_stored_member *stored = record_content(&records[at]);
        stored[q] = (tm_stored_member){member->lo, member->hi, member->time, member->offset};
        records[at].links |= (int64_t)(member->operation + 1) << (8 * q);
        entry_rows[at * MEMBERS_PER_RECORD + q] = row;
    }
}

/* ---------------------------------------------------------------- evicting */

static void evict_set_entries(
    const tm_fold *fold, int64_t owner, const tm_cell_group *group, const int64_t *entry_rows) {
    for (int64_t k = 0; k < group->entries; k++) {
        int64_t row = entry_rows[group->members * MEMBERS_PER_RECORD + k];
        const tm_member *member = &fold->members[row];
        if (!unindex_row(&fold->member_index, set_entry_hash(owner, member->lo, member->hi, fold->seed), row))
            return;
        free_set_entry_row(fold, row);
        fold->counters->spilled_members++;
    }
}

static void evict_cell(const tm_fold *fold, int64_t row) {
    const tm_cell *cell = &fold->cells[row];
    if (!unindex_row(&fold->cell_index, cell_hash(cell->account, cell->start, cell->key, fold->seed), row))
        return;
    free_cell_row(fold, row);
    fold->counters->spilled++;
}

/* Compare all statistics: equal counts may mean that a correction removed as many events as were added. */
static bool has_same_statistics(const tm_cell *cell, const tm_cell *record) {
    return memcmp(record_content(cell), record_content(record), STATISTICS_BYTES) == 0;
}

/* Evict a period's cell group if it hasn't changed since it was copied. Return whether it was evicted. */
static bool evict_period_group(const tm_fold *fold, const tm_schemas *schemas, int64_t row,
    const tm_cell_group *group, const tm_cell *record, const int64_t *entry_rows) {
    const tm_cell *cell = &fold->cells[row];
    bool is_unchanged = has_same_statistics(cell, record) && (cell->links & 0xFFFFFFFF) == record->links;
    if (!is_unchanged && !HAS_DEFECT(DEFECT_EVICT_CHANGED)) return false;
    if (schemas->metrics[cell->metric].aggregation == AGGREGATION_COUNT_UNIQUE) {
        if (group->found != group->entries) return false;
        /* The set is unchanged since its cell was copied, so its entries are still at the same rows. */
        evict_set_entries(fold, row, group, entry_rows);
    }
    if (cell->thresholds > 0) free_threshold_rows(fold, (int64_t)cell->threshold_row - 1, cell->thresholds);
    evict_cell(fold, row);
    return true;
}

/* Evict a day's cell group if it hasn't changed since it was copied. Return whether it was evicted. */
static bool evict_day_group(const tm_fold *fold, int64_t row, const tm_cell *record) {
    const tm_cell *head = &fold->cells[row];
    if (head->aux != record->aux) return false;
    /* `aux` includes the chain's length, so the chain and its copy have the same cells in the same order. */
    for (int64_t r = row; r >= 0; r = next_cell_in_day(&fold->cells[r]), record++)
        if (!has_same_statistics(&fold->cells[r], record) || fold->cells[r].key != record->key) return false;
    if (head->combination != NO_COMBINATION) {
        int64_t key = cell_key(head->metric, HEAD_KEY);
        unindex_row(&fold->cell_index, cell_hash(head->account, head->start, key, fold->seed), row);
    }
    while (row >= 0) {
        int64_t following = next_cell_in_day(&fold->cells[row]);
        evict_cell(fold, row);
        row = following;
    }
    return true;
}

int64_t tm_evict_groups(const tm_fold *fold, const tm_schemas *schemas, const tm_cell_group *groups,
    int64_t first, int64_t end, const tm_cell *records, const int64_t *entry_rows) {
    int64_t evicted = 0;
    for (int64_t i = first; i < end; i++) {
        int64_t row = find_group_in_memory(fold, schemas, groups[i].name);
        if (row < 0 || is_dropped_by_retention(fold, groups[i].name)) continue;
        const tm_cell *record = &records[groups[i].first];
        evicted += groups[i].name.kind & 1
                       ? evict_period_group(fold, schemas, row, &groups[i], record, entry_rows)
                       : evict_day_group(fold, row, record);
    }
    return evicted;
}

/* ---------------------------------------------------------------- retention and erasures */

static void drop_set_entry(const tm_fold *fold, int64_t row) {
    const tm_member *member = &fold->members[row];
    unindex_row(&fold->member_index, set_entry_hash(member->owner, member->lo, member->hi, fold->seed), row);
    free_set_entry_row(fold, row);
}

void tm_drop_set_entries_of(
    const tm_fold *fold, int64_t first, int64_t end, const uint64_t *accounts, int64_t count) {
    for (int64_t row = first; row < min_i64(end, fold->counters->members); row++)
        if (is_set_entry_of(fold, row, accounts, count)) drop_set_entry(fold, row);
}

static bool is_cell_below_floors(const tm_fold *fold, int64_t row, const tm_floors *floors, int64_t count) {
    return fold->cells[row].key != FREE_CELL &&
           is_below_floors(floors, count, cell_group_name(&fold->cells[row]));
}

static void drop_cell(const tm_fold *fold, int64_t row) {
    const tm_cell *cell = &fold->cells[row];
    if (cell->combination == PERIOD) {
        if (cell->thresholds > 0)
            free_threshold_rows(fold, (int64_t)cell->threshold_row - 1, cell->thresholds);
    } else if ((cell->aux & CELL_HEAD) && cell->combination != NO_COMBINATION) {
        int64_t key = cell_key(cell->metric, HEAD_KEY);
        unindex_row(&fold->cell_index, cell_hash(cell->account, cell->start, key, fold->seed), row);
    }
    unindex_row(&fold->cell_index, cell_hash(cell->account, cell->start, cell->key, fold->seed), row);
    free_cell_row(fold, row);
}

void tm_drop_groups(const tm_fold *fold, const tm_floors *floors, int64_t floor_count) {
    tm_counters *counters = fold->counters;
    int64_t shadowed[2] = {0, 0};
    for (int64_t row = 0; fold->file_count > 0 && row < counters->cells; row++)
        if (is_cell_below_floors(fold, row, floors, floor_count)) count_shadowed_group(fold, row, shadowed);
    counters->spilled += shadowed[0];
    counters->spilled_members += shadowed[1];
    for (int64_t row = 0; row < counters->members; row++) {
        const tm_member *member = &fold->members[row];
        if (!is_free_set_entry(member) && is_cell_below_floors(fold, member->owner, floors, floor_count))
            drop_set_entry(fold, row);
    }
    for (int64_t row = 0; row < counters->cells; row++)
        if (is_cell_below_floors(fold, row, floors, floor_count)) drop_cell(fold, row);
}

/* ---------------------------------------------------------------- snapshots */

int64_t tm_copy_used_rows(
    const tm_fold *fold, tm_cell *cells, tm_member *members, tm_total *rows, uint32_t *new_rows) {
    int64_t count = 0, row_count = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++) {
        new_rows[row] = (uint32_t)count;
        if (fold->cells[row].key != FREE_CELL) cells[count++] = fold->cells[row];
    }
    for (tm_cell *cell = cells; cell < cells + count; cell++) {
        if (cell->combination != PERIOD) {
            if (cell->next != 0) cell->next = new_rows[next_cell_in_day(cell)] + 1;
        } else if (cell->thresholds > 0) {
            memcpy(rows + row_count, &fold->rows[cell->threshold_row - 1], cell->thresholds * sizeof *rows);
            cell->threshold_row = (uint32_t)(row_count + 1);
            row_count += cell->thresholds;
        }
    }
    for (int64_t row = 0; row < fold->counters->members; row++) {
        if (is_free_set_entry(&fold->members[row])) continue;
        *members = fold->members[row];
        members++->owner = new_rows[fold->members[row].owner];
    }
    return row_count;
}
