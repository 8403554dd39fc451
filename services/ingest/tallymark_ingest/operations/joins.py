"""The steps that join or separate accounts: first change the join, then move the credits."""

from __future__ import annotations

import msgspec

from tallymark import internal
from tallymark_ingest.operations import join_credits
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.messages import (
    AccountJoin,
    AccountSeparate,
    JoinCall,
    JoinInfo,
    JoinList,
    JoinRequest,
    JoinSettle,
    JoinsResult,
    SeparateRequest,
)


async def join(run: Run, request: JoinRequest) -> Outcome:
    """Join an account into another one."""
    last = await _ask(run, JoinList(request.account_id))
    is_joined = last is not None and last.is_joined
    is_new = await _is_new(run, last, is_changed=is_joined)
    credits = []  # noqa: A001 - the product's word
    if request.moves_credits and not is_joined:
        credits = await join_credits.credits_of(run.client, request.account_id, STEP_S)  # noqa: A001
    joined = await _ask(run, AccountJoin(request.account_id, request.into_id, request.found, credits))
    return _outcome(await _settled(run, joined, insists=request.moves_credits), is_new=is_new)


async def separate(run: Run, request: SeparateRequest) -> Outcome:
    """End the join of an account."""
    last = await _ask(run, JoinList(request.account_id))
    is_new = await _is_new(run, last, is_changed=last is not None and not last.is_joined)
    if last is not None and not request.moves_credits:
        await _settled(run, last, insists=False)  # credits that are on their way arrive
    separated = await _ask(run, AccountSeparate(request.account_id, request.found, not request.moves_credits))
    return _outcome(await _settled(run, separated, insists=request.moves_credits), is_new=is_new)


async def _is_new(run: Run, last: JoinInfo | None, *, is_changed: bool) -> bool:
    """Return whether the operation's first attempt has found something to do."""
    saved = run.saved(bool)
    return await run.save(not is_changed or last is None or last.moved is None) if saved is None else saved


async def _settled(run: Run, info: JoinInfo | None, *, insists: bool) -> JoinInfo:
    """Move the credits of a join or a separation, unless they have moved.

    `insists` as in `join_credits.move`.
    """
    assert info is not None, "the account was joined"
    if info.moved is not None:
        return info
    run.advance(1, 2)
    moved = await join_credits.move(run.client, info, STEP_S, insists=insists)
    return await _ask(run, JoinSettle(info.account_id, info.changes, moved)) or info


async def _ask(run: Run, call: JoinCall) -> JoinInfo | None:
    found: JoinsResult = await internal.call(run.client, call, JoinsResult, STEP_S)
    return next(iter(found.joins), None)


def _outcome(info: JoinInfo, *, is_new: bool) -> Outcome:
    return Outcome(is_new, msgspec.structs.replace(info, credits=[], account="", into=""))
