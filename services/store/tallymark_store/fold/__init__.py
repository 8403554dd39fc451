"""The fold: applies one partition's committed, accepted events to its totals.

Applying records:

    fold                           `Fold`: a partition's totals, and how each record changes them
    state                          the arrays of cells, sets and thresholds: their capacity and sizes
    alert_records                  the alert records, in memory and in files
    bills, closed_bills            the state for bills; which bills are closed
    bill_pages, adjustments        the encoding of closed bills; open and settled adjustments
    bill_marks, late_events        changes that may affect closed bills
    level_marks                    changes that may have shifted a level

Functions that read or move the totals of a `Fold`:

    account_totals, rankings       one account's totals; the accounts with the largest totals
    day_cells, cell_stats          the day cells of all accounts; decoding a cell's statistics
    level_cells, active_accounts   the sums of all changes of amounts; the accounts with usage in a range
    snapshots, digests             copies for checkpoints; digests for comparing replicas
    erased, erased_values          the erased accounts; removing their text from the dimensions
    retention                      deleting the months before a horizon
    cold_units, spilled_copies     spilling cold totals to files; reading spilled totals
    cell_months, cell_floors       the months and ages by which totals spill; deleting the totals of ended
                                   time

Data structures:

    growing_arrays, hash_index     arrays that grow in place, and the hash index of their rows
    rules                          the rules by which a log's events are judged and folded
    schemas, clock_changes         each metric as arrays for the core: aggregation, periods, thresholds
    dimensions                     property sets as numbered combinations of dimension values
    cells                          period cells and day cells: the running statistics
    uniques                        the sets of COUNT_UNIQUE metrics
    event_order                    the time order of two events
    thresholds, alert_positions    threshold crossings, and the positions of the resulting alert records
    state_arrays                   the arrays that the core updates in its single pass over events
    freed_rows                     the free lists of these arrays
    units, unit_files              totals in files
    alert_files                    alert records in files
    month_records, month_files     closed bills and the ledger's past, by month and account

Totals are a pure function of the log: the fold uses no clock, network or disk.
"""

from tallymark_store.fold.fold import Fold
from tallymark_store.fold.metrics.schemas import SchemaTable

__all__ = ["Fold", "SchemaTable"]
