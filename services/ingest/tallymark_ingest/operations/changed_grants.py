"""Forwards a caller's change of a grant along all moves of its credits, while the caller waits.

`prepare` runs before the change is stored, and `finish` afterwards. If the gateway stops in between, the
polls of `moved_credits` forward the change.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

from tallymark.answers.results import StoredEvent
from tallymark_ingest.operations import forwarded_changes, join_credits
from tallymark_ingest.operations.account_grants import GoneError, Grants, revisions_of
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import FORWARD_PREFIX, UNLIMITED
from tallymark_protocol.errors import InvalidRequestError, erased_account
from tallymark_protocol.messages import GrantBalance
from tallymark_protocol.model import EventId
from tallymark_protocol.rules.joins import JoinRecord, name_of


class ChangedGrant(NamedTuple):
    """A caller's event that gives a grant a new amount, expiry or mark."""

    account: int
    feature: str
    grant_id: EventId
    event_id: EventId


class _Move(NamedTuple):
    """A move of credits from the grant `made` of `source` to the grant `moved` of `target`."""

    source: Grants
    made: StoredEvent
    target: Grants
    moved: StoredEvent
    skips_payer: bool  # the credits came back from a paying account that has been erased since


async def prepare(grants: Grants, change: ChangedGrant, joins: list[JoinRecord]) -> bool:
    """Check that a change can reach a grant's credits. Raises InvalidRequestError if it can't.

    Always return True, which tells `SharedRuns` that the check also covers the grant's other changes.
    """
    try:
        made = await grants.with_id(change.grant_id)
    except GoneError:
        return True  # only the leader can tell which grant this is
    async for move in _moves(grants, made, joins):
        await forwarded_changes.note_move(move.source, move.made, await move.source.changes(move.made))
    return True


async def finish(grants: Grants, change: ChangedGrant, joins: list[JoinRecord]) -> bool:
    """Forward a change to the grant that has the credits now. Raises as `prepare`.

    Return whether the grant's other stored changes are forwarded too.
    """
    try:
        made = await grants.with_id(change.grant_id)
    except GoneError:
        if await grants.has_id(change.event_id):
            offset = (await grants.with_id(change.event_id)).offset
            if any(offset in range(*one.to_forward) for one in (await grants.balances()).grants):
                raise _untraceable() from None
        return False
    async for move in _moves(grants, made, joins):
        balance = await move.source.balance(move.made.offset)
        if balance is None:
            break
        if move.skips_payer:
            await _forward_past_payer(move, balance)
        else:
            await forwarded_changes.forward(move.source, balance, move.target, move.moved, str(move.moved.id))
    return True


async def _moves(source: Grants, made: StoredEvent, joins: list[JoinRecord]) -> AsyncIterator[_Move]:
    """Yield the moves that a grant's credits have gone through, and finish a move that is under way.

    Each move is read after the caller has handled the previous move, so a concurrent separation is seen.
    """
    by_name = {name_of(join, credit): join for join in joins for credit in join.credits}
    while (name := forwarded_changes.last_move(made, await source.changes(made))) is not None:
        join = by_name.get(name.removesuffix("/back"))
        if join is None:
            return  # the join is newer than the caller's list, and the polls forward the change
        is_return = name.endswith("/back")
        if is_return and source.account != join.into_id:
            return  # not a real move: a caller has used the id of another account's move
        target = source._replace(account=join.account_id if is_return else join.into_id)
        skips_payer = False
        try:
            if not await target.has_id(name) and not await join_credits.move_rest(
                source, made.offset, target, name
            ):
                return  # the feature was deleted
            moved = await target.with_id(name)
        except InvalidRequestError as error:
            if erased_account(error) is None and not isinstance(error, GoneError):
                raise
            if erased_account(error) is None or not await source.has_id(f"{name}/back"):
                raise _untraceable() from None
            target, moved, skips_payer = source, await source.with_id(f"{name}/back"), True
        yield _Move(source, made, target, moved, skips_payer)
        source, made = target, moved


async def _forward_past_payer(move: _Move, balance: GrantBalance) -> None:
    """Forward a grant's latest change to the credits that an erased paying account has returned.

    The erased account's usage can't be read. The usage of both accounts together is therefore derived: it is
    the grant's amount at the separation, less the credits that were returned.
    """
    changes, returned = await move.source.changes(move.made), await move.target.changes(move.moved)
    wanted = [one for one in changes if one.terms.changes_credits and not forwarded_changes.is_closing(one)]
    if not wanted or wanted[-1].offset not in range(*balance.to_forward):
        return
    had = int(move.made.value) + sum(revisions_of(changes))
    for change in wanted:
        if change.offset < move.moved.offset and change.terms.amount not in {None, UNLIMITED}:
            had = forwarded_changes.amount_beyond(0, change, changes) or 0
    used = max(had - int(move.moved.value) - sum(revisions_of(returned)), int128.from_bytes(balance.used))
    name, latest = str(move.moved.id), wanted[-1]
    amount = forwarded_changes.amount_beyond(used, latest, changes)
    copy_id = f"{FORWARD_PREFIX}{name}/direct/{latest.offset}"
    await forwarded_changes.store_copy(move.target, name, latest, amount, copy_id)


def _untraceable() -> InvalidRequestError:
    return InvalidRequestError(
        "a join has moved the grant's credits, and the change can't follow them, because the other account "
        "is erased or the grant's raw events are gone: if an account that isn't erased has the credits, "
        "change its grant `join/…`"
    )
