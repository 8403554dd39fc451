/* Estimates an account's pace, and when its grants will run out at that pace (ADR 57).
 *
 * `tm_estimate_run_out` and `run_out.c` compute the estimate. The other functions collect its input from day
 * cells and the ledger. */
#include "fold/cell_groups.h"
#include "metrics/calendar.h"
#include "queries/run_out.h"

enum {
    PACE_DAYS = 7,       /* a whole week, so that one weekend is included */
    ACTIVE_DAYS_MIN = 3, /* an account with usage on fewer recent days has no pace */
    BREAK_DAYS_MIN = 3,  /* this many idle days, more than a weekend, count as being blocked */
    OUTLIER_FACTOR = 3,
};

/* ---------------------------------------------------------------- the estimate */

/* A summary of all of an account's balances. */
typedef struct {
    wide left;             /* may be WIDE_UNLIMITED */
    wide overage_capacity; /* overage that soft limits still allow; may be WIDE_UNLIMITED */
    int64_t began_ns;      /* the latest start of a grant or a window; 0: nothing is in force */
    bool was_used_up;      /* whether some grant was exhausted in this window or the previous one */
    bool is_unenforced;    /* overage exceeds its maximum, so no limit is stopping the account */
    bool is_replaced;      /* whether a grant replaces the default allowance */
} balance_summary;

static balance_summary summarize_balances(const tm_balance *balances, int64_t count, int64_t now) {
    balance_summary found = {.is_replaced = is_default_replaced(balances, count, now)};
    bool is_unlimited = false, has_unlimited_overage = false;
    for (const tm_balance *one = balances; one < balances + count; one++) {
        if (!is_balance_in_force(one, now, found.is_replaced)) continue;
        found.began_ns = max_i64(found.began_ns, one->starts_ns);
        found.left += one->left;
        found.was_used_up |= one->was_used_up || one->left == 0;
        found.overage_capacity += (wide)one->overage_max - one->overage;
        is_unlimited |= one->left == UNLIMITED;
        has_unlimited_overage |= one->overage_max == UNLIMITED;
    }
    if (is_unlimited) found.left = WIDE_UNLIMITED;
    found.is_unenforced = !has_unlimited_overage && found.overage_capacity < 0;
    if (has_unlimited_overage || found.is_unenforced) found.overage_capacity = WIDE_UNLIMITED;
    return found;
}

/* Return the range of consecutive days without usage around `day`; it is empty if `day` has usage. */
static tm_interval idle_days_around(const int64_t *costs, int64_t day) {
    if (day >= RECENT_DAYS || costs[day]) return (tm_interval){0, 0};
    tm_interval run = {day, day + 1};
    while (run.start > 0 && !costs[run.start - 1]) run.start--;
    while (run.end < RECENT_DAYS && !costs[run.end]) run.end++;
    return run;
}

/* Whether a limit is blocking the account: either nothing is left, or a take was refused and less than a
 * day's usage is left. */
static bool is_blocked_by_limit(const tm_recent_costs *recent, balance_summary all, int64_t refused_ns) {
    if (!all.began_ns || all.left >= WIDE_UNLIMITED || all.overage_capacity >= WIDE_UNLIMITED) return false;
    int64_t last = idle_days_around(recent->costs, 0).end;
    wide available = all.left + all.overage_capacity;
    return available == 0 ||
           (refused_ns >= all.began_ns && last < RECENT_DAYS && available < recent->costs[last]);
}

/* Return the past days on which a limit blocked the account, until a reset, a top-up or a change of plan
 * unblocked it. */
static tm_interval earlier_blocked_days(
    const tm_recent_costs *recent, balance_summary all, int64_t refused_ns) {
    int64_t day_before = (max_i64(recent->today_ns - all.began_ns, 0) + ONE_DAY_NS - 1) / ONE_DAY_NS;
    tm_interval run = idle_days_around(recent->costs, day_before);
    bool has_resumed = run.start > 0,
         was_refused = refused_ns >= recent->today_ns - (run.end + 1) * ONE_DAY_NS;
    bool was_stopped = was_refused || (all.was_used_up && all.overage_capacity < WIDE_UNLIMITED);
    return has_resumed && was_stopped && run.end - run.start >= BREAK_DAYS_MIN ? run : (tm_interval){0, 0};
}

static void compute_pace(const tm_recent_costs *recent, tm_interval stopped, tm_forecast *found) {
    const int64_t *costs = recent->costs;
    int64_t active = 0, oldest = 0, largest = 0, second = 0;
    for (int64_t day = 0; day < RECENT_DAYS; day++) {
        if (!costs[day]) continue;
        active++;
        oldest = day;
        second = max_i64(second, min_i64(largest, costs[day]));
        largest = max_i64(largest, costs[day]);
    }
    if (active < ACTIVE_DAYS_MIN) return;
    if (costs[oldest] < costs[oldest - 1]) oldest--; /* a new account's first day is probably incomplete */
    wide cost = 0;
    for (int64_t day = 0; day <= oldest && found->days < PACE_DAYS; day++) {
        if (stopped.start <= day && day < stopped.end) continue;
        cost += costs[day] > (wide)OUTLIER_FACTOR * second ? second : costs[day];
        found->days++;
    }
    found->cost = clamp_to_int64(cost);
}

