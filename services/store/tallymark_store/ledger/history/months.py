"""A month's history as a value: how it continues its closed neighbours, and how a bill stores it. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from tallymark_protocol.messages import EntryKind, SourceKind

NO_GRANT: Final = -1  # in place of a grant's offset: no event has created the source


class Left(NamedTuple):
    """A balance, and the part of it that paid grants have."""

    total: int = 0
    paid: int = 0


class Entry(msgspec.Struct, array_like=True, gc=False):
    """A change of the balance. It has no label, so an erasure needn't touch it."""

    kind: EntryKind
    time_ns: int
    amount: int
    is_paid: bool = False
    grant: int = NO_GRANT  # the offset of the event that created the grant
    plan: str = ""


class Source(NamedTuple):
    """An allowance or a grant that has something left, as in `BalanceSourceRow`."""

    kind: SourceKind
    amount: int
    left: int
    rolled_over: int
    ends_ns: int
    is_paid: bool
    grant: int
    plan: str


class History(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The history of one account's balance of a feature in a range of time."""

    start_ns: int
    end_ns: int
    unknown: str = ""  # why the history can't be told; the following fields are empty then
    opening: Left = Left()
    closing: Left = Left()
    entries: list[Entry] = []
    rolled_over: int = 0
    over: int = 0
    is_unlimited: bool = False  # at the end
    paid_at: dict[int, int] = {}  # `Left.paid` at the ends of calendar months within the range, unless 0
    sources: list[Source] = []  # only of a running month

    @property
    def adds_up(self) -> bool:
        """Whether the entries lead from the opening balance to the closing balance."""
        total, paid = self.opening
        for entry in self.entries:
            total += entry.amount
            paid += entry.amount * entry.is_paid
        return (total, paid) == self.closing

    def total_of(self, kind: EntryKind) -> int:
        """Return the sum of the entries of one kind."""
        return sum([entry.amount for entry in self.entries if entry.kind == kind])


def between(replayed: History, before: History | None, after: History | None) -> History:
    """Return an open month's history, fitted between its closed neighbours. None stands for an open one.

    May has closed with 100, and a late event of May then uses 5 credits. June opens with 100, and has a
    correction of -5. If July is closed, June must end with July's opening: August gets the correction.
    """
    opening = replayed.opening if before is None or before.unknown else before.closing
    closing = replayed.closing if after is None or after.unknown else after.opening
    if replayed.unknown or (opening, closing) == (replayed.opening, replayed.closing):
        return replayed
    entries = [
        *_corrections(opening, replayed.opening, replayed.start_ns),
        *replayed.entries,
        *_corrections(replayed.closing, closing, replayed.end_ns - 1),
    ]
    return replace(replayed, opening=opening, closing=closing, entries=entries)


def _corrections(old: Left, new: Left, time_ns: int) -> list[Entry]:
    paid = new.paid - old.paid
    parts = (new.total - old.total - paid, False), (paid, True)
    return [Entry("correction", time_ns, amount, is_paid) for amount, is_paid in parts if amount]


def as_billed(replayed: History, *, included: int, over: int, debt_paid: int) -> History:
    """Return a history with the figures of a bill's line that lacks later changes, as a sealed line does.

    Those changes become corrections. They are attributed to the sources that were drawn on last.
    """
    entries, last_ns = [replace(one) for one in replayed.entries], replayed.end_ns - 1
    billed: dict[EntryKind, int] = {"used": -included, "debt_paid": -debt_paid}
    for kind, total in billed.items():
        missing = total - replayed.total_of(kind)
        for entry in reversed([one for one in entries if one.kind == kind]):
            part = min(missing, -entry.amount)
            entry.amount, missing = entry.amount + part, missing - part
            entries.append(replace(entry, kind="correction", time_ns=last_ns, amount=-part))
        entries += Entry(kind, last_ns, missing), Entry("correction", last_ns, -missing)
    return replace(replayed, entries=[one for one in entries if one.amount], over=over)


def concatenated(months: Sequence[History]) -> History:
    """Return one history for consecutive months."""
    first, last = months[0], months[-1]
    for unknown in filter(None, (month.unknown for month in months)):
        return History(first.start_ns, last.end_ns, unknown)
    return replace(
        last,
        start_ns=first.start_ns,
        opening=first.opening,
        entries=[entry for month in months for entry in month.entries],
        over=sum(month.over for month in months),
    )


# A bill stores each history with its feature's uid. MessagePack has no numbers beyond 64 bits; JSON has.
encode_histories: Final = msgspec.json.Encoder().encode
decode_histories: Final = msgspec.json.Decoder(list[tuple[int, History]]).decode
