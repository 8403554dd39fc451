"""Units in files: their format, how they are found, and how they come back into memory.

A **unit** is all that the fold knows of an account's metric in one billing period, or in one day. In a file it is a
run of records in the form of cells, twelve 64-bit words each (see `cells`). The first three words name the unit:

    of a period   the cell; of its links only the low 32 bits: fired thresholds, and how many thresholds its row has
                  a record with the combination MEMBERS for every two entries of its set: value, time and offset of
                  each in the words 3 to 10; in word 11 their operations plus one: the first's in the low byte, the
                  second's in the next
                  a record with the combination THRESHOLDS for every four thresholds: the totals at which they fire
                  next in the words 3 to 10, the record's place among them in word 11
    of a day      the head's cell, with its flags; then the cells of the other combinations

Files are sorted by units: metric slot and kind, account, start. They consist of blocks of 4 KiB::

    42 records    count u64    checksum u64    zeros

The files are mapped. The core sees a table of addresses, a row per file, the newest first. Every use of a block checks
its checksum.

A look-up goes through a file's range of starts, a filter, and an index of the blocks' first units.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Cell
from tallymark_store.fold.cells import NO_COMBO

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


def has_combo(combos: Ints) -> npt.NDArray[np.bool_]:
    """Return which cells or records are of a day, and of a metric with dimensions. A freed row has the mark of a period cell."""
    found: npt.NDArray[np.bool_] = (combos != NO_COMBO) & (combos < MEMBERS)
    return found