void tm_estimate_run_out(const tm_recent_costs *recent, tm_balance *balances, int64_t count,
    int64_t refused_ns, int64_t now, int64_t month_end_ns, tm_forecast *found) {
    balance_summary all = summarize_balances(balances, count, now);
    bool has_stopped = is_blocked_by_limit(recent, all, refused_ns);
    *found = (tm_forecast){.has_run_out = has_stopped || (all.began_ns && all.left == 0)};
    compute_pace(recent,
        has_stopped ? idle_days_around(recent->costs, 0) : earlier_blocked_days(recent, all, refused_ns),
        found);
    if (!found->cost) return;
    for (tm_balance *one = balances; has_stopped && one < balances + count; one++) {
        if (!is_balance_in_force(one, now, all.is_replaced)) continue;
        one->left = 0; /* the amount left is too small for the account's takes */
        one->overage = one->overage_max;
    }
    simulate_usage_at_pace(balances, count, now, month_end_ns,
        !found->has_run_out && all.left > 0 && all.left < WIDE_UNLIMITED, found);
    if (all.is_unenforced) found->allowed = found->wanted;
}

/* ---------------------------------------------------------------- recent costs */

/* The state for converting one metric's day cells to costs, at its current rates. */
typedef struct {
    const tm_ledger *ledger;
    const tm_dimensions *dimensions;
    const tm_draw *rule;
    int64_t dimension; /* the dimension on which the rate depends; -1: none */
    int64_t cells;     /* number of cells read; -1: a file is damaged */
} cost_reader;

static int64_t rate_dimension(const cost_reader *reader, int64_t slot, int64_t width) {
    const tm_draw *rule = reader->rule;
    int64_t length = rule->key_end - rule->key_start;
    for (int64_t d = 0; d < width && rule->first_value_rate < rule->end_value_rate; d++) {
        const tm_dimension *one = &reader->dimensions->dimensions[slot * DIMENSIONS_MAX + d];
        const uint8_t *key = reader->dimensions->pool + one->key_start;
        if (one->key_end - one->key_start == length &&
            !memcmp(key, reader->ledger->texts + rule->key_start, (size_t)length))
            return d;
    }
    return -1;
}

static int64_t cost_of_cell(cost_reader *reader, const tm_cell *cell) {
    const tm_dimensions *dimensions = reader->dimensions;
    int64_t rate = reader->rule->rate;
    reader->cells++;
    int64_t code = reader->dimension < 0
                       ? CODE_MISSING
                       : dimensions->combinations[cell->combination].codes[reader->dimension];
    if (code >= CODE_VALUES) {
        const tm_dimension_value *value = &dimensions->values[code - CODE_VALUES];
        rate =
            rate_for_value(dimensions->pool, (span){value->start, value->end}, reader->rule, reader->ledger);
    }
    wide amount = reader->rule->counts ? cell->count : to_wide((tm_total){cell->lo, cell->hi});
    return amount > 0 ? clamp_to_int64((wide)clamp_to_int64(amount) * rate) : 0;
}

static wide cost_of_day(
    cost_reader *reader, const tm_fold *fold, const tm_schemas *schemas, tm_group_name group) {
    wide cost = 0;
    int64_t row = find_group_in_memory(fold, schemas, group);
    if (row >= 0 || fold->file_count == 0) {
        for (; row >= 0; row = next_cell_in_day(&fold->cells[row]))
            cost += cost_of_cell(reader, &fold->cells[row]);
        return cost;
    }
    int64_t number = find_group_in_files(fold, group, &row);
    int64_t length = number < 0 ? 0 : group_length(&fold->files[number], row);
    bool is_valid = number != DAMAGED && length >= 0;
    for (int64_t record = row; is_valid && record < row + length; record++) {
        const tm_cell *cell = file_record(&fold->files[number], record);
        is_valid = cell->combination < reader->dimensions->counters->combinations;
        if (is_valid) cost += cost_of_cell(reader, cell);
    }
    if (!is_valid) reader->cells = -1;
    return cost;
}

int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, uint64_t account,
    int64_t now, tm_recent_costs *found) {
    wide costs[RECENT_DAYS] = {0};
    cost_reader reader = {ledger, dimensions, NULL, -1, 0};
    found->today_ns = now;
    for (const tm_cost_source *source = sources; source < sources + source_count; source++) {
        const tm_metric *metric = &schemas->metrics[source->slot];
        reader.rule = &ledger->draws[source->draw];
        reader.dimension = rate_dimension(&reader, source->slot, metric->dimensions);
        int64_t start = found->today_ns = find_interval(&metric->day, schemas->bounds, now).start;
        for (int64_t day = 0; day < RECENT_DAYS && start > 0; day++) {
            start = find_interval(&metric->day, schemas->bounds, start - 1).start;
            tm_group_name group = {source->slot << 1, account, start};
            costs[day] += source->sign * cost_of_day(&reader, fold, schemas, group);
            if (reader.cells < 0) return -1;
        }
    }
    for (int64_t day = 0; day < RECENT_DAYS; day++)
        found->costs[day] = costs[day] > 0 ? clamp_to_int64(costs[day]) : 0;
    return reader.cells;
}
