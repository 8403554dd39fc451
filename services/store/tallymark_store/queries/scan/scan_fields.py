"""What the numbers mean that the core and scans over raw events exchange.

Sums go to **rows** (`layouts.ScanRow`), one for each bucket, account and group. A **group** is one code for each grouped dimension:
`CODE_MISSING`, `CODE_OTHER`, or `CODE_VALUES` + the number of a value. COUNT_UNIQUE keeps a second table, from (row, value) to
the operation that counts (`layouts.ScanUnique`).

The core grows nothing. Where a table is full, a scan returns a `NEED_` status and has changed nothing for the event at hand;
the state says where to go on once the table has grown.
"""

# Statuses of a scan.
DONE = 0
NEED_ROWS = 1
NEED_GROUPS = 2
NEED_VALUES = 3
NEED_UNIQUES = 4
FULL = 5  # no room for a further hit
MALFORMED = 6  # of the record that `state` points at

# What a scan reads of each event.
A_COUNT = 0  # the value is ignored
A_VALUES = 1
A_UNIQUE = 2
A_CHANGES = 3  # the value, and its product with the time

CODE_MISSING = 0
CODE_OTHER = 1
CODE_VALUES = 2

UNRESOLVED = -2  # stands in place of a set's group
