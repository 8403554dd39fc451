"""A process's telemetry, readiness and liveness, served at the address in the setting `telemetry`.

The endpoint starts before the roles and stops after them, so that a slow startup or shutdown can be observed.
Without the setting no telemetry is collected, but readiness is still tracked for other health checks.
`tallymark serve` has no such endpoint: it always collects telemetry, and its API serves that.

**Ready** means that, as far as the process can tell, it can serve the requests that it receives:

    store   its log is recovered, and each of its replicas is a leader or has caught up with a leader. A
            partition that moves between the processes of one server doesn't count
    ingest  it has seen a leader for every partition once, and currently knows at least one leader. If one
            leaderless partition made a gateway unready, the gateway would get no requests for the other
            partitions either
    query   same as `ingest`
    alerts  it has reached the leader of every partition once, and can deliver webhooks
    backup  no other server has taken over the bucket, and with `backup_wait` the bucket answers
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import TYPE_CHECKING

from tallymark_node import worker_telemetry
from tallymark_node.config import Settings
from tallymark_protocol.errors import InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.release import VERSION
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.cluster.backup_schedule import BACKUP_SCHEDULE, BackupSchedule
from tallymark_runtime.cluster.catalog import RecordCatalog
from tallymark_runtime.coordinator import Coordinator, FileCoordinator
from tallymark_runtime.monitoring.readiness import Check, Readiness
from tallymark_runtime.system.clock import Clock

if TYPE_CHECKING:
    from tallymark_alerts.service import AlertsService
    from tallymark_api.instance import ApiInstance
    from tallymark_ingest.server import GatewayServer
    from tallymark_query.service import QueryService
    from tallymark_runtime.monitoring.telemetry import Telemetry
    from tallymark_store.service import StoreService


class Monitor:
    """The telemetry and readiness of one process. Made by `monitored`.

    Attributes:
        readiness: whether it serves.
        telemetry: its figures; None without the setting.
        address: "host:port" of the endpoint; "" without one.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        telemetry: Telemetry | None,
        readiness: Readiness,
        address: str = "",
    ) -> None:
        self.readiness = readiness
        self.telemetry = telemetry
        self.address = address
        self._settings = settings
        self._clock = clock
        self._workers_folder = ""

    def shared_with_workers(self, folder: str, number: int) -> contextlib.AbstractAsyncContextManager[None]:
        """Exchange telemetry with the other workers of `tallymark serve`, for the time of a block."""
        assert self.telemetry is not None, "`tallymark serve` collects telemetry"
        self._workers_folder = folder
        return worker_telemetry.offered(folder, number, self.telemetry.text)

    async def scrape(self, process: int) -> bytes:
        """Return the telemetry of a process of `tallymark serve`. Raises NotFoundError, UnavailableError."""
        assert self.telemetry is not None, "`tallymark serve` collects telemetry"
        if self._workers_folder:
            return await worker_telemetry.read(self._workers_folder, process)
        if process != 1:
            raise NotFoundError(f"the server has no process {process}")
        return await self.telemetry.text()

    def counted(self, role: str, coordinator: Coordinator) -> Coordinator:
        """Return the coordinator for a role, with its calls counted where there is telemetry."""
        return self.counting(role)(coordinator)

    def counting(self, role: str) -> Callable[[Coordinator], Coordinator]:
        """Return a function that counts a coordinator's calls, for connections made later or in a thread.

        Give each thread a name of its own as `role`: only one thread may write a counter.
        """
        if self.telemetry is None:
            return lambda coordinator: coordinator
        from tallymark_runtime.coordinator.counted import CoordinatorCounters, CountedCoordinator
        from tallymark_runtime.coordinator.telemetry import add_coordinator

        counters, clock = CoordinatorCounters(), self._clock
        self.telemetry.add(f"{role}_coordinator", partial(add_coordinator, role, counters))
        return lambda coordinator: CountedCoordinator(coordinator, clock, counters)

    def watch_coordinator(self, coordinator: FileCoordinator) -> None:
        """Watch a coordinator that this process hosts."""
        self.readiness.add_fatal(
            "coordinator", lambda: "it has failed" if coordinator.failed.is_set() else ""
        )

    def watch_store(self, service: StoreService, *, is_worker: bool = False) -> None:
        """Watch a store. `is_worker`: it is one of a server's several processes."""
        from tallymark_store.readiness import readiness_problem

        node = service.node
        self.readiness.add("store", partial(readiness_problem, node, is_worker=is_worker))
        self.readiness.add_fatal("store", lambda: "its log has failed" if service.failed.is_set() else "")
        if self.telemetry is not None:
            from tallymark_store.telemetry import StoreTelemetry

            telemetry = StoreTelemetry(
                node, service.peers, self._clock, memory_bytes=self._settings.memory_bytes
            )
            self.telemetry.add("store", telemetry)

    def watch_ingest(self, server: GatewayServer) -> None:
        """Watch a gateway."""
        self.readiness.add("ingest", _routes(server.leaderless, server.core.partition_count))
        if self.telemetry is not None:
            from tallymark_ingest.telemetry import add_ingest

            self.telemetry.add("ingest", partial(add_ingest, server))

    def watch_query(self, service: QueryService) -> None:
        """Watch a query node."""
        self.readiness.add("query", _routes(service.leaderless, service.partition_count))
        if self.telemetry is not None:
            from tallymark_query.telemetry import add_query

            self.telemetry.add("query", partial(add_query, service))

    def watch_alerts(self, service: AlertsService) -> None:
        """Watch an instance of the alerts role."""
        self.readiness.add("alerts", service.problem)
        if self.telemetry is not None:
            from tallymark_alerts.senders.telemetry import add_senders
            from tallymark_alerts.telemetry import add_alerts
            from tallymark_alerts.webhooks.telemetry import add_webhooks

            self.telemetry.add("alerts", partial(add_alerts, service))
            self.telemetry.add("alerts_webhooks", partial(add_webhooks, service.webhooks))
            self.telemetry.add("alerts_senders", partial(add_senders, service.senders))

    def watch_api(self, service: ApiInstance) -> None:
        """Watch an instance of the HTTP API."""
        self.readiness.add("api", service.problem)
        if self.telemetry is not None:
            from tallymark_api.telemetry import add_api

            self.telemetry.add("api", partial(add_api, service))

    def watch_backup(self, backup: BackupPort, failure: Check, damage_count: Callable[[], int]) -> None:
        """Watch the continuous backup. `failure` says why only a restart helps."""
        self.readiness.add_fatal("backup", failure)
        self.readiness.add("backup", lambda: backup.refusal)
        if self.telemetry is not None:
            from tallymark_node.backup_telemetry import add_continuous

            self.telemetry.add("backup", partial(add_continuous, backup, damage_count))

    async def watch_scheduled_backups(
        self, stack: contextlib.AsyncExitStack, coordinator: Coordinator
    ) -> None:
        """Watch the scheduled backups, which another process may take, until the stack is closed."""
        if self.telemetry is not None and self._settings.backup_url:
            from tallymark_node.backup_telemetry import add_scheduled

            catalog = RecordCatalog(coordinator, BACKUP_SCHEDULE, BackupSchedule)
            stack.push_async_callback(catalog.close)
            with contextlib.suppress(UnavailableError):  # the catalog keeps trying
                await catalog.start()
            self.telemetry.add("backup", partial(add_scheduled, catalog, self._clock))

    def stopping(self) -> None:
        """Say from now on that the process stops."""
        self.readiness.is_stopping = True


