"""Decides what a call of `subscribe` does to the account's billing day (ADR 47). Pure.

- The first subscription sets the billing day. If the billing day can't apply as early as the subscription
  starts, the subscription gets an anchor.
- A restart begins a new billing month, and so does the first payment after a trial that set the billing day.
  The exception is a subscription with an anchor that is no base plan, or beside another base plan.
- An account whose months begin at 00:00 adopts the time of day of an anchor that falls on its billing day.

The account's other subscriptions keep their months.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from tallymark_protocol.definitions.plans import PlanRecord, group_of
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import Subscribe
from tallymark_protocol.model import Allowance
from tallymark_protocol.periods.account_months import AccountMonths, Billing
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable
from tallymark_store.ledger.decisions.billing_changes import next_microsecond
from tallymark_store.ledger.decisions.subscription_changes import Schedule
from tallymark_store.ledger.records import LedgerChange, SetBilling, SubscriptionChanges, TimelineChange
from tallymark_store.ledger.rules.facts import Start
from tallymark_store.ledger.rules.phases import phases_before
from tallymark_store.ledger.state import LedgerState

_RETRY_NS: Final = DAY_NS  # for how long after a restart the same call without an anchor is a retry


class NewBilling(Protocol):
    """Returns the record that sets an account's billing day, from `from_ns` or as soon after as possible."""

    def __call__(  # noqa: D102
        self, *, day: int, clock_ns: int, zone: ZoneTable, from_ns: int, restarts: bool
    ) -> SetBilling | None: ...


class SubscribeOutcome(NamedTuple):
    """The changes that a call of `subscribe` makes to timelines and to the billing day."""

    changes: list[TimelineChange]
    billing: SetBilling | None = None


def subscribe_outcome(
    schedule: Schedule,
    call: Subscribe,
    record: PlanRecord,
    overrides: dict[int, Allowance] | None,
    new_billing: NewBilling,
) -> SubscribeOutcome:
    """Return the changes that a call of `subscribe` makes. Raises InvalidRequestError."""
    group, billings = group_of(record.plan), schedule.calendar.months.billings
    zone = billings[-1].zone if billings else schedule.calendar.zone
    if call.zone not in {None, zone.name, UTC.name if call.anchor_ns else None}:
        raise InvalidRequestError(
            f"the account's billing months are in {zone.name}: set its billing day to change the time zone"
        )
    call = _without_repeated_restart(schedule, call, record, overrides)
    facts = schedule.subscribe(call, record, overrides)
    start = next(one for one in facts if isinstance(one, Start))
    changes, start_ns = schedule.changes({group: facts}), schedule.effective_time(group, start.due)
    has_changed = bool(changes) and changes[0].from_ns < TIME_END_NS
    is_new_term = has_changed and call.first_month == "new" and changes[0].from_ns <= start_ns
    is_new_term |= has_changed and _is_first_payment(schedule, group, start, start_ns)
    restarts = bool(billings) and is_new_term and start_ns <= schedule.now_ns
    anchor_ns = call.anchor_ns or (start_ns if restarts and schedule.is_anchored(group) else 0)
    wanted = Anchor.at(anchor_ns or start_ns, zone)
    if call.billing_day not in {None, wanted.day} or not anchor_ns:
        wanted = wanted._replace(day=call.billing_day or wanted.day, clock_ns=0)

    if not billings:
        sets_billing_day = has_changed
        is_ahead = isinstance(call.when, int) and start_ns > schedule.now_ns
        if sets_billing_day and is_ahead and call.billing_day is None:
            raise InvalidRequestError(
                "the account has no billing day, and a subscription in the future doesn't choose one: pass "
                "billing_day, or set the billing day first"
            )
    elif restarts:
        sets_billing_day = not anchor_ns or (
            record.plan.kind == "base" and not schedule.has_other_base_plan(group)
        )
    else:
        is_at_midnight = (billings[-1].day, billings[-1].clock_ns) == (wanted.day, 0)
        sets_billing_day = (
            has_changed and record.plan.kind == "base" and is_at_midnight and wanted.clock_ns > 0
        )
    if (
        not sets_billing_day
        and call.billing_day is not None
        and (not billings or call.billing_day != billings[-1].day)
    ):
        raise InvalidRequestError(
            "billing_day goes with an account's first subscription, or with a change that starts a new "
            "month: "
            "set the account's billing day instead"
        )

    from_ns, billing = min(start_ns, schedule.now_ns), None
    if sets_billing_day:
        billing = new_billing(
            day=wanted.day, clock_ns=wanted.clock_ns, zone=zone, from_ns=from_ns, restarts=restarts
        )
    if billing is not None and not billings and not anchor_ns and billing.from_ns > start_ns:
        schedule.require_v13_rules()
        anchor_ns = _anchor_instant(wanted)
    if billing is None and anchor_ns == start.anchor_ns:
        return SubscribeOutcome(changes)
    new = {group: [replace(one, anchor_ns=anchor_ns) if one is start else one for one in facts]}
    if billing is None:
        return SubscribeOutcome(schedule.changes(new))
    if billings and schedule.has_terms:
        # The other subscriptions get their anchors a microsecond before the new billing day applies.
        anchored_ns = min(billing.from_ns, schedule.now_ns) - 1_000
        former = schedule.calendar.months.billing_at(anchored_ns) or billings[0]
        kept = Anchor(wanted.month, former.day, former.clock_ns, former.zone)
        new = (
            schedule.scheduled_groups()
            | new
            | schedule.anchoring_facts(_anchor_instant(kept), anchored_ns, but=group)
        )
    return SubscribeOutcome(
        schedule.changes(new, _months_after_change(schedule.calendar.months, billing, zone)), billing
    )


