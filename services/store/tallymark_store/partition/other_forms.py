"""Finds the events that repeat an event under the other form of its id: `"101"` for `101`, or the reverse.

The two forms are two ids, with two keys. If an event's own id is new, and the other form has an equal event,
the event is a duplicate of that one. If the other form has a different event, the event counts, and gets a
warning. For example, after `101` with the value 5:

    "101" with the value 5   a duplicate
    "101" with the value 7   counts; but a conflict if "101" has had the value 5 before

Like any repeat, the duplicate renews its own id, with the stored event as the original (`dedup.id_index`).
Its form then names that event too. A replica therefore needs only the logged verdicts, and no key depends on
the release that has stored it.

The ids of grants, reservations and senders' reports have no other form: they name things for good.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.layout import PLAIN
from tallymark_protocol.chunks.payload import C_EVENTS, C_ID_ENCODING
from tallymark_protocol.chunks.single_events import account_numbers, metric_numbers
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.fold.rules import V15_OTHER_FORMS
from tallymark_store.partition.dedup import CONFLICT, DUPLICATE, LOOK_UP_AND_REMEMBER, LOOK_UP_ONLY
from tallymark_store.partition.event_ids import EventIds
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.prepared import Bytes, Ints, Words
from tallymark_store.partition.rations.restrictions import Mask
from tallymark_store.partition.remembered_ids import RememberedIds
from tallymark_store.partition.voided_ids import VoidedIds, void_metric_uid
from tallymark_store.wal.pages import PageCheck

_BOTH_FORMS: Final = 3  # a result of `core.other_form_keys`
_OF_USAGE: Final = frozenset({MetricKind.USAGE, MetricKind.PART})
_NEVER: Final = 2**62  # a position after every event


class Repeats(NamedTuple):
    """The events of a payload whose ids are new, but name a stored event through the other form."""

    rows: Ints
    verdicts: Bytes  # DUPLICATE, or CONFLICT after such a duplicate
    originals: Ints  # the offsets of the stored events
    fingerprints: Words  # those of the stored events


class OtherForms:
    """The other forms of a validated payload's ids, in arrays with an element per event.

    Attributes:
        wants: `LOOK_UP_ONLY` if the id has another form, and else 0.
        keys_lo, keys_hi: the key of that form.
        differs: set by `find_repeats`: the id is new, and its other form has a different event.
    """

    def __init__(self, partition: Partition, payload: Bytes, columns: Ints, slots: Ints) -> None:
        n, schemas = int(columns[C_EVENTS]), partition.judged.schemas
        self._partition, self._payload, self._slots = partition, (payload, columns), slots
        self.wants: Bytes = np.empty(n, np.uint8)
        self.keys_lo: Words = np.empty(n, np.uint64)
        self.keys_hi: Words = np.empty(n, np.uint64)
        self.differs: Mask | None = None
        self._forms = core.other_form_keys(
            payload, columns, slots, schemas.arrays.native, self.wants, self.keys_lo, self.keys_hi
        )
        if self._forms:
            codes = [schemas.record(slot).schema.code if slot >= 0 else "" for slot in slots.tolist()]
            is_usage = [kind_of(code) in _OF_USAGE for code in codes]
            if not all(is_usage):
                self.wants *= np.array(is_usage)[metric_numbers(payload, columns)]

    @classmethod
    def of(cls, partition: Partition, payload: Bytes, columns: Ints, slots: Ints) -> OtherForms | None:
        """Return the other forms of a payload's ids; None if no id has one under the log's rules."""
        if columns[C_ID_ENCODING] != PLAIN or partition.judged.rules.version < V15_OTHER_FORMS:
            return None
        found = cls(partition, payload, columns, slots)
        return found if found._forms else None

    def shared_keys(self, ids: EventIds) -> list[int]:
        """Return for each event a number that equal events under both forms share; 0 without another form."""
        mixed = (ids.keys_lo ^ self.keys_lo) + ids.fingerprints
        shared: list[int] = np.where((self.wants != 0) & (ids.wants != 0), mixed, np.uint64(0)).tolist()
        return shared

    def find_repeats(self, ids: EventIds, base: int, floor: int, check: PageCheck | None) -> Repeats | None:
        """Return the repeats under the other form, or None. Changes no id; raises as `DedupIndex.judge`.

        An event with `LOOK_UP_AND_REMEMBER` is taken to be stored, at `base` plus its position, unless it is
        a repeat. The other arguments are those of `DedupIndex.judge`.
        """
        n, self.differs = len(self.wants), None
        # Both forms are looked up together, so that a payload waits once for the blocks of files.
        has_form = (self.wants != 0) & (ids.wants != 0)
        verdicts, offsets = np.zeros(2 * n, np.uint8), np.full(2 * n, -1, np.int64)
        self._partition.judged.dedup.judge(
            np.concatenate((ids.keys_lo, self.keys_lo)),
            np.concatenate((ids.keys_hi, self.keys_hi)),
            np.concatenate((ids.fingerprints, ids.fingerprints)),
            np.concatenate((ids.wants != 0, has_form)) * np.uint8(LOOK_UP_ONLY),
            base,
            floor,
            verdicts,
            offsets,
            check,
        )
        if self._forms != _BOTH_FORMS and not verdicts[n:].any():
            return None
        rows = np.flatnonzero(has_form & (offsets[:n] < 0))  # the remaining arrays have only these events
        fingerprints, originals, is_equal = (
            ids.fingerprints[rows],
            offsets[n + rows],
            verdicts[n + rows] == DUPLICATE,
        )
        self._follow_voids(rows, fingerprints, originals, is_equal)
        own, other = self._numbered_keys(ids, rows)
        positions = np.arange(len(rows))
        first_stored = _first_of_each(own, ids.wants[rows] == LOOK_UP_AND_REMEMBER)
        beside = np.flatnonzero((originals < 0) & (first_stored[other] < positions))
        earlier = first_stored[other[beside]]
        originals[beside], is_equal[beside] = (
            base + rows[earlier],
            fingerprints[beside] == fingerprints[earlier],
        )
        # An id names the other form's event from its first equal event on, unless it has its own by then.
        first_equal = _first_of_each(own, is_equal)[own]
        is_repeat = (first_equal <= positions) & (first_equal <= first_stored[own])
        self.differs = np.zeros(n, np.bool_)
        self.differs[rows[(originals >= 0) & ~is_repeat]] = True
        named = first_equal[is_repeat]
        found = np.where(fingerprints[is_repeat] == fingerprints[named], DUPLICATE, CONFLICT).astype(np.uint8)
        return Repeats(rows[is_repeat], found, originals[named], fingerprints[named])

    def _numbered_keys(self, ids: EventIds, rows: Ints) -> tuple[Ints, Ints]:
        """Number the distinct keys of some events. Return the numbers of their ids and their other forms."""
        halves = [(ids.keys_lo[rows], self.keys_lo[rows]), (ids.keys_hi[rows], self.keys_hi[rows])]
        keys = np.stack([np.concatenate(half) for half in halves], axis=1).view("S16").ravel()
        numbers = np.unique(keys, return_inverse=True)[1]
        return numbers[: len(rows)], numbers[len(rows) :]

    def _follow_voids(self, rows: Ints, fingerprints: Words, originals: Ints, is_equal: Mask) -> None:
        """Where the other form's event was voided, put an equal event that has followed it in its place."""
        partition, schemas = self._partition, self._partition.judged.schemas
        voids_uids = np.array([void_metric_uid(schemas, slot) for slot in self._slots.tolist()], np.uint64)
        if not voids_uids.any():
            return
        metrics, accounts = metric_numbers(*self._payload)[rows], account_numbers(*self._payload)[rows]
        chosen = np.flatnonzero((originals >= 0) & ~is_equal & (voids_uids[metrics] != 0))
        ids = RememberedIds(partition, partition.index)
        voided, ends = VoidedIds(partition, ids), np.full(len(chosen), partition.log_end)
        is_voided = voided.are_voided_before(
            accounts[chosen], voids_uids[metrics[chosen]], originals[chosen], ends
        )
        for at in chosen[is_voided | (originals[chosen] < ids.floor)].tolist():  # an old void is forgotten
            slot = self._slots[metrics.item(at)]
            uid = int(schemas.uids[slot])
            successor = voided.equal_successor(
                int(accounts[at]), uid, int(originals[at]), int(fingerprints[at])
            )
            if successor is not None:
                originals[at], is_equal[at] = successor[0], True


def _first_of_each(keys: Ints, chosen: Mask) -> Ints:
    """Return by the number of a key the position of its first chosen event, or `_NEVER`."""
    firsts = np.full(2 * len(keys), _NEVER, np.int64)
    np.minimum.at(firsts, keys[chosen], np.flatnonzero(chosen))
    return firsts
