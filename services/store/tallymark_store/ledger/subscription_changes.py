"""Decides how a call changes the timelines of an account's subscriptions (ADR 37). Pure."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable
from functools import partial
from typing import Final

from msgspec.structs import replace

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_protocol.definitions.plans import PlanRecord, group_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import MigrationStep, Subscribe, When
from tallymark_protocol.model import Allowance
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.boundaries import DAY_NS, Period, month_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.records import Phase, TimelineChange
from tallymark_store.ledger.rules.plan_grants import Included, Plans, features_of, included_by
from tallymark_store.ledger.subscriptions import (
    Timeline,
    phase_at,
    phases_before,
    phases_from,
    version_of,
)
from tallymark_store.ledger.windows import NOTHING, DefaultAllowance

_ENDLESS: Final = float("inf")
_NO_PLAN: Final = Phase(0, 0)
_PER_CENTURY: Final = {"day": 36_525, "month": 1_200, "year": 100, None: 1}


def plans_with(ledger: Ledger, record: PlanRecord | None) -> Plans:
    """Return the plans of a ledger, and one that it may lack."""
    known = ledger.subscriptions.plans
    if record is None or (key := (record.plan.code, record.plan.version)) in known:
        return known
    return ChainMap({key: version_of(record)}, known)


class Schedule:
    """The subscriptions of one account. Its methods return changes, and raise InvalidRequestError.

    Args:
        ledger: as of the log's end.
        account: its number.
        plans: all that the account has or gets.
        now_ns: the append time of the record that will have the changes. No stored event is as late.
        zone: whose calendar months an account without a billing day has.
    """

    def __init__(
        self, ledger: Ledger, account: int, plans: Plans, now_ns: int, zone: ZoneTable = UTC
    ) -> None:
        self._ledger, self._account, self._plans, self._now_ns, self._zone = (
            ledger,
            account,
            plans,
            now_ns,
            zone,
        )
        self._timelines = ledger.subscriptions.of(account)
        self._months: AccountMonths | None = None

    def _month_at(self, time_ns: int) -> Period:
        self._months = self._months or self._ledger.billings.months_of(self._account)
        return self._months.month_at(time_ns, partial(month_of, zone=self._zone))

    def _instant(self, when: When, *, waits: bool) -> int:
        if isinstance(when, int):
            return when
        return (
            self._month_at(self._now_ns).end_ns
            if when == "month_end" or (when is None and waits)
            else self._now_ns
        )

    # ------------------------------------------------------------ calls

    def subscribe(
        self, call: Subscribe, record: PlanRecord, overrides: dict[int, Allowance] | None
    ) -> TimelineChange | None:
        """Put the account on a plan. `overrides` are those of the call, by uid."""
        group = group_of(record.plan)
        timeline = self._timelines.get(group, ())
        current = phase_at(timeline, self._now_ns) or _NO_PLAN
        kept = current if current.plan == call.plan else Phase(0, 0, call.plan, record.plan.version)
        wanted = Phase(
            0,
            0,
            call.plan,
            call.version or kept.version,
            call.quantity or current.quantity,
            kept.overrides if overrides is None else overrides,
            source=kept.source if call.source is None else call.source,
        )
        has_trial = call.trial_days is not None or call.trial_ends_ns is not None
        may_wait = call.first_month == "whole" and not has_trial and not current.trial_ends_ns
        start_ns = self._instant(call.when, waits=may_wait and self._is_downgrade(current, wanted))
        phases = [replace(wanted, start_ns=start_ns)]
        if has_trial:
            phases = self._with_trial(call, timeline, phases[0])
        if call.ends_ns is not None:
            if call.ends_ns <= start_ns:
                raise InvalidRequestError(f"the subscription must end after its start, {rfc3339(start_ns)}")
            phases = [*phases_before(phases, call.ends_ns), Phase(0, call.ends_ns)]
        new = [*phases_before(timeline, start_ns), *phases]
        if call.version is None:
            new = self._with_migrations(timeline, new)
        # An account without a billing day begins its first month with the subscription.
        prorates = call.first_month == "prorated" and bool(self._ledger.billings.rows_of(self._account))
        return self._change(
            group, new, prorated_ns=start_ns if prorates else -1, restarts=call.first_month == "new"
        )

    def _with_trial(self, call: Subscribe, timeline: Timeline, paid: Phase) -> list[Phase]:
        """Return a trial that starts with a phase, and what follows the trial."""
        current, continues = phase_at(timeline, paid.start_ns) or _NO_PLAN, call.after_trial == "continue"
        is_same = current.plan == paid.plan
        if is_same and not current.trial_ends_ns and not continues:
            raise InvalidRequestError(
                f"the account is already on {paid.plan!r}, and would lose it at the end of a trial: cancel it first"
            )
        began_ns = started_ns(timeline, current) if is_same else paid.start_ns
        ends_ns = (
            began_ns + (call.trial_days or 0) * DAY_NS if call.trial_ends_ns is None else call.trial_ends_ns
        )
        if ends_ns <= paid.start_ns and continues:
            return [paid]
        if not paid.start_ns < ends_ns < TIME_END_NS:
            raise InvalidRequestError(f"the trial must end after {rfc3339(paid.start_ns)}")
        trial = replace(paid, trial_ends_ns=ends_ns, continues=continues)
        return [trial, *_after_trial(timeline, trial)]

    def cancel(self, plan: str, when: When) -> list[TimelineChange]:
        """End the subscription to a plan, or all subscriptions. A trial runs to its own end, rather than the month's."""
        found = []
        for group, timeline in self._with_plan(plan, when if isinstance(when, int) else self._now_ns):
            current = phase_at(timeline, self._now_ns) or _NO_PLAN
            end_ns = (when is None and current.trial_ends_ns) or self._instant(when, waits=True)
            if not isinstance(when, int) and current.plan != (plan or current.plan or None):
                new = phases_before(timeline, self._now_ns)  # the plan is only scheduled
            elif plan and current.trial_ends_ns and current.plan == plan:
                ended = replace(current, trial_ends_ns=end_ns, continues=False)
                new = [*phases_before(timeline, end_ns), *_after_trial(timeline, ended)]
            else:
                if (
                    when is None and current.trial_ends_ns and not current.continues
                ):  # the former plan has its month
                    end_ns = max(end_ns, self._instant(when, waits=True))
                new = [*phases_before(timeline, end_ns), Phase(0, end_ns)]
            found.append(self._change(group, new))
        return [change for change in found if change is not None]

    def withdraw(self, plan: str) -> list[TimelineChange]:
        """Withdraw what is scheduled for a plan's group, or for all groups. Trials still end, and migrations still happen."""
        found = []
        for group, timeline in self._with_plan(plan, self._now_ns):
            new = list(phases_before(timeline, self._now_ns))
            if new and new[-1].trial_ends_ns:
                new += _after_trial(timeline, new[-1])
            found.append(self._change(group, self._with_migrations(timeline, new)))
        return [change for change in found if change is not None]

    def migrate(self, step: MigrationStep, group: str) -> tuple[int, TimelineChange] | None:
        """Move the account to a version of its plan. Also return the former version."""
        timeline = self._timelines.get(group, ())
        due = [one for one in phases_from(timeline, self._now_ns) if _is_migrated(one, step)]
        if not due:
            return None
        waits = step.when is None and self._is_downgrade(due[0], replace(due[0], version=step.version))
        change = self._change(group, _migrated(timeline, step, self._instant(step.when, waits=waits)))
        return None if change is None else (due[0].version, change)

    def _with_plan(self, plan: str, time_ns: int) -> Iterable[tuple[str, Timeline]]:
        """Return the timelines that have a plan from an instant on; all of them for no plan."""
        return [
            (group, timeline)
            for group, timeline in self._timelines.items()
            if not plan or any(one.plan == plan for one in phases_from(timeline, min(time_ns, self._now_ns)))
        ]

    def _with_migrations(self, old: Timeline, new: list[Phase]) -> list[Phase]:
        """Return a timeline with the migrations that are scheduled in the one that it replaces."""
        for phase in old:
            if phase.is_migration and phase.start_ns > self._now_ns:
                new = _migrated(new, MigrationStep(0, phase.plan, phase.version), phase.start_ns)
        return new

    def _is_downgrade(self, current: Phase, wanted: Phase) -> bool:
        """Return whether a change takes something away, and raises nothing that the account has already."""
        if current.plan == wanted.plan and current.quantity != wanted.quantity:
            return wanted.quantity < current.quantity
        loses = False
        for uid in features_of(current, self._plans):
            had, gets = (included_by(phase, self._plans, uid) for phase in (current, wanted))
            sizes = [(_size_of(had), _size_of(gets)), *self._cap_sizes(current, wanted, uid)]
            if any(after > before for before, after in sizes):
                return False
            loses |= any(after < before for before, after in sizes)
        return loses

    def _cap_sizes(
        self, current: Phase, wanted: Phase, uid: int
    ) -> list[tuple[tuple[float, float], tuple[float, float]]]:
        """Return the amounts of the caps that two phases have under the same code, as `_size_of` does."""
        allowances = (
            one.overrides.get(uid) or self._plans[one.plan, one.version].allowances.get(uid)
            for one in (current, wanted)
        )
        had, gets = ({cap.code: cap for cap in one.caps} if one else {} for one in allowances)
        amounts = [
            (had[code].amount, gets[code].amount)
            for code in had
            if code in gets and had[code].every == gets[code].every
        ]
        return [
            ((_ENDLESS if before is None else before, 0), (_ENDLESS if after is None else after, 0))
            for before, after in amounts
        ]

    # ------------------------------------------------------------ from a timeline to a change

    def _change(
        self, group: str, wanted: Timeline, *, prorated_ns: int = -1, restarts: bool = False
    ) -> TimelineChange | None:
        """Return the change that gives a group a timeline; None if the group has it already."""
        old, new = self._timelines.get(group, ()), list[Phase]()
        for phase in wanted:
            if _terms_of(phase) != _terms_of(new[-1] if new else _NO_PLAN):
                new.append(phase)
        same = 0
        while same < min(len(old), len(new)) and _is_same(old[same], new[same]):
            same += 1
        if same == len(old) == len(new):
            return None
        from_ns = min(phases[same].start_ns for phases in (old, new) if same < len(phases))
        if from_ns < (latest := phase_at(old, self._now_ns) or _NO_PLAN).start_ns:
            raise InvalidRequestError(
                f"the subscription was last changed on {rfc3339(latest.start_ns)}: a change can't take effect earlier"
            )
        if len(new) > max(len(old), limits.SUBSCRIPTION_CHANGES_MAX) and new[same].plan:
            raise InvalidRequestError(
                f"a subscription has at most {limits.SUBSCRIPTION_CHANGES_MAX:,} changes"
            )
        if group not in self._timelines and len(self._timelines) >= limits.SUBSCRIPTIONS_MAX:
            raise InvalidRequestError(
                f"an account subscribes in at most {limits.SUBSCRIPTIONS_MAX} groups of plans"
            )
        previous, phases = old[same - 1] if same else _NO_PLAN, []
        for number, phase in enumerate(new[same:], self._ledger.subscriptions.next_number(self._account)):
            prorates = phase.start_ns == prorated_ns
            prorated = (
                self._prorated(previous, phase, prorates=prorates)
                if prorates or (previous.prorated and not restarts)
                else {}
            )
            previous = replace(phase, number=number, prorated=prorated)
            phases.append(previous)
        return TimelineChange(self._account, group, from_ns, phases)

    def _prorated(self, previous: Phase, phase: Phase, *, prorates: bool) -> dict[int, int]:
        """Return by feature the amounts for the month in which a phase starts. An unchanged allowance keeps its proration."""
        month, found = self._month_at(phase.start_ns), {}
        for uid in sorted(features_of(phase, self._plans)):
            had, gets = (included_by(one, self._plans, uid) for one in (previous, phase))
            assert gets is not None, "the phase has the feature"
            if gets.every != "month" or gets.amount == UNLIMITED:
                continue
            had = had or self._default_of(phase, uid)
            former = had.amount if had is not None and had.every == "month" and had.amount != UNLIMITED else 0
            base = had.prorated if had is not None and previous.start_ns >= month.start_ns else None
            if prorates:
                more = (
                    (gets.amount - former)
                    * (month.end_ns - phase.start_ns)
                    // (month.end_ns - month.start_ns)
                )
                found[uid] = min(max((former if base is None else base) + more, 0), limits.VALUE_MAX)
            elif base is not None and gets.amount == former:
                found[uid] = base
        return found

    def _default_of(self, phase: Phase, uid: int) -> Included | None:
        """Return the default allowance that a phase replaces."""
        place = self._ledger.place_of(uid)
        if place < 0 or self._plans[phase.plan, phase.version].record.plan.kind == "add_on":
            return None
        amount, every, overage_max = DefaultAllowance.of(self._ledger.features[place])
        return None if amount == NOTHING else Included(every, amount, overage_max, None, None)


