"""Finds the values that a payload would add to a leader's memory, and the events for which there is no room.

The fold has the known values, and it lags behind the judge. So the leader also remembers the values that it
has accepted and not yet folded. Definitions never come from the fold, because it may lack a metric. The
verdicts are in the log, so followers need none of this.
"""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from tallymark_core.library import core
from tallymark_protocol.chunks.payload import C_ACCOUNT, C_EVENTS, C_PROPERTY_ENDS
from tallymark_protocol.chunks.single_events import account_numbers
from tallymark_protocol.definitions.features import SHARE_PROPERTIES
from tallymark_protocol.definitions.loads import MARK_DIGITS, part_prefix
from tallymark_protocol.errors import Reason
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_store.fold import Fold, SchemaTable
from tallymark_store.fold.metrics.dimensions import WIDTH
from tallymark_store.ledger.storage.reservations import RESERVATION_BYTES
from tallymark_store.partition.judged_state import JudgedState
from tallymark_store.partition.prepared import Bytes, FoldItem, Ints, Words
from tallymark_store.partition.rations import reserved_values
from tallymark_store.partition.rations.payers import paying_mask
from tallymark_store.partition.rations.rated_values import RatedValues
from tallymark_store.partition.rations.restrictions import Accounts, Mask, Refused, holds_usage
from tallymark_store.partition.rations.value_room import ValueRoom

_VALUE_BYTES: Final = 96  # of a new value besides its text: its row, a combination, and their index entries


class _Additions(NamedTuple):
    """What the events of a payload would add. Each array has an entry for each event."""

    sizes: Ints  # in bytes
    judged_sizes: Ints  # the part that the judge stores without the fold: counts of caps, and reservations
    keys: Words  # a hash of what is new


class Admission(NamedTuple):
    """The decision on a payload. Each array has an entry for each event."""

    accounts: Accounts
    values: _Additions  # what counts towards rations
    growth: _Additions  # all that takes memory
    is_refused: Mask
    is_overdraft: Mask
    is_from_reserve: Mask


class _Unfolded(NamedTuple):
    """The new values of an accepted record."""

    end_offset: int
    keys: Words
    size: int


def _stored_bytes(fold: Fold, judged: JudgedState) -> int:
    ledger = judged.ledger
    size = fold.dimensions.memory_bytes + fold.state.set_bytes() + ledger.reservations.memory_bytes
    return size + (0 if ledger.caps is None else ledger.caps.counts.memory_bytes)


def _deciding_events(accounts: Accounts, found: _Additions) -> tuple[Ints, Ints, Ints]:
    """Return the deciding events in order, all events that add something, and the deciding event of each.

    An account's first event with a value decides for its other events with that value.
    """
    rows = np.flatnonzero(found.sizes)
    _, firsts, numbers = np.unique(found.keys[rows] ^ accounts[rows], return_index=True, return_inverse=True)
    return rows[np.sort(firsts)], rows, rows[firsts[numbers]]


def _stored_events(found: _Additions, record: FoldItem) -> Ints:
    """Return the first accepted event with each addition."""
    rows = np.flatnonzero(found.sizes)
    if record.verdicts is not None:
        rows = rows[record.verdicts[rows] == Reason.ACCEPTED]
    return rows[np.unique(found.keys[rows], return_index=True)[1]]


