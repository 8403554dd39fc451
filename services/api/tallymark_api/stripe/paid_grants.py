"""Finds and changes the grants that a payment has bought, and reads their usage, also after joins."""

from __future__ import annotations

from collections.abc import Container, Sequence

from tallymark import AsyncClient, InvalidRequestError, NotFoundError, UnavailableError, internal
from tallymark.answers.entitlements import granted
from tallymark.answers.feature_usage import is_unknown_call
from tallymark.answers.results import StoredEvent
from tallymark_api.stripe.erased import erased_among
from tallymark_api.stripe.returns import Bought, Change, end_of
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import (
    FORWARD_PREFIX,
    UNLIMITED,
    grants_metric,
    is_of_join,
    terms_of,
)
from tallymark_protocol.messages import (
    Entitlement,
    EntitlementResult,
    GrantBalance,
    JoinCredit,
    MovedGrants,
    MovedGrantsRead,
    PaidGrant,
    PaidGrants,
    PaidGrantsFind,
    QueryEvents,
)
from tallymark_protocol.model import Event
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.joins import JoinRecord, name_of
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_runtime.catalogs.joins import all_joins
from tallymark_runtime.coordinator import Coordinator


async def find_grants(client: AsyncClient, stripe_id: str) -> list[PaidGrant]:
    """Return the grants of all accounts that have an id, as their own or in their payment.

    Raises TallymarkError.
    """
    found = []
    for partition in await internal.partitions(client, None, None):
        try:
            found += (
                await internal.call(client, PaidGrantsFind(partition, stripe_id), PaidGrants, None)
            ).grants
        except InvalidRequestError as error:
            if not is_unknown_call(error):
                raise
            raise UnavailableError("a node doesn't know payments yet: finish the upgrade") from None
    return found


async def was_deleted(client: AsyncClient, account: int, feature: str, name: str) -> bool:
    """Return whether an account had the grant `name` in a feature that was deleted. Raises TallymarkError.

    A new feature with the same code doesn't know that id, and would accept the grant again.
    """
    if await event_with_id(client, account, feature, name):
        return False
    found = await find_grants(client, name)
    return any(one.is_deleted and (one.account_id, one.feature) == (account, feature) for one in found)