def started_ns(timeline: Timeline, phase: Phase) -> int:
    """Return since when an account has been on a phase's plan without a break."""
    for earlier in reversed(phases_before(timeline, phase.start_ns)):
        if earlier.plan != phase.plan:
            break
        phase = earlier
    return phase.start_ns


def _after_trial(timeline: Timeline, trial: Phase) -> list[Phase]:
    """Return what follows a trial: its plan, or what a timeline has scheduled apart from that plan and from trials."""
    end_ns = trial.trial_ends_ns
    if trial.continues:
        return [replace(trial, start_ns=end_ns, trial_ends_ns=0, continues=False, is_migration=False)]
    others = [
        one for one in phases_from(timeline, end_ns) if one.plan != trial.plan and not one.trial_ends_ns
    ]
    return [replace(others[0], start_ns=end_ns), *others[1:]] if others else [Phase(0, end_ns)]


def _is_migrated(phase: Phase, step: MigrationStep) -> bool:
    if phase.plan != step.plan or phase.version == step.version:
        return False
    return phase.version < step.version if step.from_version is None else phase.version == step.from_version


def _migrated(timeline: Timeline, step: MigrationStep, from_ns: int) -> list[Phase]:
    """Return a timeline whose plan has another version from an instant on."""
    found = list(phases_before(timeline, from_ns))
    for phase in phases_from(timeline, from_ns):
        if _is_migrated(phase, step):
            found.append(
                replace(phase, start_ns=max(phase.start_ns, from_ns), version=step.version, is_migration=True)
            )
        elif phase.start_ns >= from_ns:
            found.append(phase)
    return found


def _size_of(included: Included | None) -> tuple[float, float]:
    """Return a key by which a larger allowance sorts later."""
    if included is None:
        return -1, -1
    amount, overage = (
        _ENDLESS if one == UNLIMITED else one for one in (included.amount, included.overage_max)
    )
    return amount * _PER_CENTURY[included.every], overage


def _terms_of(phase: Phase) -> tuple[object, ...]:
    return (
        phase.plan,
        phase.version,
        phase.quantity,
        phase.overrides,
        phase.trial_ends_ns,
        phase.continues,
        phase.source,
    )


def _is_same(one: Phase, other: Phase) -> bool:
    return one is other or (one.start_ns == other.start_ns and _terms_of(one) == _terms_of(other))
