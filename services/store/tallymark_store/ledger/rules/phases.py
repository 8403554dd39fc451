"""The phases of a subscription's timeline (ADR 37). Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from fractions import Fraction
from operator import attrgetter
from typing import Annotated, Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.model import Allowance, Term
from tallymark_store.ledger.rules.bookmarks import span_of

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


_start_of: Final = attrgetter("start_ns")


class PaidTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The rest of a month or a year, for which a change is paid."""

    end_ns: Int64
    length_ns: Annotated[int, msgspec.Meta(ge=1)]  # the time that a whole allowance is for

    def is_whole_from(self, time_ns: int) -> bool:
        """Return whether a change at `time_ns` pays for a whole allowance."""
        return self.end_ns - time_ns >= self.length_ns

    def part_of(self, amount: int, time_ns: int) -> Fraction:
        """Return the part of an amount that a change at `time_ns` pays for."""
        return Fraction(amount * min(self.end_ns - time_ns, self.length_ns), self.length_ns)


class Proration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Says that the allowances of a phase follow its payment. A trial has no payment, and so no times."""

    month: PaidTime | None = None  # None: the month is paid in full
    year: PaidTime | None = None  # None: the year is paid in full, or terms are monthly
    paused_ns: Int64 = 0  # when the pause began that the phase ends, if nobody pays for that pause


class Phase(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An account's subscription in one group of plans, from an instant until the next phase."""

    number: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]  # unique among the account's phases
    start_ns: Int64
    plan: str = ""  # "": the account has no plan of the group
    version: int = 0
    quantity: Annotated[int, msgspec.Meta(ge=1)] = 1
    overrides: dict[int, Allowance] = {}  # by the uid of a feature
    trial_ends_ns: Int64 = 0  # 0: not a trial
    continues: bool = False  # whether the plan continues as a paid subscription after the trial
    source: str = ""
    # See `proration` and `legacy_amounts`. They share a field, so that digests agree during an upgrade.
    prorated: Proration | dict[int, Int64] = {}
    is_migration: bool = False  # rules version 12 only: a migration, which later changes don't withdraw
    is_derived: bool = False  # whether the phase was derived from facts; only then are the fields below set
    anchor_ns: Int64 = 0  # the anchor of the paid months; 0: they are the account's billing months
    is_utc: bool = False  # whether the months count in UTC, and not in the account's time zone
    years_ns: Int64 = 0  # the anchor of yearly terms; 0: terms are monthly
    restarts: bool = False  # whether a new term begins with the phase
    trial_starts_ns: Int64 = (
        0  # 0: not a trial, or a trial of rules version 12, which uses the paid allowance
    )
    is_contract_end: bool = False  # whether `ends_at` has ended the subscription
    suspended: Phase | None = None  # the subscription that this trial or pause interrupts

    @property
    def term(self) -> Term:
        """The length of time that one payment covers."""
        return "year" if self.years_ns else "month"

    @property
    def proration(self) -> Proration | None:
        """How the change that starts the phase is prorated, from rules version 14 on."""
        return self.prorated if isinstance(self.prorated, Proration) else None

    @property
    def legacy_amounts(self) -> Mapping[int, int]:
        """Before rules version 14: by feature uid, the prorated amount of the phase's first window."""
        return {} if isinstance(self.prorated, Proration) else self.prorated

    @property
    def is_pause(self) -> bool:
        """Whether a subscription is paused."""
        return not self.plan and self.suspended is not None

    @property
    def ends_contract(self) -> bool:
        """Whether a contract ends when this phase starts.

        Rules version 12 doesn't distinguish that from a cancellation or the end of a trial, so all three
        count.
        """
        return self.is_contract_end or not (self.is_derived or self.plan)

    @property
    def paid(self) -> Phase | None:
        """The paid subscription, which may be suspended."""
        if self.plan and not self.trial_starts_ns:
            return self
        return self.suspended and self.suspended.paid

    def subscriptions(self) -> list[Phase]:
        """Return the active subscription, if any, followed by the suspended subscriptions."""
        suspended = self.suspended.subscriptions() if self.suspended else []
        return [self, *suspended] if self.plan else suspended


NO_PLAN: Final = Phase(0, 0)

Timeline = Sequence[Phase]  # sorted by start time
Timelines = Mapping[str, Timeline]  # one account's timelines by group of plans; never changed in place


class PlanVersion(NamedTuple):
    """A version of a plan that is stored in the log."""

    offset: int  # the offset of the first record that contains the version
    record: PlanRecord
    allowances: dict[int, Allowance]  # by the uid of a feature


def phase_at(timeline: Timeline, time_ns: int) -> Phase | None:
    """Return the phase in effect at `time_ns`; None before the first phase."""
    count = bisect_right(timeline, time_ns, key=_start_of)
    return timeline[count - 1] if count else None


def count_before(timeline: Timeline, time_ns: int) -> int:
    """Return the number of phases that start before an instant."""
    return bisect_right(timeline, time_ns - 1, key=_start_of)


def phases_before(timeline: Timeline, time_ns: int) -> Timeline:
    """Return the phases that start before an instant."""
    return timeline[: count_before(timeline, time_ns)]


def phases_from(timeline: Timeline, time_ns: int) -> Timeline:
    """Return the phase in effect at `time_ns`, if any, and all later phases."""
    return timeline[max(bisect_right(timeline, time_ns, key=_start_of) - 1, 0) :]


def phase_settings(phase: Phase) -> tuple[object, ...]:
    """Return the settings of a phase. A new phase begins only when one of them changes."""
    return (
        phase.plan,
        phase.version,
        phase.quantity,
        phase.overrides,
        phase.trial_ends_ns,
        phase.continues,
        phase.source,
        phase.anchor_ns,
        phase.is_utc,
        phase.years_ns,
        phase.trial_starts_ns,
        phase.suspended and phase_settings(phase.suspended),
    )


def has_proration(timeline: Timeline) -> bool:
    """Return whether any change of a timeline is prorated, even a change of a suspended subscription."""
    return bool(span_of(timeline, _is_prorated, _is_prorated))


def _is_prorated(phase: Phase) -> bool:
    return bool(phase.prorated) or (phase.suspended is not None and _is_prorated(phase.suspended))


def plan_started_ns(timeline: Timeline, phase: Phase) -> int:
    """Return since when an account has been on a phase's plan without a break. A pause is no break."""
    count = count_before(timeline, phase.start_ns)
    others = span_of(
        timeline,
        (plan_started_ns, phase.plan),
        lambda one: (one.subscriptions() or [NO_PLAN])[0].plan != phase.plan,
        count,
    )
    return timeline[others.stop].start_ns if others.stop < count else phase.start_ns
