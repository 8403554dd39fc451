"""Maps codes to metrics by offset, and metrics to their dimensions, as arrays for the core.

The arrays are a copy of the schema table's data, so that a thread can use them.

A code that was deleted and created again refers to a different metric from the offset of its schema record
onwards. The dimension keys of a uid never change, so one list per metric is valid for all of its events.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Code, CodeVersion
from tallymark_core.library import core
from tallymark_store.fold.metrics.schemas import SchemaTable

Ints = npt.NDArray[np.int64]
Bytes = npt.NDArray[np.uint8]


class MetricNames:
    """The metrics of a partition as of one offset; immutable.

    Attributes:
        count: the number of slots.
        codes_of: the code of each slot.
        uids: the uid of each slot.
        ranks: each slot's rank when sorted by uid.
        alike: for each slot, the first slot that declares the same dimensions.
        table: maps a code and an offset to a slot, for the core.
        declared: which dimensions each slot declares, for the core.
    """

    def __init__(self, schemas: SchemaTable) -> None:
        self.count = schemas.count
        self.uids = schemas.uids.copy()
        self.ranks: Ints = self.uids.argsort().argsort().astype(np.int64)
        self.codes_of = [schemas.record(slot).schema.code for slot in range(self.count)]
        # By code: its (first offset, slot) pairs, ascending.
        meanings: dict[str, list[tuple[int, int]]] = {}
        for slot, code in enumerate(self.codes_of):  # slots are in log order
            meanings.setdefault(code, []).append((schemas.offsets_of(slot)[0], slot))
        self.pool, bounds = _concat_with_bounds([code.encode() for code in meanings])
        self.codes: Ints = np.zeros((len(meanings), Code.WORDS), np.int64)
        self.versions: Ints = np.zeros((self.count, CodeVersion.WORDS), np.int64)
        at = 0
        for c, versions in enumerate(meanings.values()):
            self.codes[c] = (*bounds[c], at, len(versions))
            for version in versions:
                self.versions[at] = version
                at += 1
        self.index = np.full(1 << max(4, (2 * len(meanings)).bit_length()), -1, np.int32)
        self.table = core.structures["code_table"](
            pool=self.pool,
            codes=self.codes,
            versions=self.versions,
            index=self.index,
            index_size=len(self.index),
        )
        core.index_codes(self.table, len(self.codes))
        keys: list[bytes] = []
        alike: dict[frozenset[bytes], int] = {}
        self.alike: Ints = np.zeros(self.count, np.int64)
        self.slot_keys: Ints = np.zeros((max(self.count, 1), 2), np.int64)
        for slot in range(self.count):
            declared = [dimension.key.encode() for dimension in schemas.record(slot).schema.filters]
            self.alike[slot] = alike.setdefault(frozenset(declared), slot)
            self.slot_keys[slot] = (len(keys), len(keys) + len(declared))
            keys += declared
        self.keys, self.key_bounds = _concat_with_bounds(keys)
        self.declared = core.structures["declared_keys"](
            keys=self.keys, bounds=self.key_bounds, of_metric=self.slot_keys
        )


def _concat_with_bounds(parts: list[bytes]) -> tuple[Bytes, Ints]:
    """Return the concatenated parts, and each part's start and end."""
    ends = np.cumsum([len(part) for part in parts], dtype=np.int64)
    starts = ends - np.array([len(part) for part in parts], np.int64)
    pool = np.frombuffer(bytearray(b"".join(parts) or b"\0"), np.uint8)
    return pool, np.ascontiguousarray(np.stack((starts, ends), axis=1))
