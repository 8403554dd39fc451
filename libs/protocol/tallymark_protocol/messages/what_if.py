"""Messages that replay the last months of a plan's accounts under another plan (ADR 56).

Wide amounts have 16 bytes.
"""

from __future__ import annotations

from typing import Literal

from tallymark_protocol.messages.base import LongList, Message, Text
from tallymark_protocol.messages.calls import Call, ManyRows, Rule
from tallymark_protocol.model import Plan
from tallymark_protocol.permissions import Right

# What a replay couldn't know of an account: "refused": usage that was refused; "cap": what a cap would have
# done; "months": months that are deleted, or older than the ledger's usage rows; "events": anything, without
# the raw events; "window": the rest of a new window that is longer than the replayed months.
GapKind = Literal["refused", "cap", "months", "events", "window"]
WhatIfEffect = Literal["worse", "same", "better"]


class WhatIfStep(Call, ManyRows, frozen=True, tag="what_if_step"):
    """Replay some of a partition's accounts under a plan, and store nothing. The answer is a WhatIfPage."""

    partition: int
    plan: Plan
    instead_of: Text  # the code of the plan whose accounts are replayed
    versions: LongList[int] | None  # only the subscribers of these versions; None: all
    months: int  # whole months of each account before its current month
    cursor: int = 0

    rule = Rule(Right.READ)


class ReplayedMonth(Message, frozen=True, array_like=True, gc=False):
    """An account's usage of a feature in one of its months."""

    start_ns: int
    end_ns: int
    included: bytes
    over: bytes
    beyond_limit: bytes  # the part of `over` that a take would have refused


class Replayed(Message, frozen=True, array_like=True, gc=False):
    """An account's last months of a feature under one plan."""

    months: list[ReplayedMonth]  # the current one last
    left: int | None  # now; None: unlimited
    over_from: int | None  # the first day with overage, counted from 1970-01-01, as the next field
    refused_from: int | None  # the first day with usage beyond the limit
    are_days_exact: bool
    from_grants: bytes  # the usage that grants have covered which no plan gives, such as credits


class CapExcess(Message, frozen=True, array_like=True, gc=False):
    """The usage that a cap would have refused."""

    cap: str
    amount: bytes
    windows: int  # in which the usage exceeded the cap
    first_day: int  # as in `Replayed`


class WhatIfRow(Message, frozen=True, array_like=True, gc=False):
    """What has happened to an account's usage of a feature, and what would have happened."""

    account_id: int
    feature: str
    effect: WhatIfEffect
    actual: Replayed
    what_if: Replayed
    caps: list[CapExcess]
    account: str = ""  # the account's name, if it has one
    decimals: int | None = None  # of the feature's amounts; None: unknown


class WhatIfGap(Message, frozen=True):
    """Something that the replay couldn't know."""

    kind: GapKind
    feature: str
    cap: str
    accounts: int


class WhatIfPage(Message, frozen=True):
    """The answer to WhatIfStep. A page may be empty though more pages follow."""

    rows: list[WhatIfRow]
    gaps: list[WhatIfGap]
    cursor: int = -1  # of the next step; -1: there is none
