"""Executes the requests of Unimeter clients against the cluster, through the SDK.

The protocol doesn't support keys, so nothing is served once the cluster requires them. The SDK client sends
no key either.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, Final

import msgspec

from tallymark import (
    Alert,
    AlreadyExistsError,
    AsyncClient,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    Period,
    TallymarkError,
    Totals,
    UnavailableError,
    internal,
)
from tallymark_framing.identity import identity_of
from tallymark_ingest.unimeter import schemas, usage
from tallymark_ingest.unimeter.alert_pushes import AlertPushes
from tallymark_ingest.unimeter.connection import LARGE_BYTES, UnimeterConnection
from tallymark_ingest.unimeter.events import Batch, batches_of
from tallymark_ingest.unimeter.ingestion import Sent, answer_to, send, settle
from tallymark_ingest.unimeter.layout import CODE_BYTES, Kind, Status
from tallymark_ingest.unimeter.requests import PAYLOAD_BYTES_MAX, Request
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.instants import to_ns
from tallymark_runtime.auth.access import Access
from tallymark_runtime.server.endpoint import Server
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

CALL_SECONDS: Final = 30.0  # for one try of a call
REQUESTS_MAX: Final = 4_096  # under way, of all connections
PENDING_BYTES_MAX: Final = 4 * PAYLOAD_BYTES_MAX  # of these
PUT_TRIES: Final = 5  # while others change the same metric
EVENTS_MAX: Final = 1_024  # in an answer
# In an answer, the oldest first, and more where these are no news.
ALERTS_PAGE: Final = limits.PAGE_EVENTS_MAX
ALERTS_MAX: Final = 10 * ALERTS_PAGE  # in any answer
LINES_MAX: Final = 60  # of the log in a minute

_INGEST: Final = frozenset({Kind.INGEST_ASYNC, Kind.INGEST_SYNC})

Answer = tuple[Status, bytes]
Sending = list[asyncio.Task[Sent]] | Exception | None
"""A request's events that are being sent, or why they aren't; None for large or other requests."""


class UnimeterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What Unimeter's clients get from this gateway."""

    address: str = ""  # "host:port" that clients are sent to; empty: the one by which they have come
    # Whether lists of metrics and alerts begin with their number, as Unimeter's server writes them. Its
    # Python client reads bare records.
    counted_lists: bool = False


