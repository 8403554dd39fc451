"""BILL-10: each month's roll-forward, compared with itself, its neighbour, its past and the model."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from fractions import Fraction

from tallymark import AsyncClient, RollForward, RollForwardLine

from ..world.loop import SimulationError
from .calendars import DAY, MINUTE, TICK, Months, Span
from .histories import History, done
from .model import Facts, Grant, Replay

_KINDS = ("bought", "used", "expired", "refunded", "lost", "written_off")
Sums = Counter[tuple[str, str]]  # by currency and kind, in cents or credits


class RollForwardCheck:
    """Follows the roll-forwards through a run. Call `check` right before each closing."""

    def __init__(self, numbers: dict[str, str], start: dt.datetime, counts: Counter[str]) -> None:
        self._numbers, self._start, self._counts = numbers, start - 40 * DAY, counts
        self._final = ""  # the last final month
        self._last_open: dict[str, RollForward] = {}

    def note_closing(self, name: str, now: dt.datetime) -> None:
        """Take notice that a month is closed for all accounts."""
        self._final = max(self._final, min(name, f"{Months().span(now)[0] - TICK:%Y-%m}"))

    async def check(self, client: AsyncClient, histories: list[History]) -> None:
        """Check all months that have begun."""
        now, months = histories[0].now, [Months().span(self._start)]
        while months[-1][1] <= now:
            months.append(Months().span(months[-1][1]))
        closings: dict[object, object] = {}
        booked = {history: Sums() for history in histories}
        for month in months:
            name, end = f"{month[0]:%Y-%m}", min(month[1], now + MINUTE)
            found = await done(client.roll_forward, name)
            each = await done(client.roll_forward, name, by_account=True)
            self._check_past(name, found)
            lines = _lines(each)
            _check_sums(name, _lines(found), lines)
            openings = {_key(one): one.opening for one in lines if one.opening}
            _equal(f"the openings of {name}", openings, closings)
            closings = {_key(one): one.closing for one in lines if one.closing}
            for history in histories:
                numbers = {int(self._numbers[account]) for account in history.facts.accounts}
                own = [one for one in lines if one.account_id in numbers]
                booked[history].update(_sums(own))
                if name > self._final:
                    self._check_open(history, (month[0], end), _sums(own, name), booked[history])
                    debts = [one for feature in each.features for one in feature.debts]
                    owed = sum(one.open for one in debts if one.account_id in numbers)
                    _equal(f"the debt at the end of {name}", owed, _debt(history.facts, end))
            self._counts["roll_forwards"] += 1
            for line in lines:
                self._counts.update(
                    f"{'rolled' if one.month == name else 'corrected'}_{one.kind}" for one in line.movements
                )

    def _check_past(self, name: str, found: RollForward) -> None:
        _equal(f"whether {name} is final", found.is_final, name <= self._final)
        _equal(f"why {name} is unknown", [one.unknown for one in found.features if one.unknown], [])
        if name > self._final:
            self._last_open[name] = found
            return
        was, has = (
            [(one.lines, one.debts) for one in own.features] for own in (self._last_open[name], found)
        )
        _equal(f"the final month {name}", has, was)

    def _check_open(self, history: History, month: Span, own: Sums, booked: Sums) -> None:
        """Compare an open month's own movements with the model, and the sums of all months so far."""
        start, end = (_totals(history.facts, one) for one in month)
        # A grant's total is rounded to a cent, and so is the money that a refund leaves of its price.
        rounding = Counter(one.currency for one in history.facts.grants if one.currency)
        for key in {*start, *end, *own, *booked}:
            for what, found, expected in (("", own, end[key] - start[key]), ("all up to ", booked, end[key])):
                if abs(found[key] - expected) > 2 * rounding[key[0]] * (key[1] != "bought"):
                    raise SimulationError(
                        f"BILL-10: {history.facts.accounts} have {key} {found[key]}, not {float(expected)}, "
                        f"in {what}{month[0]:%Y-%m}: {history.facts.grants}, {history.facts.new_amounts}"
                    )


