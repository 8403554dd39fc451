/* Fuzzes the restore of the fold from a checkpoint or a snapshot: references are validated once, and then
 * followed without checks.
 *
 * An input holds the numbers of cells, set entries and threshold rows, one unused number, and then these
 * three arrays. */
#include "chunks/columns.h"
#include "totals.h"

enum { COMBINATIONS = 64, HEAD_BYTES = 32 };

typedef struct {
    int64_t cells;
    int64_t members;
    int64_t rows;
} stats;

static bool is_number(int64_t number, int64_t size) {
    return number >= 0 && number <= size;
}

/* Load the arrays, with capacity for one more event for each cell. */
static totals restore(const uint8_t *data, stats saved) {
    totals_capacity capacities = {.cells = 3 * saved.cells,
        .members = saved.members + saved.cells,
        .rows = saved.rows + 2 * saved.cells,
        .alerts = 2 * saved.cells,
        .combinations = COMBINATIONS + saved.cells};
    totals state = new_totals(capacities, 3);
    const uint8_t *members = data + saved.cells * (int64_t)sizeof(tm_cell);
    const uint8_t *rows = members + saved.members * (int64_t)sizeof(tm_member);
    memcpy(state.fold.cells, data, (size_t)saved.cells * sizeof(tm_cell));
    memcpy(state.fold.members, members, (size_t)saved.members * sizeof(tm_member));
    memcpy(state.fold.rows, rows, (size_t)saved.rows * sizeof(tm_total));
    state.fold.counters->cells = saved.cells;
    state.fold.counters->members = saved.members;
    state.fold.counters->rows = saved.rows;
    state.dimensions.counters->combinations = COMBINATIONS;
    return state;
}

/* Ask for the days of each cell's account, and for the largest accounts. */
static uint64_t query(const totals *state) {
    const tm_fold *fold = &state->fold;
    int64_t cells = fold->counters->cells, groups[4];
    tm_merged merged[2];
    int64_t *found = allocate(cells, sizeof *found);
    uint64_t digest = tm_digest_state(fold, &state->dimensions, state->schemas.uids);
    for (int64_t row = 0; row < cells; row++) {
        const tm_cell *cell = &fold->cells[row];
        if (cell->key == FREE_CELL || cell->start == INT64_MAX) continue;
        int64_t count = tm_merge_days(fold, &state->schemas, &state->dimensions, cell->account, cell->metric,
            cell->start, cell->start + 1, NULL, 0, NULL, 0, false, groups, merged, 2);
        must(count <= 1);
        digest = join(digest, (uint64_t)count);
        digest = join(digest,
            (uint64_t)tm_rank_period_cells(fold, cell->metric, cell->start, AGGREGATION_SUM, found, cells));
    }
    for (int64_t metric = 0; metric < METRICS; metric++)
        digest = join(digest, (uint64_t)tm_scan_days(
                                  fold, &state->dimensions, metric, INT64_MIN, INT64_MAX, NULL, 0, found, 0));
    return digest;
}

/* Fold an event of the account, metric and time of each cell. */
static void fold_again(totals *state) {
    int64_t cells = state->fold.counters->cells, n = 0;
    uint8_t *data = allocate(18 * cells, 1);
    static const int64_t slots[METRICS] = {0, 1, 2, 3, 4, 5};
    tm_columns columns = {.metrics = METRICS};
    columns.at[COLUMN_TIME] = 8 * cells;
    columns.at[COLUMN_METRIC] = 16 * cells;
    columns.encoding[COLUMN_ACCOUNT] = columns.encoding[COLUMN_TIME] = columns.encoding[COLUMN_METRIC] =
        PLAIN;
    for (int64_t row = 0; row < cells; row++) {
        const tm_cell *cell = &state->fold.cells[row];
        if (cell->key == FREE_CELL) continue;
        put_u64(data + 8 * n, cell->account);
        put_u64(data + 8 * cells + 8 * n, (uint64_t)max_i64(cell->start, 0));
        put_u16(data + 16 * cells + 2 * n++, (uint16_t)cell->metric);
    }
    columns.events = n;
    fold_payload(state, data, &columns, NULL, slots, 1000, 0);
}

/* Spill every cell group that can be spilled. */
static uint64_t evict(const totals *state) {
    const tm_fold *fold = &state->fold;
    int64_t cells = fold->counters->cells, members = fold->counters->members,
            records_max = 4 * cells + members;
    int32_t *sizes = allocate(cells, sizeof *sizes);
    tm_count_set_entries(fold, 0, members, sizes, cells);
    tm_cell *records = allocate(records_max, sizeof *records);
    tm_cell_group *groups = allocate(cells, sizeof *groups);
    int64_t *set_groups = allocate(cells, sizeof *set_groups),
            *entry_rows = allocate(2 * records_max, sizeof *entry_rows);
    const tm_cutoff all = {.log_time = INT64_MAX, .over = INT64_MAX, .open = INT64_MAX};
    int64_t counts[2] = {0, 0};
    must(tm_collect_groups(fold, &state->schemas, 0, cells, &all, records, records_max, groups, cells,
             records_max, sizes, cells, set_groups, counts) == cells);
    tm_copy_set_entries(fold, 0, members, set_groups, cells, groups, records, entry_rows);
    int64_t evicted = tm_evict_groups(fold, &state->schemas, groups, 0, counts[1], records, entry_rows);
    return join(join_bytes(0, records, counts[0] * (int64_t)sizeof *records), (uint64_t)evicted);
}

static uint64_t run(const uint8_t *data, int64_t size) {
    if (size < HEAD_BYTES) return 0;
    stats saved = {get_i64(data), get_i64(data + 8), get_i64(data + 16)};
    if (!is_number(saved.cells, size) || !is_number(saved.members, size) || !is_number(saved.rows, size))
        return 0;
    int64_t arrays = saved.cells * (int64_t)sizeof(tm_cell) + saved.members * (int64_t)sizeof(tm_member) +
                     saved.rows * (int64_t)sizeof(tm_total);
    if (arrays != size - HEAD_BYTES) return 0;
    totals state = restore(data + HEAD_BYTES, saved);
    if (tm_check_references(&state.fold, METRICS, COMBINATIONS) < 0) return 1;
    for (int64_t row = 0; row < saved.cells; grow_indexes(&state)) row = tm_reindex_cells(&state.fold, row);
    for (int64_t row = 0; row < saved.members; grow_indexes(&state))
        row = tm_reindex_set_entries(&state.fold, row);
    uint64_t digest = query(&state);
    fold_again(&state);
    digest = join(digest, query(&state));
    return join(digest, evict(&state));
}

const fuzz_target SNAPSHOTS = {"snapshots", run, NULL};