class UnimeterCalls:
    """Answers the requests of all of a gateway's Unimeter clients.

    Args:
        config: the settings.
        access: decides whether anybody may make calls; None: yes.
        gateway: returns the address of a gateway for the client of the SDK.
        inside: returns where a node reaches the address of another.

    Attributes:
        pushes: the connections that get new alerts.
    """

    def __init__(
        self,
        config: UnimeterConfig,
        access: Access | None,
        gateway: Callable[[], str],
        inside: Callable[[str], str],
    ) -> None:
        self._config = config
        self._access = access
        self._gateway = gateway
        self._inside = inside
        self._loop = asyncio.get_running_loop()
        self._client: AsyncClient | None = None  # None until the first request
        self._connecting = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._requests = 0  # admitted
        self._bytes = 0  # of their payloads
        self._told: set[str] = set()  # what the log was told in the present minute
        self._told_from = self._loop.time()
        self.pushes = AlertPushes(self._connected, self._check_open)
        self._answers: dict[int, Callable[[UnimeterConnection, bytes], Awaitable[Answer]]] = {
            Kind.INGEST_ASYNC: self._store_large,
            Kind.INGEST_SYNC: self._store_large,
            Kind.PARTITION_MAP: self._partition_map,
            Kind.METRIC_PUT: self._put_metric,
            Kind.METRIC_DELETE: self._delete_metric,
            Kind.METRIC_LIST: self._list_metrics,
            Kind.USAGE: self._usage,
            Kind.CURRENT_USAGE: self._current_usage,
            Kind.EVENTS: self._events,
            Kind.ALERTS: self._alerts,
            Kind.PUSH_ALERTS: self._push_alerts,
            Kind.BREAKDOWN: self._breakdown,
        }

    def accept(
        self, server: Server, connection_id: int, loop: asyncio.AbstractEventLoop
    ) -> UnimeterConnection:
        """Make a connection, for `FrameServer`."""
        return UnimeterConnection(server, connection_id, loop, self)

    async def close(self) -> None:
        """Drop what is under way."""
        await self.pushes.close()
        await stop_tasks(*self._tasks)
        if self._client is not None:
            await self._client.close(timeout=0.0)

    # ------------------------------------------------------------ for connections

    def admit(self, size: int) -> bool:
        """Count a request with `size` bytes of payload until `leave`; return False if it doesn't fit."""
        if self._requests >= REQUESTS_MAX or self._bytes + size > PENDING_BYTES_MAX:
            return False
        self._requests += 1
        self._bytes += size
        return True

    def on_disconnect(self, connection: UnimeterConnection) -> None:
        """Stop pushing alerts to a closed connection."""
        self.pushes.discard(connection)

    def leave(self, size: int) -> None:
        """Take notice that an admitted request is done."""
        self._requests -= 1
        self._bytes -= size

    def run[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run work on a request in a task, which `close` ends."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def begin(self, request: Request) -> Sending:
        """Send a request's events, for `answer`. Events of later calls are sent later."""
        if request.kind not in _INGEST or request.problem or len(request.payload) > LARGE_BYTES:
            return None
        try:
            self._check_open()
            return self._send(batches_of(request.payload))
        except Exception as error:
            return error

    def _send(self, batches: list[Batch]) -> list[asyncio.Task[Sent]]:
        return [self.run(send(self._connected, batch)) for batch in batches]

    async def answer(self, connection: UnimeterConnection, request: Request, sending: Sending) -> Answer:
        """Answer a request, whatever happens; `sending` is what `begin` has returned."""
        try:
            if request.problem:
                raise InvalidRequestError(request.problem)
            if isinstance(sending, Exception):
                raise sending
            if sending is not None:
                return await self._store(connection, sending)
            self._check_open()
            answer = self._answers.get(request.kind)
            if answer is None:
                raise InvalidRequestError(f"requests of type 0x{request.kind:02x} aren't served")
            return await answer(connection, request.payload)
        except TallymarkError as error:
            if self._is_news(error.message):
                self._tell(error.message, connection)
            return (Status.BUSY if error.retriable else Status.FAILED), b""
        except Exception:
            _log.exception("a request of a Unimeter client failed")
            return Status.FAILED, b""

    def _check_open(self) -> None:
        if self._access is not None and not self._access.is_open_to(None):
            raise NotAllowedError("this cluster requires keys, which Unimeter's clients can't send")

    def _is_news(self, text: str) -> bool:
        """Return whether to log a text: once a minute, so that a client that goes on failing fills no log."""
        now = self._loop.time()
        if now - self._told_from > 60.0:
            self._told.clear()
            self._told_from = now
        if text in self._told or len(self._told) >= LINES_MAX:
            return False
        self._told.add(text)
        return True

    def _tell(self, text: str, connection: UnimeterConnection) -> None:
        """Log why a request failed, which the protocol can't say."""
        _log.warning(
            "a request of a Unimeter client failed: %s", text, extra={"peer": connection.peer_name()}
        )

    async def _connected(self) -> AsyncClient:
        """Return the client of the SDK, connected."""
        if self._client is not None:
            return self._client
        async with self._connecting:
            if self._client is None:
                identity = identity_of(self._loop)._replace(credential="", renewed=None)
                client = internal.node_client([self._gateway()], identity, self._inside, timeout=CALL_SECONDS)
                await client.connect()
                self._client = client
        return self._client

    # ------------------------------------------------------------ events

    async def _store_large(self, connection: UnimeterConnection, payload: bytes) -> Answer:
        return await self._store(connection, self._send(await asyncio.to_thread(batches_of, payload)))

    async def _store(self, connection: UnimeterConnection, sending: list[asyncio.Task[Sent]]) -> Answer:
        sent = await settle(sending)
        for one in sent:
            about = f"events of metric {one.batch.metric_code!r:.80} are not stored"
            if not one.is_stored and self._is_news(about):
                self._tell(f"{about}: {one.problem()}", connection)
        return answer_to(sent)

    # ------------------------------------------------------------ metrics

    async def _put_metric(self, _: UnimeterConnection, payload: bytes) -> Answer:
        """Create a metric, or add to it what it lacks: programs put their metrics at every start."""
        put = schemas.put_of(payload)
        metrics = (await self._connected()).metrics
        for attempt in range(1, PUT_TRIES + 1):
            try:
                await metrics.create(put.schema)
                break
            except AlreadyExistsError as error:
                if error.identical:
                    break
            try:
                old = await metrics.get(put.schema.code)
            except NotFoundError:
                continue  # deleted meanwhile
            new = schemas.merged(old, put)
            try:
                if new != old:
                    await metrics.update(new)
                break
            except InvalidRequestError, NotFoundError:
                if attempt == PUT_TRIES:  # before, another client may have changed the metric meanwhile
                    raise
        else:
            raise UnavailableError(f"the metric {put.schema.code!r} keeps being deleted by other calls")
        return Status.OK, b""

    async def _delete_metric(self, _: UnimeterConnection, payload: bytes) -> Answer:
        code = usage.code_of(payload[:CODE_BYTES])
        if code:
            client = await self._connected()
            with contextlib.suppress(NotFoundError):
                await client.metrics.delete(code)
        return Status.OK, b""

    async def _list_metrics(self, _: UnimeterConnection, __: bytes) -> Answer:
        found = await (await self._connected()).metrics.list()
        return Status.OK, schemas.list_of(found, counted=self._config.counted_lists)

    # ------------------------------------------------------------ usage

    async def _usage(self, _: UnimeterConnection, payload: bytes) -> Answer:
        asked = usage.question_of(payload)
        filters = dict(asked.filters)
        # No event has two values of one dimension.
        found = Totals()
        if asked.metric_code and len(filters) == len(set(asked.filters)):
            period = Period(asked.start_ns, asked.end_ns)
            client = await self._connected()
            with _unknown_metric_is_empty():
                found = (
                    await client.query(asked.account_id, asked.metric_code, period, filters=filters)
                ).value
        return Status.OK, usage.totals_payload(found)

    async def _current_usage(self, _: UnimeterConnection, payload: bytes) -> Answer:
        account_id, code = usage.current_question_of(payload)
        found = Totals()
        if code:
            client = await self._connected()
            with _unknown_metric_is_empty():
                found = (await client.query_realtime(account_id, code)).value
        return Status.OK, usage.totals_payload(found)

    async def _breakdown(self, _: UnimeterConnection, payload: bytes) -> Answer:
        asked = usage.question_of(payload, is_breakdown=True)
        usage.check_keys(asked.keys)
        client = await self._connected()
        period = Period(asked.start_ns, asked.end_ns)
        rows = await client.breakdown(asked.account_id, asked.metric_code, period, group_by=asked.keys)
        return Status.OK, usage.breakdown_payload(rows, asked.keys)

    async def _events(self, _: UnimeterConnection, payload: bytes) -> Answer:
        account_id, start_ns, end_ns = usage.events_question_of(payload)
        client = await self._connected()
        events = await client.page_of_events(account_id, start_ns, end_ns, limit=EVENTS_MAX)
        return Status.OK, usage.events_payload(events)

    # ------------------------------------------------------------ alerts

    async def _alerts(self, _: UnimeterConnection, payload: bytes) -> Answer:
        account_id, start_ns, since = usage.alerts_question_of(payload)
        client = await self._connected()
        found: list[Alert] = []
        positions: dict[int, int] = {}
        while len(found) < ALERTS_MAX:
            page = await client.list_alerts(account_id, since=positions, start=start_ns, limit=ALERTS_PAGE)
            found += page
            # A client asks next from behind the last alert, and would get an answer without newer ones again
            # and again.
            if not page.more or (page and to_ns(page[-1].triggered_at) > since):
                break
            positions = page.next
        return Status.OK, usage.alerts_payload(found, since, counted=self._config.counted_lists)

    async def _push_alerts(self, connection: UnimeterConnection, _: bytes) -> Answer:
        await self.pushes.add(connection)
        return Status.OK, b""

    # ------------------------------------------------------------ addresses

    async def _partition_map(self, connection: UnimeterConnection, _: bytes) -> Answer:
        address = self._config.address or connection.local_address()
        if not usage.fits_map(address):
            raise InvalidRequestError(
                f"clients can't be told the address {address!r:.100}, which is too long: set unimeter_address"
            )
        return Status.OK, usage.partition_map(address)


@contextlib.contextmanager
def _unknown_metric_is_empty() -> Iterator[None]:
    """Leave the totals of no event where there is no such metric, as Unimeter's server does."""
    try:
        yield
    except NotFoundError as error:
        if error.code != ErrorCode.UNKNOWN_METRIC:
            raise
