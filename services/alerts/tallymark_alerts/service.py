"""An instance of the alerts role, which forwards alert records to subscribers and webhooks.

This module wires the components together: the tail copies new records from the leaders into in-memory
windows, the alert source serves readers from the windows and the stores, and webhooks read from the source
like any subscriber. An instance keeps no subscriber state between calls, so any number of instances can run
concurrently, and each can handle any call.
"""

from __future__ import annotations

import asyncio
import random
from typing import Final

import msgspec

from tallymark_alerts.alert_source import AlertSource
from tallymark_alerts.counters import AlertsCounters
from tallymark_alerts.erasures import Erasures
from tallymark_alerts.filters import NAMES_MAX
from tallymark_alerts.lost_leaders import LostLeaders
from tallymark_alerts.senders import Senders, SendersConfig
from tallymark_alerts.stores import AskedStores
from tallymark_alerts.subscription_checks import check_fetch
from tallymark_alerts.tail import Tail
from tallymark_alerts.webhooks import Webhooks, WebhooksConfig
from tallymark_alerts.window import Window
from tallymark_protocol import limits
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import AlertsBatch, AlertsFetch, AlertsPreview, Call, Message, Previewed
from tallymark_protocol.values.partitions import Move, Partitioning
from tallymark_runtime.admission.callers import CallerId, CallerKind
from tallymark_runtime.admission.quotas import Quota
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.monitoring.instruments import count_in
from tallymark_runtime.server.audited_changes import AuditedCoordinator
from tallymark_runtime.server.endpoint import ServerLimits
from tallymark_runtime.server.frame_server import (
    FrameServer,
    HandlerBase,
    ServerConnection,
    call_deadline,
    welcome_of,
)
from tallymark_runtime.server.handlers import Handlers, handles
from tallymark_runtime.stores.requests import less_margin
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.loops import poll_until
from tallymark_runtime.system.tasks import started

# A subscriber nearly always has a call open, and one process may have many subscribers.
SERVER_LIMITS: Final = ServerLimits(calls_per_connection_max=4_096, calls_max=16_384)


class AlertsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an instance."""

    node_id: str
    partition_count: int
    moves: tuple[Move, ...] = ()  # that the cluster has come from
    listen: str = "127.0.0.1:0"
    advertise: str = ""
    lease_ttl_s: float = 2.0  # how long an instance that is cut off keeps its webhooks
    webhook_allow_private: bool = False  # also deliver to addresses that aren't public
    webhook_retry_s: float = limits.WEBHOOK_RETRY_FIRST_S  # from the first attempt to the second
    sender_interval_s: float = limits.SENDER_INTERVAL_S  # between two scans for usage to report


class AlertsService(HandlerBase):
    """A running instance, made by `serve`.

    Attributes:
        address: its address, "host:port".
        counters: its counters.
        tail: its tail of the stores' alert records.
        source: the source that its readers read from.
        webhooks: its webhooks.
        senders: its senders of usage.
    """

    def __init__(
        self,
        config: AlertsConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        guard: Guard = OPEN,
    ) -> None:
        self.address = ""
        self.counters = AlertsCounters()
        self._config = config
        self._clock = clock
        self._access = guard.access
        self._audited = AuditedCoordinator(coordinator, guard.access, clock, rng)
        partitioning = Partitioning(config.partition_count, config.moves)
        self._stores = AskedStores(coordinator, config.node_id, rng, self._on_news, partitioning)
        windows: dict[int, Window] = {}
        lost = LostLeaders()
        self.source = AlertSource(
            self._stores,
            windows,
            partition_count=config.partition_count,
            moves=config.moves,
            counters=self.counters,
            is_lost=lost.is_lost,
        )
        self.tail = Tail(
            self._stores,
            windows,
            lost,
            on_records=self.source.on_records,
            on_begun=self.source.on_begun,
            partition_count=config.partition_count,
            clock=clock,
            rng=rng,
            counters=self.counters,
        )
        self.webhooks = Webhooks(
            WebhooksConfig(
                node_id=config.node_id,
                allow_private=config.webhook_allow_private,
                lease_ttl_s=config.lease_ttl_s,
                retry_first_s=config.webhook_retry_s,
            ),
            self._audited,
            clock,
            rng,
            self.source,
            backup=guard.backup,
        )
        self.senders = Senders(
            SendersConfig(
                node_id=config.node_id,
                allow_private=config.webhook_allow_private,
                interval_s=config.sender_interval_s,
            ),
            self._audited,
            clock,
            rng,
            self.webhooks.owners.falls_here,
            backup=guard.backup,
        )
        self._erasures = Erasures(
            coordinator,
            config.partition_count,
            ask_leader=self._stores.ask_leader_once,
            held_accounts=self._held_accounts,
            forget_name=self._forget_name,
        )
        self._subscribers = Quota(
            "subscribers' filters", count_max=SERVER_LIMITS.calls_max, size_max=NAMES_MAX
        )
        self._handlers = Handlers(self, self.webhooks.calls, self.senders)
        self._server = FrameServer(
            self, welcome_of(config.node_id, "alerts", clock), limits=SERVER_LIMITS, guard=guard
        )

    async def start(self) -> None:
        """Learn the cluster's state, listen, and start the tail."""
        await self._stores.start()
        self.tail.start()
        bound = await self._server.start(self._config.listen)
        self.address = self._config.advertise or bound
        await self.webhooks.start()
        await self.senders.start()
        await self._erasures.start()

    async def close(self) -> None:
        """Answer the open calls, write the progress of webhooks, then stop. Call it once."""
        self.source.end_waits()
        await self._server.close()
        await self._erasures.close()
        await self.senders.close()
        await self.webhooks.close()
        await self.source.close()
        await self.tail.close()
        await self._stores.close()

    async def catch_up(self, *, is_first: bool) -> int:
        """Deliver alerts and report usage now, for a test clock.

        `is_first`: the clock is about to move. Return when more is due. Raises TallymarkError.
        """
        ends, windows = await self.source.ends(), self.source.windows
        await poll_until(lambda: all(one in windows and windows[one].end >= end for one, end in ends.items()))
        return min(await self.webhooks.catch_up(), await self.senders.catch_up(is_first=is_first))

    def _on_news(self, partition: int) -> None:
        self.tail.on_news(partition)

    def _held_accounts(self) -> set[int]:
        outboxes = (endpoint.outbox for endpoint in self.webhooks.owners.endpoints.values())
        return set[int]().union(
            *(window.accounts() for window in self.source.windows.values()),
            *(outbox.accounts() for outbox in outboxes if outbox is not None),
        )

    def _forget_name(self, account_id: int) -> None:
        for window in self.source.windows.values():
            window.forget_name(account_id)
        for endpoint in self.webhooks.owners.endpoints.values():
            if endpoint.outbox is not None:
                endpoint.outbox.forget_name(account_id)

    @property
    def partition_count(self) -> int:
        """The cluster's number of partitions."""
        return self._config.partition_count

    @property
    def connection_count(self) -> int:
        """The number of callers' connections."""
        return len(self._server.connections)

    def problem(self) -> str:
        """Return in a sentence why this instance can't serve subscribers yet; "" if it can."""
        missing = self.tail.missing()
        if missing:
            return (
                f"the leaders of {len(missing)} of {self.partition_count} partitions have not been reached "
                "yet, "
                f"partition {missing[0]} among them"
            )
        return self.webhooks.problem()

    # ------------------------------------------------------------ calls

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        """Answer a subscriber, or a call about webhooks or senders."""
        await self._erasures.check(call)
        with self._audited.auditing(connection, call):
            answer = await self._handlers.answer(call, connection)
        return answer or await super().on_call(connection, call)

    @handles
    async def _preview(self, call: AlertsPreview) -> Previewed:
        from tallymark_alerts.previews import preview  # late, because the calls about senders need the SDK

        private = self._config.webhook_allow_private
        return await preview(call, self._audited, self.source, self._clock, allow_private=private)

    @handles
    async def _answer_subscriber(self, call: AlertsFetch, connection: ServerConnection) -> AlertsBatch:
        try:
            batch = await self._fetch(call, connection.caller_id)
            if self._access is not None:  # the key may have been revoked during the wait
                self._access.check(connection.caller, call)
        except TallymarkError as error:
            count_in(self.counters.failures, int(error.code))
            raise
        self.counters.answers += 1
        self.counters.delivered += len(batch.alerts)
        return batch

    async def _fetch(self, call: AlertsFetch, caller: CallerId) -> AlertsBatch:
        check_fetch(call, self._config.partition_count)
        left = less_margin(call_deadline() - asyncio.get_running_loop().time())
        # Subscribers with equal filters share the filter. Only callers that compete with others count each of
        # them.
        names = len(call.account_ids) + len(call.metric_codes) if caller.kind is CallerKind.KEY else 0
        self._subscribers.take(caller, names)
        try:
            return await self.source.next_batch(
                account_ids=call.account_ids,
                metric_codes=call.metric_codes,
                since=call.since,
                limit=call.limit,
                wait_s=min(call.wait_ms / 1000, left),
            )
        finally:
            self._subscribers.release(caller, names)


async def serve(
    config: AlertsConfig, coordinator: Coordinator, clock: Clock, rng: random.Random, guard: Guard = OPEN
) -> AlertsService:
    """Start an instance; close it at the end.

    Raises:
        OSError: the instance can't listen on the address.
    """
    return await started(AlertsService(config, coordinator, clock, rng, guard))
