"""Moves a joined account's credits to the account that it is joined into, and back.

The two accounts may be in different partitions, so no single record can debit one and credit the other. A
move has two steps, each of which takes effect once, whichever process retries it:

1. The grant's amount is set to 0. Its past usage stays covered, so nothing remains.
2. The other account gets a grant of the amount that step 1 removed, from the time of step 1. That grant's id
   is never reused.

Between the steps the credits are in neither account. The amount that step 1 removed is derived from the
grant's events and its balance. If a recount finds that more or less was used before the move, `rebalance`
revises the new grant, effective from its start. If a later move has passed the new grant's remainder on, that
move is revised in turn.

A grant that is used up or expired doesn't move with the join. The join lists it, and `rebalance` moves it if
it is refilled or extended while the accounts are joined.

A later change of the moved grant follows the credits: see `forwarded_changes`. Debt moves with the
credits: see `join_debts`. For credits that an erased account has passed on, see `erased_moves`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from tallymark import internal
from tallymark.answers.entitlements import granted
from tallymark.answers.results import StoredEvent
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_ingest.operations import erased_moves, forwarded_changes, join_debts
from tallymark_ingest.operations.account_grants import Figures, GoneError, Grants, figures_of, revisions_of
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.debt_moves import DEBT_OFFSET
from tallymark_protocol.definitions.features import (
    JOIN_PREFIX,
    UNLIMITED,
    change_event,
    grant_event,
    revision_event,
    terms_of,
)
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, erased_account
from tallymark_protocol.messages import (
    FeatureList,
    FeaturesResult,
    GrantBalance,
    JoinCredit,
    JoinInfo,
    JoinList,
    JoinsResult,
)
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import CREDITS_MAX, JoinRecord, name_of


class _Compared(NamedTuple):
    """The state of a grant when `rebalance` last compared it with its move."""

    figures: Figures | erased_moves.Rest | None
    moved: int | None = None  # the offset of the grant that the move has made


# By the account, the feature and the offset of a grant, then by the name of a move. An erased account's
# grants have the offset -1.
Seen = dict[tuple[int, str, int], dict[str, _Compared]]


class _Balances:
    """Reads the balances of an account's feature once for all grants of a join."""

    def __init__(self) -> None:
        self._read: dict[tuple[int, str], dict[int, GrantBalance]] = {}
        self._erased: set[int] = set()
        self._now_ns = 0

    async def of(self, grants: Grants, offset: int) -> GrantBalance | None:
        """Return `grants.balance(offset)` as of the first call for these grants."""
        return (await self._all(grants)).get(offset)

    async def is_erased(self, grants: Grants) -> bool:
        """Return whether an account was erased, as of the same call."""
        await self._all(grants)
        return grants.account in self._erased

    async def _all(self, grants: Grants) -> dict[int, GrantBalance]:
        key = grants.account, grants.feature
        if key not in self._read:
            found = await grants.balances()
            self._read[key] = {one.offset: one for one in found.grants}
            self._erased.update([grants.account] if found.is_erased else [])
            self._now_ns = max(self._now_ns, found.now_ns)
        return self._read[key]

    def has_expired(self, balance: GrantBalance) -> bool:
        """Return whether a grant had expired at the latest read, by the store's clock."""
        return balance.expires_ns <= self._now_ns


def _has_rest(balance: GrantBalance) -> bool:
    return balance.amount > int128.from_bytes(balance.used)


async def credits_of(client: AsyncQueryCalls, account: int, timeout: float | None) -> list[JoinCredit]:
    """Return an account's credits: its one-time grants of the features that metrics draw on.

    The newest used-up grants are included, and then the newest expired grants, as far as a join has room.
    A feature that has carried debt also gets an entry for the debt, before its grants. Each grant pays debt
    as it arrives, so the feature's grants move in the order of their expiry and priority.

    Raises:
        InvalidRequestError: a grant has something left, and its event is gone.
    """
    asked = FeatureList(knows_prices=True, knows_books=True)
    features: FeaturesResult = await internal.call(client, asked, FeaturesResult, timeout)
    found, inactive = [], []
    ranks: dict[tuple[str, int], tuple[int, int]] = {}
    for feature in features.features:
        if not feature.draws:
            continue
        grants = Grants(client, account, feature.code, timeout)
        known = await grants.balances()
        if known.debt_moves is not None:
            found.append(JoinCredit(feature.code, DEBT_OFFSET))
            ranks |= {(feature.code, one.offset): (one.expires_ns, one.priority) for one in known.grants}
        for one in known.grants:
            if one.every != 0 or one.is_of_plan or one.amount == UNLIMITED:
                continue
            has_expired = one.expires_ns <= known.now_ns
            if _has_rest(one) and not has_expired:
                await grants.made_at(one.offset)
                found.append(JoinCredit(feature.code, one.offset))
            else:
                inactive.append((has_expired, one.offset, grants))
    inactive.sort(key=lambda one: (one[0], -one[1]))
    for _, offset, grants in inactive[: max(CREDITS_MAX - len(found), 0)]:
        with suppress(GoneError):
            await grants.made_at(offset)
            found.append(JoinCredit(grants.feature, offset))
    return sorted(found, key=lambda one: ranks.get((one.feature, one.offset), (0, 0)))


