"""The subscriptions of a partition's accounts: for each account and group of plans, facts and a timeline (ADR 47)."""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.facts import Cancellation, Fact
from tallymark_store.ledger.rules.phases import (
    EARLIER_FIELDS,
    Phase,
    PlanVersion,
    Timeline,
    Timelines,
    phases_from,
)

_NONE: Final[Timelines] = {}
_DECODED_MAX: Final = 2_048  # accounts whose timelines are kept decoded
_ENTRY_OVERHEAD: Final = 130  # bytes of the Python objects around an account's timelines, or its facts
_END_BYTES: Final = 80  # of an entry of `Subscriptions._ended_ns`

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_timelines: Final = msgspec.msgpack.Decoder(dict[str, list[Phase]]).decode
_decode_facts: Final = msgspec.msgpack.Decoder(dict[str, list[Fact]]).decode


class _Stored(msgspec.Struct, array_like=True):
    plans: list[tuple[int, PlanRecord]]
    timelines: dict[int, msgspec.Raw]
    facts: dict[int, msgspec.Raw] = {}


class Subscriptions:
    """The subscriptions of one ledger. They are kept encoded, which takes a quarter of the memory.

    Attributes:
        plans: by code and version.
        accounts: that have ever subscribed, in the order of the log.
        capped: the uids of the features that some plan or override has had caps for.
        memory_bytes: about the memory of the timelines and facts; those that were taken back still count.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Begin with what `encode` has returned. Raises msgspec.DecodeError for other bytes."""
        stored = msgspec.msgpack.decode(encoded, type=_Stored) if encoded else _Stored([], {})
        self.plans: dict[tuple[str, int], PlanVersion] = {}
        self.accounts = list(stored.timelines)
        self.capped: set[int] = set()
        self.memory_bytes = 0
        # By account, each a map by group.
        self._timelines: dict[int, bytes] = {}
        self._facts: dict[int, bytes] = {}
        self._decoded: dict[int, Timelines] = {}
        # By account, since when it has no plan at all. Most accounts of an old store have left, and a closing
        # skips them undecoded.
        self._ended_ns: dict[int, int] = {}
        # By uncommitted records: offset, account, former timelines, former facts.
        self._replaced: list[tuple[int, int, bytes | None, bytes | None]] = []
        for offset, record in stored.plans:
            self.add_plan(record, offset)
        for account, raw in stored.timelines.items():
            timelines = _decode_timelines(raw)
            self._put(self._timelines, account, timelines)
            self._note_end(account, timelines)
            for timeline in timelines.values():
                self._note_caps(timeline)
        for account, raw in stored.facts.items():
            self._put(self._facts, account, _decode_facts(raw))

    def _put(self, table: dict[int, bytes], account: int, by_group: object) -> None:
        former = table.get(account)
        table[account] = encoded = _encode(by_group)
        self.memory_bytes += len(encoded) + (_ENTRY_OVERHEAD if former is None else -len(former))

    def _note_end(self, account: int, timelines: Timelines) -> None:
        lasts = [timeline[-1] for timeline in timelines.values() if timeline]
        if lasts and not any(phase.plan for phase in lasts):
            self.memory_bytes += 0 if account in self._ended_ns else _END_BYTES
            self._ended_ns[account] = max(phase.start_ns for phase in lasts)
        else:
            self._ended_ns.pop(account, None)

    def _note_caps(self, phases: Timeline) -> None:
        self.capped.update(uid for phase in phases for uid, one in phase.overrides.items() if one.caps)

    def of(self, account: int) -> Timelines:
        """Return an account's timelines."""
        if (found := self._decoded.get(account)) is None:
            if (encoded := self._timelines.get(account)) is None:
                return _NONE
            if len(self._decoded) >= _DECODED_MAX:
                self._decoded.clear()
            found = self._decoded[account] = _decode_timelines(encoded)
        return found

    def with_timelines(
        self, account: int, timelines: Timelines, plans: dict[tuple[str, int], PlanVersion]
    ) -> Subscriptions:
        """Return a copy, only for reading one account, in which the account has other timelines."""
        found = copy.copy(self)
        found.plans, found._decoded = plans, {account: timelines}
        return found

    def has_plan(self, account: int, period: Period) -> bool:
        """Return whether an account has a plan at some time of a period."""
        return period.start_ns < self._ended_ns.get(account, TIME_END_NS) and any(
            phase.plan and phase.start_ns < period.end_ns
            for timeline in self.of(account).values()
            for phase in phases_from(timeline, period.start_ns)
        )

    def facts_of(self, account: int, group: str) -> Sequence[Fact]:
        """Return the facts of an account's subscriptions in a group, in the order of their calls."""
        return self._all_facts(account).get(group, ())

    def _all_facts(self, account: int) -> dict[str, list[Fact]]:
        return _decode_facts(self._facts[account]) if account in self._facts else {}

    def next_number(self, account: int) -> int:
        """Return a number above those of an account's phases."""
        return (
            max((timeline[-1].number for timeline in self.of(account).values() if timeline), default=-1) + 1
        )

    def endings(self, account: int, time_ns: int, *, has_facts: bool) -> list[TimelineChange]:
        """Return the changes that end all subscriptions of an account at an instant, for good."""
        facts: list[Fact] = [Cancellation(0, time_ns, time_ns, "")] if has_facts else []
        return [
            TimelineChange(account, group, time_ns, [Phase(number, time_ns, is_derived=has_facts)], facts)
            for number, group in enumerate(self.of(account), self.next_number(account))
        ]

    def add_plan(self, record: PlanRecord, offset: int) -> None:
        """Keep a version of a plan, unless it is known."""
        if (record.plan.code, record.plan.version) not in self.plans:
            self.plans[record.plan.code, record.plan.version] = version = version_of(record, offset)
            self.capped.update(uid for uid, one in version.allowances.items() if one.caps)

    def change(self, change: TimelineChange, offset: int) -> None:
        """Apply a change of the record at an offset."""
        account, group, former = change.account, change.group, self.of(change.account)
        if former is _NONE:
            self.accounts.append(account)
        self._note_caps(change.phases)
        self._replaced.append((offset, account, self._timelines.get(account), self._facts.get(account)))
        if change.facts:
            facts = self._all_facts(account)
            self._put(self._facts, account, {**facts, group: [*facts.get(group, ()), *change.facts]})
        timelines = {**former, group: change.applied_to(former.get(group, ()))}
        self._put(self._timelines, account, timelines)
        self._note_end(account, timelines)
        self._decoded.pop(account, None)

    def commit(self, end_offset: int) -> None:
        """Forget what the committed records below an offset have replaced."""
        if self._replaced and self._replaced[0][0] < end_offset:
            del self._replaced[: bisect_right(self._replaced, end_offset - 1, key=lambda one: one[0])]

    def roll_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        self._undo(self._timelines, self._facts, applied)
        self._decoded.clear()
        for account in {account for offset, account, _, _ in self._replaced if offset >= applied}:
            self._note_end(account, self.of(account))
        self._replaced = [one for one in self._replaced if one[0] < applied]
        del self.accounts[len(self._timelines) :]
        self.plans = {key: one for key, one in self.plans.items() if one.offset < applied}

    def _undo(self, timelines: dict[int, bytes], facts: dict[int, bytes], applied: int) -> None:
        for offset, account, former, former_facts in reversed(self._replaced):
            if offset < applied:
                break
            if former is None:
                del timelines[account]
            else:
                timelines[account] = former
            if former_facts is None:
                facts.pop(account, None)
            else:
                facts[account] = former_facts

    def encode(self, applied: int, keeps: Callable[[int], bool] | None = None) -> bytes:
        """Return the subscriptions as of the folded offset, of all accounts or of some; empty where there are none."""
        timelines, facts = dict(self._timelines), dict(self._facts)
        self._undo(timelines, facts, applied)
        if keeps is not None:
            timelines = {account: one for account, one in timelines.items() if keeps(account)}
            facts = {account: one for account, one in facts.items() if account in timelines}
        if not timelines:
            return b""
        plans = [(one.offset, one.record) for one in self.plans.values() if one.offset < applied]
        if not facts:
            return _encode((plans, _as_earlier(timelines)))
        tables = (
            {account: msgspec.Raw(one) for account, one in table.items()} for table in (timelines, facts)
        )
        return _encode((plans, *tables))


def _as_earlier(timelines: dict[int, bytes]) -> object:
    """Return timelines as a release without facts encodes them, so that the digests of replicas agree in an upgrade."""
    astuple = msgspec.structs.astuple
    return {
        account: {
            group: [astuple(one)[:EARLIER_FIELDS] for one in phases]
            for group, phases in _decode_timelines(own).items()
        }
        for account, own in timelines.items()
    }


def version_of(record: PlanRecord, offset: int = -1) -> PlanVersion:
    """Return a plan's record with its allowances by uid."""
    return PlanVersion(offset, record, {record.uids[code]: one for code, one in record.plan.features.items()})
