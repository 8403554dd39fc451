"""Computes digests of a fold, for comparing the replicas of a partition."""

from __future__ import annotations

import hashlib

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Counters
from tallymark_core.library import core
from tallymark_protocol.definitions.metrics import encode_record
from tallymark_store.fold.erased_sets import without_entries
from tallymark_store.fold.fold import Fold
from tallymark_store.fold.rules import encode_rules
from tallymark_store.fold.spilled_copies import spilled_copies
from tallymark_store.fold.tables.cells import signed
from tallymark_store.fold.tables.state_arrays import StateArrays

Ints = npt.NDArray[np.int64]


def digest_of(fold: Fold) -> int:
    """Return a 64-bit digest of the fold's logical state.

    The digest is equal on all replicas that applied the same log up to the same offset.
    """
    without_alerts = fold.state.counters.copy()
    without_alerts[Counters.ALERTS] = 0
    total = _digest_arrays(fold, fold.state.arrays.replace(counters=without_alerts)) + fold.alerts.first
    total += fold.month_records.digest()
    for copy in spilled_copies(fold):
        total += _digest_arrays(fold, copy)
    counters: Ints = np.zeros(Counters.WORDS, dtype=np.int64)
    for position, rows in fold.alerts.parts(fold.alerts.first, fold.alerts.count):
        counters[[Counters.ALERT_BASE, Counters.ALERTS]] = position, len(rows)
        copy = fold.state.arrays.replace(alerts=np.array(rows), counters=counters)
        total += _digest_arrays(fold, copy)
    for slot in range(fold.schemas.count):
        state = encode_record(fold.schemas.record(slot)) + repr(fold.schemas.declared(slot)).encode()
        total += _hash64(state)
    for encoded in filter(None, (fold.corrections.encoded(), fold.bills.encoded())):
        total += _hash64(encoded)
    if len(fold.state.floors):
        total += _hash64(fold.state.floors.tobytes())
    for table in fold.erased.parts().values():
        total += _hash64(table.tobytes())
    return total & (2**64 - 1)


def _digest_arrays(fold: Fold, state: StateArrays) -> int:
    digest = core.digest_state(state.native, fold.dimensions.arrays.native, fold.schemas.uids)
    if fold.dimensions.file is not None:
        fold.dimensions.arrays.check(signed(digest))
    if len(erased := without_entries(fold).accounts):
        digest -= core.digest_set_entries_of(state.native, fold.schemas.uids, erased, len(erased))
    return digest


def rules_digest_of(fold: Fold) -> int:
    """Return a 64-bit digest of the log's rules and histories.

    `digest_of` leaves these out, because any start of a store may begin a new history.
    """
    state = encode_rules(fold.rules) + repr(fold.alerts.positions.starts).encode()
    return _hash64(state)


def _hash64(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")
