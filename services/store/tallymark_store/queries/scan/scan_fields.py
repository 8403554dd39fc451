"""Constants that the core and the scans over raw events exchange.

Sums are written to **rows** (`layouts.ScanRow`), one per bucket, account and group. A **group** is one code
per grouped dimension: `CODE_MISSING`, `CODE_OTHER`, or `CODE_VALUES` + the number of a value. COUNT_UNIQUE
uses a second table, which maps (row, value) to the operation that counts (`layouts.ScanUnique`).

The core never grows a table. If a table is full, the scan returns a `NEED_` status without changing anything
for the current event. The scan's state records where to resume after the table has grown.
"""

# Statuses of a scan.
DONE = 0
NEED_ROWS = 1
NEED_GROUPS = 2
NEED_VALUES = 3
NEED_UNIQUES = 4
FULL = 5  # the array of matches is full
MALFORMED = 6  # the scan's state has the index of the malformed record

# Which statistics a scan computes.
SCAN_COUNT = 0  # ignores values
SCAN_VALUES = 1
SCAN_UNIQUES = 2
SCAN_CHANGES = 3  # also sums value times event time, for a time-weighted metric

CODE_MISSING = 0
CODE_OTHER = 1
CODE_VALUES = 2

UNRESOLVED = -2  # in the cache of each property set's group: not looked up yet
