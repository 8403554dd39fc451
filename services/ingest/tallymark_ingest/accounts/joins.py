"""Joins and separates accounts, with transactions on the coordinator keys `joins/<account>`.

A change must not affect a closed or sealed line. A gateway therefore first acquires the key `joining`, and
then asks the accounts' leaders from what time their lines are open; query nodes serve no statements while
that key exists. The key also serialises changes. Afterwards an operation, or a released SDK, moves the
credits and confirms the move with `JoinSettle`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec

from tallymark.answers.feature_usage import is_unknown_call
from tallymark_ingest.accounts.names import AccountNames, Ask
from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    AccountJoin,
    AccountSeparate,
    AdjustmentsPage,
    BillingGet,
    BillingResult,
    Consistency,
    JoinInfo,
    JoinList,
    JoinSettle,
    JoinsResult,
    JoinTerm,
    OpenSince,
    OpenSinceResult,
    QueryJoins,
    RechargesResult,
    StoreBills,
    StoreFeatureUsage,
    StoreRechargeJoin,
)
from tallymark_protocol.metric_kinds import PLANS_UID
from tallymark_protocol.periods.account_months import base_of
from tallymark_protocol.periods.boundaries import month_of
from tallymark_protocol.permissions import Permissions, covers_feature
from tallymark_protocol.rules import joins
from tallymark_protocol.rules.joins import Bounds, JoinRecord, Joins
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.catalogs.joins import (
    EARLIER_JOINS,
    JOINING,
    JOINS,
    JOINS_VERSION,
    earlier_joins_prefix,
    join_key,
    join_records,
)
from tallymark_runtime.cluster.late_changes import changed
from tallymark_runtime.cluster.records import METRICS, decode_value, metric_key, metric_of
from tallymark_runtime.coordinator.port import Compare, Coordinator, Delete, Put, Target, absent, unchanged
from tallymark_runtime.network.peer import PeerClient
from tallymark_runtime.server.frame_server import call_deadline
from tallymark_runtime.server.handlers import Origin, handles
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.clock import Clock

_TURN_S: Final = 5.0  # after which the key `joining` of a gateway that has died is gone
_PAUSE_S: Final = 0.02  # between attempts to take that key, or to reach a query node
_TELL_S: Final = 1.0  # for a query node to answer


class JoinAdmin:
    """Answers the calls about joins.

    Args:
        coordinator: has the records.
        clock: gives the time of each change.
        rng: for the jitter of connecting.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader once.
        accounts: knows the names of accounts.
        erased: says which accounts are erased.
        query_nodes: returns the addresses at which nodes reach the query nodes.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        partition_count: int,
        ask_leader: Ask,
        accounts: AccountNames,
        erased: ErasedAccounts,
        query_nodes: Callable[[], list[str]],
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self._partition_count = partition_count
        self._ask_leader = ask_leader
        self._accounts = accounts
        self._erased = erased
        self._query_nodes = query_nodes
        self._with_credits: tuple[int, list[JoinRecord]] = 0, []  # as of a version of the joins
        self._known = Joins()

    @handles
    async def _list(self, call: JoinList, origin: Origin) -> JoinsResult:
        """List joins, with the credits of the features that the caller's key covers."""
        permissions = origin.permissions
        if call.account_id is not None:
            check_account_id(call.account_id)
        records = [_covered(record, permissions) for record in await self._listed(call.account_id)]
        item = await self._coordinator.get(metric_key(call.metric_code)) if call.metric_code else None
        return await self._shown(records, None if item is None else metric_of(item).uid)

    @handles
    async def _settle_credits(self, call: JoinSettle) -> JoinsResult:
        check_account_id(call.account_id)
        return await self._shown([await self._settle(call)])

    @handles
    async def _join(self, call: AccountJoin) -> JoinsResult:
        check_account_id(call.account_id)
        check_account_id(call.into_id)
        if len(call.credits) > joins.CREDITS_MAX:
            raise InvalidRequestError(
                f"the account has credits in {len(call.credits)} grants, and at most {joins.CREDITS_MAX} "
                "move with a join",
                code=ErrorCode.TOO_LARGE,
            )
        await check_nodes(
            self._coordinator, lambda node: node.knows_joins, "doesn't join accounts", ALL_ROLES
        )
        return await self._carry_out(call)

    @handles
    async def _separate(self, call: AccountSeparate) -> JoinsResult:
        check_account_id(call.account_id)
        return await self._carry_out(call)

    async def _carry_out(self, call: AccountJoin | AccountSeparate) -> JoinsResult:
        """Make a change, and wait until the query nodes know it.

        Raises:
            InvalidRequestError: the accounts can't be joined; the message says why.
            NotFoundError: the account was never joined.
            UnavailableError: a node is away; with the code CHANGED, another call came first.
        """
        async with self._turn() as is_mine:
            record, revision = await self._change(call, is_mine)
        await self._tell_query_nodes(revision)
        return await self._shown([record])

    # ------------------------------------------------------------ changes

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[Compare]:
        """Hold the key `joining` for a block, and yield the condition that this gateway still holds it."""
        while await self._coordinator.get(JOINING) is not None:
            if _left_s() < 4 * _PAUSE_S:
                raise _busy()
            await asyncio.sleep(_PAUSE_S)
        lease = await self._coordinator.lease_grant(_TURN_S)
        try:
            try:
                taken = await self._coordinator.txn([absent(JOINING)], [Put(JOINING, b"", lease)])
            except NotFoundError:  # the lease has run out already
                raise _busy() from None
            if not taken.succeeded:
                raise _busy()
            yield Compare(JOINING, Target.MOD_REVISION, "=", taken.revision)
        finally:
            with contextlib.suppress(TallymarkError):  # the lease runs out by itself
                await self._coordinator.lease_revoke(lease)

    async def _change(self, call: AccountJoin | AccountSeparate, is_mine: Compare) -> tuple[JoinRecord, int]:
        """Store a change, unless an earlier call has.

        Return the account's record, and a revision that has the change.
        """
        items = (await self._coordinator.range(JOINS)).items
        records = join_records(items)
        own = records.get(call.account_id)
        if isinstance(call, AccountJoin):
            is_done = own is not None and own.is_joined and own.into_id == call.into_id
        elif own is None:
            raise _never_joined()
        else:
            is_done = not own.is_joined
        if own is not None and is_done:
            return own, max(item.mod_revision for item in items)
        if call.found != (0 if own is None else own.changes):
            raise _overtaken()
        now_ns, kept = self._clock.now_ns(), []
        if isinstance(call, AccountJoin):
            joins.check_join(records, call.account_id, call.into_id)
            kept = [] if own is None else await self._kept(own, call)
            await self._erased.check_unerased([call.account_id, call.into_id])
            bounds = await self._bounds([call.account_id, call.into_id])
            record = joins.joined(
                records, call.account_id, call.into_id, bounds, grants=call.credits, now_ns=now_ns
            )
            await self._pause_recharges(call.account_id)
        else:
            own = records[call.account_id]
            if call.leaves_credits and own.moved is None:
                raise InvalidRequestError(
                    "the credits of the join have yet to move: join the accounts again first"
                )
            bounds = await self._bounds([own.account_id, own.into_id])
            record = joins.separated(own, bounds, now_ns, leaves_credits=call.leaves_credits)
        stored = await self._coordinator.txn(
            [is_mine], [_put(record), *kept, Put(JOINS_VERSION, b""), Delete(JOINING)]
        )
        if not stored.succeeded:
            raise UnavailableError("the change took too long, and was not made: call again")
        return record, stored.revision

    async def _pause_recharges(self, account: int) -> None:
        """Pause the rules of an account whose credits are about to move, so that its card isn't charged."""
        partition = partition_of(account, self._partition_count)
        try:
            await self._ask_leader(partition, StoreRechargeJoin(partition, account), RechargesResult)
        except InvalidRequestError as error:
            if not is_unknown_call(error):  # a store of an earlier release has no rules
                raise

    async def _kept(self, last: JoinRecord, call: AccountJoin) -> list[Put]:
        """Return the change that keeps the record which a join replaces.

        Corrections go on changing the credits that the earlier join has moved.
        """
        prefix = earlier_joins_prefix(last.account_id)
        count = len((await self._coordinator.range(prefix)).items) + bool(last.credits)
        if call.credits and count >= joins.WITH_CREDITS_MAX:
            raise InvalidRequestError(
                f"the account was joined with its credits {count} times, which is the limit: call with "
                "move_credits=False (--leave-credits), and grant them by hand",
                code=ErrorCode.TOO_LARGE,
            )
        value = msgspec.msgpack.encode(msgspec.structs.replace(last, terms=[]))
        return [Put(prefix + b"%d" % last.changes, value)] if last.credits else []

    async def _bounds(self, accounts: list[int]) -> Bounds:
        """Return for each metric, and for plans, from which event time on a change concerns two accounts."""
        metrics = [metric_of(item) for item in (await self._coordinator.range(METRICS)).items]
        metrics = [metric for metric in metrics if joins.is_joinable(metric.schema.code)]
        open_times = [await self._open_since(one) for one in accounts]
        billings = [await self._billing(one) for one in accounts]
        now_ns = self._clock.now_ns()
        bounds = {
            metric.uid: max(
                *(times.get(metric.uid, 0) for times in open_times), _running_since(metric, billings, now_ns)
            )
            for metric in metrics
        }
        closed_ns = max(times.get(PLANS_UID, 0) for times in open_times)
        return bounds | {PLANS_UID: max(closed_ns, min(bounds.values(), default=0))}

    async def _open_since(self, account: int) -> Bounds:
        """Return from when on an account's lines are open.

        A majority confirms the leader, as for a statement.
        """
        partition = partition_of(account, self._partition_count)
        asked = StoreBills(partition, OpenSince(account), Consistency.QUORUM)
        found: OpenSinceResult = await self._ask_leader(partition, asked, OpenSinceResult)
        return found.times

    async def _billing(self, account: int) -> BillingResult:
        partition = partition_of(account, self._partition_count)
        found: BillingResult = await self._ask_leader(
            partition, StoreFeatureUsage(partition, BillingGet(account)), BillingResult
        )
        return found

    async def _settle(self, call: JoinSettle) -> JoinRecord:
        for _ in range(2):  # whoever comes in between settles this very change, or makes the next one
            item = await self._coordinator.get(join_key(call.account_id))
            if item is None:
                raise _never_joined()
            (record,) = join_records([item]).values()
            if record.changes != call.found:
                break
            if record.moved is not None:
                return record
            if not call.moved.keys() <= {credit.feature for credit in record.credits}:
                raise InvalidRequestError("the join has no credits of these features")
            record = msgspec.structs.replace(record, moved=call.moved)
            if (await self._coordinator.txn([unchanged(item)], [_put(record)])).succeeded:
                return record
        raise _overtaken()

    async def _tell_query_nodes(self, revision: int) -> None:
        """Wait until every query node goes by the joins as of a revision.

        A node that starts later reads them by itself.

        Raises:
            UnavailableError: a query node can't say so in time.
        """

        async def tell(address: str) -> None:
            peer = PeerClient(address, rng=self._rng)
            try:
                while address in self._query_nodes():
                    try:
                        await peer.call(QueryJoins(revision), JoinsResult, timeout_s=_TELL_S)
                    except TallymarkError as error:
                        if _left_s() < _TELL_S or not (error.retriable or error.code == ErrorCode.CLOSED):
                            raise UnavailableError(
                                f"the change is made, but the query node at {address} hasn't applied it yet: "
                                f"{error.message}. Call "
                                "again to wait for it"
                            ) from error
                        await asyncio.sleep(_PAUSE_S)
                    else:
                        return
            finally:
                await peer.close()

        await asyncio.gather(*map(tell, dict.fromkeys(self._query_nodes())))

    # ------------------------------------------------------------ reading

    async def current(self) -> Joins:
        """Return all joins. Raises UnavailableError."""
        version = await self._coordinator.get(JOINS_VERSION)
        if version is not None and version.mod_revision != self._known.version:
            self._known = Joins(await self._listed(None), version.mod_revision)
        return self._known

    async def with_credits(self) -> list[JoinRecord]:
        """Return all joins, past and present, whose credits have moved or are moving, the oldest first.

        Raises UnavailableError.
        """
        version = await self._coordinator.get(JOINS_VERSION)
        revision, known = self._with_credits
        # Finishing a move of credits doesn't change the version, so read the joins again while any move is
        # unfinished.
        if version is not None and (
            version.mod_revision != revision or any(one.moved is None for one in known)
        ):
            found = [one for one in await self._listed(None) if one.credits]
            earlier = (await self._coordinator.range(EARLIER_JOINS)).items
            found += [decode_value(JoinRecord, item) for item in earlier]
            self._with_credits = version.mod_revision, sorted(found, key=lambda one: one.changed_ns)
        return self._with_credits[1]

    async def with_payers(self, page: AdjustmentsPage, known: Joins) -> AdjustmentsPage:
        """Return a page with the payers of the adjustments that earlier releases made for joined accounts."""
        payers = {
            one.id: payer
            for one in page.adjustments
            if one.details is None
            and (payer := known.payer(one.change.account_id, one.uid, one.change.end_ns - 1))
            != one.change.account_id
        }
        names = await self._accounts.names_of(set(payers.values()))
        lines = [
            msgspec.structs.replace(one, payer=(payers[one.id], names.get(payers[one.id], "")))
            if one.id in payers
            else one
            for one in page.adjustments
        ]
        return msgspec.structs.replace(page, adjustments=lines)

    async def _listed(self, account: int | None) -> list[JoinRecord]:
        if account is None:
            items = (await self._coordinator.range(JOINS)).items
        else:
            item = await self._coordinator.get(join_key(account))
            items = [] if item is None else [item]
        return [record for _, record in sorted(join_records(items).items())]

    async def _shown(self, records: list[JoinRecord], uid: int | None = None) -> JoinsResult:
        """Return records with their accounts' names, from the stores, and the terms of the metric `uid`."""
        terms = [
            (record.account_id, term.into_id, term.range_of(uid))
            for record in records
            for term in record.terms
            if uid is not None
        ]
        numbers = {one for record in records for one in (record.account_id, record.into_id)}
        names = await self._accounts.names_of(numbers | {into for _, into, _ in terms})
        return JoinsResult(
            [
                JoinInfo(
                    record.account_id,
                    record.into_id,
                    record.changes,
                    record.changed_ns,
                    record.credits,
                    record.moved,
                    names.get(record.account_id, ""),
                    names.get(record.into_id, ""),
                )
                for record in records
            ],
            [JoinTerm(account, into, names.get(into, ""), *span) for account, into, span in terms],
        )