async def read_grant(client: AsyncClient, found: PaidGrant) -> Bought | None:
    """Return a grant by its events; None if they are gone, or give it no limited amount."""
    grant: Bought | None = None
    asked = QueryEvents(
        found.account_id, 0, TIME_END_NS, grants_metric(found.feature), first_offset=found.offset
    )
    async for event in internal.events(client, asked, None):
        terms = terms_of(int(event.value), event.properties)
        if grant is None:
            if event.offset != found.offset or event.id is None or terms is None or terms.amount is None:
                return None
            place = found.account_id, found.feature, event.id, event.offset, event.stored_at_ns // SECOND_NS
            # The payment may have a later note, which the grant couldn't follow.
            payment = found.payment._replace(returned=terms.payment and terms.payment.returned)
            grant = Bought(*place, terms.amount, terms.amount, terms.amount, payment)
        elif (
            terms
            and terms.changes == encode_event_id(grant.id)
            and not is_of_join(encode_event_id(event.id or ""))
        ):
            if terms.payment is not None and terms.payment.returned is not None:
                grant = grant._replace(
                    payment=grant.payment._replace(returned=terms.payment.returned),
                    followed_ns=terms.starts_ns or end_of(event.stored_at_ns // SECOND_NS),
                )
            elif terms.amount is not None:
                former = *grant.formerly_chosen, (event.stored_at_ns, grant.chosen)
                grant = grant._replace(chosen=terms.amount, formerly_chosen=former)
            grant = grant if terms.amount is None else grant._replace(amount=terms.amount)
    return None if grant is None or UNLIMITED in {grant.bought, grant.chosen} else grant


async def store_change(client: AsyncClient, feature: str, *events: Event) -> None:
    """Store all or none of a grant's changes, and never long after the call. Raises TallymarkError."""
    granted(await internal.store_together(client, events, None, is_brief=True), feature)


async def are_untraceable(client: AsyncClient, coordinator: Coordinator, erased: Sequence[PaidGrant]) -> bool:
    """Return whether a join may have moved erased accounts' credits to where a refund can't follow them.

    A gateway lowers the receiving grant. It needs that grant's event, and the moved amount from the ledger.
    """
    joins = await all_joins(coordinator) if erased else []
    for grant in erased:
        credit = JoinCredit(grant.feature, grant.offset)
        own = [one for one in joins if one.account_id == grant.account_id and credit in one.credits]
        if not own:
            continue
        asked = MovedGrantsRead(grant.account_id, grant.feature, [])
        found: MovedGrants = await internal.call(client, asked, MovedGrants, None)
        if not any(one.offset == grant.offset for one in found.grants):
            return True
        gone = await erased_among(client, [one.into_id for one in own])
        events = [
            await event_with_id(client, one.into_id, grant.feature, name_of(one, credit))
            for one in own
            if one.into_id not in gone
        ]
        if events and not any(events):
            return True
    return False


async def used_of(
    client: AsyncClient, account: int, credit: JoinCredit, joins: Sequence[JoinRecord], erased: Container[int]
) -> dict[tuple[int, int], int] | None:
    """Return by account and offset the usage of a grant, and of the grants to which joins have moved it.

    None: an account of such a join was erased, and with it the ids that tell the moved grants.
    """
    balances = await balances_of(client, account, credit.feature)
    used = {
        (account, one.offset): int128.from_bytes(one.used) for one in balances if one.offset == credit.offset
    }
    for join in joins:
        if join.account_id == account and credit in join.credits:
            if account in erased or join.into_id in erased:
                return None
            name = name_of(join, credit)
            for holder, moved_id in ((join.into_id, name), (account, f"{name}/back")):
                if moved := await event_with_id(client, holder, credit.feature, moved_id):
                    there = JoinCredit(credit.feature, moved.offset)
                    if (more := await used_of(client, holder, there, joins, erased)) is None:
                        return None
                    used |= more
    return used


async def has_lost_dates(
    client: AsyncClient, coordinator: Coordinator, grant: Bought, changes: Sequence[Change]
) -> bool:
    """Return whether an account to which a join has moved a grant's credits has refused its changes' dates.

    The gateway then forwards a change without its date. Raises TallymarkError.
    """
    joins, credit = await all_joins(coordinator), JoinCredit(grant.feature, grant.offset)
    if not any(join.account_id == grant.account_id and credit in join.credits for join in joins):
        return False
    erased = await erased_among(client, (one for join in joins for one in (join.account_id, join.into_id)))
    places = await used_of(client, grant.account_id, credit, joins, erased) or {}
    for account, offset in places.keys() - {(grant.account_id, grant.offset)}:
        asked = QueryEvents(account, 0, TIME_END_NS, grants_metric(grant.feature), first_offset=offset)
        events: list[StoredEvent] = [one async for one in internal.events(client, asked, None)]
        copies = [
            terms
            for one in events
            if str(one.id).startswith(f"{FORWARD_PREFIX}{events[0].id!s}/")
            and (terms := terms_of(int(one.value), one.properties))
            and terms.amount is not None
        ]
        latest = zip(reversed(changes), reversed(copies), strict=False)
        if any(change.since_ns is not None and copy.starts_ns is None for change, copy in latest):
            return True
    return False


async def balances_of(client: AsyncClient, account: int, feature: str) -> list[GrantBalance]:
    """Return an account's grants of a feature. Raises TallymarkError."""
    try:
        found: EntitlementResult = await internal.call(
            client, Entitlement(account, feature), EntitlementResult, None
        )
    except NotFoundError:  # the feature was deleted
        return []
    return found.grants


async def event_with_id(client: AsyncClient, account: int, feature: str, name: str) -> StoredEvent | None:
    """Return the event of an account's grants that has an id, if any. Raises TallymarkError."""
    asked = QueryEvents(account, 0, TIME_END_NS, grants_metric(feature), event_ids=[encode_event_id(name)])
    try:
        events: list[StoredEvent] = [one async for one in internal.events(client, asked, None)]
    except NotFoundError:
        return None
    return events[0] if events else None
