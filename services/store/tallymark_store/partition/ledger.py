"""What the accounts of a partition may still use.

The **ledger** has a row for each grant. Every accepted event of a metric that draws on a feature uses its account's grants up, in
log order and by the time at which the record was appended. So the rows are a function of the log, and equal on every copy.

The ledger stands where the judge does: at a leader at the log's end, elsewhere at the folded offset. The ledger keeps each
row as it was before an uncommitted record changed it, so that a store that stops leading can take the change back.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.library import Structure, core
from tallymark_protocol import int128, limits
from tallymark_protocol.features import (
    EVERY,
    EVERY_ADDED,
    EVERY_DEFAULT,
    UNLIMITED,
    FeatureRecord,
    Terms,
    decode_feature,
    encode_feature,
    ended_by,
    hold_of,
    terms_of,
)
from tallymark_protocol.model import PeriodType
from tallymark_protocol.payload import C_EVENTS, parse_properties
from tallymark_protocol.periods import Period, period_of, window_of
from tallymark_protocol.single_events import SingleEvent, read_event
from tallymark_protocol.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.cell_stats import aggregation
from tallymark_store.fold.growing_arrays import Arena
from tallymark_store.fold.hash_index import Index
from tallymark_store.fold.rules import EXACT_GIVING_BACK, GIVING_BACK, VERSION
from tallymark_store.partition.draws import Drawing, draw_tables
from tallymark_store.partition.given_back import Voided, cost_of, grants_used, voided_events
from tallymark_store.partition.grant_events import GRANT, GrantEvents, Rows, read_grants
from tallymark_store.partition.prepared import Bytes, Ints
from tallymark_store.partition.reservations import Held, Reservations

CHANGE: Final = np.dtype([("offset", "<i8"), ("row", "<i8"), ("before", GRANT)])

NOTHING: Final = -2  # the amount of a feature without a default allowance

_GRANTS, _CHANGES, _NEED = range(3)  # of the counters
_ROWS_RESERVED: Final = 1 << 26
_CHANGES_FIRST: Final = 1_024
_REMEMBERED_MAX: Final = 1_024  # metric tables of payloads
_PERIODS: Final = {"day": PeriodType.DAY, "month": PeriodType.CALENDAR, "year": PeriodType.YEAR}


class _Uses(NamedTuple):
    """What the events of some metrics do."""

    draws: bool  # some use features up
    gives_back: bool  # some void events that did
    has_grants: bool  # some are grants
    is_complete: bool  # all do one or the other


class Balance(NamedTuple):
    """What an account has of a grant, or of a default allowance, at an instant."""

    amount: int  # for the window; UNLIMITED
    used: int
    beyond: int  # usage in the window for which no grant had anything left
    starts_ns: int
    expires_ns: int
    window: Period
    every: int  # as in GRANT
    offset: int  # of the event that made the grant; -1 of a default allowance

    @property
    def left(self) -> int:
        """What is left of the amount, where there is one."""
        return max(self.amount - self.used, 0)


def balances_in_force(found: list[Balance], now_ns: int) -> list[Balance]:
    """Return what an account can use at an instant: its grants in force, and the default allowance unless one of them takes its place."""
    granted = [
        one for one in found if one.every != EVERY_DEFAULT and one.starts_ns <= now_ns < one.expires_ns
    ]
    if any(one.every != EVERY_ADDED for one in granted):
        return granted
    return granted + [one for one in found if one.every == EVERY_DEFAULT]


class Ledger:
    """The features of one copy of a partition, and its accounts' grants.

    Args:
        salt: of the process's tables.

    Attributes:
        features: by their places. A deleted feature keeps its place.
        reservations: of the accounts.
    """

    def __init__(self, salt: int = 0) -> None:
        self.features: list[FeatureRecord] = []
        self.reservations = Reservations()
        self._log: list[tuple[int, FeatureRecord]] = []  # each FEATURE record, with its offset
        self._salt = salt
        # From the first feature on:
        self._grants: Arena
        self._index: Index
        self._changes: Rows = np.zeros(0, CHANGE)
        self._counters: Ints = np.array([0, 0, -1], np.int64)
        self._drawing: dict[int, Drawing] = {}  # by slot of the metric
        self._tables = draw_tables({}, 0)
        self._allowances: Ints = np.zeros((0, 4), np.int64)  # by place of the feature
        self._holders: dict[int, int] = {}  # the place of the feature whose grants a metric's slot has
        self._room: Ints = np.zeros(2, np.int64)  # what the core writes about one account
        self._voids: dict[
            int, int
        ] = {}  # by slot of the voided events of a metric that draws, the metric's slot
        self._schemas = -1  # the changes of metrics that the tables by slot know
        self._uses: dict[bytes, _Uses] = {}  # by the slots of payloads
        self._native: Structure | None = None

    @property
    def begins_at(self) -> int:
        """The offset of the first FEATURE record: events behind it use features up."""
        return self._log[0][0]

    # ------------------------------------------------------------ features

    def place_of(self, uid: int) -> int:
        """Return the place of a feature, -1 if the partition has none with this uid."""
        return next((place for place, known in enumerate(self.features) if known.uid == uid), -1)

    def put_feature(self, record: FeatureRecord, offset: int) -> None:
        """Take the FEATURE record at an offset."""
        if not self._log:
            self._make_arrays()
        self._log.append((offset, record))
        self._use_features()

    def _use_features(self) -> None:
        newest: dict[int, FeatureRecord] = {}
        for _, record in self._log:
            newest[record.uid] = record
        self.features = list(newest.values())
        self._allowances = np.zeros((len(self.features), 4), np.int64)
        self._allowances[:, 3] = np.array([record.uid for record in self.features], np.uint64).view(np.int64)
        for place, record in enumerate(self.features):
            default = None if record.deleted else record.feature.default
            amount = NOTHING if default is None else UNLIMITED if default.amount is None else default.amount
            self._allowances[place, 0] = amount
        self._schemas = -1
        self._native = None

    def _make_arrays(self) -> None:
        self._grants = Arena(GRANT, reserve_rows=_ROWS_RESERVED)
        self._index = Index()
        self._changes = np.zeros(_CHANGES_FIRST, CHANGE)

    def _use_schemas(self, schemas: SchemaTable) -> None:
        """Find the slots of the metrics that draw on features, or have their grants."""
        self._schemas = schemas.changes
        self._drawing = {}
        self._holders = {}
        self._uses = {}
        self._native = None
        for place, record in enumerate(self.features):
            if record.deleted:
                continue
            slot = schemas.slot_of_uid(record.uid)
            if slot >= 0:
                self._holders[slot] = place
            for uid, draw in zip(record.metrics, record.feature.draws, strict=True):
                slot = schemas.slot_of_uid(uid)
                if slot >= 0:
                    self._drawing[slot] = Drawing(place, draw, not aggregation(schemas, slot).has_values)
        self._tables = draw_tables(self._drawing, schemas.count)
        drawing = {
            schemas.slot_of_uid(uid) for _, record in self._log for uid in record.metrics
        }  # at any time
        self._voids = {
            one.slot: slot for slot in drawing - {-1} for one in schemas.parts_of(slot) if one.part.subtracts
        }

    def _look(self, schemas: SchemaTable, slots: Ints) -> _Uses:
        self.learn(schemas)
        key = slots.tobytes()
        found = self._uses.get(key)
        if found is None:
            known = slots[slots >= 0]
            has_grants = not self._holders.keys().isdisjoint(known.tolist())
            draws = np.isin(known, [*self._drawing])
            held = [slot in self._holders for slot in known.tolist()]
            is_complete = len(known) == len(slots) and bool((draws | held).all())
            gives_back = not self._voids.keys().isdisjoint(known.tolist())
            found = _Uses(bool(draws.any()), gives_back, has_grants, is_complete)
            if len(self._uses) >= _REMEMBERED_MAX:
                self._uses.clear()
            self._uses[key] = found
        return found

    def has_grants(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Say whether some of a payload's metrics have grants as events."""
        return bool(self.features) and self._look(schemas, slots).has_grants

    # ------------------------------------------------------------ for the judge

    def learn(self, schemas: SchemaTable) -> bool:
        """Know all metrics of the partition; return whether there is any feature."""
        if self.features and self._schemas != schemas.changes:
            self._use_schemas(schemas)
        return bool(self.features)

    def lacks_feature(self, schemas: SchemaTable, slots: Ints) -> bool:
        """Say whether one of a payload's metrics neither draws on a feature that is known here, nor has its grants."""
        return not self.features or not self._look(schemas, slots).is_complete

    def drawing(self, slot: int) -> Drawing | None:
        """Return how a metric's events use a feature up; None if they don't."""
        return self._drawing.get(slot)

    def holder_of(self, slot: int) -> int:
        """Return the feature whose grants are a metric's events, -1 for another metric."""
        return self._holders.get(slot, -1)

    def left(self, account: int, place: int, append_ns: int, time_ns: int) -> tuple[int, int]:
        """Return what an account has left of a feature for an event (UNLIMITED; NOTHING), and when some amount is there anew.

        As for drawing, what happened before a window began has nothing of it.
        """
        self._renew_allowances(append_ns)
        core.left(self._ready(), account, place, append_ns, self._room)
        left, resets_ns = self._room.tolist()
        if left != NOTHING and (resets_ns <= append_ns or time_ns < append_ns):
            # A window is over, and no event has begun the next one; or the event is late.
            left, resets_ns = self._left_by_balances(account, place, append_ns, time_ns)
        if left > 0 and self.reservations:
            left = max(left - self.reservations.total(account, place, append_ns), 0)
        return left, resets_ns

    def _left_by_balances(self, account: int, place: int, append_ns: int, time_ns: int) -> tuple[int, int]:
        in_force = balances_in_force(self.balances(account, place, append_ns), append_ns)
        ends = [one.window.end_ns for one in in_force if one.every and one.window.end_ns < one.expires_ns]
        usable = [one for one in in_force if one.window.start_ns <= time_ns]
        is_unlimited = any(one.amount == UNLIMITED for one in usable)
        left = UNLIMITED if is_unlimited else min(sum(one.left for one in usable), limits.VALUE_MAX)
        return left, min(ends, default=TIME_END_NS)

    def grant_events(
        self,
        data: Bytes,
        columns: Ints,
        slots: Ints,
        verdicts: Bytes | None,
        append_ns: int,
        *,
        adds: bool = True,
    ) -> GrantEvents:
        """Return the accepted events of a payload's grants metrics; `adds` as for `read_grants`."""
        return read_grants(data, columns, slots, verdicts, self._holders, self.features, append_ns, adds=adds)

    def judge_new(self, data: Bytes, columns: Ints, found: GrantEvents, verdicts: Bytes) -> None:
        """Refuse events that make grants without an id or an amount, or that an account has already."""
        new = found.pattern_of >= 0
        events, pattern_of = found.events[new], found.pattern_of[new]
        core.judge_grants(
            data, columns, events, pattern_of, len(events), found.patterns, self._ready(), verdicts
        )

    def find(self, account: int, place: int, key: npt.NDArray[np.uint64]) -> int:
        """Return the row of a grant, -1 if the account has none with this key."""
        grants = self._grants.array
        row = core.first_grant(self._ready(), account, place)
        while row >= 0:
            if (grants[row]["id"] == key).all():
                return row
            row = int(grants[row]["next"]) - 1
        return -1

    # ------------------------------------------------------------ taking records in

    def take(
        self,
        data: Bytes,
        columns: Ints,
        schemas: SchemaTable,
        verdicts: Bytes | None,
        base_offset: int,
        append_ns: int,
        *,
        version: int = VERSION,
    ) -> None:
        """Take an event batch of the log: its accepted events make grants, use them up, or void events that did.

        `version` is that of the log's rules there: see `fold.rules`.
        """
        slots = schemas.metrics_of(data, columns).slots
        draws, has_voids, has_grants, _ = self._look(schemas, slots)
        gives_back, is_exact = version >= GIVING_BACK, version >= EXACT_GIVING_BACK
        has_voids &= gives_back
        if not draws and not has_grants and not has_voids:
            return
        self._renew_allowances(append_ns)
        if has_voids:
            # First: an event that is amended in this record may use what it gives back.
            for voided in voided_events(data, columns, slots, verdicts, self._voids):
                self._give_back(voided, schemas, base_offset, append_ns, is_exact=is_exact)
        done = 0
        if has_grants:
            found = self.grant_events(data, columns, slots, verdicts, append_ns, adds=gives_back)
            first = 0
            while first < len(found.events):
                event = int(found.events[first])
                if draws:
                    self._draw(data, columns, slots, verdicts, done, event, base_offset, append_ns)
                    done = event + 1
                if found.pattern_of[first] < 0:
                    single = read_event(data, columns, event)
                    place = int(found.places[first])
                    self._take_other(single, place, base_offset, append_ns, is_exact=is_exact)
                    first += 1
                    continue
                end = first + 1 if draws else found.run_from(first)
                self._make_grants(data, columns, found, first, end, base_offset)
                first = end
        if draws:
            self._draw(data, columns, slots, verdicts, done, int(columns[C_EVENTS]), base_offset, append_ns)

    def _draw(
        self,
        data: Bytes,
        columns: Ints,
        slots: Ints,
        verdicts: Bytes | None,
        first: int,
        last: int,
        base_offset: int,
        append_ns: int,
    ) -> None:
        counters = self._counters
        while first < last:
            first = core.draw_events(
                data, columns, verdicts, first, last, base_offset, append_ns, slots, self._ready()
            )
            if first == last:
                return
            if counters[_NEED] >= 0:
                self._renew(int(counters[_NEED]), base_offset, append_ns)
                counters[_NEED] = -1
            elif not self._index.make_room():
                self._grow_changes()
            self._native = None

    def _ready(self) -> Structure:
        """Return the ledger for the core, with room for another grant and two changes."""
        if self._counters[_CHANGES] + 2 > len(self._changes):
            self._grow_changes()
        if self._counters[_GRANTS] >= len(self._grants.array):
            self._grants.ensure(int(self._counters[_GRANTS]) + 1)
            self._native = None
        if self._index.make_room():
            self._native = None
        if self._native is None:
            self._native = core.structures["ledger"](
                grants=self._grants.array,
                grants_room=len(self._grants.array),
                index=(self._index.table, self._index.shards),
                changes=self._changes,
                changes_room=len(self._changes),
                **self._tables._asdict(),
                features=self._allowances,
                counters=self._counters,
                seed=self._salt,
            )
        return self._native

    def _grow_changes(self) -> None:
        larger = np.zeros(2 * len(self._changes), CHANGE)
        larger[: len(self._changes)] = self._changes
        self._changes = larger
        self._native = None

    def _renew_allowances(self, append_ns: int) -> None:
        """Have the windows of default allowances contain a record's append time."""
        for place, (amount, start, end, _) in enumerate(self._allowances.tolist()):
            if amount != NOTHING and not start <= append_ns < end:
                self._allowances[place, 1:3] = self._default_window(place, append_ns)

    def _default_window(self, place: int, time_ns: int) -> tuple[int, int]:
        record = self.features[place]
        default = record.feature.default
        assert default is not None, "only a default allowance has such windows"
        if default.every is None:
            return 0, TIME_END_NS
        window = period_of(time_ns, _PERIODS[default.every], 1, record.zone)
        return window.start_ns, window.end_ns

    def _renew(self, row: int, offset: int, append_ns: int) -> None:
        """Begin the window of a grant that contains a record's append time."""
        core.keep_grant(self._ready(), offset, row)
        grant = self._grants.array[row]
        record = self.features[int(grant["feature"])]
        window = window_of(int(grant["starts_ns"]), EVERY[int(grant["every"]) - 1], append_ns, record.zone)
        grant["window_start"], grant["window_end"] = window.start_ns, window.end_ns
        grant["used"] = grant["beyond"] = 0

    def _make_grants(
        self, data: Bytes, columns: Ints, found: GrantEvents, first: int, end: int, base_offset: int
    ) -> None:
        while first < end:
            first = core.make_grants(
                data, columns, found.events, found.pattern_of, first, end, found.patterns, base_offset,
                self._ready(),
            )  # fmt: skip
            self._native = None

    def _take_other(
        self, event: SingleEvent, place: int, offset: int, append_ns: int, *, is_exact: bool
    ) -> None:
        """Take an event that changes a grant, or that begins or ends a reservation."""
        record, properties = self.features[place], parse_properties(event.properties)
        if ended := ended_by(properties):
            key = key_of(event.account, record.uid, ended).tobytes()
            self.reservations.put(offset, event.account, place, key, None)
        elif hold := hold_of(properties):
            key = key_of(event.account, record.uid, event.id).tobytes()
            self.reservations.put(
                offset, event.account, place, key, Held(hold.amount, append_ns + hold.for_ns)
            )
        elif (terms := terms_of(event.value, properties)) is not None and terms.changes:
            row = self.find(event.account, place, key_of(event.account, record.uid, terms.changes))
            if row >= 0:
                self._change(row, terms, offset, append_ns, is_exact=is_exact)

    def _give_back(
        self, voided: Voided, schemas: SchemaTable, offset: int, append_ns: int, *, is_exact: bool
    ) -> None:
        """Give back what a voided event had used: first of its overage, then of grants, the last used one first."""
        cost = cost_of(voided, self._log, schemas)
        place = -1 if cost is None else self.place_of(cost.uid)
        if cost is None or place < 0:
            return
        left, rows = cost.amount, []
        row = core.first_grant(self._ready(), voided.account, place)
        while row >= 0:
            rows.append(row)
            row = int(self._grants.array[row]["next"]) - 1
        found = grants_used(self._grants.array, rows, voided, append_ns)
        for field, some in (
            ("beyond", found.known if is_exact else found.running),
            ("used", found.running[::-1]),
        ):
            for row in some:
                known = _number(self._grants.array[row][field])
                part = min(left, known)
                if part:
                    core.keep_grant(self._ready(), offset, row)
                    self._grants.array[row][field] = int128.to_words(known - part)
                    left -= part

    def _change(self, row: int, terms: Terms, offset: int, append_ns: int, *, is_exact: bool) -> None:
        grant = self._grants.array[row]
        if append_ns >= grant["window_end"]:
            self._renew(row, offset, append_ns)
        core.keep_grant(self._ready(), offset, row)
        if terms.amount is not None:
            grant["amount"] = terms.amount
        if terms.expires_ns is not None:
            # Events used the grant until now, also where the change names an earlier end: a voided one gives back to this grant alone.
            was_until_ns = min(int(grant["expires_ns"]), append_ns)
            grant["expires_ns"] = max(terms.expires_ns, was_until_ns) if is_exact else terms.expires_ns

    # ------------------------------------------------------------ committed records, and lost leaderships

    def settle(self, end_offset: int, append_ns: int) -> None:
        """Forget what was before the records below an offset, which are committed; the last one was appended at `append_ns`."""
        self.reservations.settle(end_offset, append_ns)
        count = int(self._counters[_CHANGES])
        if count:
            done = int(np.searchsorted(self._changes["offset"][:count], end_offset))
            self._changes[: count - done] = self._changes[done:count].copy()
            self._counters[_CHANGES] = count - done

    def take_back(self, applied: int) -> None:
        """Take back what records from an offset on have changed."""
        if not self._log:
            return
        self.reservations.take_back(applied)
        core.take_back_grants(self._ready(), applied)
        self._log = [(offset, record) for offset, record in self._log if offset < applied]
        self._use_features()

    # ------------------------------------------------------------ reading

    def balances(self, account: int, place: int, now_ns: int) -> list[Balance]:
        """Return what an account has of a feature at an instant, which is not before the last record."""
        found = []
        grants, record = self._grants.array, self.features[place]
        row = core.first_grant(self._ready(), account, place)
        has_default = False
        while row >= 0:
            grant = grants[row]
            every = int(grant["every"])
            window = Period(int(grant["window_start"]), int(grant["window_end"]))
            amount, used, beyond = int(grant["amount"]), _number(grant["used"]), _number(grant["beyond"])
            starts_ns = int(grant["starts_ns"])
            if every == EVERY_DEFAULT:
                has_default = True
                amount = int(self._allowances[place, 0])
                now = window if amount == NOTHING else Period(*self._default_window(place, now_ns))
            elif (
                every != EVERY_ADDED and every and min(now_ns, int(grant["expires_ns"]) - 1) >= window.end_ns
            ):
                # An expired grant stays as it was in its last window.
                last_ns = min(now_ns, int(grant["expires_ns"]) - 1)
                now = window_of(starts_ns, EVERY[every - 1], last_ns, record.zone)
            else:
                now = window
            if now != window:
                used = beyond = 0
            offset = -1 if every == EVERY_DEFAULT else int(grant["offset"])
            if amount >= 0:
                # What was used stays granted, where the amount was lowered since.
                amount = max(amount, min(used, limits.VALUE_MAX))
            if amount != NOTHING:
                found.append(
                    Balance(amount, used, beyond, starts_ns, int(grant["expires_ns"]), now, every, offset)
                )
            row = int(grant["next"]) - 1
        if not has_default and self._allowances[place, 0] != NOTHING:
            now = Period(*self._default_window(place, now_ns))
            amount = int(self._allowances[place, 0])
            found.append(Balance(amount, 0, 0, 0, TIME_END_NS, now, EVERY_DEFAULT, -1))
        return found

    # ------------------------------------------------------------ checkpoints, and comparing copies

    def _earlier(self, applied: int) -> Rows:
        """Return a copy of the grants as of the folded offset."""
        copy: Rows = self._grants.array[: int(self._counters[_GRANTS])].copy()
        return copy[: core.earlier_grants(self._ready(), applied, copy)]

    def parts(self, applied: int, last_ns: int) -> dict[str, Rows | bytes]:
        """Return the parts of a checkpoint that hold the ledger as of the folded offset; none where there is no feature.

        `last_ns` is the append time of the record before that offset.
        """
        log = [(offset, encode_feature(record)) for offset, record in self._log if offset < applied]
        if not log:
            return {}
        return {
            "ledger.features": msgspec.msgpack.encode(log),
            "ledger.grants": self._earlier(applied),
            "ledger.reservations": self.reservations.encode(applied, last_ns),
        }

    @classmethod
    def of_parts(cls, parts: Mapping[str, Any], salt: int) -> Ledger:
        """Restore the ledger from the parts of a checkpoint.

        Raises:
            ValueError: the parts don't fit together.
            RemoteProtocolError: a feature can't be read.
        """
        ledger = cls(salt)
        if "ledger.features" not in parts:
            return ledger
        for offset, data in msgspec.msgpack.decode(
            bytes(parts["ledger.features"]), type=list[tuple[int, bytes]]
        ):
            ledger.put_feature(decode_feature(data), offset)
        grants = np.asarray(parts["ledger.grants"])
        if grants.dtype != GRANT or (len(grants) and grants["feature"].max() >= len(ledger.features)):
            raise ValueError("the grants are not those of these features")
        ledger._grants.ensure(len(grants) + 1)
        ledger._grants.array[: len(grants)] = grants
        ledger._counters[_GRANTS] = len(grants)
        row = 0
        while row < len(grants):
            row = core.index_grants(ledger._ready(), row)
        ledger.reservations.load(bytes(parts["ledger.reservations"]))
        return ledger

    def digest(self, applied: int, last_ns: int) -> int:
        """Return a 64-bit digest of the ledger as `parts` has it; 0 where there is no feature."""
        log = [encode_feature(record) for offset, record in self._log if offset < applied]
        if not log:
            return 0
        grants = self._earlier(applied)
        log.append(self.reservations.encode(applied, last_ns))
        state = hashlib.blake2b(b"".join(log), digest_size=8).digest()
        return (int.from_bytes(state, "little") + core.digest_grants(grants, len(grants))) & (2**64 - 1)


def _number(words: Any) -> int:
    return int128.from_words(*words.tolist())


def key_of(account: int, uid: int, identifier: bytes) -> npt.NDArray[np.uint64]:
    """Return the key of the id of an account's grant or reservation; `uid` is the feature's."""
    key = np.zeros(2, np.uint64)
    core.blake2b_128(account, uid, identifier, len(identifier), key)
    return key
