/* Runs a scan and grows its tables. See scans.h. */
#include "scans.h"

enum { REGION = 6, SIZE = 10, TEXT_CAPACITY = 2 * PROPERTY_VALUE_BYTES_MAX, WIDTH = 2 };

/* Return a copy of a table with twice the capacity. */
static void *doubled(const void *old, int64_t count, size_t size) {
    void *larger = allocate(2 * count, size);
    memcpy(larger, old, (size_t)count * size);
    return larger;
}

static int32_t *new_index(int64_t entries, int64_t *size) {
    *size = 2 * entries;
    int32_t *index = allocate(*size, sizeof *index);
    memset(index, 0xFF, (size_t)*size * sizeof *index);
    return index;
}

static void grow_rows(tm_scan *scan) {
    scan->rows = doubled(scan->rows, scan->row_capacity, sizeof *scan->rows);
    scan->row_capacity *= 2;
    scan->row_index = new_index(scan->row_capacity, &scan->row_index_size);
    tm_index_scan_rows(scan->rows, scan->state->rows, scan->row_index, scan->row_index_size);
}

static void grow_groups(tm_scan *scan) {
    scan->groups = doubled(scan->groups, scan->group_capacity * WIDTH, sizeof *scan->groups);
    scan->group_capacity *= 2;
    scan->group_index = new_index(scan->group_capacity, &scan->group_index_size);
    tm_index_scan_groups(
        scan->groups, scan->state->groups, WIDTH, WIDTH, scan->group_index, scan->group_index_size);
}

static void grow_values(tm_scan *scan) {
    scan->values = doubled(scan->values, scan->value_capacity, sizeof *scan->values);
    scan->value_capacity *= 2;
    scan->pool = doubled(scan->pool, scan->pool_size, 1);
    scan->pool_size *= 2;
    scan->value_index = new_index(scan->value_capacity, &scan->value_index_size);
    tm_index_scan_values(
        scan->pool, scan->values, scan->state->values, scan->value_index, scan->value_index_size);
}

static void grow_uniques(tm_scan *scan) {
    tm_scan_unique *larger = allocate(2 * scan->unique_capacity, sizeof *larger);
    tm_rehash_scan_uniques(scan->uniques, scan->unique_capacity, larger, 2 * scan->unique_capacity);
    scan->uniques = larger;
    scan->unique_capacity *= 2;
}

static void make_capacity(tm_scan *scan, int64_t status) {
    switch (status) {
        case SCAN_NEEDS_ROWS: grow_rows(scan); return;
        case SCAN_NEEDS_GROUPS: grow_groups(scan); return;
        case SCAN_NEEDS_VALUES: grow_values(scan); return;
        default: must(status == SCAN_NEEDS_UNIQUES); grow_uniques(scan);
    }
}

int64_t scan_record(const uint8_t *data, int64_t size, const tm_record *record, int64_t metrics,
    int64_t aggregation, uint64_t *digest) {
    const tm_scan_request request = {.all_accounts = 1,
        .aggregation = aggregation,
        .uid = 9,
        .passes = 1,
        .keep_accounts = 1,
        .ordered_from = 500};
    const int64_t start = INT64_MIN, end = INT64_MAX, bucket = 0;
    const tm_scan_dimension dimensions[WIDTH] = {{0, REGION, 1, 0, 0}, {REGION, SIZE, 0, 0, 1}};
    static const uint8_t keys[] = {'r', 'e', 'g', 'i', 'o', 'n', 's', 'i', 'z', 'e'};
    tm_scan_state *state = allocate(1, sizeof *state);
    tm_scan scan = {
        .request = &request,
        .starts = &start,
        .ends = &end,
        .buckets = &bucket,
        .interval_count = 1,
        .dimensions = dimensions,
        .dimension_count = WIDTH,
        .keys = keys,
        .pool = allocate(TEXT_CAPACITY, 1),
        .pool_size = TEXT_CAPACITY,
        .values = allocate(2, sizeof(tm_scan_value)),
        .value_capacity = 2,
        .groups = allocate(WIDTH, sizeof(int64_t)),
        .group_width = WIDTH,
        .group_capacity = 1,
        .rows = allocate(1, sizeof(tm_scan_row)),
        .row_capacity = 1,
        .uniques = allocate(4, sizeof(tm_scan_unique)),
        .unique_capacity = 4,
        .state = state,
    };
    scan.value_index = new_index(scan.value_capacity, &scan.value_index_size);
    scan.group_index = new_index(scan.group_capacity, &scan.group_index_size);
    scan.row_index = new_index(scan.row_capacity, &scan.row_index_size);
    uint8_t *match = allocate(metrics, 1);
    int64_t *memo = allocate(record->count + 1, sizeof *memo), status;
    while ((status = tm_scan_totals(&scan, data, size, record, 1, NULL, 0, match, memo)) != SCAN_DONE)
        make_capacity(&scan, status);
    int64_t counted = 0;
    for (int64_t row = 0; row < state->rows; row++) counted += scan.rows[row].count;
    *digest = join_bytes(*digest, scan.rows, state->rows * (int64_t)sizeof *scan.rows);
    return counted;
}
