/* Lookups for a restricted leader, whose store is nearly out of memory: whether an event would add a new
 * value, and which accounts exist. */
#include "fold/cell_groups.h"
#include "fold/dimensions.h"
#include "metrics/calendar.h"

/* A property set's values of free dimensions. */
typedef struct {
    int64_t count;
    int64_t new_count; /* of the values that aren't interned yet */
    int64_t new_bytes; /* of their texts */
    uint64_t hash;     /* of all values */
} free_values;

static free_values find_free_values(const tm_dimensions *dimensions, const tm_dimensions *rated,
    const uint8_t *free_keys, const int64_t *free_key_starts, int64_t metric, int64_t width,
    const uint8_t *data, span set) {
    free_values values = {0};
    for (int64_t position = set.start; position < set.end;) {
        property found = property_at(data, position);
        int64_t key_length = found.key.end - found.key.start;
        position = found.value.end;
        for (int64_t owner = metric * DIMENSIONS_MAX; owner < metric * DIMENSIONS_MAX + width; owner++) {
            if (!key_length || free_key_starts[owner + 1] - free_key_starts[owner] != key_length) continue;
            if (!equal_bytes(free_keys + free_key_starts[owner], data + found.key.start, key_length))
                continue;
            const uint8_t *text = data + found.value.start;
            int64_t length = found.value.end - found.value.start;
            values.count++;
            values.hash += mix64(hash_bytes(text, length, mix64(dimensions->seed + (uint64_t)owner)));
            if (tm_find_value(dimensions, text, length, owner) != -1 ||
                tm_find_value(rated, text, length, owner) >= 0)
                continue;
            values.new_count++;
            values.new_bytes += length;
        }
    }
    return values;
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
    int64_t append_ns, const tm_schemas *schemas, const uint8_t *free_keys, const int64_t *free_key_starts,
    const tm_dimensions *dimensions, const tm_dimensions *rated, const tm_fold *fold, bool with_combinations,
    bool with_sets, int64_t value_bytes, int64_t *sizes, uint64_t *keys) {
    for (int64_t i = 0; i < columns->events; i++) {
        int64_t metric = slots[event_metric_index(data, columns, i)];
        if (metric < 0 || metric >= schemas->count) continue;
        int64_t width = schemas->metrics[metric].dimensions;
        span set = property_set_span(data, columns, event_set_number(data, columns, i));
        if (schemas->metrics[metric].aggregation ==
            AGGREGATION_COUNT_UNIQUE) { /* such a metric interns no dimension values */
            if (!with_sets || !adds_value_to_set(data, columns, i, metric, append_ns, schemas, fold))
                continue;
            tm_key value = unique_value(data, columns, i, schemas->uids[metric]);
            sizes[i] = value_bytes;
            keys[i] += mix64(value.lo + mix64(event_account(data, columns, i) + mix64((uint64_t)metric)));
            continue;
        }
        free_values values =
            find_free_values(dimensions, rated, free_keys, free_key_starts, metric, width, data, set);
        sizes[i] = values.new_count * value_bytes + values.new_bytes;
        /* With at most one undeclared value, the declared values bound the number of combinations. */
        if (!values.new_count && values.count > 1 && with_combinations &&
            resolve_combination(dimensions, metric, width, data, set, INT64_MAX, false) == -1)
            sizes[i] = value_bytes;
        keys[i] += values.hash;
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
