"""The phases of a subscription's timeline (ADR 37). Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Annotated, Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.model import Allowance, Term

Word = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]

EARLIER_FIELDS: Final = 11  # of a phase: those that rules 12 know

_start_of: Final = attrgetter("start_ns")


class Phase(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An account's subscription in one group of plans, from an instant until the next phase."""

    number: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]  # no other phase of the account has it
    start_ns: Word
    plan: str = ""  # "": the account has no plan of the group
    version: int = 0
    quantity: Annotated[int, msgspec.Meta(ge=1)] = 1
    overrides: dict[int, Allowance] = {}  # by the uid of a feature
    trial_ends_ns: Word = 0  # 0: it is no trial
    continues: bool = False  # whether the plan stays after the trial
    source: str = ""
    # By the uid of a feature, the amount of the window in which the phase starts.
    prorated: dict[int, Word] = {}
    is_migration: bool = False  # of rules 12: other changes leave its version scheduled
    is_derived: bool = False  # whether it follows from facts; the fields below are only set then
    anchor_ns: Word = 0  # from which the paid months count; 0: they are the account's billing months
    is_utc: bool = False  # whether they count in UTC, and not in the account's zone
    years_ns: Word = 0  # from which yearly terms count; 0: a term is a month
    restarts: bool = False  # whether a new term begins with the phase
    trial_starts_ns: Word = 0  # 0: it is no trial, or a trial of rules 12, which shares the paid allowance
    is_contract_end: bool = False  # whether `ends_at` has ended the subscription
    suspended: Phase | None = None  # what this trial or pause interrupts

    @property
    def term(self) -> Term:
        """What one payment covers."""
        return "year" if self.years_ns else "month"

    @property
    def is_pause(self) -> bool:
        """Whether a subscription is paused."""
        return not self.plan and self.suspended is not None

    @property
    def ends_contract(self) -> bool:
        """Whether a contract ends with the phase's start.

        Rules 12 don't tell that from a cancellation or a trial's end.
        """
        return self.is_contract_end or not (self.is_derived or self.plan)

    @property
    def paid(self) -> Phase | None:
        """The paid subscription, which may be suspended."""
        if self.plan and not self.trial_starts_ns:
            return self
        return self.suspended and self.suspended.paid

    def subscriptions(self) -> list[Phase]:
        """Return the subscription that holds, and the suspended ones."""
        return [self] * bool(self.plan) + (self.suspended.subscriptions() if self.suspended else [])


NO_PLAN: Final = Phase(0, 0)

Timeline = Sequence[Phase]  # in the order of time
Timelines = Mapping[str, Timeline]  # of one account, by group; replaced, and never changed


class PlanVersion(NamedTuple):
    """A version of a plan that the log has."""

    offset: int  # of the first record with it
    record: PlanRecord
    allowances: dict[int, Allowance]  # by the uid of a feature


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


def settings_of(phase: Phase) -> tuple[object, ...]:
    """Return what must differ from the phase before for a phase to exist."""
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
        phase.suspended and settings_of(phase.suspended),
    )


def started_ns(timeline: Timeline, phase: Phase) -> int:
    """Return since when an account has been on a phase's plan without a break. A pause is no break."""
    since_ns = phase.start_ns
    for earlier in reversed(phases_before(timeline, phase.start_ns)):
        if (earlier.subscriptions() or [NO_PLAN])[0].plan != phase.plan:
            break
        since_ns = earlier.start_ns
    return since_ns
