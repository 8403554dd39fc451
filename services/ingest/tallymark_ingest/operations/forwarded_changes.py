"""Forwards the changes of a moved grant to the grant that has received its credits.

The ledger stores a new amount for a moved grant, but doesn't apply it. The caller's change is that single
event, so a crash can't leave half of it. Any gateway then stores a copy for the receiving grant, under an id
that is made of the change's offset. If the receiving grant has moved too, its copy is forwarded in turn.

A copy has the new amount less what the moved grant has covered. Acme uses 300 of 1,000, and a join moves 700.
The new amount 500 is forwarded as 200. If a correction then voids the 300, the copy is revised to 500.

A refund never raises what a caller has set on the receiving grant: if that is 100, the copy has 100.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import UNSET

from tallymark.answers.results import StoredEvent
from tallymark_ingest.operations.account_grants import GrantChange, Grants, figures_of, revisions_of
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import (
    FORWARD_PREFIX,
    JOIN_PREFIX,
    UNLIMITED,
    change_event,
    revision_event,
)
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import GrantBalance
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS

# The id of an event that sets a grant to 0 for a move. The group is the id of the grant that the move makes.
_CLOSING: Final = re.compile(rf"({JOIN_PREFIX}\d+/\d+/\d+(?:/back)?)/out(?:/.*)?")


def is_closing(change: GrantChange) -> bool:
    """Return whether a change has the id of an event that sets a grant to 0 for a move."""
    return _CLOSING.fullmatch(change.id) is not None


def last_move(made: StoredEvent, changes: list[GrantChange]) -> str | None:
    """Return the id of the grant that has received a grant's credits; None if the grant still has them.

    Callers choose the ids of their events, so an event counts as a move only if its id is derived from this
    grant.
    """
    own = re.compile(rf"{JOIN_PREFIX}{made.account_id}/\d+/{made.offset}")
    names = (found[1] for one in reversed(changes) if (found := _CLOSING.fullmatch(one.id)))
    return next((name for name in names if own.fullmatch(name) or name == f"{made.id!s}/back"), None)


async def note_move(grants: Grants, made: StoredEvent, changes: list[GrantChange]) -> None:
    """Tell the ledger of a move made before rules version 13, so that it stops applying new amounts.

    If an earlier release has given the grant a new amount after the move, the grant has credits of its own
    again, and is left unchanged.

    Raises:
        InvalidRequestError: the ledger can't note the move.
    """
    assert made.id is not None, "a grant has an id"
    name = last_move(made, changes)
    balance = None if name is None else await grants.balance(made.offset)
    if balance is None or balance.is_moved:
        return
    closed = max(one.offset for one in changes if is_closing(one))
    if any(one.terms.amount for one in changes if one.offset > closed):
        return
    closing_id = f"{name}/out/noted/{len(changes)}"
    await grants.store(change_event(grants.account, grants.feature, made.id, amount=0, id=closing_id))
    balance = await grants.balance(made.offset)
    if balance is not None and not balance.is_moved:
        raise InvalidRequestError(
            "a join has moved the grant's credits, and the change can't follow them yet: upgrade all stores, "
            f"and update the feature {grants.feature!r} once if an older release created it"
        )


async def forward(
    source: Grants, balance: GrantBalance, target: Grants, moved: StoredEvent, name: str
) -> bool:
    """Store the missing copies of a moved grant's changes, and revise the copies with outdated amounts.

    `balance` belongs to the moved grant. `moved` is the event that made the receiving grant, whose id is
    `name`. Return True if there is nothing more to do until `balance` changes.
    """
    offsets = range(*balance.to_forward)
    if not offsets:
        return True
    made = await source.made_at(balance.offset)
    changes = await source.changes(made)
    if last_move(made, changes) != name:
        return True
    copies = await target.changes(moved)
    # Revise only if the balance is still current. With an outdated balance, a revision would undo another
    # gateway's revision.
    is_current = figures_of(balance) == figures_of(await source.balance(balance.offset))
    await note_move(target, moved, copies)
    by_id, used = {one.id: one for one in reversed(copies)}, int128.from_bytes(balance.used)
    for change in changes:
        if change.offset not in offsets or not change.terms.changes_credits or is_closing(change):
            continue
        amount = amount_beyond(used, change, changes)
        copy = by_id.get(copy_id := f"{FORWARD_PREFIX}{name}/{change.offset}")
        if amount is not None and follows_money(change):
            amount = within_chosen(amount, copies, copy)
        if copy is None:
            is_current &= await store_copy(target, name, change, amount, copy_id)
        elif is_current and amount is not None and copy.terms.amount is not None:
            revisions = revisions_of(copies, copy.offset)
            if difference := amount - copy.terms.amount - sum(revisions):
                revision_id = f"{copy_id}/revised/{len(revisions)}"
                is_current = await target.store(
                    revision_event(
                        target.account, target.feature, name, difference, id=revision_id, revises=copy.offset
                    )
                )
    return is_current


def amount_beyond(used: int, change: GrantChange, changes: list[GrantChange]) -> int | None:
    """Return a change's revised amount less `used`, at least 0; None if the change has no amount."""
    amount = change.terms.amount
    if amount is None or amount == UNLIMITED:
        return amount
    return max(amount + sum(revisions_of(changes, change.offset)) - used, 0)


def follows_money(change: GrantChange) -> bool:
    """Return whether a change comes from a refund or a dispute. Its copies keep only the date."""
    terms = change.terms
    return terms.starts_ns is not None or (terms.payment is not None and terms.payment.returned is not None)


def within_chosen(amount: int, changes: list[GrantChange], copy: GrantChange | None) -> int:
    """Return a refund's amount for a receiving grant, or a smaller one that a caller has set on that grant.

    `changes` belong to that grant. `copy` is the refund's copy, if that is stored.
    """
    for change in reversed(changes):
        chosen, is_later = change.terms.amount, copy is not None and change.offset >= copy.offset
        if chosen is not None and not (is_later or is_closing(change) or follows_money(change)):
            is_own = not change.id.startswith(FORWARD_PREFIX) and chosen != UNLIMITED
            return min(amount, chosen) if is_own else amount
    return amount


async def store_copy(
    target: Grants, name: str, change: GrantChange, amount: int | None, copy_id: str
) -> bool:
    """Give the grant `name` an amount, and a change's date, expiry and marks. Return as `Grants.store`."""
    expires_ns = change.terms.expires_ns
    copy = partial(
        change_event,
        target.account,
        target.feature,
        name,
        amount=UNSET if amount is None else None if amount == UNLIMITED else amount,
        expires_at=UNSET
        if expires_ns is None
        else None
        if expires_ns >= TIME_END_NS
        else rfc3339(expires_ns),
        paid=change.terms.is_paid,
        label=change.terms.label,
        id=copy_id,
    )
    if change.terms.starts_ns is not None:
        with suppress(InvalidRequestError):  # the target's raw events of that time are gone
            return await target.store(copy(since_ns=change.terms.starts_ns))
    return await target.store(copy())
