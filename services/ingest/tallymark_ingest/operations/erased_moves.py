"""Keeps credits right that an erased account has passed on (ADR 30).

An erased account's events can be neither read nor added to, so a correction or a refund can't go from move
to move. The amounts are read from the ledgers instead, back to the last account that isn't erased, and only
the grant that has received the credits is changed.

Acme's 100 credits move to Globex, which uses 10, returns 90 and is erased. Then 40 of Acme's earlier usage
arrive. Globex would have got 60, so the returned grant is revised to 50.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tallymark import internal
from tallymark_ingest.operations.account_grants import GrantChange, Grants, revisions_of
from tallymark_ingest.operations.forwarded_changes import follows_money, note_move, store_copy, within_chosen
from tallymark_protocol.definitions.debt_moves import BACK_SUFFIX, DEBT_OFFSET
from tallymark_protocol.definitions.features import FORWARD_PREFIX, UNLIMITED, Terms, revision_event
from tallymark_protocol.messages import MovedGrant, MovedGrants, MovedGrantsRead
from tallymark_protocol.rules.joins import JoinRecord, name_of


class Move(NamedTuple):
    """A move that a join or its separation may have made."""

    name: str  # the id of the grant that it makes
    source: int
    grant: int | str  # the offset or the id of the source's grant
    target: int


class Rest(NamedTuple):
    """What the grant that a move has made should have."""

    first: int
    change: tuple[int, int] | None  # as in `MovedGrant`


def moves_of(join: JoinRecord, feature: str, offset: int | None = None) -> Iterator[Move]:
    """Yield the moves of a join's grants of a feature, or of the grant at an offset."""
    for credit in join.credits:
        if credit.feature == feature and credit.offset != DEBT_OFFSET and offset in {None, credit.offset}:
            name = name_of(join, credit)
            yield Move(name, join.account_id, credit.offset, join.into_id)
            if not join.is_joined:
                yield Move(name + BACK_SUFFIX, join.into_id, name, join.account_id)


class Rests:
    """Derives what moves should have passed on. Reads each account's feature once."""

    def __init__(self, joins: Sequence[JoinRecord]) -> None:
        self._joins = joins
        self._read: dict[tuple[int, str], tuple[MovedGrants, dict[str, Move]]] = {}

    async def of(self, grants: Grants, move: Move) -> Rest | None:
        """Return a move's rest; None if the ledger doesn't know the move. `grants` names the feature."""
        path: dict[str, MovedGrant] = {}  # by the name of the move, the last move first
        step: Move | None = move
        while step is not None and step.name not in path:
            found, received = await self._moved(grants._replace(account=step.source))
            grant = next((one for one in found.grants if step.grant in {one.offset, one.id}), None)
            if grant is None:
                break
            path[step.name], step = grant, received.get(grant.id) if found.is_erased else None
        rest = None
        for grant in reversed(path.values()):
            rest = passed_on(grant, rest)
        return rest

    async def _moved(self, grants: Grants) -> tuple[MovedGrants, dict[str, Move]]:
        """Return an account's moved grants, and by name the moves to the account."""
        account, feature = key = grants.account, grants.feature
        if key not in self._read:
            joins = (one for one in self._joins if account in {one.account_id, one.into_id})
            moves = {
                one.name: one for join in joins for one in moves_of(join, feature) if one.target == account
            }
            asked = MovedGrantsRead(account, feature, list(moves))
            self._read[key] = await internal.call(grants.client, asked, MovedGrants, grants.timeout), moves
        return self._read[key]


def passed_on(grant: MovedGrant, received: Rest | None) -> Rest:
    """Return what a grant should have passed on. `received` is what an erased account should have got."""
    had, change = grant.had, grant.change
    if received is not None:
        if had == grant.first or received.change:  # otherwise somebody has set this grant's amount itself
            had += received.first - grant.first
        change = received.change or change
    return Rest(max(had - grant.used, 0), change and (change[0], max(change[1] - grant.used, 0)))


async def revise(target: Grants, name: str, rest: Rest) -> bool:
    """Give the grant `name` the amounts of a rest. Return True if it had them already."""
    moved = await target.with_id(name)
    changes = await target.changes(moved)
    revisions = [int(moved.value), *revisions_of(changes)]
    if difference := rest.first - sum(revisions):
        event_id = f"{name}/revised/{len(revisions)}"
        await target.store(revision_event(target.account, target.feature, name, difference, id=event_id))
    if rest.change is None:
        return not difference
    since_ns, amount = rest.change
    copies = [one for one in changes if one.id.startswith(FORWARD_PREFIX) and one.terms.amount is not None]
    last = copies[-1] if copies else None
    revised = revisions_of(changes, last.offset) if last else []
    current = (last.terms.amount or 0) + sum(revised) if last else rest.first
    arrived = last if last and since_ns <= last.stored_ns else None  # the copy of that change
    if arrived is None or follows_money(arrived):
        amount = within_chosen(amount, changes, arrived)
    if current in {amount, UNLIMITED}:
        return not difference
    if arrived is not None:  # only usage differs
        event_id = f"{arrived.id}/revised/{len(revised)}"
        await target.store(
            revision_event(
                target.account, target.feature, name, amount - current, id=event_id, revises=arrived.offset
            )
        )
    else:
        await note_move(target, moved, changes)
        dated = GrantChange("", 0, 0, 0, Terms(amount, None, since_ns, None))
        await store_copy(target, name, dated, amount, f"{FORWARD_PREFIX}{name}/amount/{len(copies)}")
    return False
