/* Writes cell files: packs sorted records into blocks, and merges files.
 *
 * The blocks are followed by an index with the first cell group of each block, and by a blocked Bloom filter
 * in which each group sets six bits of one line. */
#include "common/defects.h"
#include "fold/cell_groups.h"

int64_t tm_gather_groups(const tm_cell_group *groups, const int64_t *order, int64_t first, int64_t end,
    const tm_cell *records, tm_cell *out, int64_t capacity, int64_t *count) {
    *count = 0;
    for (int64_t i = first; i < end; i++) {
        const tm_cell_group *group = &groups[order[i]];
        if (*count + group->length > capacity) return i;
        memcpy(out + *count, records + group->first, (size_t)group->length * sizeof *out);
        *count += group->length;
    }
    return end;
}

static void finish_block(tm_cell_block *block, int64_t count, int64_t number, int64_t salt) {
    block->count = count;
    block->checksum = block_checksum(block, number ^ salt);
}

void tm_pack_groups(const tm_cell *records, int64_t count, tm_cell_block *blocks, int64_t first_block,
    tm_cell_file_stats *stats, tm_group_name *index, uint64_t *filter, int64_t filter_lines) {
    for (int64_t i = 0; i < count; i++) {
        tm_group_name group = cell_group_name(&records[i]);
        int64_t number = stats->records / CELL_BLOCK_RECORDS, position = stats->records % CELL_BLOCK_RECORDS;
        tm_cell_block *block = &blocks[number - first_block];
        if (position == 0) {
            memset(block, 0, sizeof *block);
            index[number] = group;
        }
        block->records[position] = records[i];
        if (!is_same_group(group, stats->last)) {
            int64_t kind = group.kind & 1;
            stats->last = group;
            stats->groups++;
            stats->first_start[kind] = min_i64(stats->first_start[kind], group.start);
            stats->last_start[kind] = max_i64(stats->last_start[kind], group.start);
            add_to_group_filter(filter, filter_lines, group_hash(group));
        }
        stats->records++;
        if (position == CELL_BLOCK_RECORDS - 1) finish_block(block, CELL_BLOCK_RECORDS, number, stats->salt);
    }
}

void tm_finish_last_block(tm_cell_block *blocks, int64_t first_block, const tm_cell_file_stats *stats) {
    int64_t number = stats->records / CELL_BLOCK_RECORDS;
    finish_block(&blocks[number - first_block], stats->records % CELL_BLOCK_RECORDS, number, stats->salt);
}

/* Return the number of records of the cell group at `record`, or DAMAGED if one of its blocks is damaged. */
static int64_t verified_group_length(const tm_cell_file_view *file, int64_t record, int64_t *checked) {
    int64_t block = record / CELL_BLOCK_RECORDS;
    if (*checked != block && !is_block_intact(file, block)) return DAMAGED;
    *checked = block;
    return group_length(file, record);
}

int64_t tm_merge_groups(const tm_cell_file_view *files, int64_t file_count, int64_t *cursors,
    int64_t *lengths, int64_t *checked, tm_cell *out, int64_t capacity) {
    int64_t count = 0;
    for (;;) {
        int64_t best = -1;
        tm_group_name first = {0, 0, 0};
        for (int64_t f = 0; f < file_count; f++) {
            if (cursors[f] >= files[f].records) continue;
            if (lengths[f] < 0) lengths[f] = verified_group_length(&files[f], cursors[f], &checked[f]);
            if (lengths[f] < 0) return DAMAGED;
            tm_group_name group = cell_group_name(file_record(&files[f], cursors[f]));
            bool is_same = HAS_DEFECT(DEFECT_MERGE_OLDER) && is_same_group(group, first);
            if (best >= 0 && !is_same && !is_group_before(group, first)) continue;
            best = f;
            first = group;
        }
        if (best < 0 || count + lengths[best] > capacity) return count;
        for (int64_t j = 0; j < lengths[best]; j++)
            out[count++] = *file_record(&files[best], cursors[best] + j);
        for (int64_t f = 0; f < file_count; f++) {
            if (cursors[f] >= files[f].records) continue;
            if (!is_same_group(cell_group_name(file_record(&files[f], cursors[f])), first)) continue;
            cursors[f] += lengths[f];
            lengths[f] = -1;
        }
    }
}
