"""The query node: answers queries by sending requests to the stores that hold the relevant partitions.

The node keeps only caches, which it updates from the coordinator: the metrics, the joins, and the stores to
query (`tallymark_runtime.stores.requests`). `plan` interprets a query and merges the responses,
`joined_reads` handles accounts that are affected by joins, and `bills` builds bills.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

import msgspec

from tallymark_framing.turns import in_steps
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.input_warnings import RecentWarnings
from tallymark_protocol.messages import (
    AlertsResult,
    Call,
    Consistency,
    EventsPage,
    EventsResult,
    FrameType,
    JoinsResult,
    Message,
    QueryAccounts,
    QueryAlerts,
    QueryEvents,
    QueryJoins,
    QueryLatest,
    QueryRealtime,
    QueryRealtimeEach,
    QueryResult,
    QueryResults,
    QueryStatement,
    QuerySums,
    QueryTop,
    QueryTotals,
    RealtimeResult,
    RealtimeResults,
    StatementResult,
    StoreAlerts,
    StoreRealtimeEach,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.rules.alert_offsets import offset_ahead
from tallymark_protocol.rules.joins import Joins, is_joinable
from tallymark_protocol.values.identifiers import partition_of_all
from tallymark_protocol.values.partitions import Move, Partitioning
from tallymark_protocol.wire.codec import decode, encode
from tallymark_query import plan, statements
from tallymark_query.bills.balances import BalanceCalls
from tallymark_query.bills.calls import BillCalls
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.comparisons import compare
from tallymark_query.counters import QueryCounters
from tallymark_query.joined_reads import JoinedReads
from tallymark_query.roll_forwards.calls import RollForwardCalls
from tallymark_query.spend import SpendCalls
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.catalogs.joins import JoinCatalog
from tallymark_runtime.catalogs.metrics import MetricCatalog, UnitsCatalog
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.server.frame_server import (
    FrameServer,
    HandlerBase,
    ServerConnection,
    call_deadline,
    welcome_of,
)
from tallymark_runtime.server.handlers import Handlers, Origin, handles
from tallymark_runtime.stores.moved_alerts import read_alerts
from tallymark_runtime.stores.requests import Asking
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import started

PASSED_ON_MAX = 4_096  # questions under way without a task
_RESULT = int(FrameType.RESULT)
RETRY_S = 0.02  # pause before a store that doesn't know a metric yet is asked again


class QueryConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a query node."""

    node_id: str
    partition_count: int
    moves: tuple[Move, ...] = ()  # that the cluster has come from
    listen: str = "127.0.0.1:0"
    advertise: str = ""


