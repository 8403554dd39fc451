"""Moves a joined account's credits to the account that it is joined into, and back.

The two accounts may be in different partitions, so no single record can debit one and credit the other. A move has two steps,
each of which takes effect once, whichever process retries it:

1. The grant's amount is set to 0. Its past usage stays covered, so nothing remains.
2. The other account gets a grant of the amount that step 1 removed, from the time of step 1. That grant's id is never reused.

Between the steps the credits are in neither account. The amount that step 1 removed is derived from the grant's events and its
balance. If a recount finds that more or less was used before the move, `rebalance` revises the new grant, effective from its
start. A later move may have taken that grant's remainder on, and is revised in turn.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from tallymark.answers.entitlements import granted
from tallymark.answers.results import StoredEvent
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import (
    UNLIMITED,
    change_event,
    grant_event,
    grants_metric,
    revision_event,
    terms_of,
)
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, NotFoundError, erased_account
from tallymark_protocol.messages import (
    Entitlement,
    EntitlementResult,
    FeatureList,
    FeaturesResult,
    GrantBalance,
    JoinCredit,
    JoinInfo,
    QueryEvents,
)
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import JoinRecord
from tallymark_protocol.values.identifiers import encode_event_id

# By the account, the feature and the offset of a grant: the move that was last compared with it, and what was used of it then.
Seen = dict[tuple[int, str, int], tuple[str, bytes]]


class _GoneError(InvalidRequestError):
    """The event of a grant is gone, and with it the grant's id."""


class _Grants(NamedTuple):
    """The grants of one account and feature."""

    client: AsyncQueryCalls
    account: int
    feature: str
    timeout: float | None

    async def balances(self) -> EntitlementResult:
        """Return what the account has of each grant; nothing where the feature was deleted."""
        asked = Entitlement(self.account, self.feature)
        try:
            found: EntitlementResult = await self.client._call(asked, EntitlementResult, self.timeout)
        except NotFoundError:
            return EntitlementResult([], 0, 0)
        return found

    async def balance(self, offset: int) -> GrantBalance | None:
        """Return what the account has of the grant that was made at an offset; None where the grant went with its feature."""
        return next((one for one in (await self.balances()).grants if one.offset == offset), None)

    def question(
        self, first_offset: int = 0, end_offset: int = TIME_END_NS, event_id: str = ""
    ) -> QueryEvents:
        """Return the question for some of the grants' events."""
        return QueryEvents(
            self.account,
            0,
            TIME_END_NS,
            grants_metric(self.feature),
            limit=limits.PAGE_EVENTS_MAX,
            first_offset=first_offset,
            end_offset=end_offset,
            event_ids=[encode_event_id(event_id)] if event_id else [],
        )

    async def made_at(self, offset: int) -> StoredEvent:
        """Return the event that made a grant. Raises InvalidRequestError where the event is gone."""
        async for event in self.client._events(self.question(offset, offset + 1), self.timeout):
            if event.id is not None:
                return event
        raise self.gone()

    async def with_id(self, event_id: str) -> StoredEvent:
        """Return the first event with an id. Raises InvalidRequestError where the event is gone."""
        async for event in self.client._events(self.question(event_id=event_id), self.timeout):
            return event
        raise self.gone()

    async def check_unerased(self) -> None:
        """Raise the error of `erased_account` where the account is erased."""
        with suppress(NotFoundError):  # the feature was deleted
            async for _ in self.client._events(self.question(0, 1), self.timeout):
                pass

    def gone(self) -> _GoneError:
        """Return the error for a grant whose id nobody knows."""
        return _GoneError(
            f"the event that made a grant of {self.feature!r} is gone, so its credits can't move: call with move_credits=False "
            "(--leave-credits), and grant them by hand"
        )


async def credits_of(client: AsyncQueryCalls, account: int, timeout: float | None) -> list[JoinCredit]:
    """Return an account's credits: the grants that come once, have something left, and are of a feature that usage draws on.

    Raises:
        InvalidRequestError: the event of such a grant is gone.
    """
    asked = FeatureList(knows_prices=True, knows_books=True)
    features: FeaturesResult = await client._call(asked, FeaturesResult, timeout)
    found = []
    for feature in features.features:
        if not feature.draws:
            continue
        grants = _Grants(client, account, feature.code, timeout)
        known = await grants.balances()
        for one in known.grants:
            is_credit = one.every == 0 and not one.is_of_plan
            if is_credit and one.amount > int128.from_bytes(one.used) and one.expires_ns > known.now_ns:
                await grants.made_at(one.offset)
                found.append(JoinCredit(feature.code, one.offset))
    return found


async def move(
    client: AsyncQueryCalls, join: JoinInfo, timeout: float | None, *, insists: bool
) -> dict[str, int]:
    """Carry out what is left of the moves of a join, and of its separation if it has ended. Return by feature what the last ones moved.

    Raises:
        InvalidRequestError: the event of a grant is gone. Unless the caller `insists`, such a grant stays as it is.
            No credits move from or to an erased account.
    """
    moved: dict[str, int] = {}
    for credit in join.credits:
        own, other = (
            _Grants(client, one, credit.feature, timeout) for one in (join.account_id, join.into_id)
        )
        name = _name_of(join, credit)
        try:
            await other.check_unerased()
            made = await _move(own, credit.offset, other, name)
            if made is not None and not join.is_joined:
                made = await _move(other, made.offset, own, f"{name}/back")
        except InvalidRequestError as error:
            if erased_account(error) is None and (insists or not isinstance(error, _GoneError)):
                raise
            continue
        if made is not None:
            moved[credit.feature] = min(moved.get(credit.feature, 0) + int(made.value), limits.VALUE_MAX)
    return moved


