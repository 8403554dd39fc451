/* Checks the thresholds of time-weighted metrics. Their totals grow without events, so the leader computes
 * the totals and writes them to the log.
 *
 * The period's cell holds the state of the thresholds, as for any metric. A total that is written twice
 * therefore raises only one alert. */
#include "fold/cell_groups.h"
#include "metrics/billings.h"
#include "metrics/calendar.h"

int64_t tm_apply_reached_totals(const tm_reached *totals, int64_t first, int64_t count, int64_t metric,
    int64_t time, int64_t offset, int64_t append_ns, const tm_schemas *schemas,
    const tm_dimensions *dimensions, const tm_fold *fold, const tm_billings *billings) {
    crossing found = {metric_period_at(schemas, metric, time), offset, append_ns};
    const tm_threshold *thresholds = &schemas->thresholds[metric * THRESHOLD_POSITIONS_MAX];
    int64_t start = found.period.start, key = cell_key(metric, PERIOD);
    for (; first < count && !is_index_full(&fold->cell_index); first++) {
        uint64_t account = totals[first].account;
        if (billings) {
            own_month own = account_month_at(billings, account, time);
            if (!month_has_cell(own)) continue;
            found.period = own.month;
            start = own.month.start | OWN_MONTH;
        }
        uint64_t hash = cell_hash(account, start, key, fold->seed);
        int64_t row = find_cell(fold, hash, account, start, key);
        if (row < 0 && fold->file_count > 0) {
            if (!reload_group(fold, dimensions, (tm_group_name){metric << 1 | 1, account, start}, false))
                break;
            row = find_cell(fold, hash, account, start, key);
        }
        if (row < 0) row = new_cell(fold, hash, account, start, key);
        check_thresholds(fold, &fold->cells[row], thresholds, schemas->metrics[metric].thresholds,
            to_wide(totals[first].total), found);
    }
    return first;
}