class QueryService(HandlerBase):
    """A running query node, made by `serve`."""

    def __init__(
        self,
        config: QueryConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        guard: Guard = OPEN,
    ) -> None:
        self.address = ""
        self.counters = QueryCounters()
        self._config = config
        self._partitioning = Partitioning(config.partition_count, config.moves)
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self._metrics = MetricCatalog(coordinator)
        self._units = UnitsCatalog(coordinator)
        self._joins = JoinCatalog(coordinator)
        self._asking = Asking(coordinator, config.node_id, rng)
        self._server = FrameServer(self, welcome_of(config.node_id, "query", clock), guard=guard)
        self._access = guard.access
        around = Surroundings(coordinator, clock, self._asking, self._joins)
        self._bills = BillCalls(around, config.partition_count, self._metric)
        readers = (
            kind(around, config.partition_count, self._metric)
            for kind in (SpendCalls, BalanceCalls, RollForwardCalls)
        )
        self._handlers = Handlers(self, self._bills, *readers)
        self._warnings = RecentWarnings()
        self._passed_on = 0  # the number of queries in progress that were passed on without a task

    async def start(self) -> None:
        """Learn the cluster's state, then listen."""
        await self._metrics.start()
        await self._units.start()
        await self._joins.start()
        await self._asking.start()
        bound = await self._server.start(self._config.listen)
        self.address = self._config.advertise or bound

    async def close(self) -> None:
        """Answer the queries under way, then stop. Call it once."""
        await self._server.close()
        await self._bills.close()
        await self._metrics.close()
        await self._units.close()
        await self._joins.close()
        await self._asking.close()

    @property
    def partition_count(self) -> int:
        """The cluster's number of partitions."""
        return self._config.partition_count

    @property
    def connection_count(self) -> int:
        """The number of callers' connections."""
        return len(self._server.connections)

    def leaderless(self) -> list[int]:
        """Return in order the partitions without a known leader."""
        address = self._asking.leaders.address
        return [number for number in range(self._config.partition_count) if address(number) is None]

    # ------------------------------------------------------------ calls

    def on_call_now(self, connection: ServerConnection, request_id: int, call: Call, deadline: float) -> bool:
        """Pass on a question for a running total, and its answer, without a task.

        Return False if that isn't possible.
        """
        if type(call) is not QueryRealtime or self._passed_on >= PASSED_ON_MAX or _is_customer(connection):
            return super().on_call_now(connection, request_id, call, deadline)
        record = self._metrics.get(call.metric_code)
        if (
            record is None
            or record.uid not in self._units.known
            or call.account_id in self._joins.joins.accounts
        ):
            return False
        record = self._units.with_units(record)
        try:
            asked = plan.realtime(call, self._config.partition_count)
        except TallymarkError:
            return False  # `on_call` takes it, and counts it
        began_ns = self._clock.monotonic_ns()
        near = self._asking.answer_now(asked.partition, asked)
        if isinstance(near, RealtimeResult) and near.metric_uid in {0, record.uid}:
            self.counters.answered(call, self._clock.monotonic_ns() - began_ns)
            connection.respond(
                request_id, _RESULT, encode(plan.realtime_result(asked.partition, record, near))
            )
            return True

        def over() -> None:
            self._passed_on -= 1
            self.counters.under_way -= 1

        def on_answer(body: bytes) -> None:
            over()
            try:
                found = decode(RealtimeResult, body)
                if found.metric_uid not in {0, record.uid}:  # the code was deleted and created again
                    connection.run_call(request_id, call, deadline)
                    return
                answer = plan.realtime_result(asked.partition, record, found)
            except TallymarkError as error:
                self.counters.failed(call, error)
                connection.respond_error(request_id, error)
                return
            self.counters.answered(call, self._clock.monotonic_ns() - began_ns)
            connection.respond(request_id, _RESULT, encode(answer))

        def on_failure() -> None:
            over()
            connection.run_call(request_id, call, deadline)

        if not self._asking.ask_now(
            asked.partition, asked, deadline, on_answer=on_answer, on_failure=on_failure
        ):
            return False
        self._passed_on += 1
        self.counters.under_way += 1
        return True

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Answer a query."""
        counters = self.counters
        began_ns = self._clock.monotonic_ns()
        counters.under_way += 1
        try:
            answer = await self._handlers.answer(call, Origin(self._access, connection))
            answer = answer or await super().on_call(connection, call)
        except BaseException as error:
            counters.failed(call, error)
            raise
        finally:
            counters.under_way -= 1
        counters.answered(call, self._clock.monotonic_ns() - began_ns)
        if warnings := call.warnings(answer):
            self._warnings.note(warnings, self._clock.now_ns())
        if isinstance(answer, QueryResult) and _is_customer(connection):
            # Offsets grow with everybody's events.
            return msgspec.structs.replace(answer, as_of={}, lag={}, silence_ms={}, ordered={})
        return answer

    @handles
    async def _wait_for_joins(self, call: QueryJoins) -> JoinsResult:
        await self._joins.wait_revision(call.revision)
        return JoinsResult([])

    @handles
    async def _events(self, call: QueryEvents) -> EventsPage:
        if call.metric_code is not None:
            await self._metric(call.metric_code)
        if call.voided:
            if call.metric_code is None:
                raise InvalidRequestError("voided events are listed by metric")
            await self._metrics.catch_up()
            copies = self._metrics.voids_of(call.metric_code)
            if copies is None:
                return EventsPage([], "")
            call = msgspec.structs.replace(call, metric_code=copies)
        page = plan.events(call, self.partition_count)
        found = await self._asking.ask(page.partition, page, EventsResult)
        return plan.events_page(page.partition, found)

    @handles
    async def _latest(self, call: QueryLatest) -> Message:
        questions = plan.latest(call, self.partition_count)
        asked = (self._asking.ask(one.partition, one, EventsResult) for one in questions)
        own = self._warnings.latest(self._clock.now_ns(), call.metric_code) if call.account_id is None else []
        return plan.merge_latest(call, await asyncio.gather(*asked), own)

    @handles
    async def _alerts(self, call: QueryAlerts) -> Message:
        if call.metric_code is not None:
            await self._metric(call.metric_code)
        wanted = plan.alerts(call, self._partitioning)
        pages = await asyncio.gather(*(read_alerts(self._asking, self._partitioning, q) for q in wanted))
        for asked_page, found_page in zip(wanted, pages, strict=True):
            if 0 <= found_page.end < asked_page.from_position:
                await self._check_ahead(asked_page)
        return plan.merge_alerts(call, wanted, pages)

    @handles
    async def _statement(self, call: QueryStatement) -> StatementResult:
        record = await self._metric(call.metric_code)
        period, closed = await self._bills.statement_line(call, record)
        if closed is not None and not closed.line.is_sealed:
            return StatementResult(statements.closed_document(call.account_id, record, closed))
        if record.schema.grace_seconds is None:  # it may have been set a moment ago
            await self._metrics.catch_up()
            record = await self._metric(call.metric_code)
        # A grace time has sealed the line first, so statements of it may exist.
        totals = await self._totals(statements.question_for(call.account_id, period, record.schema))
        document = statements.document_of(call.account_id, record, totals, self._clock.now_ns())
        if closed is not None and not closed.line.stats.has_usage and document["lines"]:
            # These events came after the closing.
            document = statements.closed_document(call.account_id, record, closed)
        return StatementResult(document)

    @handles
    async def _realtime(self, call: QueryRealtime) -> QueryResult:
        while True:
            record = await self._metric(call.metric_code)
            asked = plan.realtime(call, self._config.partition_count)
            answer = await self._asking.ask(asked.partition, asked, RealtimeResult)
            if await self._is_same_metric(record, [answer]):
                result = plan.realtime_result(asked.partition, record, answer)
                joined = self._joined(self._joins.joins, record, call.account_id)
                if joined is None:
                    return result
                question = StoreTotals(
                    asked.partition,
                    call.metric_code,
                    call.account_id,
                    result.buckets,
                    consistency=call.consistency,
                )
                found = await joined.account(question, call.account_id)
                if found is None:
                    return result
                if await self._is_same_metric(record, found.answers):
                    return found.result(result)
            call = _at_leader(call)

    @handles
    async def _realtime_of_each(self, call: QueryRealtimeEach) -> QueryResults:
        """Return the running totals that a leader can give at once. The call to the leader isn't retried."""
        record, joined = await self._metric(call.metric_code), self._joins.joins.accounts
        partition = partition_of_all(call.account_ids, self.partition_count)
        asked = StoreRealtimeEach(partition, call.metric_code, call.account_ids)
        found = await self._asking.ask_once(partition, asked, RealtimeResults)
        return QueryResults(
            [
                None
                if one is None or one.metric_uid != record.uid or account in joined
                else plan.realtime_result(partition, record, one)
                for account, one in zip(call.account_ids, found.results, strict=True)
            ]
        )

    @handles
    async def _totals(self, call: QueryTotals) -> QueryResult:
        zone = call.zone
        while True:
            record = await self._metric(call.metric_code)
            question, period = plan.totals(call, record, self._clock.now_ns(), self._config.partition_count)
            if not question.buckets:  # an empty period, such as the month to date at its first moment
                return plan.totals_result(question, period, record, TotalsResult([], 0, question.partition))
            answer = await self._asking.ask(question.partition, question, TotalsResult)
            if not await self._is_same_metric(record, [answer]):
                call = _at_leader(call)
                continue
            if answer.own_period is not None:
                call = plan.in_own_period(call, *answer.own_period)
                continue
            result = _cut_by(zone, plan.totals_result(question, period, record, answer))
            joins = self._joins.joins
            joined = None if call.alone else self._joined(joins, record, call.account_id)
            found = None if joined is None else await joined.account(question, call.account_id, answer)
            if found is not None:
                if call.by_part and call.alone is None:
                    raise InvalidRequestError(
                        "the account is part of a join, and this client's release doesn't support joins: "
                        "update the client",
                        code=ErrorCode.UNSUPPORTED_VERSION,
                    )
                if not await self._is_same_metric(record, found.answers):
                    call = _at_leader(call)
                    continue
                result = found.result(result)
            if self._partitioning.moves:
                result = plan.ordered_by_place(result, record, self._partitioning)
            is_for_statement = call.by_part and call.consistency is Consistency.QUORUM and not call.alone
            if not is_for_statement or await self._joins.is_final(joins):
                return result
            await _pause("accounts are being joined or separated: call again")

    @handles
    async def _top(self, call: QueryTop) -> QueryResult:
        while True:
            record = await self._metric(call.metric_code)
            questions, period = plan.top(call, record, self._clock.now_ns(), self._config.partition_count)
            joined = self._joined(self._joins.joins, record)
            if call.compared is not None:
                rows, counts, answers = await compare(self._asking, questions, record, joined)
            elif joined is None:
                answers = await asyncio.gather(
                    *(self._asking.ask(q.partition, q, TotalsResult) for q in questions)
                )
            else:
                answers = await joined.ranking(questions)
            if await self._is_of_one_state(call, record, answers):
                if call.compared is None:
                    return plan.merge_top(call, period, record, answers)
                result = plan.merged(rows, questions[0].buckets, period, record, answers)
                return msgspec.structs.replace(result, compared=counts)
            call = _at_leader(call)

    @handles
    async def _sums(self, call: QuerySums) -> QueryResult:
        while True:
            record = await self._metric(call.metric_code)
            questions, period = plan.sums(call, record, self._clock.now_ns(), self._config.partition_count)
            summed = plan.SummedRows()
            if not questions[0].buckets:
                return await plan.merge_sums(questions[0], period, record, summed, [])
            answers: list[TotalsResult] = []
            joined = self._joined(self._joins.joins, record)
            if joined is not None:
                questions, answers = await joined.sums(questions, summed)
            answers += await asyncio.gather(*(self._sums_of(q, summed) for q in questions))
            if await self._is_of_one_state(call, record, answers):
                return _cut_by(
                    call.zone, await plan.merge_sums(questions[0], period, record, summed, answers)
                )
            call = _at_leader(call)

    @handles
    async def _accounts(self, call: QueryAccounts) -> QueryResult:
        while True:
            record = await self._metric(call.metric_code)
            question, period = plan.accounts(call, record, self._clock.now_ns(), self._config.partition_count)
            joins = self._joins.joins
            joined = None if call.alone else self._joined(joins, record)
            if joined is None:
                answers = [await self._asking.ask(question.partition, question, TotalsResult)]
            else:
                answers = await joined.page(question)
            if answers[0].rows and not answers[0].is_listed:
                raise UnavailableError("a store runs an older release, which can't list accounts")
            if await self._is_same_metric(record, answers):
                result = plan.totals_result(question, period, record, answers[0])
                return msgspec.structs.replace(result, joins=joins.version) if joins.version else result
            call = _at_leader(call)

    def _joined(self, joins: Joins, record: MetricRecord, account: int | None = None) -> JoinedReads | None:
        """Return the reader of a metric under some joins; None if no join concerns the metric or account."""
        is_concerned = bool(joins.accounts) if account is None else account in joins.accounts
        if not is_concerned or not is_joinable(record.schema.code):
            return None
        return JoinedReads(self._asking, self._config.partition_count, joins, record)

    async def _sums_of(self, question: StoreTotals, found: plan.SummedRows) -> TotalsResult:
        """Add the rows of a partition to those of the others, and return the rest of its answer."""
        return await in_steps(found.add(await self._asking.ask(question.partition, question, TotalsResult)))

    async def _check_ahead(self, question: StoreAlerts) -> None:
        """Refuse a position that is ahead of all alerts: its caller would miss the new alerts below it.

        The copy that was asked may be behind, and so may a deposed leader, so a majority decides.
        """
        end = question.from_position
        for consistency in (Consistency.LEADER, Consistency.QUORUM):
            try:
                asked = plan.alerts_end(question.partition, consistency)
                end = (await self._asking.ask(question.partition, asked, AlertsResult)).next_position
            except TallymarkError:
                return  # the next call checks again
            if question.from_position <= end:
                return
        raise offset_ahead(question.partition, question.from_position, end)

    async def _metric(self, code: str) -> MetricRecord:
        """Return the metric with its units.

        If the node doesn't know it, look at the coordinator before raising an error.
        """
        record = self._metrics.get(code)
        if record is None:
            record = await self._metrics.fetch(code)
        if record is None:
            raise NotFoundError(f"there is no metric {code!r}", code=ErrorCode.UNKNOWN_METRIC)
        return await self._units.read(record)

    async def _is_of_one_state(
        self, call: QueryTop | QuerySums, record: MetricRecord, answers: Sequence[TotalsResult]
    ) -> bool:
        """Return whether the answers of all partitions are about one metric, with the same loads.

        A load begins to count in each partition by a record of its own, a moment apart. An answer in between
        would have the load for some accounts only.

        Raises:
            UnavailableError: a partition goes by other loads than the others until the call's time is over.
        """
        if not await self._is_same_metric(record, answers):
            return False
        if call.consistency is Consistency.STALE or len({one.counting for one in answers} - {0}) < 2:
            return True
        await _pause(
            f"a load of {call.metric_code!r} counts in some partitions and not yet in others: call again"
        )
        return False

    async def _is_same_metric(
        self, record: MetricRecord, answers: Sequence[TotalsResult | RealtimeResult]
    ) -> bool:
        """Return whether all answers are about the metric that the question was planned for.

        A code that was deleted and created again is another metric. In that case, update this cache, and give
        the store time to learn the change by itself.
        """
        uids = {answer.metric_uid for answer in answers} - {0}
        if uids <= {record.uid}:
            return True
        await self._metrics.wait_uid(max(uids))
        if max(uids) <= record.uid:
            await asyncio.sleep(RETRY_S)
        return False


