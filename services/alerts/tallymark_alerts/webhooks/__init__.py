"""Webhooks: posts signed alerts to endpoints, retries failures, and keeps the progress in the coordinator.

`Webhooks` is one instance's part: it handles the calls about webhooks (`calls`), owns some webhooks under its
lease (`owners`), and delivers their alerts (`delivery`). `coordinator_records` defines the coordinator's
records. Pure modules decide when a message is sent (`retry_schedule`, `outbox`), what it contains
(`message`), and which addresses may receive it (`addresses`). `progress` writes the progress, as often as
`write_quota` allows.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

import msgspec

from tallymark_alerts.webhooks.calls import WebhookCalls
from tallymark_alerts.webhooks.coordinator_records import Webhook
from tallymark_alerts.webhooks.database_size import Database
from tallymark_alerts.webhooks.delivery import Endpoint
from tallymark_alerts.webhooks.delivery_counters import WebhookCounters
from tallymark_alerts.webhooks.lookups import Lookups
from tallymark_alerts.webhooks.outbox import Outbox
from tallymark_alerts.webhooks.owners import Owners
from tallymark_alerts.webhooks.ports import AlertReader, Sender
from tallymark_alerts.webhooks.retry_schedule import Schedule
from tallymark_alerts.webhooks.shared import CONNECTIONS_MAX, Shared
from tallymark_protocol import limits
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.release import VERSION
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.loops import poll_until
from tallymark_runtime.system.randomness import secret_bytes
from tallymark_runtime.system.tasks import stop_tasks

__all__ = ["Webhooks", "WebhooksConfig"]


class WebhooksConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an instance's webhooks."""

    node_id: str
    allow_private: bool = False  # also deliver to addresses that aren't public
    lease_ttl_s: float = 2.0  # how long this instance's lease lasts, and so how long a takeover waits
    retry_first_s: float = limits.WEBHOOK_RETRY_FIRST_S  # from a delivery's first attempt to its second


class Webhooks:
    """An instance's webhooks. Call `start` once alerts can be read, and `close` while they still can.

    Args:
        config: the settings.
        coordinator: the cluster's coordinator.
        clock: the time on messages and for the lease; use a clock that doesn't jump.
        rng: for jitter, and for the name of this run of the process.
        reader: reads alerts.
        make_sender: makes the sender of a webhook's messages; None: over HTTP.
        secrets: returns a given number of unguessable bytes.
        backup: the continuous backup. No message is sent while it has a `refusal`.

    Attributes:
        calls: answers the calls about webhooks.
        counters: the counters of deliveries.
        database: knows how full the coordinator's database is.
    """

    def __init__(
        self,
        config: WebhooksConfig,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        reader: AlertReader,
        *,
        make_sender: Callable[[Webhook], Sender] | None = None,
        secrets: Callable[[int], bytes] = secret_bytes,
        backup: BackupPort = NO_BACKUP,
    ) -> None:
        self.counters = WebhookCounters()
        self.calls = WebhookCalls(coordinator, reader, clock, secrets, allow_private=config.allow_private)
        self.database = Database(coordinator, clock)
        lookups = Lookups()

        def make_http(webhook: Webhook) -> Sender:
            # Importing the HTTP client would take a tenth of a server's start-up, and most servers have no
            # webhooks.
            from tallymark_alerts.webhooks.sender import HttpSender

            return HttpSender(
                webhook.url, lookups, allow_private=config.allow_private, connections=CONNECTIONS_MAX
            )

        self._shared = Shared(
            coordinator=coordinator,
            clock=clock,
            rng=rng,
            reader=reader,
            lease=LeaseKeeper(coordinator, clock, config.lease_ttl_s),
            counters=self.counters,
            schedule=Schedule(first_ns=int(config.retry_first_s * 1e9)),
            make_sender=make_http if make_sender is None else make_sender,
            user_agent=f"tallymark/{VERSION}",
            database=self.database,
            backup=backup,
        )
        self._watching: asyncio.Task[None] | None = None
        self.owners = Owners(config.node_id, self._shared)

    async def start(self) -> None:
        """Learn the webhooks, and start delivering for those that fall to this instance."""
        self._watching = asyncio.get_running_loop().create_task(self.database.watch())
        await self.owners.start()

    async def close(self) -> None:
        """Write the progress of all own webhooks, and leave them to other instances. Call it once."""
        await self.owners.close()
        await stop_tasks(self._watching)

    async def catch_up(self) -> int:
        """Try all deliveries that are due, on a cluster's only instance.

        Return when the next retry is due. Raises TallymarkError.
        """
        owners = self.owners
        await owners.webhooks.renew()
        await owners.owners.renew()  # a resume ends an ownership

        def outboxes() -> list[tuple[Endpoint, Outbox]]:
            return [(one, one.outbox) for one in owners.current_endpoints() if one.outbox is not None]

        await poll_until(lambda: {one.webhook_id for one, _ in outboxes()} == set(owners.webhooks.records))
        return min(
            [TIME_END_NS, *await asyncio.gather(*(one.catch_up(outbox) for one, outbox in outboxes()))]
        )

    def problem(self) -> str:
        """Return why webhooks and alert readers should use another instance; "" if this instance works."""
        if not self.owners.has_lease:
            return "has no lease for delivering to webhooks"
        return "is cut off from leaders that another instance reaches" if self.owners.is_behind else ""
