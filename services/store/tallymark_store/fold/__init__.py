"""The fold: from committed, accepted events to totals, one partition at a time.

Applying records:

    fold                           `Fold`: a partition's totals, and how each record changes them
    state                          the arrays of cells, sets and thresholds: their room, and their sizes
    alert_records                  the alert records, in memory and in files
    bills, closed_bills            closed bills and their adjustments
    bill_marks, late_events        what has reached into closed bills
    level_marks                    what may have shifted a level

Reading and moving totals, as functions of a `Fold`:

    account_totals, rankings       one account's totals; the accounts with the largest totals
    day_cells, cell_stats          the day cells of all accounts; what the words of a cell say
    snapshots, digests             copies for checkpoints; sums by which copies are compared
    erased, erased_values          the erased accounts; taking their texts out of the dimensions
    cold_units, spilled_copies     moving cold totals to files; reading totals that only files have

What they consist of:

    growing_arrays, hash_index     arrays that grow in place, and the hash index of their rows
    rules                          the rules by which a log's events are judged and folded
    schemas, clock_changes         each metric as arrays for the core: aggregation, periods, thresholds
    dimensions                     property sets as numbered combinations of dimension values
    cells                          period cells and day cells: the running statistics
    uniques                        the sets of COUNT_UNIQUE metrics
    event_order                    the order of two events by time
    thresholds, alert_positions    crossings, and the positions of the alert records that they cause
    state_arrays                   the arrays that the core's one pass over events updates
    freed_rows                     the lists of free rows in these arrays
    units, unit_files              totals in files
    alert_files                    alert records in files

Totals are a pure function of the log: the fold knows no clock, network or disk.
"""

from tallymark_store.fold.fold import Fold
from tallymark_store.fold.schemas import SchemaTable

__all__ = ["Fold", "SchemaTable"]
