/* Finds and updates the rows of a scan. See scan_rows.h. */
#include "metrics/aggregations.h"
#include "scans/scan_rows.h"

/* ---------------------------------------------------------------- search */

enum { SEARCH_BLOCK = 256 };

/* Whether an array of 64-bit numbers may contain `number`. Only the low halves are compared, because 64-bit
 * vector comparisons are slow without AVX2. */
static bool may_contain_number(const uint8_t *numbers, int64_t count, uint64_t number) {
    uint32_t hits = 0, low = (uint32_t)number;
    for (int64_t i = 0; i < count; i++) hits += get_u32(numbers + 8 * i) == low;
    return hits != 0;
}

int64_t find_next_equal(const uint8_t *numbers, int64_t i, int64_t count, uint64_t number) {
    while (i < count) {
        /* `may_contain_number` has no early exit, so the compiler vectorizes it; the exact search runs only
         * in blocks with a possible match. Blocks are aligned, so a resumed search reads only the rest of its
         * block. */
        int64_t stop = min_i64(count, (i / SEARCH_BLOCK + 1) * SEARCH_BLOCK);
        if (may_contain_number(numbers + 8 * i, stop - i, number)) {
            while (i < stop && get_u64(numbers + 8 * i) != number) i++;
            if (i < stop) return i;
        }
        i = stop;
    }
    return count;
}

/* ---------------------------------------------------------------- groups */

static uint64_t group_hash(const int64_t *codes, int64_t width) {
    uint64_t hash = (uint64_t)width;
    for (int64_t d = 0; d < width; d++) hash = mix64(hash ^ (uint64_t)codes[d]) + TM_GOLDEN;
    return mix64(hash);
}

/* Return the number of the group with these dimension codes, adding it if it is new; or GROUPS_FULL. */
static int64_t find_or_add_scan_group(const tm_scan *scan, const int64_t *codes, int64_t width) {
    int64_t mask = scan->group_index_size - 1;
    int64_t slot = (int64_t)(group_hash(codes, width) & (uint64_t)mask);
    for (; scan->group_index[slot] >= 0; slot = (slot + 1) & mask) {
        const int64_t *known = scan->groups + scan->group_index[slot] * scan->group_width;
        if (memcmp(known, codes, (size_t)width * sizeof *codes) == 0) return scan->group_index[slot];
    }
    int64_t number = scan->state->groups;
    if (number == scan->group_capacity) return GROUPS_FULL;
    memcpy(scan->groups + number * scan->group_width, codes, (size_t)width * sizeof *codes);
    scan->group_index[slot] = (int32_t)number;
    scan->state->groups++;
    return number;
}

static uint64_t value_hash(const uint8_t *text, int64_t length, int64_t dimension) {
    return hash_bytes(text, length, (uint64_t)dimension);
}

/* Return the slot of the value index that holds a dimension value, or else an empty slot for the value. */
static int64_t value_slot(const tm_scan *scan, int64_t dimension, const uint8_t *text, int64_t length) {
    int64_t mask = scan->value_index_size - 1;
    int64_t slot = (int64_t)(value_hash(text, length, dimension) & (uint64_t)mask);
    for (; scan->value_index[slot] >= 0; slot = (slot + 1) & mask) {
        const tm_scan_value *value = &scan->values[scan->value_index[slot]];
        if (value->dimension == dimension && value->end - value->start == length &&
            equal_bytes(scan->pool + value->start, text, length))
            break;
    }
    return slot;
}

/* Return the code of an event's dimension value, or GROUP_FILTERED_OUT or VALUES_FULL. */
static int64_t dimension_value_code(
    const tm_scan *scan, int64_t d, const uint8_t *text, int64_t length, int64_t offset) {
    const tm_scan_dimension *dimension = &scan->dimensions[d];
    int64_t slot = value_slot(scan, d, text, length);
    int64_t number = scan->value_index[slot];
    if (number >= 0 && scan->values[number].since <= offset) {
        if (dimension->is_filtered && !scan->values[number].is_allowed) return GROUP_FILTERED_OUT;
        return CODE_VALUES + number;
    }
    if (dimension->is_filtered) return GROUP_FILTERED_OUT;
    /* The value is undeclared, or it doesn't matter because the scan doesn't group by this dimension. */
    if (!dimension->any || dimension->group < 0) return CODE_OTHER;
    tm_scan_state *state = scan->state;
    if (state->values == scan->value_capacity || state->pool + length > scan->pool_size) return VALUES_FULL;
    copy_bytes(scan->pool + state->pool, text, length);
    scan->values[state->values] = (tm_scan_value){d, state->pool, state->pool + length, 0, 1};
    scan->value_index[slot] = (int32_t)state->values;
    state->pool += length;
    return CODE_VALUES + state->values++;
}