def _hash_of(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


class NewValues:
    """Admits the new values of one partition while this store leads it.

    Attributes:
        last_refusal: the account that was last refused a value before the store was full, and when; or None.
    """

    def __init__(self, room: ValueRoom, catalog: MetricCatalog) -> None:
        self.room = room
        self.last_refusal: tuple[int, int] | None = None
        self._catalog = catalog
        self._rated = RatedValues()
        self._unfolded: deque[_Unfolded] = deque()
        self._unfolded_bytes = 0
        self._counted_bytes = 0  # of the partition's values, which `room` has allowed for
        self._changes = -1  # the `SchemaTable.changes` from which the next four arrays were computed
        # These arrays are indexed by slot, and their last entry is for unknown metrics. `_value_slots` has
        # the slot if the events can add values, else -1. `_parents` has, for a load, the slot of the metric
        # that it belongs to, else -1.
        self._value_slots: Ints = np.full(1, -1)
        self._parents: Ints = np.full(1, -1)
        # The keys of the free dimensions, as `tm_find_new_values` reads them.
        self._free_keys: Bytes = np.zeros(0, np.uint8)
        self._free_key_starts: Ints = np.zeros(1, np.int64)

    def follow_count(self, fold: Fold, judged: JudgedState) -> None:
        """Subtract the unfolded values from the room, which a count of the memory has just updated."""
        self._counted_bytes = _stored_bytes(fold, judged)
        self._follow_fold(fold, judged)

    def _follow_fold(self, fold: Fold, judged: JudgedState) -> None:
        while self._unfolded and self._unfolded[0].end_offset <= fold.applied:
            self._unfolded_bytes -= self._unfolded.popleft().size
        size = _stored_bytes(fold, judged) + self._unfolded_bytes
        self.room.shrink(size - self._counted_bytes)
        self._counted_bytes = size

    def admit(
        self,
        fold: Fold,
        judged: JudgedState,
        payload: tuple[Bytes, Ints, Ints],
        derived: Sequence[tuple[int, str]],
        now_ns: int,
        *,
        takes: bool,
    ) -> Admission | None:
        """Decide which events of a validated payload lack room. None: none does, and none needs a `charge`.

        Args:
            fold: the partition's fold, which has the known values.
            judged: the judge's state.
            payload: the payload's bytes, its columns, and the slots of its metrics.
            derived: pairs of an index in its metric table and the code of a derived metric.
            now_ns: the leader's clock.
            takes: whether the events are takes and reservations.
        """
        (data, columns, slots), room, ledger = payload, self.room, judged.ledger
        is_small = columns.item(C_ACCOUNT) - columns.item(C_PROPERTY_ENDS) < room.unchecked_bytes
        if is_small and not room.has_charges:
            return None
        reserves = takes and ledger.has_grants(judged.schemas, slots)
        if is_small and not reserves:
            return None
        append_ns = judged.stamp(now_ns)
        growth = self._find(fold, judged, payload, derived, append_ns, is_strict=True)
        if growth.sizes.any():
            values = self._find(fold, judged, payload, derived, append_ns, is_strict=False)
        elif reserves:
            values = _Additions(growth.sizes.copy(), growth.judged_sizes.copy(), growth.keys.copy())
        else:
            return None
        self._follow_fold(fold, judged)
        masks = np.zeros((3, len(growth.sizes)), np.bool_)
        found = Admission(account_numbers(data, columns), values, growth, *masks)
        holds = self._add_reservations(found, fold, judged, payload) if reserves else {}
        if self._unfolded:
            unfolded = np.concatenate([one.keys for one in self._unfolded])
            values.sizes[np.isin(values.keys, unfolded)] = growth.sizes[np.isin(growth.keys, unfolded)] = 0
        self._ration_large_accounts(found, judged, holds, append_ns)
        self._refuse_beyond_rations(found, judged, append_ns)
        if not takes and ledger.features and found.is_refused.any():
            self._exempt_reserved_usage(found, judged, payload, append_ns)
        return found

    def charge(self, fold: Fold, judged: JudgedState, found: Admission, record: FoldItem) -> None:
        """Count what the events that the judge has accepted add."""
        accounts, values, growth = found.accounts, found.values, found.growth
        if len(charged := _stored_events(values, record)):
            self.room.charge(
                accounts[charged],
                values.sizes[charged],
                is_overdraft=found.is_overdraft[charged],
                is_from_reserve=found.is_from_reserve[charged],
            )
        if len(rows := _stored_events(growth, record)):
            self.room.holdings.add(accounts[rows], growth.sizes[rows])
            size = int((growth.sizes[rows] - growth.judged_sizes[rows]).sum())
            keys = np.concatenate((values.keys[charged], growth.keys[rows]))
            self._unfolded.append(_Unfolded(record.end_offset, keys, size))
            self._unfolded_bytes += size
            self._follow_fold(fold, judged)

    def _add_reservations(
        self, found: Admission, fold: Fold, judged: JudgedState, payload: tuple[Bytes, Ints, Ints]
    ) -> dict[int, int]:
        """Let each reservation ask for the room that its usage will need. Return their features by event."""
        values, growth, holds = found.values, found.growth, {}
        for event, feature_index, hold in reserved_values.holds_in(judged.ledger, *payload):
            account, holds[event] = int(found.accounts[event]), feature_index
            draws = judged.ledger.features[feature_index].feature.draws
            metrics = [record for draw in draws if (record := self._catalog.get(draw.metric))]
            new = reserved_values.unknown_values(
                fold, self._rated.of(judged.ledger, judged.schemas), judged.schemas, metrics, hold.properties
            )
            values.sizes[event] = sum(len(value) + _VALUE_BYTES for value in new)
            values.keys[event] = _hash_of(b"\0".join(new))
            own_bytes = RESERVATION_BYTES + sum(len(key + text) for key, text in hold.properties.items())
            growth.sizes[event], growth.judged_sizes[event] = own_bytes + values.sizes[event], own_bytes
            growth.keys[event] = _hash_of(b"%d" % (judged.end + event))  # each reservation is new
            found.is_refused[event] = self.room.overdraft_left(account) < 0
            if hold.properties == SHARE_PROPERTIES:  # local takes can pass a ration before their share ends
                adds_values = any(map(reserved_values.free_dimensions, metrics))
                if (adds_values and self.room.is_rationed) or not self.room.allows_shares(account):
                    found.is_refused[event] = True
        return holds

    def _ration_large_accounts(
        self, found: Admission, judged: JudgedState, holds: dict[int, int], now_ns: int
    ) -> None:
        """Count all growth of a large account as new values, and bound its open reservations."""
        deciding, rows, decided_by = _deciding_events(found.accounts, found.growth)
        is_large = np.zeros_like(found.is_refused)
        is_large[deciding] = self.room.of_large_accounts(
            found.accounts[deciding], found.growth.sizes[deciding]
        )
        is_large[rows] = is_large[decided_by]
        open_bytes = Counter[tuple[int, int]]()  # by account and feature
        for event, feature_index in holds.items():
            if is_large[event]:
                is_large[event], chain = False, (int(found.accounts[event]), feature_index)
                if chain not in open_bytes:
                    open_bytes[chain] = sum(
                        one.memory_bytes for one in judged.ledger.reservations.open(*chain, now_ns)
                    )
                open_bytes[chain] += int(found.growth.judged_sizes[event])
                found.is_refused[event] |= open_bytes[chain] > self.room.reservations_bytes_max
        for values, growth in zip(found.values, found.growth, strict=True):
            values[is_large] = growth[is_large]

    def _refuse_beyond_rations(self, found: Admission, judged: JudgedState, now_ns: int) -> None:
        accounts, sizes = found.accounts, found.values.sizes
        if not sizes.any():
            return
        deciding, rows, decided_by = _deciding_events(accounts, found.values)
        fits = np.zeros(len(sizes), np.bool_)
        fits[deciding] = self.room.fitting(accounts[deciding], sizes[deciding])
        if len(beyond := deciding[~fits[deciding]]):
            paid = beyond[paying_mask(judged.ledger, accounts[beyond], now_ns)]
            fits[paid] = found.is_from_reserve[paid] = self.room.fitting_reserve(accounts[paid], sizes[paid])
            if not self.room.refused and len(refused := beyond[~fits[beyond]]):
                self.last_refusal = int(accounts[refused[0]]), now_ns
        found.is_refused[rows] |= ~fits[decided_by]

    def _exempt_reserved_usage(
        self, found: Admission, judged: JudgedState, payload: tuple[Bytes, Ints, Ints], append_ns: int
    ) -> None:
        ledger, (sizes, _, keys) = judged.ledger, found.values
        is_refused, is_overdraft = found.is_refused, found.is_overdraft
        if ledger.reservations and not self.room.is_exhausted:
            is_overdraft |= reserved_values.events_of_shares(ledger, *payload, is_refused, append_ns)
        overdrawn: dict[int, int] = {}  # by account, the bytes of this payload's earlier settlements
        for account, events, is_held in reserved_values.settlement_chunks(ledger, *payload):
            rows = events[is_refused[events]]
            _, firsts = np.unique(keys[rows], return_index=True)
            size = overdrawn.get(account, 0) + int(sizes[rows[firsts]].sum())
            if is_held or size <= self.room.overdraft_left(account):
                is_overdraft[rows], overdrawn[account] = True, size
        is_refused &= ~is_overdraft

    def _find(
        self,
        fold: Fold,
        judged: JudgedState,
        payload: tuple[Bytes, Ints, Ints],
        derived: Sequence[tuple[int, str]],
        append_ns: int,
        *,
        is_strict: bool,
    ) -> _Additions:
        """Return an `Admission`'s `values`, or with `is_strict` its `growth`. Reservations are left out."""
        (data, columns, slots), schemas, ledger = payload, judged.schemas, judged.ledger
        rated = self._rated.of(judged.ledger, schemas)
        self._refresh_slot_arrays(schemas)
        keys = np.zeros(int(columns[C_EVENTS]), np.uint64)

        def sizes_in(checked_slots: Ints) -> Ints:
            found = np.zeros(len(keys), np.int64)
            core.find_new_values(
                data,
                columns,
                checked_slots,
                append_ns,
                schemas.arrays.native,
                self._free_keys,
                self._free_key_starts,
                fold.dimensions.arrays.native,
                rated.arrays.native,
                fold.state.arrays.native,
                is_strict or Refused.COMBINATIONS in self.room.refused,
                is_strict or Refused.SET_VALUES in self.room.refused,
                _VALUE_BYTES,
                found,
                keys,
            )
            return found

        # A load has its own table of values. A value is new only if neither the load nor its metric has it.
        value_slots, parents = self._value_slots[slots], self._parents[slots]
        parents[value_slots < 0] = -1
        sizes = sizes_in(value_slots)
        if (parents >= 0).any():
            sizes = np.minimum(sizes, sizes_in(np.where(parents >= 0, parents, value_slots)))
        for metric_index, code in derived:
            sizes += sizes_in(np.where(np.arange(len(slots)) == metric_index, schemas.slot_of(code), -1))
        cap_sizes = np.zeros_like(sizes)
        if ledger.sync_metrics(schemas) and ledger.caps is not None:
            draws = map(ledger.current_draw, slots.tolist())
            features = [-1 if one is None else one.feature_index for one in draws]
            ledger.caps.add_uncounted_values(
                data, columns, features, append_ns, cap_sizes, keys, with_short=is_strict
            )
        return _Additions(sizes + cap_sizes, cap_sizes, keys)

    def _refresh_slot_arrays(self, schemas: SchemaTable) -> None:
        if self._changes == schemas.changes:
            return
        self._changes = schemas.changes
        codes = [schemas.record(slot).schema.code for slot in range(schemas.count)]
        parents = {part_prefix(code): schemas.slot_of(code) for code in codes}
        voids = schemas.voids_slots
        self._value_slots = np.array(
            [
                *(slot if holds_usage(code) and slot not in voids else -1 for slot, code in enumerate(codes)),
                -1,
            ]
        )
        self._parents = np.array([*(parents.get(code[:-MARK_DIGITS], -1) for code in codes), -1])
        keys = [b""] * (schemas.count * WIDTH)
        for slot in range(schemas.count):
            for at, key in reserved_values.free_dimensions(schemas.record(slot)):
                keys[slot * WIDTH + at] = key.encode()
        self._free_keys = np.frombuffer(b"".join(keys), np.uint8)
        self._free_key_starts = np.cumsum([0, *map(len, keys)], dtype=np.int64)
