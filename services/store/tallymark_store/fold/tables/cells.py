"""The layout of a cell: the statistics of one account and metric.

A cell covers a billing period, or a day and one combination.

A cell is 96 bytes (twelve 64-bit words). Cells are stored in one dense array in order of creation::

    0   account          u64                6   min           i64
    1   start            i64 ns: of the     7   max           i64
                         period, or day     8   last value    i64
    2   slot u32, combination u32           9   last time     i64 ns: order time, see `event_order`
    3   count            i64               10   last offset   i64
    4   sum, low word    u64               11   next u32, aux u32
    5   sum, high word   i64

This is `tm_cell` in the core. An `Index` finds a cell by a hash of words 0 to 2.

A **period cell** has the combination PERIOD. Its last word holds threshold state. In the low half, bits 0 to
7 and 16 to 31 record which thresholds have fired, and bits 8 to 15 hold the number of thresholds in the
cell's threshold row. The high half is one plus the position of that row. In a period cell of a COUNT_UNIQUE
metric, `count` is the number of operations and `sum` is the size of the set.

A **day cell** has the combination's number (0 for metrics without dimensions). The first cell for an account,
metric and day is the **head** of a chain that links all combinations of that day through `next` (one plus a
row number). The head's aux holds the flag HEAD, the length of the chain, and the flag OVERFLOW if a
combination was omitted because the chain was full. If the metric has dimensions, the head has a second index
entry under the combination HEAD_KEY, so that a query can read a day without knowing its combinations.

A cell remains, with a count of 0, when corrections remove all of its events.

A metric over time stores its **moment** in words 6 to 8: the 192-bit sum of value times event time. Word 9 is
an event time. A period cell of such a metric may hold only threshold state and no events.

A **level cell** has the start `LEVEL_START`: see `level_cells`.

COUNT ignores the value: its cells use only words 0 to 3, 9, 10 and 11.

Spilling a cell to a file (see `cell_groups`) **frees** its row: word 2 is FREE, word 0 is one plus the next
freed row (0 at the end of the list), and the other words are zero.
"""

from tallymark_core.layouts import Cell

CELL_BYTES = 8 * Cell.WORDS

NO_COMBO = 0
HEAD_KEY = 0xFFFFFFFE  # used only for index lookups, never stored in a cell
PERIOD = 0xFFFFFFFF
FREE = -1  # the key of a freed row; no slot has this key

HEAD = 1 << 30  # a flag in a day cell's `aux` field
OVERFLOW = 1 << 31
LENGTH_MASK = HEAD - 1


def signed(account: int) -> int:
    """Reinterpret an unsigned account id as the int64 that a cell stores."""
    return account - 2**64 if account >= 2**63 else account


def fired_thresholds(links: int) -> int:
    """Return a bit for each threshold that has fired, given the last word of a period cell."""
    return links & 0xFF | links >> 8 & 0xFFFF00