async def move(
    client: AsyncQueryCalls, join: JoinInfo, timeout: float | None, *, insists: bool
) -> dict[str, int]:
    """Finish the moves of a join, and the moves of its separation if the join has ended.

    Return the moved amount by feature: the join's amount, or the separation's if the join has ended.

    Raises:
        InvalidRequestError: the event of a grant is gone. This is raised only if the caller `insists`;
            otherwise such a grant is skipped. No credits move from or to an erased account.
    """
    moved: dict[str, int] = {}
    balances = _Balances()
    for credit in join.credits:
        own, other = (Grants(client, one, credit.feature, timeout) for one in (join.account_id, join.into_id))
        name = name_of(join, credit)
        try:
            await other.check_unerased()
            if credit.offset == DEBT_OFFSET:
                await join_debts.move(own, other, name, is_joined=join.is_joined)
                continue
            balance = await balances.of(own, credit.offset)
            if balance is not None and await _stays(
                own, balance, name, has_expired=balances.has_expired(balance)
            ):
                continue
            made = await move_rest(own, credit.offset, other, name)
            if made is not None and not join.is_joined:
                made = await move_rest(other, made.offset, own, f"{name}/back")
        except InvalidRequestError as error:
            if erased_account(error) is None and (insists or not isinstance(error, GoneError)):
                raise
            continue
        if made is not None:
            moved[credit.feature] = min(moved.get(credit.feature, 0) + int(made.value), limits.VALUE_MAX)
    return moved


async def _stays(grants: Grants, balance: GrantBalance, name: str, *, has_expired: bool) -> bool:
    """Return whether a grant has nothing to move, and the move `name` hasn't begun. Raises GoneError."""
    if (_has_rest(balance) and not has_expired) or await grants.has_id(f"{name}/out"):
        return False
    if balance.is_moved or not has_expired:
        await grants.made_at(balance.offset)  # if this event is gone, the move's events may be gone too
    return True


async def move_rest(source: Grants, offset: int, target: Grants, name: str) -> StoredEvent | None:
    """Move the rest of a grant, and return the event of the new grant, whose id is `name`.

    Return None if the feature was deleted.
    """
    client, timeout, feature = source.client, source.timeout, source.feature
    if await source.balance(offset) is None:
        return None
    made = await source.made_at(offset)
    assert made.id is not None, "`made_at` has checked"
    closing = change_event(source.account, feature, made.id, amount=0, id=f"{name}/out")
    granted(await client.ingest(closing, timeout=timeout), feature)
    had, closed_ns = await _amount_before(source, made, f"{name}/out")
    balance = await source.balance(offset)
    if balance is None:
        return None
    # The balance's amount is the part that the source keeps. The new grant is made even if the rest is 0, so
    # that a retry can't arrive at another amount.
    rest = 0 if UNLIMITED in {had, balance.amount} else max(had - balance.amount, 0)
    # The source's store may have a clock that is ahead. The credits must be usable when the move returns.
    moved_ns = min(closed_ns, (await target.balances()).now_ns or closed_ns)
    event = grant_event(
        target.account,
        feature,
        None if had == UNLIMITED else rest,
        starts_at=rfc3339(min(max(balance.starts_ns, moved_ns), balance.expires_ns - 1)),
        expires_at=None if balance.expires_ns >= TIME_END_NS else rfc3339(balance.expires_ns),
        paid=balance.is_paid,
        label=balance.label,
        priority=balance.priority,
        id=name,
    )
    await target.store(event)  # if an earlier call has stored another amount, that amount stays
    return await target.with_id(name)