def _without_repeated_restart(
    schedule: Schedule, call: Subscribe, record: PlanRecord, overrides: dict[int, Allowance] | None
) -> Subscribe:
    """Return a call without its `first_month="new"` if the call is a retry, or else unchanged.

    Without an anchor, each such call would start another year, with a full allowance. The call is a retry if
    it changes nothing else at once, and if it repeats either a recent restart or a trial.
    """
    if call.first_month != "new" or call.anchor_ns is not None or call.when not in {None, "now"}:
        return call
    group, is_trial = group_of(record.plan), call.trial_days is not None or call.trial_ends_ns is not None
    if not is_trial and not schedule.has_restarted(call.plan, group, since_ns=schedule.now_ns - _RETRY_NS):
        return call
    plain = replace(call, first_month="whole", states_whole=True, when="now")
    changes = schedule.changes({group: schedule.subscribe(plain, record, overrides)})
    return plain if schedule.has_terms and all(one.from_ns > schedule.now_ns for one in changes) else call


def _is_first_payment(schedule: Schedule, group: str, start: Start, start_ns: int) -> bool:
    """Return whether an anchored `Start` is the first payment after a trial that set another billing day."""
    months, earlier = schedule.calendar.months, phases_before(schedule.timeline(group), start_ns)
    if not start.anchor_ns or start.trial_ends_ns or len(months.billings) != 1 or not earlier:
        return False
    (billing,) = months.billings
    is_set_by_trial = billing.from_ns == earlier[0].start_ns and not earlier[0].anchor_ns
    is_trial_start_day = (billing.day, billing.clock_ns) == (Anchor.at(billing.from_ns, billing.zone).day, 0)
    moves = Anchor.at(start.anchor_ns, billing.zone).day != billing.day
    return is_set_by_trial and is_trial_start_day and moves and not any(one.paid for one in earlier)


def with_rescheduled_changes(
    ledger: LedgerState, billing: SetBilling, zone: ZoneTable, now_ns: int
) -> LedgerChange:
    """Return the record for a new billing day, and reschedule the changes that wait for a term's end."""
    schedule = Schedule(ledger, billing.account, ledger.subscriptions.plans, next_microsecond(now_ns))
    changes = schedule.rescheduled_changes(_months_after_change(schedule.calendar.months, billing, zone))
    return SubscriptionChanges(changes, None, billing) if changes else billing


def _months_after_change(months: AccountMonths, change: SetBilling, zone: ZoneTable) -> AccountMonths:
    """Return an account's billing months as they will be once `change` is applied."""
    earlier = [one for one in months.billings if one.from_ns < change.from_ns]
    return AccountMonths([*earlier, Billing(change.from_ns, change.day, zone, clock_ns=change.clock_ns)])


def _anchor_instant(anchor: Anchor) -> int:
    """Return an instant with an anchor's day and time.

    The instant lies in the anchor's month or, if that month is too short for the day, in the month before.
    """
    found = anchor.start_in(anchor.month)
    return found if Anchor.at(found, anchor.zone).day == anchor.day else anchor.start_in(anchor.month - 1)
