"""Reads the balances and the events of one account's grants, for the moves of credits between accounts."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from tallymark import internal
from tallymark.answers.entitlements import granted
from tallymark.answers.results import StoredEvent
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import Terms, grants_metric, terms_of
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import Entitlement, EntitlementResult, GrantBalance, QueryEvents
from tallymark_protocol.model import Event, EventId
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.identifiers import encode_event_id

Figures = tuple[int, bytes, int, tuple[int, int]]  # see `figures_of`


class GrantChange(NamedTuple):
    """An event that changes or revises a grant."""

    id: str
    offset: int
    stored_ns: int
    value: int
    terms: Terms


class GoneError(InvalidRequestError):
    """The event that made a grant was deleted, so the grant's id is unknown."""


class Grants(NamedTuple):
    """The grants of one account and feature."""

    client: AsyncQueryCalls
    account: int
    feature: str
    timeout: float | None

    async def balances(self) -> EntitlementResult:
        """Return the balance of each of the account's grants; no grants if the feature was deleted."""
        asked = Entitlement(self.account, self.feature)
        try:
            found: EntitlementResult = await internal.call(
                self.client, asked, EntitlementResult, self.timeout
            )
        except NotFoundError:
            return EntitlementResult([], 0, 0)
        return found

    async def balance(self, offset: int) -> GrantBalance | None:
        """Return the balance of the grant made at an offset; None if the grant's feature was deleted."""
        return next((one for one in (await self.balances()).grants if one.offset == offset), None)

    def question(
        self, first_offset: int = 0, end_offset: int = TIME_END_NS, event_id: EventId | None = None
    ) -> QueryEvents:
        """Return the query for the grants' events in a range of offsets, or with an id."""
        return QueryEvents(
            self.account,
            0,
            TIME_END_NS,
            grants_metric(self.feature),
            limit=limits.PAGE_EVENTS_MAX,
            first_offset=first_offset,
            end_offset=end_offset,
            event_ids=[encode_event_id(event_id)] if event_id is not None else [],
        )

    async def made_at(self, offset: int) -> StoredEvent:
        """Return the event that made a grant. Raises InvalidRequestError where the event is gone."""
        async for event in internal.events(self.client, self.question(offset, offset + 1), self.timeout):
            if event.id is not None:
                return event
        raise self.gone()

    async def with_id(self, event_id: EventId) -> StoredEvent:
        """Return the first event with an id. Raises InvalidRequestError where the event is gone."""
        async for event in internal.events(self.client, self.question(event_id=event_id), self.timeout):
            return event
        raise self.gone()

    async def has_id(self, event_id: EventId) -> bool:
        """Return whether any event of these grants has the id."""
        with suppress(GoneError):
            await self.with_id(event_id)
            return True
        return False

    async def changes(self, made: StoredEvent) -> list[GrantChange]:
        """Return the changes and revisions of the grant that an event has made, the oldest first."""
        assert made.id is not None, "a grant has an id"
        found, grant_id = [], encode_event_id(made.id)
        async for event in internal.events(self.client, self.question(made.offset), self.timeout):
            terms = terms_of(int(event.value), event.properties)
            if terms is not None and terms.changes == grant_id:
                found.append(
                    GrantChange(str(event.id), event.offset, event.stored_at_ns, int(event.value), terms)
                )
        return found

    async def store(self, event: Event) -> bool:
        """Store an event of these grants. Return False if another gateway has used its id for other terms."""
        try:
            granted(await self.client.ingest(event, timeout=self.timeout), self.feature)
        except AlreadyExistsError:
            return False
        return True

    async def check_unerased(self) -> None:
        """Raise an error that `erased_account` recognizes if the account is erased."""
        with suppress(NotFoundError):  # the feature was deleted
            async for _ in internal.events(self.client, self.question(0, 1), self.timeout):
                pass

    def gone(self) -> GoneError:
        """Return the error for a grant whose event is gone."""
        return GoneError(
            f"the event that made a grant of {self.feature!r} is gone, so its credits can't move: call with "
            "move_credits=False "
            "(--leave-credits), and grant them by hand"
        )


def figures_of(balance: GrantBalance | None) -> Figures | None:
    """Return the fields of a balance on which a move depends."""
    return None if balance is None else (balance.amount, balance.used, balance.expires_ns, balance.to_forward)


def revisions_of(changes: list[GrantChange], offset: int = -1) -> list[int]:
    """Return the differences by which the amount of the change at an offset was revised.

    The offset -1 stands for the amount with which the grant was made.
    """
    return [one.terms.revised for one in changes if one.terms.revised and one.terms.revises == offset]