async def rebalance(
    client: AsyncQueryCalls, join: JoinRecord, joins: Sequence[JoinRecord], seen: Seen, timeout: float | None
) -> None:
    """Revise the moves of a join and its separation, if the usage before them has changed.

    `joins` are all joins with credits. `seen` remembers the compared balances, so that a repeat reads no
    events while they are unchanged.
    """
    comparison = _Comparison(join, joins, seen)
    for credit in join.credits:
        own, other = (Grants(client, one, credit.feature, timeout) for one in (join.account_id, join.into_id))
        name = name_of(join, credit)
        with suppress(InvalidRequestError, NotFoundError):  # an account is erased, or an event is gone
            if credit.offset == DEBT_OFFSET:
                await join_debts.rebalance(own, other, name, is_joined=join.is_joined)
            else:
                moved = await comparison.follow(own, credit.offset, other, name)
                if moved is not None and not join.is_joined and join.moved:
                    await comparison.follow(other, moved, own, f"{name}/back")
        for one in erased_moves.moves_of(join, credit.feature, credit.offset):
            with suppress(InvalidRequestError, NotFoundError):  # as above, or nothing has moved
                await comparison.follow_erased(own, one)


class _Comparison:
    """One pass over the moves of a join."""

    def __init__(self, join: JoinRecord, joins: Sequence[JoinRecord], seen: Seen) -> None:
        self._join = join
        self._seen = seen
        self._balances = _Balances()
        self._rests = erased_moves.Rests(joins)

    async def follow_erased(self, grants: Grants, move: erased_moves.Move) -> None:
        """Revise the grant that a move has made, if its source is erased. `grants` names the feature."""
        source, target = (grants._replace(account=one) for one in (move.source, move.target))
        if not await self._balances.is_erased(source) or await self._balances.is_erased(target):
            return
        rest = await self._rests.of(source, move)
        seen = self._seen.setdefault((move.source, grants.feature, -1), {})
        compared = _Compared(rest)
        if rest is not None and seen.get(move.name) != compared:
            seen.pop(move.name, None)
            if await erased_moves.revise(target, move.name, rest):
                seen[move.name] = compared

    async def follow(self, source: Grants, offset: int, target: Grants, name: str) -> int | None:
        """Revise the grant that a move has made, or move a refilled grant.

        Return the offset of the grant that the move has made; None if nothing had moved before this call.
        """
        key = source.account, source.feature, offset
        last = self._seen.get(key, {}).get(name)
        figures = figures_of(await self._balances.of(source, offset))
        if last is not None and last.figures == figures:
            return last.moved
        balance = await source.balance(offset)
        if balance is None:
            return None
        is_closed = await source.has_id(f"{name}/out")
        has_credits = _has_rest(balance) and not self._balances.has_expired(balance)
        # The join is read after the balance. If a separation comes later, it also sees the remaining credits,
        # and moves them back.
        if not is_closed and not (has_credits and await self._is_in_force(source)):
            self._seen.setdefault(key, {})[name] = _Compared(figures_of(balance))
            return None
        if not is_closed or not await target.has_id(name):
            await target.check_unerased()
            await move_rest(source, offset, target, name)
            return None
        moved = await target.with_id(name)
        # Forget the target's last comparison: this gateway or another may revise the target.
        self._seen.pop((target.account, target.feature, moved.offset), None)
        is_revised = await _revise(source, balance, target, moved, name)
        if await forwarded_changes.forward(source, balance, target, moved, name) and is_revised:
            self._seen.setdefault(key, {})[name] = _Compared(figures_of(balance), moved.offset)
        return moved.offset

    async def _is_in_force(self, grants: Grants) -> bool:
        if not self._join.is_joined:
            return False
        asked = JoinList(self._join.account_id)
        found: JoinsResult = await internal.call(grants.client, asked, JoinsResult, grants.timeout)
        return any(one.changes == self._join.changes for one in found.joins)


