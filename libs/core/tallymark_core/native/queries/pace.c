/* Computes an account's pace from its day cells, and its future usage at that pace (ADR 57). */
#include "queries/pace.h"

#include "metrics/calendar.h"
#include "queries/day_costs.h"

enum {
    ACTIVE_DAYS_MIN = 3, /* an account with usage on fewer recent days has no pace */
    OUTLIER_FACTOR = 3,
    DAY_PARTS = 86400, /* the resolution of times within a day */
};

/* ---------------------------------------------------------------- the pace */

/* Divide the last week's cost among the weekdays, by their fractions of the last two weeks. */
static void weigh_weekdays(const int64_t *costs, tm_pace *pace) {
    wide total = 0, so_far = 0;
    for (int64_t day = 0; day < RECENT_DAYS; day++) total += costs[day];
    int shift = total > INT64_MAX ? 4 : 0; /* keeps the product below within 128 bits */
    int64_t given = 0;
    for (int64_t day = 0; day < PACE_DAYS; day++) {
        so_far += (wide)costs[PACE_DAYS - 1 - day] + costs[RECENT_DAYS - 1 - day];
        pace->weights[day] = (int64_t)(pace->cost * (so_far >> shift) / (total >> shift)) - given;
        given += pace->weights[day];
    }
    pace->divisor = 1;
}

tm_pace compute_pace(const tm_recent_costs *recent, tm_interval blocked, int64_t now) {
    tm_pace pace = {.slot = recent->slot, .today_ns = recent->today_ns};
    int64_t costs[RECENT_DAYS], active = 0, oldest = 0, largest = 0, second = 0;
    memcpy(costs, recent->costs, sizeof costs);
    for (int64_t day = 0; day < RECENT_DAYS; day++) {
        if (!costs[day]) continue;
        active++;
        oldest = day;
        second = max_i64(second, min_i64(largest, costs[day]));
        largest = max_i64(largest, costs[day]);
    }
    if (active < ACTIVE_DAYS_MIN) return pace;
    if (costs[oldest] < costs[oldest - 1]) oldest--; /* a new account's first day is probably incomplete */
    for (int64_t day = 0; day < RECENT_DAYS; day++)
        if (costs[day] > (wide)OUTLIER_FACTOR * second) costs[day] = second;
    bool knows_weekdays = recent->has_two_weeks && blocked.end - blocked.start <= PACE_DAYS;
    for (; knows_weekdays && blocked.start < blocked.end; blocked.start++) /* use the other week's day */
        costs[blocked.start] = costs[(blocked.start + PACE_DAYS) % RECENT_DAYS];
    for (int64_t day = 0; day <= oldest && pace.days < PACE_DAYS; day++) {
        if (blocked.start <= day && day < blocked.end) continue;
        pace.cost = clamp_to_int64((wide)pace.cost + costs[day]);
        pace.days++;
    }
    pace.range =
        (tm_interval){now, now + min_i64(DAYS_AHEAD_MAX * ONE_DAY_NS, TIME_END - 2 * ONE_DAY_NS - now)};
    pace.divisor = pace.days;
    for (int64_t day = 0; day < PACE_DAYS; day++) pace.weights[day] = pace.cost;
    if (knows_weekdays && pace.days == PACE_DAYS) weigh_weekdays(costs, &pace);
    return pace;
}

/* ---------------------------------------------------------------- usage at the pace */

/* Return the sum of the weights of some days, from today on. */
static wide weight_of_days(const tm_pace *pace, int64_t days) {
    wide sum = 0;
    for (int64_t day = 0; day < PACE_DAYS; day++)
        sum += (wide)pace->weights[day] * (days / PACE_DAYS + (day < days % PACE_DAYS));
    return sum;
}

wide usage_of_days(const tm_pace *pace, int64_t first, int64_t days) {
    return (weight_of_days(pace, first + days) - weight_of_days(pace, first) + pace->divisor - 1) /
           pace->divisor;
}