async def _move(source: _Grants, offset: int, target: _Grants, name: str) -> StoredEvent | None:
    """Move the rest of a grant, and return the event of the new grant, whose id is `name`; None where the feature was deleted."""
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
    # The balance's amount is what stays granted. A grant of 0 is made too: a repeat must find the amount decided.
    rest = 0 if UNLIMITED in {had, balance.amount} else max(had - balance.amount, 0)
    event = grant_event(
        target.account,
        feature,
        None if had == UNLIMITED else rest,
        starts_at=rfc3339(min(max(balance.starts_ns, closed_ns), balance.expires_ns - 1)),
        expires_at=None if balance.expires_ns >= TIME_END_NS else rfc3339(balance.expires_ns),
        id=name,
    )
    with suppress(AlreadyExistsError):  # an earlier call has decided the amount
        granted(await client.ingest(event, timeout=timeout), feature)
    return await target.with_id(name)


async def rebalance(client: AsyncQueryCalls, join: JoinRecord, seen: Seen, timeout: float | None) -> None:
    """Have the moves of a join, and of its separation, follow what is now known to have been used before them.

    `seen` remembers that, so that a repeat reads no events.
    """
    for credit in join.credits:
        own, other = (
            _Grants(client, one, credit.feature, timeout) for one in (join.account_id, join.into_id)
        )
        name = _name_of(join, credit)
        with suppress(InvalidRequestError, NotFoundError):  # an account is erased, or an event is gone
            await _rebalance(own, credit.offset, other, name, seen)
            if not join.is_joined and join.moved:
                await _rebalance(other, (await other.with_id(name)).offset, own, f"{name}/back", seen)


async def _rebalance(source: _Grants, offset: int, target: _Grants, name: str, seen: Seen) -> None:
    """Revise the grant that a move has made."""
    client, timeout, feature = source.client, source.timeout, source.feature
    balance = await source.balance(offset)
    if balance is None or seen.get((source.account, feature, offset)) == (name, balance.used):
        return
    made, used = await source.made_at(offset), int128.from_bytes(balance.used)
    assert made.id is not None, "`made_at` has checked"
    had, _ = await _amount_before(source, made, f"{name}/out")
    moved = await target.with_id(name)
    revisions = await _revisions(target, moved)
    seen.pop((target.account, feature, moved.offset), None)  # this gateway or another one revises it
    difference = max(had - used, 0) - sum(revisions)
    if had != UNLIMITED and difference and not await _is_reopened(source, made, f"{name}/out"):
        if balance.amount > used:  # an earlier release has left the used amount to the grant
            closing = change_event(
                source.account, feature, made.id, amount=0, id=f"{name}/out/{len(revisions)}"
            )
            granted(await client.ingest(closing, timeout=timeout), feature)
        event = revision_event(
            target.account, feature, name, difference, id=f"{name}/revised/{len(revisions)}"
        )
        try:
            granted(await client.ingest(event, timeout=timeout), feature)
        except AlreadyExistsError:  # another gateway has come first
            return
    seen[source.account, feature, offset] = name, balance.used


async def _is_reopened(grants: _Grants, made: StoredEvent, closing: str) -> bool:
    """Return whether a grant has got an amount after the event with an id. Then what is used of it isn't all from before the move."""
    assert made.id is not None, "a grant has an id"
    grant_id, closed = encode_event_id(made.id), await grants.with_id(closing)
    async for event in grants.client._events(grants.question(closed.offset), grants.timeout):
        terms = terms_of(int(event.value), event.properties)
        if terms is not None and terms.changes == grant_id and terms.amount:
            return True
    return False


async def _revisions(grants: _Grants, made: StoredEvent) -> list[int]:
    """Return the amount with which a grant was made, and the differences of its revisions."""
    assert made.id is not None, "a grant has an id"
    found, grant_id = [int(made.value)], encode_event_id(made.id)
    async for event in grants.client._events(grants.question(made.offset), grants.timeout):
        terms = terms_of(int(event.value), event.properties)
        if terms is not None and terms.changes == grant_id and terms.revised:
            found.append(terms.revised)
    return found


def _name_of(join: JoinInfo | JoinRecord, credit: JoinCredit) -> str:
    """Return the id of the grant that a join makes."""
    return f"join/{join.account_id}/{(join.changes + 1) // 2}/{credit.offset}"


async def _amount_before(grants: _Grants, made: StoredEvent, closing: str) -> tuple[int, int]:
    """Return the amount that a grant had before the first event with an id, and when that event was stored."""
    assert made.id is not None, "a grant has an id"
    amount, grant_id = sum(await _revisions(grants, made)), encode_event_id(made.id)
    async for event in grants.client._events(grants.question(made.offset), grants.timeout):
        if event.id == closing:
            return amount, event.stored_at_ns
        terms = terms_of(int(event.value), event.properties)
        if (
            terms is not None
            and terms.amount is not None
            and (terms.changes == grant_id or (event.offset == made.offset and terms.amount == UNLIMITED))
        ):
            amount = terms.amount
    raise grants.gone()
