"""Updates the counts of caps when usage is voided or corrected, or a correction is reverted (ADR 38).

An event was counted by the caps that applied when it was stored. A count can outlive its cap and be reused by
a later cap, so the current caps don't tell which counts include the event.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.model import Allowance, Cap
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import UTC
from tallymark_store.fold.billing.correction_steps import Capped, Step, unpacked
from tallymark_store.fold.rules import NEVER
from tallymark_store.ledger.caps.counter import LOAD_OFFSET, CostChange
from tallymark_store.ledger.caps.sources import EffectiveCap, ReplacedPhases, caps_of
from tallymark_store.ledger.features.versions import OWN_EVENTS
from tallymark_store.ledger.records import TimelineChange
from tallymark_store.ledger.rules.cap_months import paid_month
from tallymark_store.ledger.rules.phases import NO_PLAN, Phase, Timeline, phase_at
from tallymark_store.ledger.rules.terms import Calendar
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.tables import Rows

# A stand-in for any cap whose window is the billing month. The count of such a cap starts from the month's
# usage, so it also includes loads, and events from before the cap was set.
_BILLING_MONTH_CAP: Final = EffectiveCap(Cap("month", None, "month"), "feature")
# The fields of a phase that can affect its caps.
_cap_inputs: Final = attrgetter("plan", "version", "overrides", "trial_starts_ns", "anchor_ns")
_LEGACY_REACH_NS: Final = 32 * DAY_NS  # how far back corrections reach before rules version 15


def counted_since_ns(ledger: LedgerState, accounts: Iterable[int], now_ns: int) -> int:
    """Return a time before all events in the running counts of some accounts, and of any billing month.

    A subscription's month has no longest length, because each new anchor moves its end. For example, the
    month from 1 March lasts until 20 April if the anchor moves to the 20th on 28 March.
    """
    if not ledger.has_long_cap_windows:
        return now_ns - _LEGACY_REACH_NS
    starts = (
        paid_month(timeline, Calendar(ledger.billings.months_of(account), UTC), now_ns).start_ns
        for account in accounts
        for timeline in ledger.subscriptions.of(account).values()
        if len(timeline) > 1
    )
    # A window also counts events from just before its start, and the feature's zone may not be UTC.
    return min([now_ns - limits.MONTH_NS_MAX, *(one - DAY_NS for one in starts)])


def correct_counts(ledger: LedgerState, changes: Iterable[CostChange], offset: int, append_ns: int) -> None:
    """Apply changes in the costs of stored events to the running counts, for the record at `offset`."""
    caps = ledger.caps
    if caps is None:
        return
    known: list[EffectiveCap] | None = None
    rule, feature_index = 0, -1
    on_all_usage: dict[tuple[int, int], list[EffectiveCap]] = {}  # by account and feature
    for change in changes:
        # Before rules version 13, the current caps decide which counts change.
        if caps.has_v13_rules:
            held = _caps_when_stored(ledger, change)
            if ledger.has_long_cap_windows or not any(
                one.month and not one.month.follows_trial and not one.is_budget for one in held
            ):
                held.append(_BILLING_MONTH_CAP)
            if ledger.has_long_cap_windows and ledger.subscriptions.of(change.account):
                if (key := (change.account, change.feature_index)) not in on_all_usage:
                    current = caps.effective_caps(*key, append_ns)
                    on_all_usage[key] = [one for one in current if one.month and one.counts_all_usage]
                held += on_all_usage[key]
        else:
            held = (
                caps.effective_caps(change.account, change.feature_index, append_ns)
                if change.feature_index in caps.feature_indexes
                else []
            )
        if (held, change.feature_index) != (known, feature_index):
            known = held
            feature_index = change.feature_index
            rule = caps.encode_caps(change.feature_index, held)
        caps.correct(rule, change, offset, append_ns)


def _caps_when_stored(ledger: LedgerState, change: CostChange) -> list[EffectiveCap]:
    uid, log = ledger.features[change.feature_index].uid, ledger.feature_log
    earlier = reversed(range(bisect_left(log, change.offset, key=lambda entry: entry[0])))
    record = next((log[at][1] for at in earlier if log[at][1].uid == uid), None)
    if record is None or change.offset == LOAD_OFFSET:
        return []
    own = ledger.account_caps.caps_at_offset(change.account, uid, change.offset)
    account, subscriptions = change.account, ledger.subscriptions
    timelines = ledger.account_caps.timelines_at(account, subscriptions.of(account), change.offset)
    return caps_of(
        record,
        subscriptions,
        ledger.billings,
        own,
        account,
        change.stored_ns,
        timelines,
        v14_ns=ledger.histories_ns,
        looks_ahead=ledger.has_long_cap_windows,
    )[0]


def save_backdated_phases(
    ledger: LedgerState, change: TimelineChange, before: Timeline, offset: int, append_ns: int
) -> None:
    """Save the phases that a backdated change has replaced, if they may have had other caps."""
    if change.from_ns >= append_ns or not before or ledger.terms_ns == NEVER:
        return
    after = ledger.subscriptions.of(change.account)[change.group]
    counted_ns = counted_since_ns(ledger, [change.account], append_ns)
    since_ns = max(change.from_ns, counted_ns)
    starts = {since_ns, *(one.start_ns for one in (*before, *after) if since_ns < one.start_ns <= append_ns)}
    pairs = [(phase_at(before, at_ns) or NO_PLAN, phase_at(after, at_ns) or NO_PLAN) for at_ns in starts]
    if any(_may_differ_in_caps(ledger, *pair) for pair in pairs):
        phases = [one for one in before if one.start_ns >= change.from_ns]
        ledger.account_caps.record_replaced_phases(
            change.account,
            ReplacedPhases(offset, append_ns, change.group, change.from_ns, phases),
            counted_ns,
        )


def follow_longer_month(
    ledger: LedgerState, change: TimelineChange, before: Timeline, offset: int, append_ns: int
) -> None:
    """Keep the counts of a paid month that a change has made longer, even of caps that don't apply now."""
    if ledger.caps is None or not before or not ledger.has_long_cap_windows:
        return
    calendar = Calendar(ledger.billings.months_of(change.account), UTC)
    after = ledger.subscriptions.of(change.account)[change.group]
    old, new = (paid_month(one, calendar, append_ns) for one in (before, after))
    if new.start_ns <= old.start_ns and old.end_ns < new.end_ns:
        monthly = (cap for cap in _possible_caps(ledger, [change.account]) if cap.every == "month")
        ledger.caps.extend_counts(change.account, monthly, new, offset, append_ns)


