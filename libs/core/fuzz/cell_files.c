/* Fuzzes cell files, as the fold, scans and merges read them.
 *
 * The file's header, index and filter have passed their checksums. A block may be damaged, or have a valid
 * checksum over invalid records. */
#include "fold/cell_groups.h"

#include "totals.h"

enum { COMBINATIONS = 64 };

typedef struct {
    tm_cell_file_view file;
    totals state; /* empty, with capacity for the whole file */
} opened;

static const tm_cell_block *blocks_of(const uint8_t *data) {
    return (const void *)data;
}

static opened open_file(const uint8_t *data, int64_t count, int64_t records) {
    const tm_cell_block *blocks = blocks_of(data);
    tm_group_name *index = allocate(count, sizeof *index);
    for (int64_t block = 0; block < count; block++) index[block] = cell_group_name(&blocks[block].records[0]);
    uint64_t *filter = allocate(8, sizeof *filter); /* a Bloom filter that every group passes */
    memset(filter, 0xFF, 64);
    tm_cell_file_view file = {blocks, records, count, index, filter, 1, {INT64_MIN, INT64_MIN},
        {INT64_MAX, INT64_MAX}, 0, 0, 0, 0, NULL};
    totals_capacity capacities = {.cells = records,
        .members = MEMBERS_PER_RECORD * records,
        .rows = THRESHOLD_POSITIONS_MAX * records,
        .combinations = COMBINATIONS};
    return (opened){file, new_totals(capacities, 1)};
}

/* Merge the file with itself: each group must come out once. */
static uint64_t merge(const tm_cell_file_view *file) {
    tm_cell_file_view files[] = {*file, *file};
    int64_t cursors[] = {0, 0}, lengths[] = {-1, -1}, checked[] = {-1, -1}, merged = 0, count;
    tm_cell *out = allocate(file->records, sizeof *out);
    uint64_t digest = 0;
    while ((count = tm_merge_groups(files, 2, cursors, lengths, checked, out, file->records)) > 0) {
        merged += count;
        digest = join_bytes(digest, out, count * (int64_t)sizeof *out);
    }
    must(count == DAMAGED || merged == file->records);
    return join(digest, (uint64_t)count);
}

/* Copy all groups for a scan, and find each by its name. */
static uint64_t copy(const opened *from, const tm_fold *fold) {
    const totals *state = &from->state;
    tm_fold copied = *fold;
    copied.cells = allocate(from->file.records, sizeof *copied.cells);
    copied.members = allocate(MEMBERS_PER_RECORD * from->file.records, sizeof *copied.members);
    copied.rows = allocate(THRESHOLD_POSITIONS_MAX * from->file.records, sizeof *copied.rows);
    copied.counters = allocate(1, sizeof *copied.counters);
    int64_t end = tm_copy_groups(
        fold, &state->schemas, 0, 0, from->file.records, -1, INT64_MIN, INT64_MAX, COMBINATIONS, &copied);
    uint64_t digest = join((uint64_t)end, tm_digest_state(&copied, &state->dimensions, state->schemas.uids));
    for (int64_t record = 0; record < from->file.records; record++) {
        tm_group_name group = cell_group_name(file_record(&from->file, record));
        int64_t first;
        digest = join(digest, (uint64_t)(find_group_in_files(fold, group, &first) +
                                         tm_first_record_of_kind(&from->file, group.kind, group.account)));
    }
    return digest;
}

/* Reload all cell groups into memory, as the fold does when events need them. */
static uint64_t reload_all(opened *from) {
    totals *state = &from->state;
    const tm_fold *fold = &state->fold;
    uint64_t digest = 0;
    for (int64_t record = 0; record < from->file.records; record++) {
        tm_group_name group = cell_group_name(file_record(&from->file, record));
        int64_t first;
        if (group.kind >> 1 >= METRICS || find_group_in_memory(fold, &state->schemas, group) >= 0) continue;
        if (find_group_in_files(fold, group, &first) != 0) continue;
        int64_t length = group_length(&from->file, first);
        if (length < 0 || fold->counters->cells + length > from->file.records) continue;
        for (int64_t done = 0; done >= 0 && done < length; grow_indexes(state))
            done = tm_load_group(fold, 0, first, length, done, COMBINATIONS);
        digest = join(digest, (uint64_t)length);
    }
    return join(digest, tm_digest_state(fold, &state->dimensions, state->schemas.uids));
}

static uint64_t run(const uint8_t *data, int64_t size) {
    int64_t count = size / (int64_t)sizeof(tm_cell_block);
    if (count == 0) return 0;
    int64_t last = blocks_of(data)[count - 1].count;
    if (last < 1 || last > CELL_BLOCK_RECORDS) return 0;
    opened from = open_file(data, count, (count - 1) * CELL_BLOCK_RECORDS + last);
    from.state.fold.files = &from.file;
    from.state.fold.file_count = 1;
    uint64_t digest = join((uint64_t)tm_find_damaged_block(&from.file, 0, count), merge(&from.file));
    digest = join(digest, copy(&from, &from.state.fold));
    return join(digest, reload_all(&from));
}

/* Recompute the checksums of the blocks. */
static void repair(uint8_t *data, int64_t size) {
    int64_t count = size / (int64_t)sizeof(tm_cell_block);
    tm_cell_block block;
    for (int64_t number = 0; number < count; number++) {
        uint8_t *at = data + number * (int64_t)sizeof block;
        memcpy(&block, at, sizeof block);
        if (number < count - 1) block.count = CELL_BLOCK_RECORDS;
        block.checksum = block_checksum(&block, number);
        memcpy(at, &block, sizeof block);
    }
}

const fuzz_target CELL_FILES = {"cell_files", run, repair};
