"""The subscriptions of a partition: facts and a timeline for each account and group of plans (ADR 47)."""

from __future__ import annotations

import copy
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.model import Allowance
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.tables.account_maps import AccountMap
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.facts import Cancellation, Fact, Overrides, Start
from tallymark_store.ledger.rules.legacy_timelines import stored_fields
from tallymark_store.ledger.rules.phases import (
    Phase,
    PlanVersion,
    Timeline,
    Timelines,
    count_before,
    phases_from,
)
from tallymark_store.ledger.storage.long_histories import EncodedLists, LongHistories, LongHistory

LONG_HISTORY_BYTES: Final = 1_024  # of an account's encoded facts: about a dozen changes
_NO_TIMELINES: Final[Timelines] = {}
_DECODED_ACCOUNTS_MAX: Final = 2_048  # the most accounts whose timelines are cached in decoded form
_ENDED_ENTRY_BYTES: Final = 80  # the memory use of one entry of `Subscriptions._ended_ns`

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_timelines: Final = msgspec.msgpack.Decoder(dict[str, list[Phase]]).decode
_decode_facts: Final = msgspec.msgpack.Decoder(dict[str, list[Fact]]).decode
_PHASES: Final = msgspec.msgpack.Decoder(list[Phase])
_FACTS: Final = msgspec.msgpack.Decoder(list[Fact])


class _StoredSubscriptions(msgspec.Struct, array_like=True):
    plans: list[tuple[int, PlanRecord]]
    timelines: dict[int, msgspec.Raw]
    facts: dict[int, msgspec.Raw] = {}


