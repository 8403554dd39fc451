"""The rules by which the starts of subscriptions set an account's billing day (ADR 47). Pure.

- The first subscription sets the billing day.
- A restart begins a new billing month, and so does the first payment after a trial that set the billing day.
  The exception is a subscription with an anchor that is no base plan, or beside another base plan.
- An account whose months begin at 00:00 adopts the time of day of an anchor that falls on its billing day.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple, Protocol

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import Subscribe
from tallymark_protocol.periods.account_months import AccountMonths, Billing
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.zones import UTC, ZoneTable
from tallymark_store.ledger.decisions.billing_changes import running_month
from tallymark_store.ledger.decisions.subscription_changes import Schedule
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.facts import Fact, Start
from tallymark_store.ledger.rules.phases import NO_PLAN, Phase, phase_at, phases_before, phases_from
from tallymark_store.ledger.rules.terms import term_end


class BillingLimits(Protocol):
    """What the rules need to know besides the ledger."""

    def earliest_start(self, months: AccountMonths, billing: Billing) -> int:
        """Return when a billing can follow `months`: at its start, or else later, and now at the latest."""

    def zone(self, name: str) -> ZoneTable:
        """Return a time zone by its name."""


class Started(NamedTuple):
    """The start of a subscription, with what its call has asked of the billing months."""

    group: str
    fact: Start
    billing_day: int  # 0: any
    zone: str  # "": any


def started_by(call: Subscribe, group: str, facts: Sequence[Fact]) -> Started:
    """Return the start among the facts of a call."""
    fact = next(one for one in facts if isinstance(one, Start))
    return Started(group, fact, call.billing_day or 0, "" if fact.is_utc else call.zone or "")


class BillingRules:
    """Applies the rules to the starts of one account. Its methods raise InvalidRequestError.

    Args:
        schedule: the account before the call.
        changes: of its timelines, by the call.
        limits: of its billings.
        own: the call's start, if it has one. Only its options are refused.
        is_late: True if the call may be dated before a billing that has to stay. It then changes no
            month that has ended.
    """

    def __init__(
        self,
        schedule: Schedule,
        changes: Sequence[TimelineChange],
        limits: BillingLimits,
        own: Started | None,
        *,
        is_late: bool,
    ) -> None:
        self._schedule, self._limits, self._own, self._is_late = schedule, limits, own, is_late
        self._changes, self._timelines = changes, schedule.timelines_after(changes)
        self._stored = {one.from_ns: one for one in schedule.calendar.months.billings}

    def months_after(self, months: AccountMonths, starts: Sequence[Started]) -> AccountMonths:
        """Return the months after some starts, which are in the order of their calls within each group."""
        starts = sorted(starts, key=self._order)
        for one in starts:
            billing = self._later_billing(months, one) if months.billings else self._first_billing(starts)
            if one is self._own:
                self._check_options(one, months, billing)
            if billing is not None and (billing := self._placed(months, billing)) is not None:
                months = months.with_billing(billing)
        return months

    def _order(self, one: Started) -> tuple[int, bool, bool, str]:
        """Return a sort key. At one instant, base plans come first, and then groups with an anchor."""
        has_anchor = any(each.anchor_ns for each in self._phase(one).subscriptions()[:1])
        return one.fact.announced_ns, not self._schedule.is_base_plan(one.fact), not has_anchor, one.group

    def _check_options(self, own: Started, months: AccountMonths, new: Billing | None) -> None:
        last = new or (months.billings[-1] if months.billings else None)
        if last is not None and own.zone not in {"", last.zone.name}:
            raise InvalidRequestError(
                f"the account's billing months are in {last.zone.name}: set its billing day to change the "
                "time zone"
            )
        then = months.billing_at(own.fact.announced_ns)  # a repeated call may follow a later restart
        if own.billing_day not in {0, last and last.day, then and then.day}:
            raise InvalidRequestError(
                "billing_day goes with an account's first subscription, or with a change that starts a new "
                "month: set the account's billing day instead"
            )
        is_ahead = isinstance(own.fact.due, int) and own.fact.due > self._schedule.now_ns
        if new is not None and not months.billings and is_ahead and not own.billing_day:
            raise InvalidRequestError(
                "the account has no billing day, and a subscription in the future doesn't choose one: pass "
                "billing_day, or set the billing day first"
            )

    # ------------------------------------------------------------ what a start does

    def start_ns(self, one: Started) -> int:
        """Return when a start takes effect."""
        due, timeline = one.fact.due, self._schedule.timeline(one.group)
        if isinstance(due, int):
            return due
        return term_end(timeline, self._schedule.calendar, one.fact.announced_ns, of_month=due == "month_end")

    def anchor_ns(self, one: Started) -> int:
        """Return the anchor that a start passes, or that it gets by restarting a subscription with one."""
        is_anchored = any(each.anchor_ns for each in self._phase(one).subscriptions()[:1])
        moves = is_anchored and one.fact.is_restart and self._has_changed(one)
        return one.fact.anchor_ns or (one.fact.announced_ns if moves else 0)

    def _phase(self, one: Started) -> Phase:
        return phase_at(self._timelines.get(one.group, ()), self.start_ns(one)) or NO_PLAN

    def _has_changed(self, one: Started) -> bool:
        """Return whether a start changes its subscription, and isn't a retry."""
        start_ns = self.start_ns(one)
        is_new = not self._is_late or any(each.from_ns <= start_ns for each in self._changes)
        return is_new and self._phase(one).start_ns == start_ns

    def _is_first_payment(self, months: AccountMonths, one: Started) -> bool:
        """Return whether a start is the first payment after a trial that set another billing day."""
        start, billing = one.fact, months.billings[0]
        if not start.anchor_ns or self._phase(one).trial_ends_ns or len(months.billings) != 1:
            return False
        if start.due != start.announced_ns or Anchor.at(start.anchor_ns, billing.zone).day == billing.day:
            return False
        if not (earlier := phases_before(self._timelines[one.group], start.announced_ns)):
            return False
        is_set_by_trial = billing.from_ns == earlier[0].start_ns and not earlier[0].anchor_ns
        is_trial_start_day = (billing.day, billing.clock_ns) == (
            Anchor.at(billing.from_ns, billing.zone).day,
            0,
        )
        return is_set_by_trial and is_trial_start_day and not any(each.paid for each in earlier)

    def _has_other_base_plan(self, one: Started) -> bool:
        """Return whether another group has a base plan at a start, or has scheduled one by then."""
        time_ns = one.fact.announced_ns
        for group, timeline in self._timelines.items():
            phases = phases_from(timeline, time_ns) if group != one.group else ()
            first = next((each for each in phases if each.subscriptions()), None)
            if first is None or not self._schedule.is_base_plan(first.subscriptions()[0]):
                continue
            facts = self._schedule.stored_facts(group) if first.start_ns > time_ns else ()
            starts = (each for each in facts if isinstance(each, Start))
            calls = (each.announced_ns for each in starts if first.start_ns in {each.due, each.announced_ns})
            if min(calls, default=time_ns) <= time_ns:
                return True
        return False

    # ------------------------------------------------------------ billings

    def _billing(self, one: Started, zone: ZoneTable, *, day: int, from_ns: int) -> Billing:
        """Return the billing that a start asks for. `day` is one that a call has passed, or 0."""
        anchor_ns, is_derived = self.anchor_ns(one), self._schedule.derives_billings
        wanted = Anchor.at(anchor_ns or self.start_ns(one), zone)
        clock_ns = wanted.clock_ns if anchor_ns and day in {0, wanted.day} else 0
        cause_ns = one.fact.announced_ns if is_derived else 0
        return Billing(from_ns, day or wanted.day, zone, 0, clock_ns, cause_ns, is_derived)

    def _first_billing(self, starts: Sequence[Started]) -> Billing | None:
        """Return the billing of the first start. The day and the zone of a call that came earlier hold."""
        if not self._changes:
            return None
        first, *later = starts
        is_trial = bool(first.fact.trial_ends_ns) and not first.fact.anchor_ns
        plain = takewhile(lambda one: not (one.fact.is_restart or (is_trial and one.fact.anchor_ns)), later)
        stored = sorted([first, *plain], key=lambda one: one is self._own)
        day = next((one.billing_day for one in stored if one.billing_day), 0)
        named = sorted((one for one in starts if one.zone), key=lambda one: one is self._own)
        zone = self._limits.zone(named[0].zone) if named else UTC
        return self._billing(first, zone, day=day, from_ns=first.fact.announced_ns)

    def _later_billing(self, months: AccountMonths, one: Started) -> Billing | None:
        """Return the billing that a start asks for, if the account has a billing day by then."""
        last, time_ns = months.billings[-1], one.fact.announced_ns
        if not (one.fact.is_restart or one.fact.anchor_ns) or not self._has_changed(one):
            return None
        wanted, is_base = (
            self._billing(one, last.zone, day=one.billing_day, from_ns=time_ns),
            self._schedule.is_base_plan(one.fact),
        )
        if one.fact.is_restart or self._is_first_payment(months, one):
            moves = not self.anchor_ns(one) or (is_base and not self._has_other_base_plan(one))
            return wanted if moves else None
        if not (is_base and wanted.clock_ns and (last.day, last.clock_ns) == (wanted.day, 0)):
            return None
        # The time of day begins with a month: the first that no bill has fixed.
        time_ns = (
            self._schedule.now_ns if self._is_late else max(time_ns, min(last.from_ns, self._schedule.now_ns))
        )
        wanted = wanted._replace(from_ns=running_month(months, time_ns).end_ns)
        while (from_ns := self._earliest_start(months, wanted)) > wanted.from_ns:
            wanted = wanted._replace(from_ns=running_month(months, from_ns - 1).end_ns)
        return wanted

    def _placed(self, months: AccountMonths, billing: Billing) -> Billing | None:
        """Return a billing with the start that the account's bills allow; None if it changes nothing."""
        now_ns, from_ns = self._schedule.now_ns, billing.from_ns
        if months.billings:
            last = months.billings[-1]
            running = running_month(months, now_ns if self._is_late else from_ns)
            is_retry = from_ns <= last.from_ns <= max(from_ns, now_ns)
            if last.anchor == billing.anchor and (is_retry or max(from_ns, last.from_ns) <= running.start_ns):
                return None
            if self._is_late:
                later = (one.from_ns for one in months.billings[1:] if from_ns < one.from_ns <= now_ns)
                if any(map(months.is_restart, later)):
                    return None
                billing = billing._replace(from_ns=max(from_ns, min(running.start_ns, now_ns)))
        billing = billing._replace(from_ns=self._earliest_start(months, billing))
        if any(one.from_ns >= billing.from_ns and not one.is_derived for one in months.billings):
            billing = billing._replace(is_derived=False)  # or a late call could undo both
        return self._as_stored(billing) or billing

    def _as_stored(self, billing: Billing) -> Billing | None:
        stored = self._stored.get(billing.from_ns)
        return stored if stored and stored._replace(set_ns=0) == billing else None

    def _earliest_start(self, months: AccountMonths, billing: Billing) -> int:
        return billing.from_ns if self._as_stored(billing) else self._limits.earliest_start(months, billing)
