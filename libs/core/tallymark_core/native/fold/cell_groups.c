/* Finds cell groups in files, and loads them into the fold or into a temporary copy. See cell_groups.h. */
#include "common/defects.h"
#include "fold/cell_groups.h"

enum { FILTER_PROBES = 6 };

int64_t block_checksum(const tm_cell_block *block, int64_t number) {
    const uint64_t lane = 0xD6E8FEB86659FD93u;
    const uint64_t *words = (const uint64_t *)block;
    uint64_t a = (uint64_t)number ^ TM_GOLDEN, b = (uint64_t)number ^ lane;
    uint64_t c = (uint64_t)number + TM_GOLDEN, d = (uint64_t)number + lane;
    /* Four independent lanes let the processor overlap the multiplications. */
    for (size_t word = 0; word < sizeof block->records / 8; word += 4) {
        a = multiply_and_xor(a ^ words[word], TM_GOLDEN) + lane;
        b = multiply_and_xor(b ^ words[word + 1], TM_GOLDEN) + lane;
        c = multiply_and_xor(c ^ words[word + 2], TM_GOLDEN) + lane;
        d = multiply_and_xor(d ^ words[word + 3], TM_GOLDEN) + lane;
    }
    return (int64_t)mix64(mix64(mix64(mix64((uint64_t)block->count ^ a) ^ b) ^ c) ^ d);
}

static int64_t note_damage(const tm_cell_file_view *file) {
    if (file->failures) *file->failures = 1;
    return DAMAGED;
}

bool is_block_intact(const tm_cell_file_view *file, int64_t block) {
    const tm_cell_block *found = &file->blocks[block];
    int64_t expected = min_i64(file->records - block * CELL_BLOCK_RECORDS, CELL_BLOCK_RECORDS);
    if (found->count == expected && found->checksum == block_checksum(found, block ^ file->salt)) return true;
    note_damage(file);
    return false;
}

static bool passes_bloom_filter(const tm_cell_file_view *file, uint64_t hash) {
    const uint64_t *line = group_filter_line(file->filter, file->filter_lines, hash);
    uint64_t bits = mix64(hash);
    for (int probe = 0; probe < FILTER_PROBES; probe++, bits >>= 9)
        if (((line[(bits & 0x1FF) >> 6] >> (bits & 63)) & 1) == 0) return false;
    return true;
}

void add_to_group_filter(uint64_t *filter, int64_t lines, uint64_t hash) {
    uint64_t *line = group_filter_line(filter, lines, hash);
    uint64_t bits = mix64(hash);
    for (int probe = 0; probe < FILTER_PROBES; probe++, bits >>= 9)
        line[(bits & 0x1FF) >> 6] |= 1ull << (bits & 63);
}

bool may_have_group(const tm_cell_file_view *file, tm_group_name group) {
    int64_t kind = group.kind & 1;
    if (group.start < file->first_start[kind] || group.start > file->last_start[kind]) return false;
    return !file->filter || passes_bloom_filter(file, group_hash(group));
}