async def _revise(
    source: Grants, balance: GrantBalance, target: Grants, moved: StoredEvent, name: str
) -> bool:
    """Revise the grant that a move has made.

    Return True if there is nothing more to do until the source's balance changes.
    """
    client, timeout, feature = source.client, source.timeout, source.feature
    made, used = await source.made_at(balance.offset), int128.from_bytes(balance.used)
    assert made.id is not None, "`made_at` has checked"
    had, _ = await _amount_before(source, made, f"{name}/out")
    if had == UNLIMITED:
        return True
    revisions = [int(moved.value), *revisions_of(await target.changes(moved))]
    reopening = await _reopening(source, made, name, range(*balance.to_forward))
    if figures_of(balance) != figures_of(await source.balance(balance.offset)):
        return False  # the events may be newer than the balance
    rest = had - used
    if reopening is not None:
        if reopening.amount is None:
            return False
        added = await _added(source, made, name, reopening, had=had, used=used, moved=sum(revisions))
        rest = had + added - max(used, reopening.amount)
    if difference := max(rest, 0) - sum(revisions):
        # An earlier release closed the grant at its used amount instead of 0, so close it again.
        if reopening is None and balance.amount > used:
            closing = change_event(
                source.account, feature, made.id, amount=0, id=f"{name}/out/{len(revisions)}"
            )
            granted(await client.ingest(closing, timeout=timeout), feature)
        event = revision_event(
            target.account, feature, name, difference, id=f"{name}/revised/{len(revisions)}"
        )
        if not await target.store(event):
            return False
    # A balance doesn't show an amount that is below the usage, so a reopened grant is compared again.
    return reopening is None or not reopening.amount


class _Reopening(NamedTuple):
    """The new amounts that a grant was given after its move.

    Only earlier releases applied such amounts, and only after a move made before rules version 13.
    """

    amount: int | None  # the usage that the grant, or its next move, accounts for; None: all usage
    highest: int  # the highest of the new amounts
    offset: int  # the offset of the last change of the amount
    added: dict[str, int]  # the results of `_added` so far, by their events' ids, the oldest first


async def _reopening(grants: Grants, made: StoredEvent, name: str, to_forward: range) -> _Reopening | None:
    """Return the new amounts that a grant was given after a move; None if none is above 0."""
    closed = await grants.with_id(f"{name}/out")
    amount: int | None = 0
    highest, offset, has_moved_again = 0, 0, False
    added: dict[str, int] = {}
    for change in await grants.changes(made):
        terms, event_id = change.terms, change.id
        if change.offset < closed.offset or event_id.startswith(f"{name}/out"):
            continue
        if event_id.startswith(f"{name}/added/"):
            added.setdefault(event_id, change.value)
        elif terms.amount == 0 and event_id.startswith(JOIN_PREFIX):
            has_moved_again = True
        elif terms.amount is not None and change.offset not in to_forward:
            amount = None if terms.amount == UNLIMITED or has_moved_again else terms.amount
            highest = max(highest, limits.VALUE_MAX if terms.amount == UNLIMITED else terms.amount)
            offset = change.offset
    return _Reopening(amount, highest, offset, added) if highest else None


async def _added(
    grants: Grants, made: StoredEvent, name: str, reopening: _Reopening, *, had: int, used: int, moved: int
) -> int:
    """Return by how much new amounts have raised the sum of a grant and its moved credits.

    Corrections keep that sum. The result depends on the usage at the last change, which a balance doesn't
    keep. The first comparison after a change therefore stores the result, as the value of an event that
    changes no terms.
    """
    assert made.id is not None, "a grant has an id"
    event_id = f"{name}/added/{reopening.offset}"
    if event_id in reopening.added:
        return reopening.added[event_id]
    # The usage that the grant covered before the change.
    covered = had + next(reversed(reopening.added.values()), 0) - moved
    # Usage above both `highest` and `covered` comes from a late event, which the moved credits have yet to
    # pay for.
    covered = min(max(used, reopening.amount or 0), max(reopening.highest, covered))
    event = change_event(grants.account, grants.feature, made.id, id=event_id)
    event = msgspec.structs.replace(event, value=max(moved + covered - had, 0))
    await grants.store(event)  # another gateway may have stored its result first
    return int((await grants.with_id(event_id)).value)


async def _amount_before(grants: Grants, made: StoredEvent, closing: str) -> tuple[int, int]:
    """Return a grant's amount before the first event with the id `closing`, and when that was stored."""
    changes = await grants.changes(made)
    terms = terms_of(int(made.value), made.properties)
    is_unlimited = terms is not None and terms.amount == UNLIMITED
    amount = UNLIMITED if is_unlimited else int(made.value) + sum(revisions_of(changes))
    for change in changes:
        if change.id == closing:
            return amount, change.stored_ns
        if change.terms.amount is not None:
            amount = change.terms.amount + sum(revisions_of(changes, change.offset))
    raise grants.gone()