def _may_differ_in_caps(ledger: LedgerState, old: Phase, new: Phase) -> bool:
    if _cap_inputs(old) == _cap_inputs(new):
        return False
    allowances = [record.plan.allowance for record in ledger.features if record.plan]
    for phase in (old, new):
        if phase.plan:
            allowances += ledger.subscriptions.plans[phase.plan, phase.version].allowances.values()
            allowances += phase.overrides.values()
    return any(one.caps for one in allowances)


def cap_cost_changes(ledger: LedgerState, step: Step) -> Iterator[CostChange]:
    """Yield the changes in cost that a correction step makes for caps. Raises RemoteProtocolError."""
    try:
        sets = [property_set(one.items()) for one in step.cap_properties]
    except (ValueError, OverflowError) as error:
        raise RemoteProtocolError("the properties in a record of a correction are too long") from error
    for account, uid, source, cost, time_ns, stored_ns, offset, number in unpacked(
        step.capped, Capped.WORDS
    ).tolist():
        is_counted = source == OWN_EVENTS or source in ledger.loads.applied
        if is_counted and (feature_index := ledger.feature_index_of(uid)) >= 0 and 0 <= number < len(sets):
            event = offset if source == OWN_EVENTS else LOAD_OFFSET
            properties = sets[number]
            yield CostChange(
                account & limits.ACCOUNT_ID_MAX, feature_index, cost, time_ns, stored_ns, event, properties
            )


def subtract_reverted_loads(ledger: LedgerState, usages: Rows, offset: int, now_ns: int) -> None:
    """Subtract the usage rows of reverted loads from the running counts of caps on all usage."""
    if ledger.caps is None or not ledger.caps.has_v13_rules:
        return
    ledger.move_to(now_ns)
    since_ns = counted_since_ns(ledger, np.unique(usages["account"]).tolist(), now_ns)
    recent = usages[usages["last_ns"] > np.int64(since_ns)]
    rows = zip(*(recent[name].tolist() for name in ("account", "feature", "cost", "last_ns")), strict=True)
    changes = (
        CostChange(
            account,
            feature_index,
            -min(int128.from_words(*cost), limits.VALUE_MAX),
            last_ns,
            last_ns,
            LOAD_OFFSET,
        )
        for account, feature_index, cost, last_ns in rows
    )
    correct_counts(ledger, changes, offset, now_ns)


def properties_used_by_caps(ledger: LedgerState, accounts: Iterable[int]) -> set[str] | None:
    """Return the properties by which the current and former caps of some accounts may count or filter.

    Return None if corrections change no counts: there is no cap, or the log is before rules version 13.
    """
    if ledger.caps is None or not ledger.caps.has_v13_rules:
        return None
    return {key for cap in _possible_caps(ledger, accounts) for key in (cap.per, *cap.where) if key}


def _possible_caps(ledger: LedgerState, accounts: Iterable[int]) -> list[Cap]:
    """Return the current and former caps of all features and plans, and of some accounts."""
    caps = [cap for _, record in ledger.feature_log for cap in record.feature.caps]
    allowances: list[Allowance] = [record.plan.allowance for _, record in ledger.feature_log if record.plan]
    allowances += [one for plan in ledger.subscriptions.plans.values() for one in plan.allowances.values()]
    for account in accounts:
        caps += ledger.account_caps.current_and_former_caps(account)
        for timeline in ledger.subscriptions.of(account).values():
            allowances += [one for phase in timeline for one in phase.overrides.values()]
    return caps + [cap for allowance in allowances for cap in allowance.caps]