def _running_since(metric: MetricRecord, billings: list[BillingResult], now_ns: int) -> int:
    """Return from when on two accounts are in their running months; 0 if neither has a billing day.

    The earlier months of such accounts end on different days: usage that moved there could be on two
    invoices, or on none.
    """
    starts = [billing.start_ns for billing in billings if billing.day]
    if starts and len(starts) < len(billings):
        base = base_of(metric.schema, metric.zone)
        starts.append(month_of(now_ns, metric.zone).start_ns)
        starts.append(0 if base is None else base(now_ns).start_ns)
    return max(starts, default=0)


def _covered(record: JoinRecord, permissions: Permissions) -> JoinRecord:
    """Return a record without the features of which a caller may not know."""
    return msgspec.structs.replace(
        record,
        credits=[credit for credit in record.credits if covers_feature(permissions, credit.feature)],
        moved=record.moved
        and {code: amount for code, amount in record.moved.items() if covers_feature(permissions, code)},
    )


def _put(record: JoinRecord) -> Put:
    return Put(join_key(record.account_id), msgspec.msgpack.encode(record))


def _left_s() -> float:
    return call_deadline() - asyncio.get_running_loop().time()


def _busy() -> UnavailableError:
    return UnavailableError("other accounts are being joined or separated at the same time: call again")


def _overtaken() -> UnavailableError:
    return changed("the account", "was joined or separated by another call")


def _never_joined() -> NotFoundError:
    return NotFoundError("the account was never joined into another account")
