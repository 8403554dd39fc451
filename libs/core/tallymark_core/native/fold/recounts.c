/* Replaces cells and set entries with the results of a leader's recount, which excludes corrected events.
 *
 * A recount contains only events that the fold has already seen. It therefore updates existing cells and
 * entries, and creates only level cells. A cell may end up with no events. */
#include "fold/cell_groups.h"
#include "fold/levels.h"

/* Return a cell in memory, or NULL if there is none, as for a combination that exceeded its day's limit. */
static tm_cell *cell_named(const tm_fold *fold, uint64_t account, int64_t start, int64_t key) {
    int64_t row = find_cell(fold, cell_hash(account, start, key, fold->seed), account, start, key);
    return row < 0 ? NULL : &fold->cells[row];
}

int64_t tm_replace_cells(const tm_cell *cells, int64_t first, int64_t count, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold) {
    for (; first < count; first++) {
        const tm_cell *counted = &cells[first];
        if ((int64_t)counted->metric >= schemas->count) continue;
        if (is_full(&fold->cell_index) || is_full(&fold->member_index)) break;
        bool is_set = schemas->metrics[counted->metric].aggregation == AGGREGATION_COUNT_UNIQUE;
        bool may_be_spilled =
            fold->file_count > 0 && find_group_in_memory(fold, schemas, name_of(counted)) < 0;
        if (may_be_spilled && !reload_group(fold, dimensions, name_of(counted), is_set)) break;
        tm_cell *cell = cell_named(fold, counted->account, counted->start, counted->key);
        fold->counters->changes += is_over_time(schemas->metrics[counted->metric].aggregation);
        if (!cell) continue;
        if (has_levels(fold, &schemas->metrics[cell->metric]) && counts_for_level(cell)) {
            if (is_full(&fold->cell_index)) break;
            add_to_level(fold, cell, true);
            add_to_level(fold, counted, false);
        }
        memcpy(content_of(cell), content_of(counted), STATISTICS_BYTES);
    }
    return first;
}

void tm_replace_members(const tm_counted_member *members, int64_t count, const tm_fold *fold) {
    for (const tm_counted_member *counted = members; counted < members + count; counted++) {
        const tm_cell *cell =
            cell_named(fold, counted->account, counted->start, cell_key(counted->metric, PERIOD));
        if (!cell) continue;
        int64_t owner = cell - fold->cells;
        uint64_t hash = member_hash(owner, counted->lo, counted->hi, fold->seed);
        tm_member *member = find_member(fold, hash, owner, (tm_key){counted->lo, counted->hi});
        if (!member) continue;
        member->operation = counted->is_member ? OPERATION_NONE : OPERATION_REMOVE;
        member->time = counted->time;
        member->offset = counted->offset;
    }
}