int64_t resolve_scan_group(const tm_scan *scan, const uint8_t *data, span set, int64_t offset) {
    int64_t codes[DIMENSIONS_MAX];
    int64_t width = 0, unmet = 0; /* `unmet` counts the filtered dimensions not yet found in the set */
    for (int64_t d = 0; d < scan->dimension_count; d++) {
        if (scan->dimensions[d].group >= 0) {
            codes[scan->dimensions[d].group] = CODE_MISSING;
            width++;
        }
        unmet += scan->dimensions[d].is_filtered != 0;
    }
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        int64_t key_length = found.key.end - found.key.start;
        position = found.value.end;
        for (int64_t d = 0; d < scan->dimension_count; d++) {
            const tm_scan_dimension *dimension = &scan->dimensions[d];
            if (dimension->key_end - dimension->key_start != key_length) continue;
            if (!equal_bytes(scan->keys + dimension->key_start, data + found.key.start, key_length)) continue;
            int64_t length = found.value.end - found.value.start;
            int64_t code = dimension_value_code(scan, d, data + found.value.start, length, offset);
            if (code < 0) return code;
            unmet -= dimension->is_filtered != 0;
            if (dimension->group >= 0) codes[dimension->group] = code;
        }
    }
    return unmet != 0 ? GROUP_FILTERED_OUT : find_or_add_scan_group(scan, codes, width);
}

/* ---------------------------------------------------------------- rows */

static uint64_t row_hash(int64_t bucket, int64_t account, int64_t group) {
    return mix64((uint64_t)account ^ ((uint64_t)bucket * TM_GOLDEN + (uint64_t)group * 0xD6E8FEB86659FD93u));
}

tm_scan_row *find_scan_row(const tm_scan *scan, int64_t bucket, int64_t account, int64_t group) {
    int64_t mask = scan->row_index_size - 1;
    int64_t slot = (int64_t)(row_hash(bucket, account, group) & (uint64_t)mask);
    for (; scan->row_index[slot] >= 0; slot = (slot + 1) & mask) {
        tm_scan_row *row = &scan->rows[scan->row_index[slot]];
        if (row->bucket == bucket && row->account == account && row->group == group) return row;
    }
    if (scan->state->rows == scan->row_capacity) return NULL;
    scan->row_index[slot] = (int32_t)scan->state->rows;
    tm_scan_row *row = &scan->rows[scan->state->rows++];
    *row = (tm_scan_row){.bucket = bucket, .account = account, .group = group, .last_offset = -1};
    return row;
}

void add_to_scan_row(const tm_scan *scan, tm_scan_row *row, int64_t value, int64_t time, int64_t offset) {
    bool has_values = scan->request->aggregation == SCAN_VALUES;
    if (has_values) {
        row->min = row->count == 0 ? value : min_i64(row->min, value);
        row->max = row->count == 0 ? value : max_i64(row->max, value);
        add_to_sum(row, (uint64_t)value, value >> 63);
    } else if (scan->request->aggregation == SCAN_CHANGES) {
        add_to_moment_sum(&row->moment, value_times_time(value, time));
        add_to_sum(row, (uint64_t)value, value >> 63);
    }
    if (is_latest_in_row(row, time, offset, scan_event_order(scan))) {
        row->last_time = time;
        row->last_offset = offset;
        if (has_values) row->last_value = value;
    }
    row->count++;
}

static uint64_t unique_hash(int64_t row, uint64_t lo, uint64_t hi) {
    return mix64(mix64(lo ^ mix64(hi)) + (uint64_t)row * TM_GOLDEN);
}

void add_or_remove_set_value(
    const tm_scan *scan, tm_scan_row *row, tm_key value, int64_t time, int64_t offset, int64_t operation) {
    const tm_scan_request *request = scan->request;
    if (request->pass == 0) row->count++;
    if (request->passes > 1) {
        uint64_t part = mix64(mix64(value.lo) + value.hi) >> 32;
        if ((int64_t)part % request->passes != request->pass) return;
    }
    int64_t owner = row - scan->rows, mask = scan->unique_capacity - 1;
    int64_t slot = (int64_t)(unique_hash(owner, value.lo, value.hi) & (uint64_t)mask);
    for (; scan->uniques[slot].state != UNIQUE_FREE; slot = (slot + 1) & mask) {
        const tm_scan_unique *known = &scan->uniques[slot];
        if (known->row == owner && known->lo == value.lo && known->hi == value.hi) break;
    }
    tm_scan_unique *entry = &scan->uniques[slot];
    int64_t before = entry->state, after = operation == OPERATION_REMOVE ? UNIQUE_REMOVED : UNIQUE_MEMBER;
    if (before == UNIQUE_FREE)
        scan->state->uniques++;
    else if (!is_later_event(time, offset, entry->time, entry->offset, scan_event_order(scan)))
        return;
    *entry = (tm_scan_unique){owner, value.lo, value.hi, time, offset, after};
    row->uniques += (after == UNIQUE_MEMBER) - (before == UNIQUE_MEMBER);
}

