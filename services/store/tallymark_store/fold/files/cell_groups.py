"""The on-disk format of spilled units, and how they are looked up and reloaded into memory.

A **unit** is the fold's whole state for one account and metric in one billing period or one day. In a file it
is a run of records laid out like cells, twelve 64-bit words each (see `cells`). The first three words
identify the unit. The records are:

    for a period  the cell, with only the low 32 bits of its links: the fired thresholds, and the number of
                  thresholds in its row one record with the combination MEMBERS for every two entries of its
                  set: words 3 to 10 hold the value, time and offset of each entry; word 11 holds their
                  operations plus one, the first entry's in the low byte and the second entry's in the next
                  byte one record with the combination THRESHOLDS for every four thresholds: words 3 to 10
                  hold the totals at which they fire next; word 11 holds the record's index among these
                  records
    for a day     the head cell, with its flags, followed by the cells of the other combinations

Files are sorted by unit: metric slot and kind, account, start. They consist of 4 KiB blocks::

    42 records    count u64    checksum u64    zeros

The files are memory-mapped. The core sees a table of addresses with one row per file, by month
(`cell_months`). A block's checksum is verified on every use.

A lookup finds the files of the unit's month. It checks each file's range of start times, then its filter if
that is in memory, then an index of each block's first unit.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell
from tallymark_store.fold.tables.cells import NO_COMBO

Ints = npt.NDArray[np.int64]

MEMBERS = 0xFFFFFFFC  # stands in place of a combination
THRESHOLDS = 0xFFFFFFFD  # stands in place of a combination
THRESHOLDS_A_RECORD = 4
MEMBERS_A_RECORD = 2

BLOCK_BYTES = 4096
BLOCK_WORDS = BLOCK_BYTES // 8
BLOCK_RECORDS = 42


def combos_of(rows: Ints) -> Ints:
    """Return the combination of each cell or record; other kinds have a mark in its place."""
    return (rows[:, Cell.KEY] >> 32) & 0xFFFFFFFF


def counts_of(records: Ints) -> tuple[int, int]:
    """Return how many cells, and how many entries of sets, some records have."""
    combos = combos_of(records)
    operations = records[combos == MEMBERS, Cell.LINKS]
    members = np.count_nonzero(operations & 0xFF) + np.count_nonzero(operations & 0xFF00)
    return int(np.count_nonzero((combos != MEMBERS) & (combos != THRESHOLDS))), int(members)


def has_combo(combos: Ints) -> npt.NDArray[np.bool_]:
    """Return which cells or records are of a day, and of a metric with dimensions.

    A freed row has the mark of a period cell.
    """
    found: npt.NDArray[np.bool_] = (combos != NO_COMBO) & (combos < MEMBERS)
    return found
