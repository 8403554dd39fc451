"""BILL-9: each month of a balance's history, compared with itself, its neighbour, its past and the model."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from tallymark import AsyncClient, BalanceHistory

from ..world.loop import SimulationError
from .calendars import MINUTE, TICK, Span
from .histories import History, done
from .model import FEATURE


class BalanceCheck:
    """Follows the histories of balances through a run. Call `check` right before each closing."""

    def __init__(self, numbers: dict[str, str], counts: Counter[str]) -> None:
        self._numbers, self._counts = numbers, counts
        self._last_open: dict[tuple[str, Span], BalanceHistory] = {}

    async def check(self, client: AsyncClient, histories: list[History]) -> None:
        """Check all months of all accounts, and the paid credits that are outstanding."""
        paid = [
            await self._check_account(client, one, name) for one in histories for name in one.facts.accounts
        ]
        found = await done(client.paid_credits, FEATURE)
        if (found.outstanding, found.accounts) != (sum(paid), sum(map(bool, paid))):
            raise SimulationError(f"BILL-9: the accounts have the paid credits {paid}, not {found}")

    async def _check_account(self, client: AsyncClient, history: History, account: str) -> int:
        """Check an account's months, and return its paid credits."""
        before, closed = None, history.closed[account]
        for month in (*history.months(account), history.facts.month(account, history.now)):
            found = await done(client.balance_history, int(self._numbers[account]), FEATURE, month)
            state = "closed" if month in closed else "ended" if month[1] <= history.now else "running"
            _compare(found, unknown=None, state=state)
            _compare(
                found,
                closing=found.opening + sum(one.amount for one in found.entries),
                paid_closing=found.paid_opening + sum(one.amount for one in found.entries if one.paid),
            )
            if before is not None:
                _compare(found, opening=before.closing, paid_opening=before.paid_closing)
            if month in closed:
                was = self._last_open[account, month]
                is_erased = history.is_erased and account == history.facts.accounts[1]
                entries = [
                    replace(one, label=None) if is_erased and not one.plan else one for one in was.entries
                ]
                _compare(
                    found, entries=entries, opening=was.opening, over=was.over, rolled_over=was.rolled_over
                )
            else:
                self._last_open[account, month] = found
                _check_open(found, history, account, month)
            self._counts.update(["balance_months", *(f"entry_{one.kind}" for one in found.entries)])
            before = found
        return found.paid_closing


def _check_open(found: BalanceHistory, history: History, account: str, month: Span) -> None:
    """Compare an open month with the model."""
    time = min(month[1] - TICK, history.now + MINUTE)
    replay, closed = history.facts.replay(time), history.closed[account]
    drawn = [one for one in replay.drawn if one.account == account and month[0] <= one.time]
    expected = {
        "used": -sum(one.included for one in drawn),
        "debt_paid": -sum(one.debt_paid for one in drawn),
    }
    if not any(edge in one for one in closed for edge in month):
        expected["correction"] = 0
    for kind, amount in expected.items():
        if sum(one.amount for one in found.entries if one.kind == kind) != amount:
            raise SimulationError(f"BILL-9: the entries {kind} should be {amount} in {_text(found)}")
    _compare(found, over=sum(one.over for one in drawn))
    if any(one[0] == month[1] for one in closed):
        return  # the month must end with its closed successor's opening balance
    left = replay.left(account, time) if found.state == "running" else replay.outlasting(account, month[1])
    paid = sum(amount for source, amount in left.items() if replay.is_paid(source))
    _compare(found, closing=sum(left.values()), paid_closing=paid)
    if found.state == "running" and sorted(one.left for one in found.sources) != sorted(
        filter(None, left.values())
    ):
        raise SimulationError(f"BILL-9: {account} has {left}, not {found.sources}")


def _compare(found: BalanceHistory, **expected: object) -> None:
    for name, value in expected.items():
        if getattr(found, name) != value:
            raise SimulationError(f"BILL-9: {name} is {getattr(found, name)}, not {value}, in {_text(found)}")


def _text(found: BalanceHistory) -> str:
    entries = (
        f"{one.time:%m-%d %T} {'paid ' * one.paid}{one.kind} {one.amount} {one.plan or one.label}"
        for one in found.entries
    )
    month = f"the {found.state} month of {found.account} until {found.period.end}"
    return f"{month}: {found.opening}, {', '.join(entries)}"