class Subscriptions:
    """The subscriptions of one ledger. They are kept encoded, which takes a fraction of the memory.

    Attributes:
        plans: the plan versions in the log, by code and version.
        accounts: the accounts that have ever subscribed, in log order.
        capped: the uids of the features for which any plan or override has had caps.
        long_histories: the cache that keeps a change from costing more as an account's history grows.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Start empty, or from the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        stored = (
            msgspec.msgpack.decode(encoded, type=_StoredSubscriptions)
            if encoded
            else _StoredSubscriptions([], {})
        )
        self.plans: dict[tuple[str, int], PlanVersion] = {}
        self.capped: set[int] = set()
        self.long_histories = LongHistories()
        # By account, an encoded map from each group to its timeline, or to its facts.
        self._timelines, self._facts = AccountMap(), AccountMap()
        self.accounts: Sequence[int] = self._timelines.accounts
        self._decoded: dict[int, Timelines] = {}
        # By account, when its last subscription ended. Most accounts of an old store are former subscribers,
        # and closing bills can skip them without decoding their timelines.
        self._ended_ns: dict[int, int] = {}
        # The undo log: offset, account, former timelines, former facts.
        self._undo_log: list[tuple[int, int, bytes | None, bytes | None]] = []
        for offset, record in stored.plans:
            self.add_plan(record, offset)
        for account, raw in stored.timelines.items():
            timelines = _decode_timelines(raw)
            self._timelines.put(account, _encode(timelines))
            self._update_end_time(account, timelines)
            for timeline in timelines.values():
                self._track_capped_features(timeline)
        for account, raw in stored.facts.items():
            self._facts.put(account, _encode(_decode_facts(raw)))

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use of the timelines and facts."""
        return (
            self._timelines.memory_bytes + self._facts.memory_bytes + _ENDED_ENTRY_BYTES * len(self._ended_ns)
        )

    def _update_end_time(self, account: int, timelines: Timelines) -> None:
        lasts = [timeline[-1] for timeline in timelines.values() if timeline]
        if lasts and not any(phase.plan for phase in lasts):
            self._ended_ns[account] = max(phase.start_ns for phase in lasts)
        else:
            self._ended_ns.pop(account, None)

    def _track_capped_features(self, phases: Timeline) -> None:
        self.capped.update(uid for phase in phases for uid, one in phase.overrides.items() if one.caps)

    def of(self, account: int) -> Timelines:
        """Return an account's timelines."""
        if (found := self._decoded.get(account)) is None:
            if (history := self.long_histories.get(account)) is not None:
                return history.timelines.lists
            if (encoded := self._timelines.get(account)) is None:
                return _NO_TIMELINES
            if len(self._decoded) >= _DECODED_ACCOUNTS_MAX:
                self._decoded.clear()
            found = self._decoded[account] = _decode_timelines(encoded)
        return found

    def largest(self, count: int) -> list[tuple[int, int]]:
        """Return the accounts with the longest timelines, each with the bytes of its timelines and facts."""
        tables = self._timelines, self._facts
        return [
            (one, sum(len(table.get(one) or b"") for table in tables))
            for one in self._timelines.longest(count)
        ]

    def with_timelines(
        self, account: int, timelines: Timelines, plans: dict[tuple[str, int], PlanVersion]
    ) -> Subscriptions:
        """Return a shallow copy in which an account has other timelines. Only that account may be read."""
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
        """Return the facts of an account's subscriptions in a group of plans, in the order of their calls."""
        history = self._long_history(account)
        return (self._all_facts(account) if history is None else history.facts.lists).get(group, ())

    def _long_history(self, account: int) -> LongHistory | None:
        """Return an account's history from the cache, which gets it if necessary; None if it is short."""
        history = self.long_histories.get(account)
        if history is None and len(self._facts.get(account) or b"") >= LONG_HISTORY_BYTES:
            timelines = _decode_timelines(self._timelines.get(account) or b"")
            history = LongHistory(
                EncodedLists(timelines, _PHASES),
                EncodedLists(self._all_facts(account), _FACTS),
                max(map(self._feature_count, timelines.values())),
            )
            self.long_histories.keep(account, history)
            self._decoded.pop(account, None)
        return history

    def _feature_count(self, phases: Timeline) -> int:
        """Return the most features that one of some phases may have."""
        named = {(one.plan, one.version, len(one.overrides)) for one in phases if one.plan}
        return max(
            (len(self.plans[plan, version].allowances) + own for plan, version, own in named), default=0
        )

    def _all_facts(self, account: int) -> dict[str, list[Fact]]:
        return {} if (encoded := self._facts.get(account)) is None else _decode_facts(encoded)

    def next_phase_number(self, account: int) -> int:
        """Return the next unused `Phase.number` of an account."""
        return (
            max((timeline[-1].number for timeline in self.of(account).values() if timeline), default=-1) + 1
        )

    def ending_changes(self, account: int, time_ns: int, *, has_facts: bool) -> list[TimelineChange]:
        """Return the changes that end an account's subscriptions at `time_ns`, including scheduled ones."""
        facts: list[Fact] = [Cancellation(0, time_ns, time_ns, "")] if has_facts else []
        return [
            TimelineChange(account, group, time_ns, [Phase(number, time_ns, is_derived=has_facts)], facts)
            for number, group in enumerate(self.of(account), self.next_phase_number(account))
        ]

    def add_plan(self, record: PlanRecord, offset: int) -> None:
        """Add a version of a plan, unless the ledger has it already."""
        if (record.plan.code, record.plan.version) not in self.plans:
            self.plans[record.plan.code, record.plan.version] = version = to_plan_version(record, offset)
            self.capped.update(uid for uid, one in version.allowances.items() if one.caps)

    def apply_change(self, change: TimelineChange, offset: int) -> None:
        """Apply a change to a timeline, for the record at `offset`."""
        account = change.account
        self._track_capped_features(change.phases)
        self._undo_log.append((offset, account, self._timelines.get(account), self._facts.get(account)))
        history = self._long_history(account)
        timelines = self._change_short(change) if history is None else self._change_long(change, history)
        self._update_end_time(account, timelines)
        self._decoded.pop(account, None)

    def _change_short(self, change: TimelineChange) -> Timelines:
        account, group, former = change.account, change.group, self.of(change.account)
        if change.facts:
            facts = self._all_facts(account)
            self._facts.put(account, _encode({**facts, group: [*facts.get(group, ()), *change.facts]}))
        timelines = {**former, group: change.applied_to(former.get(group, ()))}
        self._timelines.put(account, _encode(timelines))
        return timelines

    def _change_long(self, change: TimelineChange, history: LongHistory) -> Timelines:
        account, group, facts, timelines = change.account, change.group, history.facts, history.timelines
        if change.facts:
            known = len(facts.lists.get(group, ()))
            self._facts.put(account, _encode(facts.replace_end(group, known, change.facts)))
        kept = count_before(timelines.lists.get(group, ()), change.from_ns)
        self._timelines.put(account, _encode(timelines.replace_end(group, kept, change.phases)))
        history.feature_count = max(history.feature_count, self._feature_count(change.phases))
        self.long_histories.keep(account, history)
        return timelines.lists

    def plan_cap_codes(self, account: int) -> set[str]:
        """Return the codes of the caps in all plans that an account has had."""
        had = {
            (one.plan, one.version) for timeline in self.of(account).values() for one in timeline if one.plan
        }
        return {cap.code for key in had for one in self.plans[key].allowances.values() for cap in one.caps}

    def erase_texts(self, account: int, offset: int) -> None:
        """Remove the sources of an account's subscriptions, and the caps of its overrides."""
        if account not in self._timelines:
            return
        self._undo_log.append((offset, account, self._timelines.get(account), self._facts.get(account)))
        timelines = {group: [*map(_erased_phase, own)] for group, own in self.of(account).items()}
        self._timelines.put(account, _encode(timelines))
        if facts := {group: [*map(_erased_fact, own)] for group, own in self._all_facts(account).items()}:
            self._facts.put(account, _encode(facts))
        self._decoded.pop(account, None)
        self.long_histories.drop(account)

    def commit(self, end_offset: int) -> None:
        """Trim the undo log below `end_offset`."""
        if self._undo_log and self._undo_log[0][0] < end_offset:
            del self._undo_log[: bisect_right(self._undo_log, end_offset - 1, key=lambda one: one[0])]

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        undone = self._undo_entries(folded_offset)
        for _, account, timelines, facts in reversed(undone):
            self._timelines.put(account, timelines)
            self._facts.put(account, facts)
        self._decoded.clear()
        for account in {account for _, account, _, _ in undone}:
            self.long_histories.drop(account)
            self._update_end_time(account, self.of(account))
        del self._undo_log[len(self._undo_log) - len(undone) :]
        self.plans = {key: one for key, one in self.plans.items() if one.offset < folded_offset}

    def _undo_entries(self, folded_offset: int) -> list[tuple[int, int, bytes | None, bytes | None]]:
        return self._undo_log[bisect_left(self._undo_log, folded_offset, key=lambda one: one[0]) :]

    def encode(self, folded_offset: int, keeps: Callable[[int], bool] | None = None) -> bytes:
        """Serialise the subscriptions as of the folded offset; b"" if there are none.

        `keeps` filters accounts.
        """
        undone = self._undo_entries(folded_offset)[::-1]
        if not (timelines := self._timelines.encode({one[1]: one[2] for one in undone}, keeps)):
            return b""
        plans = [(one.offset, one.record) for one in self.plans.values() if one.offset < folded_offset]
        if not (facts := self._facts.encode({one[1]: one[3] for one in undone}, keeps)):
            decoded = msgspec.msgpack.decode(timelines, type=dict[int, msgspec.Raw])
            return _encode(
                (plans, {one: stored_fields(_decode_timelines(own)) for one, own in decoded.items()})
            )
        return _encode((plans, msgspec.Raw(timelines), msgspec.Raw(facts)))


def _erased_phase(phase: Phase) -> Phase:
    suspended = phase.suspended and _erased_phase(phase.suspended)
    return replace(phase, source="", overrides=_without_caps(phase.overrides), suspended=suspended)


def _erased_fact(fact: Fact) -> Fact:
    if isinstance(fact, Start) and fact.source:
        return replace(fact, source="")
    return replace(fact, overrides=_without_caps(fact.overrides)) if isinstance(fact, Overrides) else fact


def _without_caps(overrides: dict[int, Allowance]) -> dict[int, Allowance]:
    return {uid: replace(one, caps=[]) for uid, one in overrides.items()}


def to_plan_version(record: PlanRecord, offset: int = -1) -> PlanVersion:
    """Return a plan's record as a `PlanVersion`, whose allowances are keyed by feature uid."""
    return PlanVersion(offset, record, {record.uids[code]: one for code, one in record.plan.features.items()})
