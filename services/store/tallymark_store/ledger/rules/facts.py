"""The dated facts of a subscription (ADR 47). `timelines` says what each of them does."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from tallymark_protocol.messages import ChangeKind, FirstMonth
from tallymark_protocol.model import Allowance, Term
from tallymark_store.ledger.rules.phases import Word

# An instant, or the end of the term or the month in which a fact is announced.
Due = Word | Literal["term_end", "month_end"]
Kind = ChangeKind | Literal["migration"]


class _Fact(msgspec.Struct, frozen=True, array_like=True, gc=False):
    kind: ClassVar[Kind | None] = None  # by which a withdrawal names it

    call: int  # the number of the call that has made it; later calls have higher numbers
    announced_ns: Word  # the time of the call, or `due` if that is earlier
    due: Due
    plan: str  # that the call names; "": all plans

    @property
    def order(self) -> tuple[int, int]:
        """Sorts facts as their calls would have come, had none been late."""
        return self.announced_ns, self.call


class Start(_Fact, frozen=True, tag=1):
    """The account is on a plan, paid or as a trial."""

    kind = "plan"

    version: int
    keeps_version: bool = False  # whether an account that is on the plan by then keeps its own version
    source: str | None = None  # None: it stays if the plan does
    first_month: FirstMonth = "whole"
    anchor_ns: Word = 0  # 0: it stays
    is_utc: bool = False
    term: Term | None = None  # None: an earlier "year" stays, and otherwise the plan's holds
    trial_ends_ns: Word = 0  # 0: it is no trial
    continues: bool = False  # whether the plan stays after the trial
    shares_allowance: bool = False  # of a trial of rules 12, which has no grant of its own


class Quantity(_Fact, frozen=True, tag=2):
    """The account has a number of seats, or of add-ons."""

    kind = "quantity"

    quantity: Annotated[int, msgspec.Meta(ge=1)]
    prorates: bool = False


class Overrides(_Fact, frozen=True, tag=3):
    """The account has some allowances in place of its plan's."""

    kind = "overrides"

    overrides: dict[int, Allowance]  # by the uid of a feature
    prorates: bool = False


class Anchoring(_Fact, frozen=True, tag=4):
    """A subscription without an anchor keeps its months, while the account's billing day changes."""

    anchor_ns: Word


class Migration(_Fact, frozen=True, tag=5):
    """A subscriber of a plan gets another version."""

    kind = "migration"

    version: int
    from_version: int | None = None  # None: every earlier version

    def covers(self, plan: str, version: int) -> bool:
        """Return whether a version of a plan is migrated."""
        if plan != self.plan or version == self.version:
            return False
        return version < self.version if self.from_version is None else version == self.from_version


class Cancellation(_Fact, frozen=True, tag=6):
    """The subscription is cancelled."""

    kind = "cancellation"

    ends_contract: bool = False  # as in `Phase`, for a timeline of rules 12


class ContractEnd(_Fact, frozen=True, tag=7):
    """The subscription has the end that was agreed with its start."""

    kind = "end"


class Pause(_Fact, frozen=True, tag=8):
    """The subscription is paused."""

    kind = "pause"


class Resumption(_Fact, frozen=True, tag=9):
    """A pause ends."""

    kind = "pause"


class Withdrawal(_Fact, frozen=True, tag=10):
    """The announced facts of some kinds, and of one plan or all, don't take effect if they are due at `due` or later."""

    kinds: tuple[Kind, ...]
    only_waiting: bool = False  # whether facts with an instant of their own stay


Fact = (
    Start
    | Quantity
    | Overrides
    | Anchoring
    | Migration
    | Cancellation
    | ContractEnd
    | Pause
    | Resumption
    | Withdrawal
)
