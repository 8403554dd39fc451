"""Keeps a record of each disputed payment. `payments` takes back the credits of a lost dispute.

The owner writes the records. Any instance can read from them which credits are disputed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from tallymark import AsyncClient
from tallymark_api import limits
from tallymark_api.stripe.directory import Directory
from tallymark_api.stripe.erased import erased_among
from tallymark_api.stripe.objects import Charge, Dispute
from tallymark_api.stripe.paid_grants import used_of
from tallymark_api.stripe.records import DAY_S, DISPUTES, DisputedPayment, Mismatch, PackGrant
from tallymark_api.stripe.returns import amounts_of
from tallymark_protocol.definitions.payments import Returned, hashed
from tallymark_protocol.messages import JoinCredit
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.catalogs.joins import all_joins
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, Delete

if TYPE_CHECKING:
    from stripe.params import DisputeListParams

    from tallymark_api.stripe.library import StripeReader

_OPEN: Final = "the payment is disputed, and what it bought stays: answer the dispute at Stripe"
_LOST: Final = (
    "the dispute is lost, and not all that it paid for could be taken back: cancel its subscription at "
    "Stripe, or lower its grant"
)
_FORBIDDEN: Final = Mismatch(
    "refused",
    "the key may not read disputes, so they aren't listed and take no credits back: give stripe_key the "
    "permission to read disputes",
)
_TOO_MANY: Final = Mismatch(
    "dispute",
    f"over {limits.STRIPE_DISPUTES_MAX:,} payments are disputed, so `tallymark check revenue` leaves this "
    "payment out: look at its dispute at Stripe",
)


class DisputedCredits(NamedTuple):
    """The credits of one feature that a disputed payment has bought. Amounts are scaled integers."""

    account_id: int | None  # the buyer, even if a join has moved the credits; None: it was erased
    feature: str
    changed_ns: int  # when the server learned that the dispute was opened, or lost
    is_open: bool  # False: the dispute is lost
    amount: int  # that the disputed money has bought
    used: int | None  # beyond what the rest of the payment pays for; None: as for `used_of`
    payment: str  # its `hashed` id
    grants: frozenset[tuple[int, int]]  # the keys of `used_of`

    @property
    def disputed(self) -> int:
        """The part of `used` that the dispute leaves unpaid. A refund has paid back the rest."""
        return min(self.used or 0, self.amount)


async def disputed_credits(client: AsyncClient, coordinator: Coordinator) -> list[DisputedCredits]:
    """Return the credits of open and lost disputes, the oldest first. Raises TallymarkError."""
    return await _credits_of(client, coordinator, await _stored(coordinator))


async def _credits_of(
    client: AsyncClient, coordinator: Coordinator, payments: Mapping[str, DisputedPayment]
) -> list[DisputedCredits]:
    if not payments:
        return []
    features = {one.code for one in await client.features.list()}
    joins = await all_joins(coordinator)
    buyers = [one.account_id for one in payments.values()] + [
        one.account_id for each in payments.values() for one in each.grants
    ]
    joined = [account for join in joins if join.credits for account in (join.account_id, join.into_id)]
    erased = await erased_among(client, [account for account in (*buyers, *joined) if account is not None])
    found = []
    for name, payment in sorted(payments.items(), key=lambda one: one[1].disputed_s):
        sums, places = dict(payment.erased_credits), set[tuple[int, int]]()
        refunded = Returned(payment.charge.amount_refunded, 0, payment.charge.amount)
        for grant in payment.grants:
            paid = refunded._replace(lost=payment.open_amount + payment.lost_amount).paid_part(grant.bought)
            credit = JoinCredit(grant.feature, grant.offset)
            parts = await used_of(client, grant.account_id, credit, joins, erased)
            used = None if parts is None else sum(parts.values())
            places.update(parts or ())
            amount, unpaid = sums.get(grant.feature, (0, 0))
            sums[grant.feature] = (
                amount + refunded.paid_part(grant.bought) - paid,
                None if used is None or unpaid is None else unpaid + max(min(used, grant.bought) - paid, 0),
            )
        buyer = None if payment.account_id in erased else payment.account_id
        found += [
            DisputedCredits(
                buyer,
                feature,
                payment.changed_s * SECOND_NS,
                bool(payment.open_amount),
                amount,
                unpaid,
                hashed(name),
                frozenset(places),
            )
            for feature, (amount, unpaid) in sums.items()
            if amount and feature in features
        ]
    return found


class Disputes:
    """The disputed payments of one owner. `open` it first. Its methods raise TallymarkError.

    Calls for one payment must not overlap. The arguments are as for `Customers`.
    """

    def __init__(
        self,
        client: AsyncClient,
        reader: StripeReader,
        directory: Directory,
        coordinator: Coordinator,
        now_s: Callable[[], int],
        check_owner: Callable[[], None],
    ) -> None:
        self._client = client
        self._reader = reader
        self._directory = directory
        self._coordinator = coordinator
        self._now_s = now_s
        self._check_owner = check_owner
        self._payments: dict[str, DisputedPayment] = {}  # as they are stored
        self._is_forbidden = False  # whether the key may not read disputes
        self._turn = asyncio.Lock()  # held while a record is written

    def __contains__(self, payment: str) -> bool:
        return payment in self._payments

    async def open(self) -> None:
        """Read the records."""
        self._payments = await _stored(self._coordinator)

    def listed(self) -> list[Mismatch]:
        """Return the open disputes, and the recently lost disputes that need a person."""
        since_s = self._now_s() - limits.STRIPE_NOTICE_DAYS * DAY_S
        return [_FORBIDDEN] * self._is_forbidden + [
            Mismatch("dispute", _OPEN if one.open_amount else _LOST, payment, one.account_id)
            for payment, one in self._payments.items()
            if one.open_amount or (not one.is_taken_back and one.changed_s > since_s)
        ]

    async def changed(self, since_s: int) -> list[str]:
        """Return the payments whose disputes may differ from their records, by Stripe's list of disputes.

        Disputes from before `since_s` count only while they are open.
        """
        start_s = self._now_s() - limits.STRIPE_DISPUTE_DAYS * DAY_S
        if (disputes := await self.fetch({"created": {"gt": start_s}})) is None:
            return []
        listed = defaultdict[str, list[Dispute]](list)
        listed |= {payment: [] for payment, one in self._payments.items() if one.open_amount}
        for dispute in disputes:
            if dispute.created >= since_s or dispute.is_open or dispute.payment in self:
                listed[dispute.payment].append(dispute)
        return [payment for payment, own in listed.items() if amounts_of(own) != self._amounts(payment)]

    async def fetch(self, params: DisputeListParams) -> list[Dispute] | None:
        """Return the disputes that match a filter; None if the key may not read disputes."""
        disputes = await self._reader.disputes(params)
        self._is_forbidden = disputes is None
        return disputes

    def record_of(self, payment: str) -> DisputedPayment | None:
        """Return a payment's record, if it has one."""
        return self._payments.get(payment)

    async def note(
        self,
        payment: str,
        disputes: Sequence[Dispute] | None,
        charge: Charge,
        grants: list[PackGrant],
        *,
        is_taken_back: bool,
    ) -> list[Mismatch]:
        """Store a payment's record, or delete it. The arguments are as in `DisputedPayment`."""
        former, amounts = self._payments.get(payment), amounts_of(disputes or [])
        if disputes is None or (former is None and not any(amounts)):
            return []
        now_s = self._now_s()
        disputed_s = min((one.created for one in disputes if one.is_open or one.is_lost), default=now_s)
        changed_s = (
            former.changed_s if former and amounts == self._amounts(payment) else max(now_s, disputed_s)
        )
        record = DisputedPayment(disputed_s, changed_s, *amounts, charge, grants, is_taken_back)
        if former is not None and former.account_id in self._directory.erased:  # `prune` has yet to see that
            record = replace(record, grants=former.grants)
        record = replace(record, erased_credits=former.erased_credits if former else {})
        async with self._turn:
            if former is None and len(self._payments) >= limits.STRIPE_DISPUTES_MAX:
                return [_TOO_MANY]
            await self._store(payment, record if any(amounts) else None)
        return []

    async def prune(self) -> None:
        """Delete the records whose time is over, and remove erased accounts from the others."""
        oldest_s = self._now_s() - limits.STRIPE_DISPUTE_DAYS * DAY_S
        async with self._turn:
            for payment, one in list(self._payments.items()):
                if not one.open_amount and one.changed_s < oldest_s:
                    await self._store(payment, None)
                elif one.account_id in self._directory.erased:
                    found = await _credits_of(self._client, self._coordinator, {payment: one})
                    kept = {part.feature: (part.amount, part.used) for part in found}
                    await self._store(payment, replace(one, grants=[], erased_credits=kept))

    def _amounts(self, payment: str) -> tuple[int, int]:
        record = self._payments.get(payment)
        return (record.open_amount, record.lost_amount) if record else (0, 0)

    async def _store(self, payment: str, record: DisputedPayment | None) -> None:
        self._check_owner()
        if record is None:
            await self._coordinator.txn([], [Delete(DISPUTES + payment.encode())])
            self._payments.pop(payment, None)
        elif record != self._payments.get(payment):
            await self._coordinator.put(DISPUTES + payment.encode(), msgspec.msgpack.encode(record))
            self._payments[payment] = record


async def _stored(coordinator: Coordinator) -> dict[str, DisputedPayment]:
    items = (await coordinator.range(DISPUTES)).items
    return {one.key.removeprefix(DISPUTES).decode(): decode_value(DisputedPayment, one) for one in items}