static tm_interval day_at(const tm_schemas *schemas, const tm_pace *pace, int64_t time) {
    return find_interval(&schemas->metrics[pace->slot].day, schemas->bounds, time);
}

/* Return the weight of the time from the start of today until an instant, times DAY_PARTS. */
static wide weight_until(const tm_schemas *schemas, const tm_pace *pace, int64_t time) {
    tm_interval day = day_at(schemas, pace, time);
    int64_t days =
        max_i64(day.start - pace->today_ns + ONE_DAY_NS / 2, 0) / ONE_DAY_NS; /* clocks may change */
    wide parts = (wide)(time - day.start) * DAY_PARTS / (day.end - day.start);
    return weight_of_days(pace, days) * DAY_PARTS + pace->weights[days % PACE_DAYS] * parts;
}

int64_t tm_usage_at_pace(const tm_schemas *schemas, const tm_pace *pace, int64_t time) {
    wide weight = weight_until(schemas, pace, min_i64(time, pace->range.end)) -
                  weight_until(schemas, pace, pace->range.start);
    int64_t unit = pace->divisor * DAY_PARTS;
    return weight > 0 ? clamp_to_int64((weight + unit / 2) / unit) : 0;
}

int64_t tm_time_at_pace(const tm_schemas *schemas, const tm_pace *pace, int64_t usage) {
    wide rest = (wide)usage * pace->divisor * DAY_PARTS + weight_until(schemas, pace, pace->range.start);
    wide week = weight_of_days(pace, PACE_DAYS) * DAY_PARTS, weeks = rest / week;
    int64_t weekday = 0;
    for (rest %= week; rest >= (wide)pace->weights[weekday] * DAY_PARTS; weekday++)
        rest -= (wide)pace->weights[weekday] * DAY_PARTS;
    wide noon_ns = pace->today_ns + (weeks * PACE_DAYS + weekday) * (wide)ONE_DAY_NS + ONE_DAY_NS / 2;
    if (noon_ns > pace->range.end + ONE_DAY_NS) return pace->range.end;
    tm_interval day = day_at(schemas, pace, (int64_t)noon_ns);
    wide seconds = rest / pace->weights[weekday] * ((day.end - day.start) / ONE_SECOND_NS) / DAY_PARTS;
    return day.start + (int64_t)seconds * ONE_SECOND_NS;
}

/* ---------------------------------------------------------------- recent costs */

int64_t tm_read_recent_costs(const tm_ledger *ledger, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_cost_source *sources, int64_t source_count, uint64_t account,
    int64_t now, tm_recent_costs *found) {
    /* The oldest recent day may be a day off, so the rest of its week tells whether the account is that old.
     */
    enum { DAYS_MAX = RECENT_DAYS + PACE_DAYS - 1 };
    wide costs[DAYS_MAX] = {0};
    cost_reader reader = {.ledger = ledger, .dimensions = dimensions, .feature = ANY_FEATURE};
    *found = (tm_recent_costs){.today_ns = now};
    for (const tm_cost_source *source = sources; source < sources + source_count; source++) {
        const tm_metric *metric = &schemas->metrics[source->slot];
        int64_t start = found->today_ns = find_interval(&metric->day, schemas->bounds, now).start;
        found->slot = source->slot;
        for (int64_t day = 0; day < DAYS_MAX && start > 0; day++) {
            start = find_interval(&metric->day, schemas->bounds, start - 1).start;
            costs[day] += cost_of_day(&reader, fold, schemas, source, account, start);
            if (cells_read(&reader) < 0) return cells_read(&reader);
        }
    }
    for (int64_t day = 0; day < RECENT_DAYS; day++)
        found->costs[day] = costs[day] > 0 ? clamp_to_int64(costs[day]) : 0;
    for (int64_t day = RECENT_DAYS - 1; day < DAYS_MAX; day++) found->has_two_weeks |= costs[day] > 0;
    return reader.cells;
}
