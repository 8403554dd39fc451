/* An account's recent pace, and when its grants run out at that pace (ADR 57).
 *
 * `tm_estimate` is the rule, together with `run_out.c`. The other functions gather its arguments from day
 * cells and from the ledger.
 */
#include "fold/cell_groups.h"
#include "metrics/calendar.h"
#include "queries/run_out.h"

enum {
    PACE_DAYS = 7,       /* a whole week, so that a weekend counts once */
    ACTIVE_DAYS_MIN = 3, /* of the recent days; fewer days with usage are too little to go by */
    BREAK_DAYS_MIN = 3,  /* longer than a weekend */
    OUTLIER_FACTOR = 3,
};

/* ---------------------------------------------------------------- the rule */

/* What the balances of an account say as a whole. */
typedef struct {
    wide left;             /* ENDLESS */
    wide overage_capacity; /* what soft limits still allow; ENDLESS */
    int64_t began_ns;      /* when the latest grant or window began; 0: nothing is in force */
    bool was_used_up;      /* some grant, in this window or the one before */
    bool is_not_taken;     /* overage beyond the maximum shows that no limit stops the account's usage */
    bool is_replaced;      /* the default allowance */
} summary;

static summary summary_of(const tm_balance *balances, int64_t count, int64_t now) {
    summary found = {.is_replaced = is_default_replaced(balances, count, now)};
    bool is_unlimited = false, has_endless_overage = false;
    for (const tm_balance *one = balances; one < balances + count; one++) {
        if (!is_usable(one, now, found.is_replaced)) continue;
        found.began_ns = max_i64(found.began_ns, one->starts_ns);
        found.left += one->left;
        found.was_used_up |= one->was_used_up || one->left == 0;
        found.overage_capacity += (wide)one->overage_max - one->overage;
        is_unlimited |= one->left == UNLIMITED;
        has_endless_overage |= one->overage_max == UNLIMITED;
    }
    if (is_unlimited) found.left = ENDLESS;
    found.is_not_taken = !has_endless_overage && found.overage_capacity < 0;
    if (has_endless_overage || found.is_not_taken) found.overage_capacity = ENDLESS;
    return found;
}

/* Return the run of days without usage that has a day; the run is empty if the day has usage. */
static tm_interval idle_days(const int64_t *costs, int64_t day) {
    if (day >= RECENT_DAYS || costs[day]) return (tm_interval){0, 0};
    tm_interval run = {day, day + 1};
    while (run.start > 0 && !costs[run.start - 1]) run.start--;
    while (run.end < RECENT_DAYS && !costs[run.end]) run.end++;
    return run;
}

/* Return whether a limit refuses the account: nothing is left, or a take was refused with less than a day's
 * usage left. */
static bool is_stopped(const tm_recent_costs *recent, summary all, int64_t refused_ns) {
    if (!all.began_ns || all.left >= ENDLESS || all.overage_capacity >= ENDLESS) return false;
    int64_t last = idle_days(recent->costs, 0).end;
    wide room = all.left + all.overage_capacity;
    return room == 0 || (refused_ns >= all.began_ns && last < RECENT_DAYS && room < recent->costs[last]);
}

/* Return the days on which a limit had stopped the account, until a reset, a top-up or another plan. */
static tm_interval earlier_stop(const tm_recent_costs *recent, summary all, int64_t refused_ns) {
    int64_t day_before = (max_i64(recent->today_ns - all.began_ns, 0) + ONE_DAY_NS - 1) / ONE_DAY_NS;
    tm_interval run = idle_days(recent->costs, day_before);
    bool has_resumed = run.start > 0,
         was_refused = refused_ns >= recent->today_ns - (run.end + 1) * ONE_DAY_NS;
    bool was_stopped = was_refused || (all.was_used_up && all.overage_capacity < ENDLESS);
    return has_resumed && was_stopped && run.end - run.start >= BREAK_DAYS_MIN ? run : (tm_interval){0, 0};
}

static void find_pace(const tm_recent_costs *recent, tm_interval stopped, tm_forecast *found) {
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
    if (costs[oldest] < costs[oldest - 1]) oldest--; /* a new account has begun during its first day */
    wide cost = 0;
    for (int64_t day = 0; day <= oldest && found->days < PACE_DAYS; day++) {
        if (stopped.start <= day && day < stopped.end) continue;
        cost += costs[day] > (wide)OUTLIER_FACTOR * second ? second : costs[day];
        found->days++;
    }
    found->cost = clamped(cost);
}

