/* Creates a fold's state, and folds payloads into it. See totals.h. */
#include "totals.h"

#define DAY_NS (86400ll * 1000000000)

static const uint8_t TEXTS[] = "regionsizelarge"; /* two keys and a declared value */
enum { REGION_END = 6, SIZE_END = 10, LARGE_END = 15 };

static const int64_t BOUNDS[] = {0, 19800 * DAY_NS, 19801 * DAY_NS, 19830 * DAY_NS, TIME_END};

static const tm_calendar DAYS = {CALENDAR_FIXED, DAY_NS, 0, 0};
static const tm_calendar MONTHS = {CALENDAR_FIXED, 30 * DAY_NS, 0, 0};
static const tm_calendar LIFETIME = {CALENDAR_LIFETIME, 0, 0, 0};
static const tm_calendar TABLE = {CALENDAR_TABLE, 0, 4, 10000 * DAY_NS};

tm_schemas fixed_schemas(void) {
    const tm_metric metrics[METRICS] = {
        {AGGREGATION_COUNT, 0, 0, 2, -1, ROLE_USAGE, MONTHS_IGNORED, false, false, MONTHS, DAYS},
        {AGGREGATION_SUM, 0, 2, 2, 0, ROLE_USAGE, MONTHS_IGNORED, false, false, TABLE, DAYS},
        {AGGREGATION_MAX, 0, 1, 0, DAY_NS, ROLE_USAGE, MONTHS_IGNORED, false, false, DAYS, TABLE},
        {AGGREGATION_LATEST, 0, 0, 1, 0, ROLE_USAGE, MONTHS_IGNORED, false, false, LIFETIME, DAYS},
        {AGGREGATION_COUNT_UNIQUE, UNIQUE_UINT64, 0, 1, 0, ROLE_USAGE, MONTHS_IGNORED, false, false, MONTHS,
            DAYS},
        {AGGREGATION_COUNT_UNIQUE, UNIQUE_STRING, 0, 0, -1, ROLE_USAGE, MONTHS_IGNORED, false, false, DAYS,
            DAYS},
    };
    tm_metric *known = allocate(METRICS, sizeof *known);
    memcpy(known, metrics, sizeof metrics);
    uint64_t *uids = allocate(METRICS, sizeof *uids);
    for (int m = 0; m < METRICS; m++) uids[m] = 100 + (uint64_t)m;
    tm_threshold *thresholds = allocate((int64_t)METRICS * THRESHOLD_POSITIONS_MAX, sizeof *thresholds);
    for (int t = 0; t < METRICS * THRESHOLD_POSITIONS_MAX; t++)
        thresholds[t] = (tm_threshold){{2 + (uint64_t)(t & 1), 0}, t & 1, 0};
    int64_t *bounds = allocate(sizeof BOUNDS / sizeof *BOUNDS, sizeof *bounds);
    memcpy(bounds, BOUNDS, sizeof BOUNDS);
    return (tm_schemas){
        known, bounds, allocate(METRICS, sizeof(tm_last_intervals)), uids, thresholds, METRICS};
}

static tm_index new_index(int64_t capacity) {
    tm_index_stats *stats = allocate(1, sizeof *stats);
    for (int s = 0; s < INDEX_SHARDS; s++) stats->shards[s].capacity = capacity;
    stats->stride = capacity;
    return (tm_index){allocate(INDEX_SHARDS * capacity, sizeof(uint64_t)), stats};
}

static void make_room_in_index(tm_index *index) {
    tm_index_stats *stats = index->stats;
    if (stats->full == 0) return;
    must(stats->full == INDEX_FULL);
    stats->full = 0;
    int64_t before = stats->stride, capacity = 2 * before;
    uint64_t *entries = allocate(INDEX_SHARDS * capacity, sizeof *entries);
    for (int64_t s = 0; s < INDEX_SHARDS; s++) {
        tm_fill_index_shard(entries + s * capacity, capacity, index->entries + s * before, before);
        stats->shards[s].capacity = capacity;
    }
    stats->stride = capacity;
    index->entries = entries;
}

void grow_indexes(totals *state) {
    make_room_in_index(&state->fold.cell_index);
    make_room_in_index(&state->fold.member_index);
    make_room_in_index(&state->dimensions.combination_index);
    make_room_in_index(&state->dimensions.value_index);
}

static tm_dimensions new_dimensions(int64_t combinations, int64_t value_bytes, uint64_t seed) {
    tm_dimension *known = allocate((int64_t)METRICS * DIMENSIONS_MAX, sizeof *known);
    for (int64_t m = 1; m <= 2; m++) {
        known[m * DIMENSIONS_MAX] = (tm_dimension){0, REGION_END, 1};
        known[m * DIMENSIONS_MAX + 1] = (tm_dimension){REGION_END, SIZE_END, 0};
    }
    tm_dimension_counters *counters = allocate(1, sizeof *counters);
    *counters = (tm_dimension_counters){.combinations = 1, .pool_bytes = SIZE_END};
    tm_dimensions dimensions = {
        .dimensions = known,
        .dimension_count = (int64_t)METRICS * DIMENSIONS_MAX,
        .combinations = allocate(1 + combinations, sizeof(tm_combination)),
        .combination_index = new_index(64),
        .values = allocate(1 + 2 * combinations, sizeof(tm_dimension_value)),
        .value_index = new_index(64),
        .pool = allocate(LARGE_END + value_bytes + 8, 1),
        .counters = counters,
        .seed = seed,
    };
    copy_bytes(dimensions.pool, TEXTS, SIZE_END);
    must(tm_add_value(&dimensions, TEXTS + SIZE_END, LARGE_END - SIZE_END, DIMENSIONS_MAX + 1, 0) == 0);
    return dimensions;
}

totals new_totals(totals_capacity capacities, uint64_t seed) {
    tm_counters *counters = allocate(1, sizeof *counters);
    return (totals){
        .schemas = fixed_schemas(),
        .dimensions = new_dimensions(capacities.combinations, capacities.value_bytes, seed),
        .fold =
            {
                .cells = allocate(capacities.cells, sizeof(tm_cell)),
                .cell_capacity = capacities.cells,
                .cell_index = new_index(64),
                .members = allocate(capacities.members, sizeof(tm_member)),
                .member_index = new_index(64),
                .rows = allocate(capacities.rows, sizeof(tm_total)),
                .alerts = allocate(capacities.alerts, sizeof(tm_alert)),
                .counters = counters,
                .seed = seed,
            },
    };
}

void fold_payload(totals *state, const uint8_t *data, const tm_columns *columns, const uint8_t *verdicts,
    const int64_t *slots, int64_t base_offset, int64_t append_ns) {
    int64_t memo_length = 64;
    while (memo_length < 2 * columns->property_sets) memo_length *= 2;
    tm_memo *memo = allocate(memo_length, sizeof *memo);
    memset(memo, 0xFF, (size_t)memo_length * sizeof *memo);
    for (int64_t next = 0; next < columns->events; grow_indexes(state))
        next = tm_fold_events(data, columns, verdicts, next, base_offset, append_ns, slots, &state->schemas,
            &state->dimensions, &state->fold, NULL, memo, memo_length);
}
