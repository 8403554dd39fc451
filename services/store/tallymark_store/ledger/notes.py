"""Per-account facts that a recount needs and that the rows of grants and months don't keep.

Notes are append-only and carry the offset of their record, so the notes of uncommitted records come last.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import UNLIMITED
from tallymark_store.ledger.rules.rollover import Carried


class _Note(msgspec.Struct, frozen=True, array_like=True, gc=False):
    offset: int  # of the record
    account: int
    place: int  # of the feature


class FormerTerms(_Note, frozen=True, tag="terms"):
    """What a grant was until it was changed."""

    grant: int  # the offset of the event that made it
    until_ns: int
    amount: int
    overage_max: int
    expires_ns: int


class Revised(_Note, frozen=True, tag="revised"):
    """The amount of a grant's former terms has changed afterwards."""

    grant: int
    until_ns: int  # of the last terms concerned
    difference: int


class KeptWindow(_Note, frozen=True, tag="window"):
    """A window that was drawn on when the account got its first billing day, and has kept its end."""

    grant: int  # as in `FormerTerms`; -1: the default allowance
    start_ns: int
    end_ns: int


class SealedMonth(_Note, frozen=True, tag="sealed"):
    """A month as it was when a grace period closed it. Only a month that a recount has changed since has this note."""

    start_ns: int
    included: bytes  # 16 bytes, as the next field
    over: bytes
    hard: int


class Rollover(_Note, frozen=True, tag="rollover"):
    """What earlier months have left to the window that a plan grant's row has."""

    grant: int  # its key
    carried: Carried


class Settled(_Note, frozen=True, tag="settled"):
    """A reservation was settled after the end of something that it had reserved (`reserved_usage`)."""

    made_ns: int  # when the reservation was made
    used_ns: int  # the event time of its usage
    amount: int  # reserved and used


class Moved(_Note, frozen=True, tag="moved"):
    """A join has moved the rest of a grant to another account. Its amount and its expiry would change nothing there."""

    grant: int  # as in `FormerTerms`


class Suspended(_Note, frozen=True, tag="suspended"):
    """An account's alert marks as they were when a pause or a trial suspended a plan grant (`suspended_marks`)."""

    grant: int  # its key
    # `percent`, `percent_high`, `left` and `left_low` of the core's `tm_book`.
    book: tuple[int, int, int, int]


Note = Suspended | Moved | Settled | FormerTerms | Revised | KeptWindow | SealedMonth | Rollover
N = TypeVar("N", FormerTerms, Revised, KeptWindow, SealedMonth, Settled, Moved, Suspended)


def revised_amount(amount: int, difference: int) -> int:
    """Return a grant's amount after a revision."""
    return amount if amount == UNLIMITED else min(max(amount + difference, 0), limits.VALUE_MAX)


class Notes:
    """The notes of one ledger.

    Attributes:
        kept_accounts: the account of each `KeptWindow`, also of those that were taken back.
    """

    def __init__(self, encoded: bytes = b"") -> None:
        """Begin with what `encode` has returned. Raises msgspec.DecodeError for other bytes."""
        self.all: list[Note] = []
        self.kept_accounts: list[int] = []
        self._by_chain: dict[tuple[int, int], list[Note]] = {}
        for note in msgspec.msgpack.decode(encoded, type=list[Note]) if encoded else ():
            self.add(note)

    def add(self, note: Note) -> None:
        """Add a note of the log's last record."""
        self.all.append(note)
        if isinstance(note, KeptWindow):
            self.kept_accounts.append(note.account)
        self._by_chain.setdefault((note.account, note.place), []).append(note)

    def of(self, account: int, place: int, kind: type[N]) -> list[N]:
        """Return an account's notes of one kind about a feature, the oldest first."""
        return [note for note in self._by_chain.get((account, place), ()) if isinstance(note, kind)]

    def settled_instants(self, account: int, place: int) -> list[int]:
        """Return the bounds that make the instant of each `Settled` an interval."""
        return [one.used_ns + after for one in self.of(account, place, Settled) for after in (0, 1)]

    def carried(self, account: int, place: int, grant: int) -> Carried:
        """Return what the latest `Rollover` of a grant has."""
        notes = reversed(self._by_chain.get((account, place), ()))
        return next((one.carried for one in notes if isinstance(one, Rollover) and one.grant == grant), ())

    def former_terms(self, account: int, place: int) -> list[FormerTerms]:
        """Return the former terms of an account's grants, as revised, the oldest first."""
        found = self.of(account, place, FormerTerms)
        for note in self.of(account, place, Revised):
            found = [
                msgspec.structs.replace(one, amount=revised_amount(one.amount, note.difference))
                if one.grant == note.grant and one.until_ns <= note.until_ns and one.offset <= note.offset
                else one
                for one in found
            ]
        return found

    def take_back(self, applied: int) -> None:
        """Take back the notes of the records from an offset on."""
        while self.all and self.all[-1].offset >= applied:
            note = self.all.pop()
            self._by_chain[note.account, note.place].pop()

    def encode(self, applied: int) -> bytes:
        """Return the notes as of the folded offset."""
        end = len(self.all)
        while end and self.all[end - 1].offset >= applied:
            end -= 1
        return msgspec.msgpack.encode(self.all[:end])
