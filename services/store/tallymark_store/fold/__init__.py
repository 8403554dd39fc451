"""The fold: applies one partition's committed, accepted events to its totals.

The totals and their changes:

    fold              `Fold`: a partition's totals, and how each record changes them
    rules             the versioned rules by which a log's events are judged and folded
    state             the arrays of cells, sets and thresholds that the core updates
    level_cells       the sum of all changes of an amount over time
    month_records     closed bills and the ledger's ended months, by month and account
    erased_accounts   the set of erased accounts
    erased_values     removing the text of erased accounts from the dimensions
    retention         deleting the months before a horizon
    cell_floors       deleting the cells of those months
    cold_groups       spilling cold cells to files
    spilled_copies    reading spilled cells
    snapshots         copying the state for a checkpoint
    digests           hashing the state, to compare replicas

Subpackages:

    reads             totals for queries
    billing           closed bills, adjustments and corrections
    alerts            alert records
    files             the formats of cell files, alert files and month files
    metrics           metrics, periods, billing days and dimensions, as arrays for the core
    tables            row layouts, growing arrays and hash indexes

Terms used throughout the package:

    uid               a metric's identity; a code that is deleted and created again gets a new uid
    slot              a metric's index in the partition's arrays
    combination       an event's values of all dimensions of its metric, interned as one number
    set               the distinct values of a COUNT_UNIQUE metric, for one account and period
    cell group        an account's cells, set and thresholds for one metric and one period or day
    free dimension    a dimension that declares no values, and so accepts any text

Totals are a pure function of the log: the fold uses no clock, network or disk.
"""

from tallymark_store.fold.fold import Fold
from tallymark_store.fold.metrics.schemas import SchemaTable

__all__ = ["Fold", "SchemaTable"]
