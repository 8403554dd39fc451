/* Making files of units: sorted records are packed into blocks, and files are merged.
 *
 * The blocks are followed by an index, the first unit of each block, and by a filter in which a unit sets six
 * bits of a line.
 */
#include "common/defects.h"
#include "fold/cell_groups.h"

int64_t tm_gather_units(const tm_unit *units, const int64_t *order, int64_t first, int64_t end,
    const tm_cell *records, tm_cell *out, int64_t room, int64_t *count) {
    *count = 0;
    for (int64_t i = first; i < end; i++) {
        const tm_unit *unit = &units[order[i]];
        if (*count + unit->length > room) return i;
        memcpy(out + *count, records + unit->first, (size_t)unit->length * sizeof *out);
        *count += unit->length;
    }
    return end;
}

static void seal_block(tm_unit_block *block, int64_t count, int64_t number) {
    block->count = count;
    block->checksum = block_checksum(block, number);
}

void tm_pack_units(const tm_cell *records, int64_t count, tm_unit_block *blocks, int64_t first_block,
    tm_unit_file_figures *figures, tm_unit_name *index, uint64_t *filter, int64_t filter_lines) {
    for (int64_t i = 0; i < count; i++) {
        tm_unit_name unit = name_of(&records[i]);
        int64_t number = figures->records / UNIT_BLOCK_RECORDS, place = figures->records % UNIT_BLOCK_RECORDS;
        tm_unit_block *block = &blocks[number - first_block];
        if (place == 0) {
            memset(block, 0, sizeof *block);
            index[number] = unit;
        }
        block->records[place] = records[i];
        if (!is_same_unit(unit, figures->last)) {
            int64_t kind = unit.kind & 1;
            figures->last = unit;
            figures->units++;
            figures->first_start[kind] = min_i64(figures->first_start[kind], unit.start);
            figures->last_start[kind] = max_i64(figures->last_start[kind], unit.start);
            add_to_unit_filter(filter, filter_lines, unit_hash(unit));
        }
        figures->records++;
        if (place == UNIT_BLOCK_RECORDS - 1) seal_block(block, UNIT_BLOCK_RECORDS, number);
    }
}

void tm_seal_last_block(tm_unit_block *blocks, int64_t first_block, const tm_unit_file_figures *figures) {
    int64_t number = figures->records / UNIT_BLOCK_RECORDS;
    seal_block(&blocks[number - first_block], figures->records % UNIT_BLOCK_RECORDS, number);
}

/* Return the length of the unit at a file's cursor, DAMAGED if a damaged block hides it. */
static int64_t length_at(const tm_unit_file *file, int64_t record, int64_t *checked) {
    int64_t block = record / UNIT_BLOCK_RECORDS;
    if (*checked != block && !is_sound(file, block)) return DAMAGED;
    *checked = block;
    return unit_length(file, record);
}

int64_t tm_merge_units(const tm_unit_file *files, int64_t file_count, int64_t *cursors, int64_t *lengths,
    int64_t *checked, tm_cell *out, int64_t room) {
    int64_t count = 0;
    for (;;) {
        int64_t best = -1;
        tm_unit_name first = {0, 0, 0};
        for (int64_t f = 0; f < file_count; f++) {
            if (cursors[f] >= files[f].records) continue;
            if (lengths[f] < 0) lengths[f] = length_at(&files[f], cursors[f], &checked[f]);
            if (lengths[f] < 0) return DAMAGED;
            tm_unit_name unit = name_of(record_of(&files[f], cursors[f]));
            bool is_same = HAS_DEFECT(DEFECT_MERGE_OLDER) && is_same_unit(unit, first);
            if (best >= 0 && !is_same && !is_unit_before(unit, first)) continue;
            best = f;
            first = unit;
        }
        if (best < 0 || count + lengths[best] > room) return count;
        for (int64_t j = 0; j < lengths[best]; j++)
            out[count++] = *record_of(&files[best], cursors[best] + j);
        for (int64_t f = 0; f < file_count; f++) {
            if (cursors[f] >= files[f].records) continue;
            if (!is_same_unit(name_of(record_of(&files[f], cursors[f])), first)) continue;
            cursors[f] += lengths[f];
            lengths[f] = -1;
        }
    }
}