@contextlib.asynccontextmanager
async def monitored(
    settings: Settings, clock: Clock, context: ssl.SSLContext | None, admission: Admission
) -> AsyncIterator[Monitor]:
    """Serve the telemetry endpoint, if the setting is there; stop at the end.

    Raises:
        InvalidRequestError: the setting is no address, or nobody can listen there.
    """
    if not settings.telemetry and not settings.is_production:
        yield Monitor(settings, clock, None, Readiness())
        return
    # Late: a process without telemetry needs none of it.
    from tallymark_runtime.monitoring.admission_telemetry import add_admission
    from tallymark_runtime.monitoring.endpoint import Endpoint
    from tallymark_runtime.monitoring.loop_telemetry import add_loop
    from tallymark_runtime.monitoring.stalls import StallWatch
    from tallymark_runtime.monitoring.telemetry import Telemetry

    telemetry = Telemetry(clock, node_id=settings.node_id, version=VERSION)
    watch = StallWatch(clock)
    telemetry.add("loop", partial(add_loop, watch))
    telemetry.add("admission", partial(add_admission, admission))
    readiness = Readiness()
    endpoint = Endpoint(telemetry, readiness, admission=admission)
    try:
        address = await endpoint.start(settings.telemetry, context) if settings.telemetry else ""
    except (OSError, ValueError) as error:
        # The error names the setting: the role's own address may be the next one that fails.
        raise InvalidRequestError(
            f"telemetry = {settings.telemetry!r}: can't listen there: {error}"
        ) from error
    try:
        with watch.watching():
            yield Monitor(settings, clock, telemetry, readiness, address)
    finally:
        await endpoint.close()


def _routes(leaderless: Callable[[], list[int]], partition_count: int) -> Check:
    """Return the check of a role that sends requests to partitions' leaders; see the module's docstring."""
    has_seen_all = False

    def check() -> str:
        nonlocal has_seen_all
        missing = leaderless()
        has_seen_all = has_seen_all or not missing
        if len(missing) == partition_count:
            return "no partition has a leader"
        if not has_seen_all:
            count = f"{len(missing)} of {partition_count} partitions"
            return f"{count} have no leader yet, partition {missing[0]} among them"
        return ""

    return check