int64_t first_block_from(const tm_cell_file_view *file, tm_group_name group) {
    int64_t low = 0, high = file->block_count;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        if (is_group_before(file->index[middle], group))
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Return a file's first record that doesn't sort before a cell group, or DAMAGED if the index or a block that
 * is read is damaged.
 *
 * The index of a cold file is never verified, so it is only a hint: the verified blocks on both sides of the
 * result confirm it. */
static int64_t first_record_from(const tm_cell_file_view *file, tm_group_name group) {
    int64_t block = first_block_from(file, group), low = 0;
    if (block > 0) { /* the cell group may start in the previous block */
        low = (block - 1) * CELL_BLOCK_RECORDS;
        if (!is_block_intact(file, block - 1) ||
            !is_group_before(cell_group_name(file_record(file, low)), group))
            return note_damage(file);
        int64_t end = min_i64(low + CELL_BLOCK_RECORDS, file->records), high = end;
        while (low < high) {
            int64_t middle = (low + high) >> 1;
            if (is_group_before(cell_group_name(file_record(file, middle)), group))
                low = middle + 1;
            else
                high = middle;
        }
        if (low < end || block == file->block_count) return low;
    }
    return is_block_intact(file, block) && !is_group_before(cell_group_name(file_record(file, low)), group)
               ? low
               : note_damage(file);
}

int64_t tm_first_record_of_kind(const tm_cell_file_view *file, int64_t kind, uint64_t account) {
    return first_record_from(file, (tm_group_name){kind, account, INT64_MIN});
}

/* Search a range of files for a cell group. The result is as for `find_group_in_files`. */
static int64_t search_files(
    const tm_cell_file_view *files, tm_interval range, tm_group_name group, int64_t *record) {
    for (int64_t number = range.start; number < range.end; number++) {
        int64_t f = HAS_DEFECT(DEFECT_OLDEST_UNIT) ? range.start + range.end - 1 - number : number;
        const tm_cell_file_view *file = &files[f];
        if (!may_have_group(file, group)) continue;
        *record = first_record_from(file, group);
        if (*record == DAMAGED) {
            *record = f;
            return DAMAGED;
        }
        if (*record < file->records && is_same_group(cell_group_name(file_record(file, *record)), group))
            return f;
    }
    *record = -1;
    return -1;
}

tm_interval month_files_of_group(const tm_cell_file_view *files, int64_t count, tm_group_name group) {
    int64_t kind = (group.kind & 1) + 1, low = 0, high = count;
    while (low < high) {
        int64_t middle = (low + high) >> 1;
        const tm_cell_file_view *file = &files[middle];
        if (file->month_kind == kind ? file->month_end <= group.start
                                     : file->month_kind != 0 && file->month_kind < kind)
            low = middle + 1;
        else
            high = middle;
    }
    while (high < count && files[high].month_kind == kind && files[high].month_start <= group.start) high++;
    return (tm_interval){low, high};
}

tm_interval mixed_month_files(const tm_cell_file_view *files, int64_t count) {
    int64_t first = count;
    while (first > 0 && files[first - 1].month_kind == 0) first--;
    return (tm_interval){first, count};
}

/* Search the first `count` files for a cell group. The result is as for `find_group_in_files`. */
static int64_t find_group(
    const tm_cell_file_view *files, int64_t count, tm_group_name group, int64_t *record) {
    int64_t found = search_files(files, month_files_of_group(files, count, group), group, record);
    if (found != -1) return found;
    return search_files(files, mixed_month_files(files, count), group, record);
}

int64_t find_group_in_files(const tm_fold *fold, tm_group_name group, int64_t *record) {
    return find_group(
        fold->files, is_dropped_by_retention(fold, group) ? 0 : fold->file_count, group, record);
}

int64_t group_length(const tm_cell_file_view *file, int64_t record) {
    tm_group_name group = cell_group_name(file_record(file, record));
    int64_t end = record + 1;
    for (; end < file->records; end++) {
        if (end % CELL_BLOCK_RECORDS == 0 && !is_block_intact(file, end / CELL_BLOCK_RECORDS)) return DAMAGED;
        if (!is_same_group(cell_group_name(file_record(file, end)), group)) break;
    }
    return end - record;
}

/* ---------------------------------------------------------------- reloading from files */

static void load_thresholds(const tm_fold *fold, const tm_cell *record) {
    const tm_cell *cell = &fold->cells[fold->counters->loaded];
    const tm_total *totals = record_content(record);
    for (int64_t q = 0; q < THRESHOLDS_PER_RECORD; q++) {
        int64_t t = record->links * THRESHOLDS_PER_RECORD + q;
        if (t >= 0 && t < cell->thresholds) fold->rows[(int64_t)cell->threshold_row - 1 + t] = totals[q];
    }
}

static void load_set_entries(const tm_fold *fold, const tm_cell *record, bool is_indexed) {
    const tm_stored_member *stored = record_content(record);
    int64_t owner = fold->counters->loaded;
    for (int q = 0; q < MEMBERS_PER_RECORD; q++) {
        int64_t operation = ((record->links >> (8 * q)) & 0xFF) - 1;
        if (operation < 0) continue;
        int64_t row = new_set_entry_row(fold);
        fold->members[row] = (tm_member){(uint32_t)owner, (uint32_t)operation, stored[q].lo, stored[q].hi,
            stored[q].time, stored[q].offset};
        if (!is_indexed) continue;
        fold->counters->spilled_members--;
        index_row(&fold->member_index, set_entry_hash(owner, stored[q].lo, stored[q].hi, fold->seed), row);
    }
}

/* Load the cell in the `j`-th record of a cell group. Return false if the record is invalid there. */
static bool load_cell(const tm_fold *fold, const tm_cell *record, int64_t j, bool is_indexed) {
    bool is_period = record->combination == PERIOD;
    if (is_period && (record->thresholds > THRESHOLD_POSITIONS_MAX || j > 0)) return false;
    int64_t row = new_cell_row(fold);
    tm_cell *cell = &fold->cells[row];
    *cell = *record;
    if (j == 0) fold->counters->loaded = row;
    if (is_period) {
        cell->links = record->links & 0xFFFFFFFF;
        if (cell->thresholds > 0)
            cell->threshold_row = (uint32_t)(new_threshold_rows(fold, cell->thresholds) + 1);
    } else if (j == 0) {
        cell->next = 0;
    } else {
        tm_cell *head = &fold->cells[fold->counters->loaded];
        cell->next = head->next;
        cell->aux = 0;
        head->next = (uint32_t)(row + 1);
    }
    if (!is_indexed) return true;
    fold->counters->spilled--;
    index_row(&fold->cell_index, cell_hash(cell->account, cell->start, cell->key, fold->seed), row);
    if (j == 0 && !is_period && cell->combination != NO_COMBINATION) {
        int64_t key = cell_key(cell->metric, HEAD_KEY);
        index_row(&fold->cell_index, cell_hash(cell->account, cell->start, key, fold->seed), row);
    }
    return true;
}

int64_t load_group(const tm_fold *fold, const tm_cell_file_view *file, int64_t record, int64_t length,
    int64_t done, int64_t combination_count, bool is_indexed) {
    for (int64_t j = done; j < length; j++) {
        const tm_cell *found = file_record(file, record + j);
        if (found->combination == THRESHOLDS_RECORD) {
            if (j == 0) return -1;
            load_thresholds(fold, found);
            continue;
        }
        /* Load at least two records in a call, so that a small group is reloaded at once. The indexes have
         * enough spare capacity for that. */
        if (is_indexed && j >= done + 2 &&
            (is_index_full(&fold->cell_index) || is_index_full(&fold->member_index)))
            return j;
        if (found->combination == MEMBERS_RECORD) {
            if (j == 0) return -1;
            load_set_entries(fold, found, is_indexed);
            continue;
        }
        if (found->combination != PERIOD && found->combination >= combination_count) return -1;
        if (!load_cell(fold, found, j, is_indexed)) return -1;
    }
    return length;
}

int64_t find_group_in_memory(const tm_fold *fold, const tm_schemas *schemas, tm_group_name group) {
    int64_t metric = group.kind >> 1;
    int64_t key = cell_key(metric, group.kind & 1 ? PERIOD : NO_COMBINATION);
    if (!(group.kind & 1) && schemas->metrics[metric].dimensions > 0) {
        uint64_t hash = cell_hash(group.account, group.start, cell_key(metric, HEAD_KEY), fold->seed);
        return find_day_head(fold, hash, group.account, group.start, metric);
    }
    return find_cell(
        fold, cell_hash(group.account, group.start, key, fold->seed), group.account, group.start, key);
}

int64_t tm_load_group(const tm_fold *fold, int64_t file, int64_t record, int64_t length, int64_t done,
    int64_t combination_count) {
    return load_group(fold, &fold->files[file], record, length, done, combination_count, true);
}

/* ---------------------------------------------------------------- copies for queries */

int64_t tm_copy_groups(const tm_fold *fold, const tm_schemas *schemas, int64_t file, int64_t record,
    int64_t end, int64_t kind, int64_t first_start, int64_t end_start, int64_t combination_count,
    const tm_fold *copy) {
    const tm_cell_file_view *source = &fold->files[file];
    int64_t checked = -1;
    while (record < end) {
        int64_t block = record / CELL_BLOCK_RECORDS;
        if (block != checked && !is_block_intact(source, block)) return -1;
        checked = block;
        int64_t length = group_length(source, record);
        if (length < 0) return -1;
        tm_group_name group = cell_group_name(file_record(source, record));
        if (group.kind >> 1 >= schemas->count) return -1;
        bool is_asked =
            (kind < 0 || group.kind == kind) && first_start <= group.start && group.start < end_start;
        if (is_asked && !is_dropped_by_retention(fold, group)) {
            int64_t used = copy->counters->cells + copy->counters->members / MEMBERS_PER_RECORD;
            if (used + length > copy->cell_capacity) return used > 0 ? record : -1;
            int64_t newer = -1, ignored;
            bool is_in_memory = find_group_in_memory(fold, schemas, group) >= 0;
            if (!is_in_memory) newer = find_group(fold->files, file, group, &ignored);
            if (newer == DAMAGED) return -1;
            if (!is_in_memory && newer < 0 &&
                load_group(copy, source, record, length, 0, combination_count, false) < 0)
                return -1;
        }
        record += length;
    }
    return record;
}

bool count_shadowed_group(const tm_fold *fold, int64_t row, int64_t *counts) {
    const tm_cell *cell = &fold->cells[row];
    if (cell->key == FREE_CELL || (cell->combination != PERIOD && !(cell->aux & CELL_HEAD))) return true;
    int64_t first;
    int64_t file = find_group_in_files(fold, cell_group_name(cell), &first);
    if (file == -1) return true;
    int64_t length = file == DAMAGED ? DAMAGED : group_length(&fold->files[file], first);
    if (length < 0) return false;
    for (int64_t record = first; record < first + length; record++) {
        const tm_cell *found = file_record(&fold->files[file], record);
        if (found->combination == MEMBERS_RECORD)
            counts[1] += ((found->links & 0xFF) != 0) + ((found->links & 0xFF00) != 0);
        else if (found->combination != THRESHOLDS_RECORD)
            counts[0]++;
    }
    return true;
}

bool tm_count_shadowed_groups(const tm_fold *fold, int64_t rows, int64_t *counts) {
    for (int64_t row = 0; row < rows; row++)
        if (!count_shadowed_group(fold, row, counts + 2 * row)) return false;
    return true;
}

int64_t tm_find_damaged_block(const tm_cell_file_view *file, int64_t first, int64_t end) {
    for (int64_t block = first; block < min_i64(end, file->block_count); block++) {
        if (!is_block_intact(file, block)) return block;
        for (size_t i = 0; i < sizeof file->blocks->zeros / 8; i++)
            if (file->blocks[block].zeros[i] != 0) return block;
    }
    return -1;
}

bool reload_group(const tm_fold *fold, const tm_dimensions *dimensions, tm_group_name group, bool is_set) {
    int64_t record;
    int64_t file = find_group_in_files(fold, group, &record);
    if (file == -1) return true;
    int64_t length = -1;
    if (file == DAMAGED) {
        file = record;
    } else {
        length = group_length(&fold->files[file], record);
        bool is_small = length > 0 && (length <= 2 || (group.kind & 1 && !is_set));
        if (is_small) {
            int64_t combinations = dimensions->counters->combinations;
            if (load_group(fold, &fold->files[file], record, length, 0, combinations, true) == length)
                return true;
            length = -1;
        }
    }
    fold->counters->need = length > 0 ? length : -1;
    fold->counters->need_file = file;
    fold->counters->need_record = record;
    return false;
}
