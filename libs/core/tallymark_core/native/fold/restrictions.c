/* Lookups for a restricted leader, whose store is nearly out of memory: whether an event would add a new
 * value, and which accounts exist. */
#include "fold/cell_groups.h"
#include "fold/dimensions.h"
#include "metrics/calendar.h"

/* Count a property set's values of free dimensions. Return -1 if one of the values isn't interned yet. */
static int64_t count_free_dimension_values(
    const tm_dimensions *dimensions, int64_t metric, int64_t width, const uint8_t *data, span set) {
    int64_t count = 0;
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        int64_t key_length = found.key.end - found.key.start;
        position = found.value.end;
        for (int64_t owner = metric * DIMENSIONS_MAX; owner < metric * DIMENSIONS_MAX + width; owner++) {
            const tm_dimension *dimension = &dimensions->dimensions[owner];
            if (!dimension->any || dimension->key_end - dimension->key_start != key_length) continue;
            if (!equal_bytes(dimensions->pool + dimension->key_start, data + found.key.start, key_length))
                continue;
            if (tm_find_value(
                    dimensions, data + found.value.start, found.value.end - found.value.start, owner) < 0)
                return -1;
            count++;
        }
    }
    return count;
}

/* Whether an event's value is missing from the in-memory set of its period. */
static bool adds_value_to_set(const uint8_t *data, const tm_columns *columns, int64_t event, int64_t metric,
    int64_t append_ns, const tm_schemas *schemas, const tm_fold *fold) {
    int64_t time = event_time(data, columns, event, append_ns);
    if (time < 0 || time > append_ns + TIME_FUTURE_NS_MAX)
        return false; /* the judge rejects the event for its time anyway */
    uint64_t account = event_account(data, columns, event);
    int64_t start = metric_period_at(schemas, metric, time).start, key = cell_key(metric, PERIOD);
    int64_t row = find_cell(fold, cell_hash(account, start, key, fold->seed), account, start, key);
    if (row < 0) return true;
    tm_key value = unique_value(data, columns, event, schemas->uids[metric]);
    return find_set_entry(fold, set_entry_hash(row, value.lo, value.hi, fold->seed), row, value) == NULL;
}

void tm_find_new_values(const uint8_t *data, const tm_columns *columns, const int64_t *slots,
    int64_t append_ns, const tm_schemas *schemas, const tm_dimensions *dimensions, const tm_fold *fold,
    bool with_combinations, bool with_sets, bool *is_new) {
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t metric = slots[event_metric_index(data, columns, i)];
        if (metric < 0 || metric >= schemas->count) continue;
        int64_t width = schemas->metrics[metric].dimensions;
        span set = property_set_span(data, columns, event_set_number(data, columns, i));
        if (schemas->metrics[metric].aggregation ==
            AGGREGATION_COUNT_UNIQUE) { /* such a metric interns no dimension values */
            is_new[i] = with_sets && adds_value_to_set(data, columns, i, metric, append_ns, schemas, fold);
            continue;
        }
        int64_t known = count_free_dimension_values(dimensions, metric, width, data, set);
        /* With at most one undeclared value, the declared values bound the number of combinations. */
        is_new[i] =
            known < 0 || (known > 1 && with_combinations &&
                             resolve_combination(dimensions, metric, width, data, set, INT64_MAX, false) < 0);
    }
}

int64_t tm_accounts_of_records(
    const tm_cell_file_view *file, int64_t first, int64_t end, uint64_t *accounts) {
    int64_t count = 0;
    for (int64_t record = first; record < end; record++) {
        uint64_t account = file_record(file, record)->account;
        if (count == 0 || accounts[count - 1] != account) accounts[count++] = account;
    }
    return count;
}