async def _pause(why: str) -> None:
    """Wait before a question is asked again.

    Raises UnavailableError, with `why`, where the call's time is over.
    """
    if call_deadline() - asyncio.get_running_loop().time() < 4 * RETRY_S:
        raise UnavailableError(why)
    await asyncio.sleep(RETRY_S)


def _is_customer(connection: ServerConnection) -> bool:
    """Return whether the caller has a customer token."""
    return connection.caller is not None and connection.caller.claims is not None


def _cut_by(zone: str, result: QueryResult) -> QueryResult:
    """Return a result that names the zone of its series, unless that is the metric's.

    Older releases know no other zone.
    """
    return msgspec.structs.replace(result, zone=zone) if zone else result


def _at_leader[C: (QueryRealtime, QueryTotals, QueryTop, QuerySums, QueryAccounts)](call: C) -> C:
    """Return the question for the leader, because the asked replica lacks the metric's last change."""
    if call.consistency is not Consistency.STALE:
        return call
    return msgspec.structs.replace(call, consistency=Consistency.LEADER)


async def serve(
    config: QueryConfig, coordinator: Coordinator, clock: Clock, rng: random.Random, guard: Guard = OPEN
) -> QueryService:
    """Start a query node; close it at the end."""
    return await started(QueryService(config, coordinator, clock, rng, guard))
