"""The on-disk format of spilled cell groups.

A **cell group** is the fold's whole state for one account and metric in one billing period or one day. It is
spilled and reloaded as a whole. In a file it is consecutive records laid out like cells, twelve 64-bit words
each (see `cells`). The first three words identify the group. A day's records are its head cell, with its
flags, and then the cells of the other combinations. A period's records are:

    - the cell, with only the low 32 bits of its last word: the fired thresholds and the number of thresholds;
    - one record with the combination MEMBERS for every two entries of its set. Words 3 to 10 hold the value,
      time and offset of each entry. Word 11 holds their operations plus one, the first entry's in the low
      byte and the second entry's in the next byte;
    - one record with the combination THRESHOLDS for every four thresholds. Words 3 to 10 hold the totals at
      which they fire next. Word 11 holds the record's index among these records.

Files are sorted by group: metric slot and kind, account, start. They consist of 4 KiB blocks::

    42 records    count u64    checksum u64    zeros

The files are memory-mapped. The core sees a table of addresses with one row per file, by month
(`cell_months`). A block's checksum is verified on every use.

A lookup finds the files of the group's month. It checks each file's range of start times, then the file's
filter if that is in memory, then an index of each block's first group.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell
from tallymark_store.fold.tables.cells import NO_COMBO

Ints = npt.NDArray[np.int64]

MEMBERS = 0xFFFFFFFC  # in the combination field: the record holds entries of a set
THRESHOLDS = 0xFFFFFFFD  # in the combination field: the record holds thresholds
THRESHOLDS_PER_RECORD = 4
MEMBERS_PER_RECORD = 2

BLOCK_BYTES = 4096
BLOCK_WORDS = BLOCK_BYTES // 8
BLOCK_RECORDS = 42


def day_kind(slot: int) -> int:
    """Return the kind of a metric's cell groups for days: the number by which a file is sorted first."""
    return 2 * slot


def period_kind(slot: int) -> int:
    """Return the kind of a metric's cell groups for periods; see `day_kind`."""
    return 2 * slot + 1


def combos_of(rows: Ints) -> Ints:
    """Return the combination field of each cell or record, which may be PERIOD, MEMBERS or THRESHOLDS."""
    return (rows[:, Cell.KEY] >> 32) & 0xFFFFFFFF


def count_cells_and_set_entries(records: Ints) -> tuple[int, int]:
    """Return the number of cells and the number of set entries in these records."""
    combos = combos_of(records)
    operations = records[combos == MEMBERS, Cell.LINKS]
    members = np.count_nonzero(operations & 0xFF) + np.count_nonzero(operations & 0xFF00)
    return int(np.count_nonzero((combos != MEMBERS) & (combos != THRESHOLDS))), int(members)


def has_combo(combos: Ints) -> npt.NDArray[np.bool_]:
    """Return a mask of the combination fields that belong to day cells of metrics with dimensions.

    A freed row looks like a period cell, and so is excluded.
    """
    found: npt.NDArray[np.bool_] = (combos != NO_COMBO) & (combos < MEMBERS)
    return found
