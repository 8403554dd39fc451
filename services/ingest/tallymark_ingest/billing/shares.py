"""Makes shares: reservations, sized by the gateway, from which a client answers takes itself (ADR 39).

The gateway reads the account's balances from its leader, and reserves the share as any client would. The
leader checks the reservation against the end of its log, so a balance that has changed meanwhile can only
lead to a refusal.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark import AsyncClient
from tallymark.answers.entitlements import entitlement_of
from tallymark.answers.failures import unknown_metric
from tallymark.limits.reservations import name_of
from tallymark_ingest.definitions.known_features import KnownFeatures
from tallymark_ingest.leaders import Leaders, seconds_left
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import SHARE_PROPERTIES, grants_metric, hold_of
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    LimitReachedError,
    NotAllowedError,
    Reason,
    TallymarkError,
)
from tallymark_protocol.messages import (
    CapList,
    CapsResult,
    EntitlementResult,
    Share,
    ShareGet,
    SharesCheck,
    SharesEnded,
    StoreCaps,
    StoreEntitlement,
    StoreShares,
    StoreSubscriptions,
    SubscriptionList,
    SubscriptionsResult,
)
from tallymark_protocol.model import Draw
from tallymark_protocol.periods.instants import SECOND_NS, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.permissions import covers_feature
from tallymark_protocol.rules.shares import allows_shares, highest_rate, share_size, usable_until_ns
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.auth.delegation import with_right_to_read
from tallymark_runtime.server.connection import with_deadline
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.system.clock import Clock, TestClock

# How long a check waits for a leader, so that a silent one delays no other share's end.
_CHECK_S: Final = 0.4


class _Drawing(msgspec.Struct, frozen=True):
    """How a metric uses a feature up."""

    feature: str  # "": it draws on none
    rate: int  # the highest
    count_only: bool


class ShareCalls:
    """Answers ShareGet and SharesCheck. `connected` returns a client of this cluster."""

    def __init__(
        self,
        clock: Clock,
        leaders: Leaders,
        known: KnownFeatures,
        connected: Callable[[], Awaitable[AsyncClient]],
    ) -> None:
        self._clock = clock
        self._leaders = leaders
        self._known = known
        self._connected = connected

    @handles
    async def answer(self, call: ShareGet, origin: Origin) -> Share:
        """Reserve a share, or say that the server decides each take.

        Raises:
            NotFoundError: there is no such metric.
            NotAllowedError: the key may not reserve the metric's feature.
            AlreadyExistsError: the reservation with this id has ended, or is no share of this size.
            UnavailableError: the partition has no leader.
        """
        permissions = origin.permissions
        check_account_id(call.account_id)
        name_of(call.id)
        if not 0 < call.wanted <= limits.VALUE_MAX:
            raise InvalidRequestError(f"wanted must be above 0, and below 2^63, not {call.wanted}")
        drawing = await self._drawing(call.metric_code)
        feature = drawing.feature
        # A share would outlast a move of a test clock, because its holder counts the machine's seconds.
        if not feature or isinstance(self._clock, TestClock):
            usable_ns = limits.SHARE_USABLE_SECONDS * SECOND_NS
            return Share(0, "", 0, 0, None, usable_ns, self._clock.now_ns(), drawing.count_only)
        if not covers_feature(permissions, feature) or (
            call.covered is not None and grants_metric(feature) not in call.covered
        ):
            raise NotAllowedError(
                "a share is a reservation: a key that is bound to metrics needs tallymark.grants.FEATURE "
                "among them"
            )

        try:
            return await self._reserve(call, drawing)
        except AlreadyExistsError:  # an earlier attempt may have made its reservation just now
            return await self._reserve(call, drawing)

    @handles
    async def check(self, call: SharesCheck) -> SharesEnded:
        """Ask the accounts' leaders which shares have ended. Raises InvalidRequestError."""
        if len(call.shares) > limits.SHARES_CHECKED_MAX:
            raise InvalidRequestError(f"a call checks at most {limits.SHARES_CHECKED_MAX:,} shares")
        by_partition = defaultdict[int, list[int]](list)
        for position, share in enumerate(call.shares):
            by_partition[
                partition_of(check_account_id(share.account_id), self._leaders.partition_count)
            ].append(position)

        async def ended_in(partition: int, positions: list[int]) -> list[int]:
            question = StoreShares(partition, [call.shares[at] for at in positions])
            try:
                ended = set((await self._leaders.ask(partition, question, SharesEnded)).positions)
            except TallymarkError:  # shares outlast a failover, and the client soon asks again
                return []
            return [position for at, position in enumerate(positions) if at in ended]

        with with_deadline(_CHECK_S):
            found = await asyncio.gather(*(ended_in(*one) for one in by_partition.items()))
        return SharesEnded(sorted(position for positions in found for position in positions))

    async def _reserve(self, call: ShareGet, drawing: _Drawing) -> Share:
        account, name, feature, rate = call.account_id, call.id, drawing.feature, drawing.rate
        found, caps, plans = await self._standing(account, feature)
        entitlement, client = entitlement_of(found), await self._connected()
        size = share_size(wanted=call.wanted, left=entitlement.left, rate=rate, caps=caps.caps)
        amount, made_ns, left = size * rate, found.now_ns, entitlement.left
        has_reservations = found.held or found.outlasting
        # An API in this process passes on its caller's rights, which may lack the right to read.
        with with_right_to_read():
            earlier = (
                await _earlier(client, account, feature, name, found.now_ns) if has_reservations else None
            )
        if earlier:
            amount, made_ns = earlier
            if amount // rate > call.wanted:
                raise AlreadyExistsError(
                    "a reservation with this id was made with different terms", code=ErrorCode.ID_USED
                )
        if amount:
            try:
                held = await client.hold(
                    account,
                    feature,
                    amount,
                    id=name,
                    seconds=limits.SHARE_RESERVED_SECONDS,
                    properties=SHARE_PROPERTIES,
                    timeout=seconds_left(),
                )
                left = held.left
            except LimitReachedError as error:  # other callers have taken the amount meanwhile
                amount, left = 0, error.left
            except InvalidRequestError as error:
                if error.details.get("reason") != Reason.MEMORY_FULL:
                    raise
                # Memory is nearly full, so the leader has to check each take's values before the take is
                # served.
                amount = 0
        until_ns = usable_until_ns(made_ns, found.grants, plans.subscriptions, caps.caps)
        # A cap that forbids shares has come into force since the earlier call reserved the share.
        if earlier and not allows_shares(one.cap for one in caps.caps):
            until_ns = found.now_ns
        return Share(
            granted=amount // rate,
            feature=feature,
            left=left,
            over=entitlement.overage,
            resets_ns=None if entitlement.resets_at is None else to_ns(entitlement.resets_at),
            usable_ns=max(until_ns - found.now_ns, 0),
            now_ns=found.now_ns,
            count_only=drawing.count_only,
            rate=rate,
            decimals=found.decimals,
        )

    async def _standing(
        self, account: int, feature: str
    ) -> tuple[EntitlementResult, CapsResult, SubscriptionsResult]:
        """Return what the leader knows of an account."""
        partition, ask = partition_of(account, self._leaders.partition_count), self._leaders.ask
        found = await ask(partition, StoreEntitlement(partition, account, feature), EntitlementResult)
        caps = await ask(partition, StoreCaps(partition, CapList(account, feature, limit=1)), CapsResult)
        plans = SubscriptionsResult([])
        if any(grant.is_of_plan for grant in found.grants):
            question = StoreSubscriptions(partition, SubscriptionList(account))
            plans = await ask(partition, question, SubscriptionsResult)
        return found, caps, plans

    async def _drawing(self, code: str) -> _Drawing:
        known = self._known
        if not known.is_fresh or code not in known.metrics:
            await known.read()
        if code not in known.metrics:
            raise unknown_metric(code)
        feature, draw = known.draws.get(code, ("", Draw(code)))
        return _Drawing(feature, highest_rate(draw), not known.metrics[code].aggregation.has_values)


async def _earlier(
    client: AsyncClient, account: int, feature: str, name: str, now_ns: int
) -> tuple[int, int] | None:
    """Return the amount and time of the reservation that an earlier call made with this id, if any."""
    metric, event_id = grants_metric(feature), f"{name}/held"
    known = await client.check_columns(
        metric,
        account_ids=[account],
        values=0,
        ids=[event_id],
        timeout=seconds_left(),
    )
    if not known.conflicts and not known.duplicates:
        return None
    since_ns = now_ns - limits.SHARE_RESERVED_SECONDS * SECOND_NS
    async for event in client.list_events(
        account, since_ns, TIME_END_NS, metric_code=metric, timeout=seconds_left()
    ):
        if event.id == event_id and (hold := hold_of(event.properties)) is not None:
            return hold.amount, event.timestamp_ns
    raise AlreadyExistsError("the share with this id has expired: use another id", code=ErrorCode.ID_USED)