/* ---------------------------------------------------------------- growing tables */

/* Insert a number into a hash index, by linear probing. */
static void insert_into_index(int32_t *index, int64_t size, uint64_t hash, int64_t number) {
    int64_t slot = (int64_t)(hash & (uint64_t)(size - 1));
    while (index[slot] >= 0) slot = (slot + 1) & (size - 1);
    index[slot] = (int32_t)number;
}

void tm_index_scan_rows(const tm_scan_row *rows, int64_t count, int32_t *index, int64_t size) {
    for (int64_t i = 0; i < count; i++)
        insert_into_index(index, size, row_hash(rows[i].bucket, rows[i].account, rows[i].group), i);
}

void tm_index_scan_groups(
    const int64_t *groups, int64_t count, int64_t row_width, int64_t width, int32_t *index, int64_t size) {
    for (int64_t i = 0; i < count; i++)
        insert_into_index(index, size, group_hash(groups + i * row_width, width), i);
}

void tm_index_scan_values(
    const uint8_t *pool, const tm_scan_value *values, int64_t count, int32_t *index, int64_t size) {
    for (int64_t i = 0; i < count; i++) {
        const tm_scan_value *value = &values[i];
        uint64_t hash = value_hash(pool + value->start, value->end - value->start, value->dimension);
        insert_into_index(index, size, hash, i);
    }
}

void tm_rehash_scan_uniques(
    const tm_scan_unique *old, int64_t old_capacity, tm_scan_unique *uniques, int64_t capacity) {
    for (int64_t i = 0; i < old_capacity; i++) {
        if (old[i].state == UNIQUE_FREE) continue;
        int64_t slot = (int64_t)(unique_hash(old[i].row, old[i].lo, old[i].hi) & (uint64_t)(capacity - 1));
        while (uniques[slot].state != UNIQUE_FREE) slot = (slot + 1) & (capacity - 1);
        uniques[slot] = old[i];
    }
}

/* ---------------------------------------------------------------- rankings */

static wide row_ranking_key(const tm_scan_row *row, int64_t aggregation) {
    return ranking_key(aggregation,
        (event_stats){row->count, {row->lo, row->hi}, row->min, row->max, row->last_value, row->uniques});
}

/* Whether row `a` ranks before row `b`: it has a larger total, or an equal total and a lower account id. */
static bool row_ranks_before(const tm_scan_row *a, const tm_scan_row *b, int64_t rank_by) {
    wide number_a = row_ranking_key(a, rank_by), number_b = row_ranking_key(b, rank_by);
    return number_a != number_b ? number_a > number_b : (uint64_t)a->account < (uint64_t)b->account;
}

static void swap_rows(int64_t *heap, int64_t a, int64_t b) {
    int64_t row = heap[a];
    heap[a] = heap[b];
    heap[b] = row;
}

static void sift_down(const tm_scan_row *rows, int64_t *heap, int64_t count, int64_t at, int64_t rank_by) {
    for (int64_t child; (child = 2 * at + 1) < count; at = child) {
        if (child + 1 < count && row_ranks_before(&rows[heap[child]], &rows[heap[child + 1]], rank_by))
            child++;
        if (!row_ranks_before(&rows[heap[at]], &rows[heap[child]], rank_by)) return;
        swap_rows(heap, at, child);
    }
}

int64_t tm_rank_rows(
    const tm_scan_row *rows, int64_t used, int64_t rank_by, int64_t *heap, int64_t capacity) {
    int64_t count = min_i64(used, capacity);
    /* The heap's root is the worst row kept so far. */
    for (int64_t row = 0; row < count; row++) heap[row] = row;
    for (int64_t at = count / 2 - 1; at >= 0; at--) sift_down(rows, heap, count, at, rank_by);
    for (int64_t row = count; row < used && count > 0; row++) {
        if (!row_ranks_before(&rows[row], &rows[heap[0]], rank_by)) continue;
        heap[0] = row;
        sift_down(rows, heap, count, 0, rank_by);
    }
    for (int64_t last = count - 1; last > 0; last--) {
        swap_rows(heap, 0, last);
        sift_down(rows, heap, last, 0, rank_by);
    }
    return count;
}
