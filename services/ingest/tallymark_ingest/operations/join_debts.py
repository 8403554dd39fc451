"""Moves a joined account's debt to the account that it is joined into, and back (ADR 60).

A move has two steps, each of which takes effect once, whichever process retries it:

1. The account hands over the debt that it has at that instant. The event names no amount: the account's
recounts compute it.
2. The other account receives that amount, even if it is 0, so that both ledgers record the time of the move.

If a correction changes the amount of step 1, `rebalance` repeats step 2 with the next revision. The ledger
keeps both steps, so a move needs no raw events.
"""

from __future__ import annotations

from tallymark_ingest.operations.account_grants import Grants
from tallymark_protocol.definitions.debt_moves import BACK_SUFFIX, DebtStep, debt_event


async def move(joined: Grants, payer: Grants, name: str, *, is_joined: bool) -> None:
    """Finish a join's move `name`, and the move of its separation if the join has ended."""
    for source, target, own_name in _moves(joined, payer, name, is_joined=is_joined):
        if not (await source.balances()).now_ns:
            return  # the feature was deleted
        await target.check_unerased()
        await source.store(debt_event(source.account, source.feature, DebtStep(own_name)))
        await _receive(source, target, own_name)


async def rebalance(joined: Grants, payer: Grants, name: str, *, is_joined: bool) -> None:
    """Revise the received amount of each move that has begun, if the debt before the move has changed."""
    for one in _moves(joined, payer, name, is_joined=is_joined):
        await _receive(*one)


def _moves(joined: Grants, payer: Grants, name: str, *, is_joined: bool) -> list[tuple[Grants, Grants, str]]:
    return [(joined, payer, name)] + ([] if is_joined else [(payer, joined, name + BACK_SUFFIX)])


async def _receive(source: Grants, target: Grants, name: str) -> None:
    # The target is read first. If the source's amount is outdated by the time it is stored, its revision is
    # outdated too, and changes nothing.
    revision, received = await _side_of(target, name)
    _, sent = await _side_of(source, name)
    if sent is not None and sent != received:
        await target.store(debt_event(target.account, target.feature, DebtStep(name, revision + 1, sent)))


async def _side_of(grants: Grants, name: str) -> tuple[int, int | None]:
    """Return the revision and the amount of an account's side of a move; (0, None) before its step."""
    return ((await grants.balances()).debt_moves or {}).get(name, (0, None))
