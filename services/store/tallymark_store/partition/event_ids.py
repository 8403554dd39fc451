"""Hashes the event ids of a payload into the keys that `dedup.DedupIndex` looks up."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from tallymark_core.library import core
from tallymark_store.fold.metrics.schemas import SchemaArrays
from tallymark_store.partition.dedup import LOOK_UP_ONLY
from tallymark_store.partition.prepared import Bytes, Ints, Words


class EventIds(NamedTuple):
    """The hashed ids of a payload, in arrays with an element per event (`tm_event_id_keys` in the core)."""

    known: int  # the number of events that have an id
    wants: Bytes  # what the index does with the id: 0 for nothing, `LOOK_UP_AND_REMEMBER` or `LOOK_UP_ONLY`
    keys_lo: Words  # the two halves of the id's 128-bit hash
    keys_hi: Words
    fingerprints: Words  # a hash of the event's content, which tells a duplicate from a conflict

    def look_up_only(self) -> EventIds:
        """Return the same ids for a lookup that remembers none of them."""
        return self._replace(wants=np.where(self.wants != 0, LOOK_UP_ONLY, 0).astype(np.uint8))


def hash_event_ids(
    data: Bytes, columns: Ints, slots: Ints, schemas: SchemaArrays, verdicts: Bytes
) -> EventIds:
    """Hash the id and the content of each accepted event of a validated payload."""
    n = len(verdicts)
    wants = np.empty(n, dtype=np.uint8)
    lo, hi, fingerprints = np.empty(n, np.uint64), np.empty(n, np.uint64), np.empty(n, np.uint64)
    known = core.event_id_keys(data, columns, slots, schemas.native, verdicts, wants, lo, hi, fingerprints)
    return EventIds(known, wants, lo, hi, fingerprints)
