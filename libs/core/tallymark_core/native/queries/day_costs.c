/* Computes what a day's events drew on a feature, from their cells (ADR 69).
 *
 * An event costs its value times its rate, or nothing if its value is negative. It has the rate of the
 * earlier of its event time and its append time. Flags say where a day's cells can't prove their cost. */
#include "queries/day_costs.h"

#include "fold/cell_groups.h"
#include "fold/dimensions.h"
#include "metrics/calendar.h"

static const int64_t LONGEST_DAY_NS = 26ll * 3600 * 1000000000;

enum { NO_RATE = -1, ERASED = -2 }; /* an erased value may have had a rate */

/* The sums of the cells of one day. */
typedef struct {
    int64_t first_cell;
    int64_t last_ns;
    int64_t flags;
    wide cost;
} day_sums;

static int64_t dimension_named(const cost_reader *reader, int64_t slot, int64_t start, int64_t end) {
    for (int64_t d = 0; d < DIMENSIONS_MAX && start < end; d++) {
        const tm_dimension *one = &reader->dimensions->dimensions[slot * DIMENSIONS_MAX + d];
        const uint8_t *key = reader->dimensions->pool + one->key_start;
        if (one->key_end - one->key_start == end - start &&
            equal_bytes(key, reader->ledger->texts + start, end - start))
            return d;
    }
    return -1;
}

/* Return the rate of a dimension value under `reader->rule`, or NO_RATE, or ERASED. */
static int64_t rate_of_value(cost_reader *reader, int64_t code) {
    int64_t key = (reader->rule - reader->ledger->draws) << 32 | code;
    uint64_t at = mix64((uint64_t)key) % RATES_REMEMBERED;
    if (reader->remembered[at].key != key) {
        found_value value;
        if (!read_value(reader->dimensions, code - CODE_VALUES, &value)) {
            reader->is_damaged = true;
            return NO_RATE;
        }
        int64_t rate = value.since <= PLACEHOLDER_FIRST ? NO_RATE
                                                        : rate_for_value(value.text, (span){0, value.length},
                                                              reader->rule, reader->ledger);
        reader->remembered[at].key = key;
        reader->remembered[at].rate = rate < 0 && value.since < 0 ? ERASED : rate;
    }
    return reader->remembered[at].rate;
}

static int64_t rate_by_rule(cost_reader *reader, const tm_cost_source *source, const tm_draw *rule,
    const tm_cell *cell, int64_t *flags) {
    if (reader->feature != ANY_FEATURE && rule->feature != reader->feature) return 0;
    if (rule->first_value_rate == rule->end_value_rate) return rule->rate;
    if (reader->rule != rule) { /* a metric's loads and voided events have its dimensions */
        reader->rule = rule;
        reader->by[0] = dimension_named(reader, source->slot, rule->key_start, rule->key_end);
        reader->by[1] = dimension_named(reader, source->slot, rule->else_key_start, rule->else_key_end);
    }
    for (int k = 0; k < 2; k++) {
        if (reader->by[k] < 0) continue;
        const tm_combination *combination = combination_at(reader->dimensions, cell->combination);
        reader->is_damaged |= !combination;
        int64_t code = combination ? combination->codes[reader->by[k]] : CODE_MISSING;
        if (code == CODE_OTHER && source->hidden >> reader->by[k] & 1) *flags |= COST_INEXACT;
        if (code < CODE_VALUES) continue;
        int64_t rate = rate_of_value(reader, code);
        if (rate >= 0) return rate;
        if (rate == ERASED) *flags |= COST_INEXACT;
    }
    return rule->rate;
}

/* Return a cell's lowest rate by a rule and its ceilings. */
static int64_t rate_of_cell(cost_reader *reader, const tm_cost_source *source, const tm_draw *rule,
    const tm_cell *cell, int64_t *flags) {
    const tm_draw *draws = reader->ledger->draws;
    int64_t rate = rate_by_rule(reader, source, rule, cell, flags);
    for (int64_t row = rule->ceiling; row; row = draws[row].ceiling)
        rate = min_i64(rate, rate_by_rule(reader, source, &draws[row], cell, flags));
    return rate;
}

static int64_t cost_of_cell(
    cost_reader *reader, const tm_cost_source *source, const tm_cell *cell, int64_t *flags) {
    const tm_draw *draws = reader->ledger->draws, *rule = &draws[source->draw];
    bool has_history = reader->feature != ANY_FEATURE;
    while (has_history && cell->last_time < rule->since_ns) rule = &draws[rule->earlier];
    int64_t rate = rate_of_cell(reader, source, rule, cell, flags);
    for (const tm_draw *later = rule; has_history && later->since_ns > cell->start - TIME_FUTURE_NS_MAX;
        later = &draws[later->earlier])
        if (rate_of_cell(reader, source, &draws[later->earlier], cell, flags) != rate)
            *flags |= later->since_ns > cell->start ? COST_INEXACT : COST_AFTER_CHANGE;
    if (!rate) return 0;
    wide amount = rule->counts ? cell->count : to_wide((tm_total){cell->lo, cell->hi});
    wide cost = amount > 0 ? (wide)clamp_to_int64(amount) * rate : 0;
    if (cost >= INT64_MAX || (!rule->counts && cell->min < 0)) *flags |= COST_INEXACT;
    if (cost && !rule->counts && !cell->last_value) *flags |= COST_ENDS_FREE;
    return clamp_to_int64(cost);
}

