"""The subscriptions of a partition's accounts: for each account and group of plans, a timeline of phases (ADR 37)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.model import Allowance
from tallymark_store.ledger.records import Phase, TimelineChange

Timeline = Sequence[Phase]  # in the order of time
Timelines = Mapping[str, Timeline]  # of one account, by group; replaced, and never changed

_NONE: Final[Timelines] = {}
_start_of: Final = attrgetter("start_ns")


def phase_at(timeline: Timeline, time_ns: int) -> Phase | None:
    """Return the phase that holds at an instant; None before the first one."""
    count = bisect_right(timeline, time_ns, key=_start_of)
    return timeline[count - 1] if count else None


def phases_before(timeline: Timeline, time_ns: int) -> Timeline:
    """Return the phases that start before an instant."""
    return timeline[: bisect_right(timeline, time_ns - 1, key=_start_of)]


def phases_from(timeline: Timeline, time_ns: int) -> Timeline:
    """Return the phase that holds at an instant, if any, and all later ones."""
    return timeline[max(bisect_right(timeline, time_ns, key=_start_of) - 1, 0) :]


class PlanVersion(NamedTuple):
    """A version of a plan that the log has."""

    offset: int  # of the first record with it
    record: PlanRecord
    allowances: dict[int, Allowance]  # by the uid of a feature


class _Stored(msgspec.Struct, array_like=True):
    plans: list[tuple[int, PlanRecord]]
    timelines: dict[int, dict[str, list[Phase]]]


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
        self._replaced: list[
            tuple[int, int, Timelines]
        ] = []  # by uncommitted records: offset, account, former timelines
        self.capped: set[int] = set()
        for offset, record in stored.plans:
            self.add_plan(record, offset)
        for timelines in stored.timelines.values():
            for timeline in timelines.values():
                self._note_caps(timeline)

    def _note_caps(self, phases: Timeline) -> None:
        self.capped.update(uid for phase in phases for uid, one in phase.overrides.items() if one.caps)

    def of(self, account: int) -> Timelines:
        """Return an account's timelines."""
        return self._timelines.get(account, _NONE)

    def next_number(self, account: int) -> int:
        """Return a number above those of an account's phases."""
        return (
            max((timeline[-1].number for timeline in self.of(account).values() if timeline), default=-1) + 1
        )

    def endings(self, account: int, time_ns: int) -> list[TimelineChange]:
        """Return the changes that end all subscriptions of an account at an instant."""
        numbered = enumerate(self.of(account), self.next_number(account))
        return [
            TimelineChange(account, group, time_ns, [Phase(number, time_ns)]) for number, group in numbered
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
        self._replaced.append((offset, change.account, former))
        timeline = [*phases_before(former.get(change.group, ()), change.from_ns), *change.phases]
        self._timelines[change.account] = {**former, change.group: timeline}

    def settle(self, end_offset: int) -> None:
        """Forget what the committed records below an offset have replaced."""
        if self._replaced and self._replaced[0][0] < end_offset:
            del self._replaced[: bisect_right(self._replaced, end_offset - 1, key=lambda one: one[0])]

    def take_back(self, applied: int) -> None:
        """Take back the changes of the records from an offset on."""
        self._undo(self._timelines, applied)
        self._replaced = [one for one in self._replaced if one[0] < applied]
        del self.accounts[len(self._timelines) :]
        self.plans = {key: one for key, one in self.plans.items() if one.offset < applied}

    def _undo(self, timelines: dict[int, Timelines], applied: int) -> None:
        for offset, account, former in reversed(self._replaced):
            if offset < applied:
                break
            if former is _NONE:
                del timelines[account]
            else:
                timelines[account] = former

    def encode(self, applied: int, keeps: Callable[[int], bool] | None = None) -> bytes:
        """Return the subscriptions as of the folded offset, of all accounts or of some; empty where there are none."""
        timelines = (
            {account: one for account, one in self._timelines.items() if keeps(account)}
            if keeps
            else dict(self._timelines)
        )
        self._undo(timelines, applied)
        plans = [(one.offset, one.record) for one in self.plans.values() if one.offset < applied]
        return msgspec.msgpack.encode((plans, timelines)) if timelines else b""


def version_of(record: PlanRecord, offset: int = -1) -> PlanVersion:
    """Return a plan's record with its allowances by uid."""
    return PlanVersion(offset, record, {record.uids[code]: one for code, one in record.plan.features.items()})
