"""The subscriptions of a partition's accounts: for each account and group of plans, facts and a timeline (ADR 47)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.facts import Cancellation, Fact
from tallymark_store.ledger.rules.phases import (
    EARLIER_FIELDS,
    Phase,
    PlanVersion,
    Timeline,
    Timelines,
)

_NONE: Final[Timelines] = {}
_Facts = Mapping[str, Sequence[Fact]]  # of one account, by group; replaced, and never changed


class _Stored(msgspec.Struct, array_like=True):
    plans: list[tuple[int, PlanRecord]]
    timelines: dict[int, dict[str, list[Phase]]]
    facts: dict[int, dict[str, list[Fact]]] = {}


class Subscriptions:
    """The subscriptions of one ledger.

    Attributes:
        plans: by code and version.
        accounts: that have ever subscribed, in the order of the log.
        capped: the uids of the features that some plan or override has had caps for.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Begin with what `encode` has returned. Raises msgspec.DecodeError for other bytes."""
        stored = msgspec.msgpack.decode(encoded, type=_Stored) if encoded else _Stored([], {})
        self.plans: dict[tuple[str, int], PlanVersion] = {}
        self.accounts = list(stored.timelines)
        self._timelines: dict[int, Timelines] = dict(stored.timelines)
        self._facts: dict[int, _Facts] = dict(stored.facts)
        # By uncommitted records: offset, account, former timelines, former facts.
        self._replaced: list[tuple[int, int, Timelines, _Facts | None]] = []
        self.capped: set[int] = set()
        # Of phases and facts; those that were taken back still count.
        self._entry_count = sum(len(phases) for own in stored.timelines.values() for phases in own.values())
        self._entry_count += sum(len(facts) for own in stored.facts.values() for facts in own.values())
        for offset, record in stored.plans:
            self.add_plan(record, offset)
        for timelines in stored.timelines.values():
            for timeline in timelines.values():
                self._note_caps(timeline)

    @property
    def memory_bytes(self) -> int:
        """About the memory of the timelines and facts."""
        return 700 * len(self._timelines) + 300 * self._entry_count

    def _note_caps(self, phases: Timeline) -> None:
        self.capped.update(uid for phase in phases for uid, one in phase.overrides.items() if one.caps)

    def of(self, account: int) -> Timelines:
        """Return an account's timelines."""
        return self._timelines.get(account, _NONE)

    def facts_of(self, account: int, group: str) -> Sequence[Fact]:
        """Return the facts of an account's subscriptions in a group, in the order of their calls."""
        return self._facts.get(account, {}).get(group, ())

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
        former = self.of(change.account)
        if former is _NONE:
            self.accounts.append(change.account)
        self._note_caps(change.phases)
        facts = self._facts.get(change.account)
        self._replaced.append((offset, change.account, former, facts))
        if change.facts:
            known = self.facts_of(change.account, change.group)
            self._facts[change.account] = {**(facts or {}), change.group: [*known, *change.facts]}
        timeline = change.applied_to(former.get(change.group, ()))
        self._entry_count += len(change.facts) + len(timeline) - len(former.get(change.group, ()))
        self._timelines[change.account] = {**former, change.group: timeline}

    def settle(self, end_offset: int) -> None:
        """Forget what the committed records below an offset have replaced."""
        if self._replaced and self._replaced[0][0] < end_offset:
            del self._replaced[: bisect_right(self._replaced, end_offset - 1, key=lambda one: one[0])]

    def take_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        self._undo(self._timelines, self._facts, applied)
        self._replaced = [one for one in self._replaced if one[0] < applied]
        del self.accounts[len(self._timelines) :]
        self.plans = {key: one for key, one in self.plans.items() if one.offset < applied}

    def _undo(self, timelines: dict[int, Timelines], facts: dict[int, _Facts], applied: int) -> None:
        for offset, account, former, former_facts in reversed(self._replaced):
            if offset < applied:
                break
            if former is _NONE:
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
        return msgspec.msgpack.encode((plans, timelines, facts) if facts else (plans, _as_earlier(timelines)))


def _as_earlier(timelines: dict[int, Timelines]) -> object:
    """Return timelines as a release without facts encodes them, so that the digests of replicas agree in an upgrade."""
    astuple = msgspec.structs.astuple
    return {
        account: {group: [astuple(one)[:EARLIER_FIELDS] for one in phases] for group, phases in own.items()}
        for account, own in timelines.items()
    }


def version_of(record: PlanRecord, offset: int = -1) -> PlanVersion:
    """Return a plan's record with its allowances by uid."""
    return PlanVersion(offset, record, {record.uids[code]: one for code, one in record.plan.features.items()})