def _lines(found: RollForward) -> list[RollForwardLine]:
    return [line for feature in found.features for line in feature.lines]


def _key(line: RollForwardLine) -> object:
    return line.account_id, line.bought_by is None, line.currency


def _sums(lines: list[RollForwardLine], month: str | None = None) -> Sums:
    """Add up the movements of some lines: all, or those that happened in one month."""
    found = Sums()
    for line in lines:
        for one in line.movements:
            if month in {None, one.month}:
                found[line.currency or "", one.kind] += int(one.amount * (100 if line.currency else 1))
    return found


def _check_sums(name: str, totals: list[RollForwardLine], each: list[RollForwardLine]) -> None:
    for line in (*totals, *each):
        changes = sum(getattr(line, kind) for kind in (*_KINDS, "moved", "corrections"))
        _equal(f"the closing amount of {name} in {line}", line.closing, line.opening + changes)
        _equal(f"the movements of {name} in {line}", sum(one.amount for one in line.movements), changes)
    for line in totals:
        _equal(f"what joins add to {name}", [one for one in line.movements if one.kind == "moved"], [])
        for field in ("opening", *_KINDS, "corrections"):
            added = sum(getattr(one, field) for one in each if one.currency == line.currency)
            _equal(f"the accounts' {field} in {name}", added, getattr(line, field))


def _equal(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise SimulationError(f"BILL-10: {what} is {found}, not {expected}")


# ---------------------------------------------------------------- the model


def _debt(facts: Facts, time: dt.datetime) -> int:
    debts = facts.replay(time - TICK).debts
    return sum(len(debts[one].units) for one in facts.accounts if not facts.is_erased(one, time - TICK))


def _totals(facts: Facts, time: dt.datetime) -> Counter[tuple[str, str]]:
    """Return what has become of all prices before an instant, exactly."""
    replay, found = facts.replay(time - TICK), Counter[tuple[str, str]]()
    for position, grant in enumerate(facts.grants):
        if grant.is_paid and (grant.paid or grant.starts) < time:
            credit_sums = _of_windows if grant.every else _of_credits
            for kind, amount in credit_sums(facts, replay, position, grant, time).items():
                worth = Fraction(grant.price, grant.amount) if grant.currency else 1
                found[grant.currency, kind] += amount * worth * (1 if kind == "bought" else -1)
    return found


def _of_credits(
    facts: Facts, replay: Replay, position: int, grant: Grant, time: dt.datetime
) -> dict[str, int]:
    changes = sorted((one for one in facts.new_amounts if one.grant == position), key=lambda one: one.time)
    amounts = [grant.amount, *(one.amount for one in changes if one.time < time)]
    bought = grant.amount if grant.currency else max(amounts)
    kept = min(amounts[-1], bought)
    own = [one for one in replay.drawn if replay.origins.get(one.source, one.source) == position]
    used = min(sum(one.included + one.debt_paid for one in own), kept)
    found = {"bought": bought, "refunded": bought - kept, "used": used}
    if facts.is_erased(replay.holder(position), min(time, grant.expires) - TICK):
        return found | {"written_off": kept - used}
    return found | {"expired": (kept - used) * (grant.expires <= time)}


def _of_windows(
    facts: Facts, replay: Replay, position: int, grant: Grant, time: dt.datetime
) -> dict[str, int]:
    found, window = Counter[str](), facts.month(grant.account, grant.starts)
    while window[0] < time and not facts.is_erased(grant.account, window[0]):
        own = [one for one in replay.drawn if one.source == position and window[0] <= one.time < window[1]]
        used = sum(one.included for one in own)
        found.update(bought=grant.amount, used=used)
        if facts.is_erased(grant.account, min(time, window[1]) - TICK):
            found["written_off"] += grant.amount - used
        elif window[1] <= time:
            found["expired"] += grant.amount - used
        window = facts.month(grant.account, window[1])
    return found
