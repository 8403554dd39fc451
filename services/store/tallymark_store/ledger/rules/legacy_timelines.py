"""Converts between facts and the timelines of rules version 12, which were stored without facts (ADR 47).

Pure.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import astuple, replace

from tallymark_store.ledger.rules.facts import Cancellation, Due, Fact, Migration, Overrides, Quantity, Start
from tallymark_store.ledger.rules.phases import NO_PLAN, Phase, Timeline, Timelines, phase_at, phase_settings

LEGACY_FIELDS: Final = 11  # how many of the leading fields of `Phase` rules version 12 knows


def facts_from_timeline(timeline: Timeline, now_ns: int, month_end_ns: int) -> list[Fact]:
    """Return facts from which a timeline of rules version 12 would be derived.

    A change that is scheduled for the end of the billing month becomes a fact that waits for the term's end.
    """
    found: list[Fact] = []
    previous = paid = NO_PLAN
    is_in_trial = (phase_at(timeline, now_ns) or NO_PLAN).trial_ends_ns
    for call, phase in enumerate(timeline):
        announced_ns = min(phase.start_ns, now_ns)
        if 0 < previous.trial_ends_ns <= phase.start_ns:  # a trial ends without a fact
            if previous.continues and previous.plan == phase.plan:
                paid = replace(previous, trial_ends_ns=0, continues=False)
            elif previous.continues:
                found.append(
                    Cancellation(call, announced_ns, phase.start_ns, previous.plan, ends_contract=True)
                )
                paid = NO_PLAN if paid.plan == previous.plan else paid
            previous = paid
        due: Due = "term_end" if phase.start_ns == month_end_ns and not is_in_trial else phase.start_ns
        if phase_settings(phase) != phase_settings(previous):
            found += _facts_between(previous, phase, (call, announced_ns, due, phase.plan))
        previous, paid = phase, paid if phase.trial_ends_ns else phase
    return found


def _facts_between(previous: Phase, phase: Phase, head: tuple[int, int, Due, str]) -> Iterator[Fact]:
    if not phase.plan:
        yield Cancellation(*head, ends_contract=True)
        return
    is_same_plan = previous.plan == phase.plan
    prorates = bool(phase.prorated) and phase.prorated != previous.prorated
    # A migration gets its own call number, so that withdrawing the plan's start doesn't withdraw it too.
    if phase.is_migration:
        own_call = -1 - head[0]  # negative, so that it differs from every other call number
        yield Migration(own_call, *head[1:], phase.version, previous.version if is_same_plan else None)
        previous = replace(previous, version=phase.version)
    starts = phase_settings(
        replace(previous, quantity=phase.quantity, overrides=phase.overrides)
    ) != phase_settings(phase)
    if starts:
        yield Start(
            *head,
            phase.version,
            source=phase.source,
            first_month="prorated" if prorates else "whole",
            trial_ends_ns=phase.trial_ends_ns,
            continues=phase.continues,
            shares_allowance=True,
        )
    if starts or phase.quantity != previous.quantity:
        yield Quantity(*head, phase.quantity, prorates)
    if starts or phase.overrides != previous.overrides:
        yield Overrides(*head, phase.overrides, prorates)


def to_legacy_timeline(timeline: Timeline, facts: list[Fact]) -> Timeline:
    """Return a timeline with only the fields that rules version 12 knows."""
    migrations = {(one.plan, one.version) for one in facts if isinstance(one, Migration)}
    found: list[Phase] = []
    for phase in timeline:
        is_migration = (
            (phase.plan, phase.version) in migrations and bool(found) and found[-1].version != phase.version
        )
        earlier = replace(Phase(*astuple(phase)[:LEGACY_FIELDS]), is_migration=is_migration)
        found.append(earlier if phase.is_derived else phase)
    return found


def stored_fields(timelines: Timelines) -> dict[str, list[tuple[object, ...]]]:
    """Return timelines as a release without facts encodes them, so that digests agree during an upgrade."""
    return {group: [astuple(one)[:LEGACY_FIELDS] for one in phases] for group, phases in timelines.items()}


def subscriptions_after_trial(trial: Phase, timeline: Timeline) -> list[Phase]:
    """Return the subscriptions that follow a trial of rules version 12, which has no `suspended` field."""
    following = phase_at(timeline, trial.trial_ends_ns) or NO_PLAN
    return following.subscriptions() if following.start_ns == trial.trial_ends_ns else []
