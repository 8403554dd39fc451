"""Handles a gateway's calls other than ingestion: accounts, metrics, features, loads, keys and the cluster.

After a change the gateway notifies or queries the stores, so that the change applies to the caller's next
events and queries.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from tallymark import AsyncClient, internal
from tallymark_framing.identity import identity_of
from tallymark_ingest.accounts.erasures import ErasureAdmin
from tallymark_ingest.accounts.joins import JoinAdmin
from tallymark_ingest.accounts.names import ACCOUNT_CALLS, AccountNames
from tallymark_ingest.audit.log import AuditLog
from tallymark_ingest.audit.passed_changes import entry_for, pass_with_entry
from tallymark_ingest.billing.customer_lists import CustomerLists
from tallymark_ingest.billing.feature_usage import FeatureUsageCalls
from tallymark_ingest.billing.shares import ShareCalls
from tallymark_ingest.billing.subscriptions import SubscriptionCalls
from tallymark_ingest.cluster.admin import ClusterAdmin
from tallymark_ingest.cluster.clock_advances import NO_TEST_CLOCK, ClockAdvances
from tallymark_ingest.cluster.keys import KEY_CALLS, KeyAdmin
from tallymark_ingest.definitions.display_names import answer_with_names
from tallymark_ingest.definitions.features import FEATURE_CALLS, FeatureAdmin
from tallymark_ingest.definitions.file_values import check_decimals, may_change_units
from tallymark_ingest.definitions.known_features import KnownFeatures
from tallymark_ingest.definitions.metrics import MetricsAdmin
from tallymark_ingest.definitions.plans import PlanAdmin
from tallymark_ingest.history.corrections import pass_on
from tallymark_ingest.history.loads import LOAD_CALLS, LoadAdmin, LoadCall
from tallymark_ingest.history.refunds import refund
from tallymark_ingest.history.retention import RetentionKeeper
from tallymark_ingest.history.sealed_loads import SealedLoads
from tallymark_ingest.history.single_changes import SingleChanges
from tallymark_ingest.history.withdrawals import withdraw
from tallymark_ingest.ingestion.gateway import Gateway
from tallymark_ingest.operations.calls import OperationCalls
from tallymark_ingest.operations.early_backfills import answer_early, is_of_early_backfill
from tallymark_ingest.operations.moved_credits import MovedCredits
from tallymark_ingest.operations.runner import Runner
from tallymark_protocol import limits
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    AdjustmentList,
    AdjustmentsPage,
    AuditEntry,
    AuditList,
    BeginsResult,
    BillsCall,
    BillsPage,
    BillsReview,
    Call,
    CapCall,
    CapSet,
    CapsResult,
    ClockAdvance,
    ClockWatch,
    ClusterDrain,
    ClusterEndRestore,
    ClusterRebalance,
    ClusterRecover,
    ClusterReplace,
    ClusterStatus,
    CorrectionCall,
    CorrectionEffect,
    CorrectionList,
    CorrectionPreview,
    CorrectionsPage,
    CustomerList,
    Entitlement,
    EntitlementResult,
    EntitlementsResult,
    ErasureCall,
    EventFind,
    EventVoid,
    FeatureDelete,
    FeaturesResult,
    FeatureUsageCall,
    FrameType,
    IngestCheck,
    IngestChecked,
    JoinCall,
    KeyToken,
    LeftResult,
    LevelSet,
    LoadApply,
    LoadCreate,
    LoadDiscard,
    LoadInfo,
    LoadRevert,
    LoadsResult,
    Message,
    MetricBegins,
    MetricCreate,
    MetricDelete,
    MetricList,
    MetricsResult,
    MetricUpdate,
    ModelQuoteGet,
    OperationRequest,
    OperationsCheck,
    OperationSubmit,
    PlanCall,
    QueryAccounts,
    QueryAlerts,
    QueryEvents,
    QueryLatest,
    QueryRealtime,
    QueryStatement,
    QuerySums,
    QueryTop,
    QueryTotals,
    RefusalsResult,
    RetentionGet,
    ReviewFlagsGet,
    ReviewFlagsResult,
    ShareGet,
    SharesCheck,
    SourcesKnown,
    StoreBills,
    StoreCaps,
    StoreEntitlement,
    StoreLeft,
    StoreLevel,
    StoreMetric,
    StoreSources,
    SubscriptionCall,
    TakeRefund,
    TakeRefunded,
    TakeWithdraw,
    VoidsOpen,
)
from tallymark_protocol.model import Event, MetricSchema
from tallymark_protocol.permissions import (
    EVERYTHING,
    Permissions,
    Right,
    covers_feature,
    hide_others,
    ingest_refusals,
)
from tallymark_protocol.rules.caps import check_cap_call
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_protocol.values.partitions import Partitioning
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.auth.access import ANYBODY, Guard
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.coordinator.port import Coordinator, Put
from tallymark_runtime.server.audited_changes import Actor, AuditedCoordinator, actor_of, new_name
from tallymark_runtime.server.frame_server import ServerConnection, call_deadline
from tallymark_runtime.stores.connections import CATCH_UP_S, StoreConnections
from tallymark_runtime.stores.requests import DirectQuestion, less_margin
from tallymark_runtime.system.clock import Clock, TestClock

if TYPE_CHECKING:
    from tallymark_ingest.config import ServerConfig

T = TypeVar("T")
A = TypeVar("A", bound=Message)

ASK_S: Final = 2.0  # how long a leader may take to answer a question


class GatewayCalls:
    """Answers calls.

    The arguments are those of `GatewayServer`, with its connections to stores, its core, a function that
    stores events, and one that makes a client for the steps of operations.

    Attributes:
        cluster: administration of the cluster's stores.
        runner: runs operations.
        audit_log: stores and lists its entries.
        retention: moves its horizons.
        test_clock: moves the test clock; None without one.
    """

    def __init__(
        self,
        config: ServerConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        guard: Guard,
        stores: StoreConnections,
        core: Gateway,
        store_events: Callable[[Sequence[Event]], Awaitable[None]],
        new_client: Callable[[], AsyncClient],
    ) -> None:
        coordinator = self._audited = AuditedCoordinator(coordinator, guard.access, clock, rng)
        self.test_clock = (
            ClockAdvances(clock, coordinator, lambda: not core.pending_bytes)
            if isinstance(clock, TestClock)
            else None
        )
        self._clock = clock
        self._rng = rng
        self._partition_count = config.partition_count
        self._partitioning = Partitioning(config.partition_count, config.moves)
        self._stores = stores
        self._core = core
        self._admin = MetricsAdmin(coordinator)
        self._features = FeatureAdmin(coordinator)
        self._loads = LoadAdmin(coordinator, clock, rng)
        self._accounts = AccountNames(config.partition_count, self._ask_leader)
        self._feature_usage = FeatureUsageCalls(coordinator, clock, config.partition_count, self._ask_leader)
        self._subscriptions = SubscriptionCalls(coordinator, config.partition_count, self._ask_leader)
        self._customers = CustomerLists(coordinator, config.partition_count, self._ask_leader)
        self._plans = PlanAdmin(coordinator, self._subscriptions.counts)
        self._joins = JoinAdmin(
            coordinator,
            clock,
            rng,
            config.partition_count,
            self._ask_leader,
            self._accounts,
            lambda: [*config.query, *map(stores.nodes.inside, stores.nodes.addresses("query"))],
        )
        self._erasures = ErasureAdmin(
            coordinator,
            clock,
            config.partition_count,
            ask_leader=self._accounts.ask_leader,
            ask_store=self._ask_left,
            list_url=config.erasure_list,
        )
        self._access = guard.access
        self._keys = KeyAdmin(
            coordinator,
            clock,
            self._accounts.registered,
            check_accounts=self._erasures.check_unerased,
            cluster_mark=lambda: identity_of(asyncio.get_running_loop()).mark,
            has_admin_key=lambda: guard.access is not None and guard.access.has_admin_key,
        )
        self.cluster = ClusterAdmin(
            coordinator, clock, rng, software=config.node_id, lasting_id=config.lasting_id
        )
        self.runner = Runner(coordinator, clock, rng, self._partitioning, new_client, self._trim_audit_log)
        self.audit_log: AuditLog = AuditLog(
            coordinator,
            clock,
            rng,
            config.partition_count,
            self.runner.catalog,
            self._accounts,
            self._ask_within,
            store_events,
            stores.nodes.all_know_operations,
        )
        self._sealed_loads = SealedLoads(
            coordinator, clock, config.partition_count, self._loads, self._ask_leader, self.runner.connected
        )
        self.retention = RetentionKeeper(
            coordinator,
            clock,
            config.partition_count,
            self._ask_within,
            self.runner.connected,
            self.runner.catalog,
            self._loads,
        )
        self._operations = OperationCalls(
            coordinator,
            clock,
            self.runner,
            self._loads,
            self._accounts.names_of,
            self._check_loads,
        )
        self.moved_credits = MovedCredits(self._joins, self.runner.connected)
        self._known = KnownFeatures(self._admin, self._features)
        self._shares = ShareCalls(
            clock,
            config.partition_count,
            self._known,
            self._ask_leader,
            self.runner.connected,
        )
        self._single_changes = SingleChanges(
            clock,
            config.partition_count,
            self._ask_leader,
            self._loads,
            self.audit_log,
            self._commit_metrics,
        )

    async def answer(self, connection: ServerConnection, call: Call) -> Message | None:
        """Answer a call; return None if a gateway has no answer to it."""
        if isinstance(call, ClusterRecover):  # the remedy for what the next two lines refuse
            return await self.cluster.answer(call)
        self.cluster.check_not_lost()
        covered = self._permissions(connection).metrics
        try:
            with self._audited.auditing(connection, call):
                answer = partial(self._answer, connection)
                return await answer_with_names(call, connection.connection.hello, self._audited, answer)
        except TallymarkError as error:
            hide_others(error, covered)
            raise

    async def _answer(self, connection: ServerConnection, call: Call) -> Message | None:
        call.check_unnamed()  # also for callers with all rights
        if isinstance(call, Entitlement):  # first, because it is the most frequent call
            partition = partition_of(call.account_id, self._partition_count)
            question = StoreEntitlement(partition, call.account_id, call.feature)
            return await self._ask_leader(partition, question, EntitlementResult)
        if isinstance(call, ACCOUNT_CALLS):
            return await self._accounts.answer(call)
        if isinstance(call, LevelSet):
            return await self._single_changes.set_level(call, self._core.metrics_revision)
        if isinstance(call, ShareGet):
            return await self._shares.answer(call, self._permissions(connection))
        if isinstance(call, ModelQuoteGet):
            return await self._known.quote(call, self._permissions(connection))
        if isinstance(call, SharesCheck):
            return await self._shares.check(call)
        if isinstance(call, EventFind | EventVoid):
            voided = await self._single_changes.void(call, self.actor_of(connection))
            if voided.is_new:
                await self.moved_credits.follow(call.event.account_id)
            return voided
        if isinstance(call, TakeRefund):
            is_found = await refund(call, self._single_changes, self.runner.connected)
            await self.moved_credits.follow(call.account_id)
            return TakeRefunded(is_found)
        if isinstance(call, IngestCheck):
            if len(call.subjects) > limits.REQUEST_EVENTS_MAX:
                raise InvalidRequestError(
                    f"a call checks at most {limits.REQUEST_EVENTS_MAX} accounts and metrics"
                )
            return IngestChecked(ingest_refusals(self._permissions(connection), call.subjects))
        if isinstance(call, OperationSubmit):
            return await self._submit(connection, call)
        if isinstance(call, OperationsCheck):
            return await self._operations.check(call)
        if isinstance(call, RetentionGet):
            return await self.retention.info()
        if isinstance(call, AuditList):
            return await self.audit_log.page(call, self.actor_of(connection), self._operations.running)
        if isinstance(call, MetricDelete | FeatureDelete):
            await self._review_bills()
        if isinstance(call, MetricCreate | MetricUpdate | MetricDelete | MetricList):
            if isinstance(call, MetricUpdate) and call.schema.decimals:
                await self._check_decimals(connection, call.schema)
            known = self._admin.sources_revision
            try:
                result = await self._admin.answer(call, self._permissions(connection).metrics)
            finally:
                # The caller's next events are to be judged by the metric as it now is, even if this call
                # changed nothing.
                self._core.metrics_revision = self._admin.revision
            if isinstance(call, MetricDelete):
                await self._loads.forget(call.code)
            if isinstance(call, MetricUpdate):
                await self._loads.follow(call.schema.code)
                self._core.metrics_revision = max(self._core.metrics_revision, self._loads.revision)
            if self._admin.sources_revision > known:
                await self._tell_stores(StoreSources(self._admin.sources_revision))
            return self._shown(connection, result)
        if isinstance(call, FEATURE_CALLS):
            known = self._features.revision
            features = await self._features.answer(call)
            await self._announce_features(known, self._features.revision)
            return self._shown_features(connection, features)
        if isinstance(call, PlanCall):
            known = self._plans.features_revision
            plans = await self._plans.answer(call)
            await self._announce_features(known, self._plans.features_revision)
            return plans
        if isinstance(call, SubscriptionCall):
            return await self._answer_subscription_call(connection, call)
        if isinstance(call, CustomerList):
            return await self._customers.answer(call)
        if isinstance(call, CapCall):
            return await self._answer_cap_call(connection, call)
        if isinstance(call, JoinCall):
            return await self._joins.answer(call, self._permissions(connection))
        if isinstance(call, ErasureCall):
            return await self._erasures.answer(
                call, partial(self._erasure_operation, self.actor_of(connection))
            )
        if isinstance(call, MetricBegins):
            return await self._begins(call)
        if isinstance(call, LOAD_CALLS):
            return await self._answer_load_call(connection, call)
        if isinstance(call, TakeWithdraw):
            return await withdraw(
                call, self._partition_count, self._ask_leader, self._loads, self._commit_metrics
            )
        if isinstance(call, CorrectionCall):
            return await self._pass_correction_on(connection, call)
        if isinstance(call, FeatureUsageCall):
            found = await self._with_entry(connection, call, partial(self._feature_usage.answer, call))
            is_hidden = isinstance(found, RefusalsResult) and not covers_feature(
                self._permissions(connection), found.feature
            )
            return RefusalsResult() if is_hidden else found
        if isinstance(call, KEY_CALLS):
            caller = connection.caller or ANYBODY
            issuer = call.issuer if isinstance(call, KeyToken) and caller.is_node else caller.digest
            return await self._keys.answer(call, self._permissions(connection), issuer)
        if isinstance(
            call,
            ClusterStatus | ClusterDrain | ClusterRebalance | ClusterReplace | ClusterEndRestore,
        ):
            return await self.cluster.answer(call)
        if isinstance(call, ClockAdvance | ClockWatch):
            if self.test_clock is None:
                raise InvalidRequestError(NO_TEST_CLOCK)
            if isinstance(call, ClockWatch):
                return await self.test_clock.watchers.watch(connection, call)
            return await self.test_clock.advance(call)
        if isinstance(
            call,
            QueryTotals
            | QueryRealtime
            | QueryTop
            | QuerySums
            | QueryAccounts
            | QueryEvents
            | QueryAlerts
            | QueryStatement
            | QueryLatest
            | BillsCall,
        ):
            raise UnavailableError("queries go to a query node, and none has registered with the cluster yet")
        return None

    async def _announce_features(self, known: int, revision: int) -> None:
        """Have the caller's next events go by the features as of a revision, if that is later than a known one."""
        if revision > known:
            self._core.metrics_revision = max(self._core.metrics_revision, revision)
            await self._tell_stores(StoreSources(0, revision))

    async def _answer_subscription_call(
        self, connection: ServerConnection, call: SubscriptionCall
    ) -> Message:
        found = await self._with_entry(connection, call, partial(self._subscriptions.answer, call))
        if isinstance(found, EntitlementsResult):
            permissions = self._permissions(connection)
            return EntitlementsResult(
                {code: one for code, one in found.features.items() if covers_feature(permissions, code)}
            )
        return found

    async def _answer_cap_call(self, connection: ServerConnection, call: CapCall) -> CapsResult:
        permissions, partition = (
            self._permissions(connection),
            partition_of(check_account_id(call.account_id), self._partition_count),
        )
        check_cap_call(call)
        if isinstance(call, CapSet) and permissions.is_customer:
            call = msgspec.structs.replace(call, by_customer=True)
        found = await self._with_entry(
            connection,
            call,
            lambda entry: self._ask_leader(partition, StoreCaps(partition, call, entry), CapsResult),
        )
        if Right.READ not in permissions.rights:  # the answer has the account's usage
            return CapsResult([], found.is_new)
        return CapsResult(
            [info for info in found.caps if covers_feature(permissions, info.feature)], found.is_new
        )

    async def _answer_load_call(self, connection: ServerConnection, call: LoadCall) -> LoadsResult:
        if isinstance(call, LoadDiscard):
            await self._operations.wait_for_loads(call.metric_code, call.name)
        loads = None
        if isinstance(call, LoadCreate | LoadApply) and is_of_early_backfill(call):
            loads = await answer_early(
                call, self.actor_of(connection), self._loads, self._operations, self._rng
            )
        if isinstance(call, LoadApply | LoadRevert):
            loads = loads or await self._switch_load(connection, call)
        loads = loads or await self._loads.answer(call)
        if isinstance(call, LoadApply | LoadRevert | VoidsOpen):
            await self._commit_metrics(self._loads.revision)
        return loads

    async def _switch_load(self, connection: ServerConnection, call: LoadApply | LoadRevert) -> LoadsResult:
        """Apply or revert a load.

        A retry gets the answer of its first attempt, whatever has become of the load since.
        """
        try:
            version = call.code if isinstance(call, LoadApply) else None
            await self.retention.check_load(call.metric_code, call.name, version)
            if isinstance(call, LoadApply):  # an operation that undoes its revert of a load must not fail
                is_step = self.actor_of(connection).is_operation
                await self._sealed_loads.check(call.metric_code, call.name, call.code, only_staged=is_step)
            return await self._loads.answer(call)
        except TallymarkError as error:
            entry = None if error.retriable else await self._audited.earlier_entry()
            if entry is None:
                raise
        await self._loads.note_metric(call.metric_code)
        state, at_ns = (
            LoadState.APPLIED if isinstance(call, LoadApply) else LoadState.REVERTED,
            entry.requested_ns,
        )
        return LoadsResult([LoadInfo(call.name, call.metric_code, state.value, call.code, "", at_ns, at_ns)])

    async def _check_loads(self, request: OperationRequest) -> None:
        await self.retention.check_request(request)
        await self._sealed_loads.check_request(request)

    def _trim_audit_log(self) -> None:
        self.audit_log.trim()

    def pass_level_on(
        self, connection: ServerConnection, request_id: int, call: LevelSet, deadline: float
    ) -> bool:
        """Have the leader answer a level; return False where it can't be asked now.

        After a failure `answer` gets the call.
        """
        partition = partition_of(check_account_id(call.account_id), self._partition_count)
        peer = self._stores.get(self._stores.leaders.address(partition))
        left_s = less_margin(deadline - asyncio.get_running_loop().time())
        if peer is None or left_s <= 0:
            return False
        on_answer = partial(connection.respond, request_id, FrameType.RESULT)
        waiter = DirectQuestion(
            on_answer, partial(connection.run_call, request_id, call, deadline), lambda _: None
        )
        question = encode(StoreLevel(partition, call, self._core.metrics_revision))
        try:
            peer.send(FrameType.CALL, question, timeout_s=min(left_s, ASK_S), waiter=waiter)
        except TallymarkError:
            return False
        return True

    def actor_of(self, connection: ServerConnection) -> Actor:
        """Return whom a connection's calls are made for. Raises as `Access.permissions`."""
        return actor_of(self._access, connection)

    async def _check_decimals(self, connection: ServerConnection, schema: MetricSchema) -> None:
        for record in await self._admin.list():
            if record.schema.code == schema.code and may_change_units(record.schema, schema):
                with on_behalf_of(self.actor_of(connection).permissions):
                    await check_decimals(await self.runner.connected(), schema)

    async def _erasure_operation(self, actor: Actor, account: int) -> list[Put]:
        if not self._stores.nodes.all_know_operations():
            return []
        return await self._operations.erasure(new_name("erase", self._rng), account, actor)

    async def _review_bills(self) -> None:
        """Have the adjustments made that are due, while their metrics and features exist.

        Raises TallymarkError.
        """
        for partition in range(self._partitioning.partition_count):
            try:
                marks = await self._ask_leader(
                    partition, StoreBills(partition, ReviewFlagsGet(None)), ReviewFlagsResult
                )
            except TallymarkError:  # a deletion needs no partition, and an older store has no bills
                continue
            if marks.flags or marks.of_all is not None:
                left_s = max(less_margin(call_deadline() - asyncio.get_running_loop().time()), 0.001)
                await internal.query(
                    await self.runner.connected(), BillsReview(partition=partition), BillsPage, left_s
                )

    async def _submit(self, connection: ServerConnection, call: OperationSubmit) -> Message:
        status = await self._operations.submit(call, self.actor_of(connection))
        if status.entry.finished_ns and status.entry.kind == "join":
            self.moved_credits.wake()
        elif status.entry.finished_ns and status.entry.kind in {"correct", "revert", "void", "amend"}:
            for account in status.entry.accounts:
                await self.moved_credits.follow(account)
        return status

    async def _pass_correction_on(self, connection: ServerConnection, call: CorrectionCall) -> Message:
        joins = await self._joins.current()
        ask = partial(
            pass_on,
            call,
            self._partitioning,
            self._ask_leader,
            self._loads,
            self._permissions(connection).metrics,
            joins,
        )
        found = await self._with_entry(connection, call, lambda _: ask())
        if isinstance(call, AdjustmentList) and isinstance(found, AdjustmentsPage):
            return await self._adjustments(call, found, ask, joins)
        if type(call) is CorrectionPreview and isinstance(found, CorrectionEffect):
            account = call.terms.choice.account_id
            others = [] if account is None else joins.joined_into(account)
            names = await self._accounts.names_of(others)
            return (
                msgspec.structs.replace(found, joined=[names.get(one) or str(one) for one in others])
                if others
                else found
            )
        if isinstance(call, CorrectionList) and isinstance(found, CorrectionsPage):
            is_step = self.actor_of(connection).is_operation
            return found if is_step else await self._operations.with_unfinished(call.metric_code, found)
        return found

    async def _adjustments(
        self, call: AdjustmentList, found: Message, ask: Callable[[], Awaitable[Message]], joins: Joins
    ) -> AdjustmentsPage:
        """Return a page of adjustments with those that were due, and with the payers of joined accounts."""
        assert isinstance(found, AdjustmentsPage), "adjustments are listed"
        # The mark of a joined account lies in its own partition.
        is_joined = bool(joins.accounts) if call.account_id is None else call.account_id in joins.accounts
        if not call.cursor and (found.is_due or is_joined):
            left_s = max(less_margin(call_deadline() - asyncio.get_running_loop().time()), 0.001)
            review = BillsReview(call.account_id, -1 if is_joined else call.partition)
            await internal.query(await self.runner.connected(), review, BillsPage, left_s)
            found = await ask()
            assert isinstance(found, AdjustmentsPage), "adjustments are listed"
        return await self._joins.with_payers(found, joins) if is_joined and call.account_id is None else found

    async def _with_entry(
        self, connection: ServerConnection, call: Call, ask: Callable[[AuditEntry | None], Awaitable[A]]
    ) -> A:
        """Pass a call on to a leader, with the entry that its change gets."""
        entry = entry_for(call, self.actor_of(connection), self._clock.now_ns())
        return await pass_with_entry(self.audit_log, entry, ask)

    async def _tell_stores(self, question: StoreSources) -> None:
        """Wait until every store knows the sources of metrics, or the features, by which it counts the next events.

        Stores follow the coordinator by themselves, so one that doesn't answer here may know them all the
        same. A store that can't reach the coordinator loses its leaderships with its lease.
        """
        peers = [self._stores.get(address) for address in self._stores.nodes.addresses("store")]
        calls = [peer.call(question, SourcesKnown, timeout_s=ASK_S) for peer in peers if peer is not None]
        await asyncio.gather(*calls, return_exceptions=True)

    async def _ask_left(self, address: str, question: StoreLeft) -> LeftResult:
        peer = self._stores.get(address)
        if peer is None:
            raise UnavailableError("this gateway has no connection to the store yet")
        return await peer.call(question, LeftResult, timeout_s=ASK_S)

    async def _begins(self, call: MetricBegins) -> BeginsResult:
        """Say from which offsets on partitions count for a metric, by themselves and by its source."""
        if not call.code:
            await self._commit_metrics(max(self._admin.revision, call.revision))
            return BeginsResult({})
        source = await self._admin.source_of_metric(call.code)
        revision = max(self._admin.revision, call.revision)
        known = await self._commit_metrics(revision, call.code, source.revision)
        if source.revision and any(one.source_offset < 0 for one in known.values()):
            raise UnavailableError(f"the source of {call.code!r} was changed at the same time: call again")
        return BeginsResult(
            {partition: one.first_offset for partition, one in known.items()},
            {partition: one.source_offset for partition, one in known.items()} if source.revision else {},
            source.metric,
            source.revision,
        )

    async def _commit_metrics(
        self, revision: int, code: str = "", source: int = 0
    ) -> dict[int, SourcesKnown]:
        """Wait until every partition has the changes of metrics as of a revision in its log: reads go by them from then on.

        Return by partition what its leader says of the metric with this code, if one is named, and of its
        source with this revision.

        Raises:
            UnavailableError: a partition can't say so in time. Its leader follows the coordinator by itself.
        """

        async def commit(partition: int) -> SourcesKnown:
            while True:
                try:
                    question = StoreMetric(partition, revision, code, source)
                    return await self._ask_leader(partition, question, SourcesKnown)
                except TallymarkError as error:
                    if not error.retriable or call_deadline() - asyncio.get_running_loop().time() < ASK_S:
                        raise UnavailableError(
                            f"the change is made, but partition {partition} hasn't applied it yet: "
                            f"{error.message}. Call again "
                            "to wait for it"
                        ) from error
                    await asyncio.sleep(CATCH_UP_S)

        return dict(enumerate(await asyncio.gather(*map(commit, range(self._partition_count)))))

    def _permissions(self, connection: ServerConnection) -> Permissions:
        return EVERYTHING if self._access is None else self._access.permissions(connection.caller)

    def _shown(self, connection: ServerConnection, result: MetricsResult) -> MetricsResult:
        """Return of an answer the metrics that the caller's key covers."""
        covered = self._permissions(connection).metrics
        if covered is None:
            return result
        return MetricsResult([info for info in result.metrics if info.schema.code in covered])

    def _shown_features(self, connection: ServerConnection, result: FeaturesResult) -> FeaturesResult:
        """Return of an answer the features that the caller's key covers."""
        permissions = self._permissions(connection)
        return FeaturesResult(
            [feature for feature in result.features if covers_feature(permissions, feature.code)],
            {code: found for code, found in result.found.items() if covers_feature(permissions, code)},
        )

    async def _ask_leader(self, partition: int, question: Call, kind: type[T]) -> T:
        """Ask a partition's leader once, within the time of the running call. Raises TallymarkError."""
        left_s = less_margin(call_deadline() - asyncio.get_running_loop().time())
        return await self._ask_within(partition, question, kind, left_s)

    async def _ask_within(self, partition: int, question: Call, kind: type[T], left_s: float = ASK_S) -> T:
        peer = self._stores.get(self._stores.leaders.address(partition))
        if peer is None:
            self._stores.doubt()
            raise UnavailableError(f"partition {partition} has no leader")
        try:
            return await peer.call(question, kind, timeout_s=max(min(left_s, ASK_S), 0.001))
        except TallymarkError as error:
            self._stores.doubt(error)
            if error.code == ErrorCode.CLOSED:  # the gateway's own connection, to a store that has left
                raise UnavailableError(f"the leader of partition {partition} has changed") from error
            raise
