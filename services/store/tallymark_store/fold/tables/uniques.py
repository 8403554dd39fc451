"""The sets of COUNT_UNIQUE metrics: one table from (period cell, value) to the latest operation.

If a value has several operations in one period, the latest wins, as ordered by `event_order`. ADD (and NONE)
put the value in the set; REMOVE does not. Late and reordered operations therefore produce the same set. A
removed value keeps its entry, because an older ADD may still arrive.

An entry is 40 bytes (five 64-bit words). Entries are stored in one dense array::

    0   row of the period cell u32, operation u32     3   order time i64 ns
    1   value, low word                               4   offset i64
    2   value, high word (0 except for strings)

A numeric value is stored as is (for UINT64, the same bits). A string is stored as BLAKE2b-128 over the
metric's uid and the tagged text.

A freed entry (its set was spilled to a file, see `cell_groups`) has the owner FREE_MEMBER, and word 1 is one
plus the next freed entry.
"""

from tallymark_core.layouts import Member

MEMBER_BYTES = 8 * Member.WORDS
FREE_MEMBER = -1
