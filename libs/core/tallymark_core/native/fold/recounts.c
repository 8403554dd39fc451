/* Replaces cells and set entries with the results of a leader's recount, which excludes corrected events.
 *
 * A recount contains only events that the fold has already seen. It therefore updates existing cells and
 * entries, and creates only level cells. A cell may end up with no events. */
#include "fold/cell_groups.h"
#include "fold/levels.h"

/* Return a cell in memory, or NULL if there is none, as for a combination that exceeded its day's limit. */
static tm_cell *cell_in_memory(const tm_fold *fold, uint64_t account, int64_t start, int64_t key) {
    int64_t row = find_cell(fold, cell_hash(account, start, key, fold->seed), account, start, key);
    return row < 0 ? NULL : &fold->cells[row];
}

int64_t tm_replace_cells(const tm_cell *cells, int64_t first, int64_t count, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold) {
    for (; first < count; first++) {
        const tm_cell *counted = &cells[first];
        if ((int64_t)counted->metric >= schemas->count) continue;
        if (is_index_full(&fold->cell_index) || is_index_full(&fold->member_index)) break;
        bool is_set = schemas->metrics[counted->metric].aggregation == AGGREGATION_COUNT_UNIQUE;
        bool may_be_spilled =
            fold->file_count > 0 && find_group_in_memory(fold, schemas, cell_group_name(counted)) < 0;
        if (may_be_spilled && !reload_group(fold, dimensions, cell_group_name(counted), is_set)) break;
        tm_cell *cell = cell_in_memory(fold, counted->account, counted->start, counted->key);
        fold->counters->changes += is_time_weighted(schemas->metrics[counted->metric].aggregation);
        if (!cell) continue;
        if (has_level_cells(fold, &schemas->metrics[cell->metric]) && adds_to_level_cell(cell)) {
            if (is_index_full(&fold->cell_index)) break;
            add_to_level_cell(fold, cell, true);
            add_to_level_cell(fold, counted, false);
        }
        memcpy(record_content(cell), record_content(counted), STATISTICS_BYTES);
    }
    return first;
}

void tm_replace_set_entries(const tm_counted_member *members, int64_t count, const tm_fold *fold) {
    for (const tm_counted_member *counted = members; counted < members + count; counted++) {
        const tm_cell *cell =
            cell_in_memory(fold, counted->account, counted->start, cell_key(counted->metric, PERIOD));
        if (!cell) continue;
        int64_t owner = cell - fold->cells;
        uint64_t hash = set_entry_hash(owner, counted->lo, counted->hi, fold->seed);
        tm_member *member = find_set_entry(fold, hash, owner, (tm_key){counted->lo, counted->hi});
        if (!member) continue;
        member->operation = counted->is_member ? OPERATION_NONE : OPERATION_REMOVE;
        member->time = counted->time;
        member->offset = counted->offset;
    }
}