void tm_estimate(const tm_recent_costs *recent, tm_balance *balances, int64_t count, int64_t refused_ns,
    int64_t now, int64_t month_end_ns, tm_forecast *found) {
    summary all = summary_of(balances, count, now);
    bool has_stopped = is_stopped(recent, all, refused_ns);
    *found = (tm_forecast){.has_run_out = has_stopped || (all.began_ns && all.left == 0)};
    find_pace(
        recent, has_stopped ? idle_days(recent->costs, 0) : earlier_stop(recent, all, refused_ns), found);
    if (!found->cost) return;
    for (tm_balance *one = balances; has_stopped && one < balances + count; one++) {
        if (!is_usable(one, now, all.is_replaced)) continue;
        one->left = 0; /* the remainder is too small for the account's takes */
        one->overage = one->overage_max;
    }
    draw_pace(
        balances, count, now, month_end_ns, !found->has_run_out && all.left > 0 && all.left < ENDLESS, found);
    if (all.is_not_taken) found->allowed = found->wanted;
}

/* ---------------------------------------------------------------- recent costs */

/* Prices the day cells of one metric at its present rates. */
typedef struct {
    const tm_ledger *ledger;
    const tm_dimensions *dimensions;
    const tm_draw *rule;
    int64_t dimension; /* on which the rate depends; -1: none */
    int64_t cells;     /* that were priced; -1: a file is damaged */
} pricing;

static int64_t priced_dimension(const pricing *value_rates, int64_t slot, int64_t width) {
    const tm_draw *rule = value_rates->rule;
    int64_t length = rule->key_end - rule->key_start;
    for (int64_t d = 0; d < width && rule->first_value_rate < rule->end_value_rate; d++) {
        const tm_dimension *one = &value_rates->dimensions->dimensions[slot * DIMENSIONS_MAX + d];
        const uint8_t *key = value_rates->dimensions->pool + one->key_start;
        if (one->key_end - one->key_start == length &&
            !memcmp(key, value_rates->ledger->texts + rule->key_start, (size_t)length))
            return d;
    }
    return -1;
}

static int64_t cost_of_cell(pricing *value_rates, const tm_cell *cell) {
    const tm_dimensions *dimensions = value_rates->dimensions;
    int64_t rate = value_rates->rule->rate;
    value_rates->cells++;
    int64_t code = value_rates->dimension < 0
                       ? CODE_MISSING
                       : dimensions->combinations[cell->combination].codes[value_rates->dimension];
    if (code >= CODE_VALUES) {
        const tm_dimension_value *value = &dimensions->values[code - CODE_VALUES];
        rate = rate_of_value(
            dimensions->pool, (span){value->start, value->end}, value_rates->rule, value_rates->ledger);
    }
    wide amount = value_rates->rule->counts ? cell->count : to_wide((tm_total){cell->lo, cell->hi});
    return amount > 0 ? clamped((wide)clamped(amount) * rate) : 0;
}

static wide cost_of_day(
    pricing *value_rates, const tm_fold *fold, const tm_schemas *schemas, tm_group_name group) {
    wide cost = 0;
    int64_t row = find_group_in_memory(fold, schemas, group);
    if (row >= 0 || fold->file_count == 0) {
        for (; row >= 0; row = next_in_day(&fold->cells[row]))
            cost += cost_of_cell(value_rates, &fold->cells[row]);
        return cost;
    }
    int64_t number = find_filed_group(fold, group, &row);
    int64_t length = number < 0 ? 0 : group_length(&fold->files[number], row);
    bool is_sound = number != DAMAGED && length >= 0;
    for (int64_t record = row; is_sound && record < row + length; record++) {
        const tm_cell *cell = record_of(&fold->files[number], record);
        is_sound = cell->combination < value_rates->dimensions->counters->combinations;
        if (is_sound) cost += cost_of_cell(value_rates, cell);
    }
    if (!is_sound) value_rates->cells = -1;
    return cost;
}

int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, uint64_t account,
    int64_t now, tm_recent_costs *found) {
    wide costs[RECENT_DAYS] = {0};
    pricing value_rates = {ledger, dimensions, NULL, -1, 0};
    found->today_ns = now;
    for (const tm_cost_source *source = sources; source < sources + source_count; source++) {
        const tm_metric *metric = &schemas->metrics[source->slot];
        value_rates.rule = &ledger->draws[source->draw];
        value_rates.dimension = priced_dimension(&value_rates, source->slot, metric->dimensions);
        int64_t start = found->today_ns = find_interval(&metric->day, schemas->bounds, now).start;
        for (int64_t day = 0; day < RECENT_DAYS && start > 0; day++) {
            start = find_interval(&metric->day, schemas->bounds, start - 1).start;
            tm_group_name group = {source->slot << 1, account, start};
            costs[day] += source->sign * cost_of_day(&value_rates, fold, schemas, group);
            if (value_rates.cells < 0) return -1;
        }
    }
    for (int64_t day = 0; day < RECENT_DAYS; day++)
        found->costs[day] = costs[day] > 0 ? clamped(costs[day]) : 0;
    return value_rates.cells;
}
