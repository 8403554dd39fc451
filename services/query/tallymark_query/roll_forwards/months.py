"""The roll-forward of one buyer and feature in one month, and how it continues the final months. Pure.

A month's movements are the differences of the totals at its start and its end, by today's facts. If those
facts no longer give the totals that the last final month has stored, the first open month has corrections.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.messages import UNTOLD_MONTH, MovementKind
from tallymark_query.roll_forwards.purchases import Key, Purchase, Totals, Unit, totals_before

NO_GRANT: Final = -1


class Movement(NamedTuple):
    """A change of what is owed for a grant."""

    key: Key
    month: int  # as in `MovementRow`, as is the time
    amount: int
    time_ns: int = 0


class Month(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A month as it is stored. It has no text of the account, so an erasure needn't touch it."""

    unknown: str = ""  # why the movements can't be told
    movements: list[Movement] = []
    # The following fields are of the month's end. None: it can't be told either.
    balances: list[tuple[int, str, int]] | None = []  # by holder and currency
    totals: list[tuple[Key, int]] = []  # of all one-time grants together
    debt: int = 0
    written_off_ever: int = 0  # of debt
    written_off: int = 0  # in this month


NOTHING: Final = Month()
LOST: Final = Month("the file of this month is lost", balances=None)
# MessagePack has no numbers beyond 64 bits; JSON has.
encode_month: Final = msgspec.json.Encoder().encode
decode_month: Final = msgspec.json.Decoder(Month).decode


class Facts:
    """What is known today of a buyer's credits at the starts of some months.

    `debts` and `unknown` are as in `AccountCredits`.
    """

    def __init__(
        self,
        purchases: Sequence[Purchase],
        unit: Unit,
        debts: Mapping[int, tuple[int, int]],
        unknown: Mapping[int, str],
    ) -> None:
        self._purchases, self._unit, self._debts, self._unknown = purchases, unit, debts, unknown
        self._totals: dict[int, Totals] = {}  # by month

    def month(self, month: int, before: Month | None = None, corrections: Sequence[Movement] = ()) -> Month:
        """Return a month. `before` is its predecessor, if that is final and `corrections` continue it."""
        if month + 1 in self._unknown:
            return Month(self._unknown[month + 1], balances=None)
        end, (debt, written_off) = self._totals_before(month + 1), self._debts.get(month + 1, (0, 0))
        ending = _balances(end.items()), sorted(_one_time_sums(end.items()).items()), debt, written_off
        if month in self._unknown:
            return Month(self._unknown[month], [], *ending)
        is_continued = before is not None and before.balances is not None
        earlier = before.written_off_ever if before and is_continued else self._debts.get(month, (0, 0))[1]
        return Month("", [*corrections, *self._movements(month)], *ending, written_off - earlier)

    def needs_review(self, month: int, before: Month, *, has_recurring: bool) -> bool:
        """Return whether a month may have corrections. The totals of a recurring grant can't tell."""
        if before.balances is None or month in self._unknown:
            return False
        return has_recurring or bool(self._rest(month, before, ()))

    def corrections(
        self, month: int, before: Month, past: Facts, final: Mapping[int, Month]
    ) -> list[Movement]:
        """Return the corrections that a month has. `past` has the facts of the `final` months before it."""
        booked = {one: Counter[Key]() for one in final}
        for stored in final.values():
            for movement in stored.movements:
                if movement.month in booked:
                    booked[movement.month][movement.key] += movement.amount
        found = []
        for one, sums in sorted(booked.items()):
            if not final[one].unknown and past._unknown.keys().isdisjoint((one, one + 1)):
                today = {movement.key: movement for movement in past._movements(one)}
                for key in sorted({*today, *sums}):
                    movement = today.get(key, Movement(key, one, 0))
                    if difference := movement.amount - sums[key]:
                        found.append(movement._replace(amount=difference))
        return found + self._rest(month, before, found)

    def _rest(self, month: int, before: Month, found: Sequence[Movement]) -> list[Movement]:
        """Return what else must be corrected, so that a month's start has today's totals."""
        today = self._totals_before(month).items()
        missing = [*today, *((one.key, -one.amount) for one in found)]
        rest = _one_time_sums([*missing, *((key, -total) for key, total in before.totals)])
        # Only the balance tells of a recurring grant's old changes. They are nearly always late usage.
        missing += [(key, -total) for key, total in rest.items()]
        missing += [(_key(holder, unit, "used"), -total) for holder, unit, total in before.balances or ()]
        for holder, currency, total in _balances(missing):
            rest[_key(holder, currency, "used")._replace(is_recurring=True)] = total
        return [Movement(key, UNTOLD_MONTH, total) for key, total in sorted(rest.items())]

    def _movements(self, month: int) -> list[Movement]:
        start, end = self._totals_before(month), self._totals_before(month + 1)
        times: dict[tuple[int, MovementKind], int] = {}
        for bought, *_ in self._purchases:
            if (state := bought.state(month + 1)) is not None:
                offset = bought.credit.offset
                times[offset, "refunded"] = times[offset, "lost"] = state.lowered_ns
                if bought.credit.paid_month == month:
                    times.setdefault((offset, "bought"), bought.credit.paid_ns)
        return [
            Movement(key, month, difference, times.get((key.grant, key.kind), 0))
            for key in sorted({*start, *end})
            if (difference := end[key] - start[key])
        ]

    def _totals_before(self, month: int) -> Totals:
        if month not in self._totals:
            self._totals[month] = found = Totals()
            for purchase in self._purchases:
                found.update(totals_before(purchase, month, self._unit))
        return self._totals[month]


def _key(holder: int, currency: str, kind: MovementKind) -> Key:
    return Key(holder, currency, kind, NO_GRANT, is_recurring=False)


def _one_time_sums(totals: Iterable[tuple[Key, int]]) -> dict[Key, int]:
    sums = Totals()
    for key, total in totals:
        if not key.is_recurring:
            sums[_key(key.holder, key.currency, key.kind)] += total
    return {key: total for key, total in sums.items() if total}


def _balances(totals: Iterable[tuple[Key, int]]) -> list[tuple[int, str, int]]:
    sums = Counter[tuple[int, str]]()
    for key, total in totals:
        sums[key.holder, key.currency] += total
    return [(*place, total) for place, total in sorted(sums.items()) if total]