static void add_cell(cost_reader *reader, const tm_cost_source *source, const tm_cell *cell, day_sums *day) {
    int64_t flags = 0, cost = cell->count ? source->sign * cost_of_cell(reader, source, cell, &flags) : 0;
    if (cost || flags) day->last_ns = max_i64(day->last_ns, cell->last_time);
    if (reader->cells == day->first_cell && (cell->aux & CELL_OVERFLOW)) {
        flags |= COST_INEXACT;
        day->last_ns = clamp_to_int64((wide)cell->start + LONGEST_DAY_NS);
    }
    day->flags |= flags;
    day->cost += cost;
    if (reader->cells < reader->capacity) {
        int64_t group = cell->combination == NO_COMBINATION ? -1 - source->slot : cell->combination;
        reader->found[reader->cells] = (tm_cost){cell->account, cell->start, 0, source->slot, group, cost, 0};
    }
    reader->cells++;
}

static wide finish_day(const cost_reader *reader, const day_sums *day) {
    for (int64_t row = day->first_cell; row < min_i64(reader->cells, reader->capacity); row++) {
        reader->found[row].last_ns = day->last_ns;
        reader->found[row].flags = day->flags;
    }
    return day->cost;
}

static wide cost_in_memory(
    cost_reader *reader, const tm_fold *fold, const tm_cost_source *source, int64_t row) {
    day_sums day = {.first_cell = reader->cells};
    for (; row >= 0; row = next_cell_in_day(&fold->cells[row]))
        add_cell(reader, source, &fold->cells[row], &day);
    return finish_day(reader, &day);
}

wide cost_of_day(cost_reader *reader, const tm_fold *fold, const tm_schemas *schemas,
    const tm_cost_source *source, uint64_t account, int64_t start) {
    tm_group_name group = {source->slot << 1, account, start};
    int64_t row = find_group_in_memory(fold, schemas, group);
    if (row >= 0 || fold->file_count == 0) return cost_in_memory(reader, fold, source, row);
    day_sums day = {.first_cell = reader->cells};
    int64_t number = find_group_in_files(fold, group, &row);
    int64_t length = number < 0 ? 0 : group_length(&fold->files[number], row);
    bool is_valid = number != DAMAGED && length >= 0;
    for (int64_t record = row; is_valid && record < row + length; record++) {
        const tm_cell *cell = file_record(&fold->files[number], record);
        is_valid = cell->combination < reader->dimensions->counters->combinations;
        if (is_valid) add_cell(reader, source, cell, &day);
    }
    if (!is_valid) reader->cells = -1;
    return finish_day(reader, &day);
}

static tm_ledger ledger_with(const tm_feature_rates *rates) {
    return (tm_ledger){.draws = rates->draws, .value_rates = rates->value_rates, .texts = rates->texts};
}

int64_t tm_account_day_costs(const tm_feature_rates *rates, const tm_fold *fold, const tm_schemas *schemas,
    const tm_dimensions *dimensions, uint64_t account, int64_t slot, int64_t first, int64_t end,
    tm_cost *found, int64_t capacity) {
    tm_ledger ledger = ledger_with(rates);
    cost_reader reader = {.ledger = &ledger, dimensions, rates->feature, found, capacity};
    while (first < end && 0 <= reader.cells && reader.cells <= capacity) {
        tm_interval day = find_interval(&schemas->metrics[slot].day, schemas->bounds, max_i64(first, 0));
        if (day.start >= first)
            cost_of_day(&reader, fold, schemas, &rates->sources[slot], account, day.start);
        first = day.end;
    }
    return cells_read(&reader);
}

int64_t tm_all_day_costs(const tm_feature_rates *rates, const tm_fold *fold, const tm_dimensions *dimensions,
    int64_t first, int64_t end, int64_t *row, tm_cost *found, int64_t capacity) {
    tm_ledger ledger = ledger_with(rates);
    cost_reader reader = {.ledger = &ledger, dimensions, rates->feature, found, capacity};
    for (; *row < fold->counters->cells; ++*row) {
        const tm_cell *cell = &fold->cells[*row];
        if (cell->start < first || cell->start >= end || cell->combination == PERIOD ||
            cell->metric >= rates->source_count || !rates->sources[cell->metric].sign ||
            !(cell->aux & CELL_HEAD))
            continue;
        int64_t before = reader.cells;
        cost_in_memory(&reader, fold, &rates->sources[cell->metric], *row);
        if (reader.cells > capacity && !reader.is_damaged) return before;
    }
    return cells_read(&reader);
}
