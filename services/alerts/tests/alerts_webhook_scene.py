"""One instance that delivers to scripted endpoints, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tallymark_alerts.webhooks import Webhooks, coordinator_records, database_size, delivery, owners
from tallymark_alerts.webhooks.coordinator_records import Progress
from tallymark_alerts.webhooks.retry_schedule import Outcome, outcome_of_status
from tallymark_protocol.messages import WebhookCreate, WebhookInfo
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.coordinator.counted import CountedCoordinator

from .alerts_virtual import LoopClock, run_virtual
from .alerts_webhook_fakes import Alerts, ScriptedSender, make_webhooks, sender_by_url

HOUR = 3_600.0
FAILED = outcome_of_status(500)


class Scene:
    """One instance with webhooks at scripted endpoints."""

    def __init__(self, **config: Any) -> None:
        self.clock = LoopClock()
        self.coordinator = MemoryCoordinator(self.clock)
        self.counted = CountedCoordinator(self.coordinator, self.clock)  # what instances write, in bytes
        self.alerts = Alerts()
        self.senders: dict[str, ScriptedSender] = {}
        self.config = {"lease_ttl_s": 3_600.0} | config
        self.webhooks = self.instance()

    def instance(self) -> Webhooks:
        """One more instance; start it, and close it."""
        return make_webhooks(
            self.counted,
            self.alerts,
            clock=self.clock,
            make_sender=sender_by_url(self.senders),
            **self.config,
        )

    async def restart(self) -> None:
        """Have another instance in the place of the one that was closed."""
        self.webhooks = self.instance()
        await self.webhooks.start()

    async def create(
        self, url: str, answer: Callable[[str, int], Any] | None = None, **more: Any
    ) -> tuple[WebhookInfo, ScriptedSender]:
        self.senders[url] = ScriptedSender(answer)
        return (await self.webhooks.calls.create(WebhookCreate(url, **more))).webhooks[0], self.senders[url]

    async def info(self, webhook_id: str) -> WebhookInfo:
        return next(one for one in await self.webhooks.calls.describe_all() if one.id == webhook_id)

    async def progress(self, webhook_id: str) -> Progress:
        item = await self.coordinator.get(coordinator_records.progress_key(webhook_id))
        assert item is not None
        return decode_value(Progress, item)


def scene(body: Callable[[Scene], Awaitable[None]], **config: Any) -> None:
    """Play a scene in virtual time.

    Most scenes last for days. Owners of webhooks, leaders and the coordinator's size are looked at
    once in ten minutes here, and not every few seconds: idle days would take minutes.
    """

    async def play() -> None:
        made = Scene(**config)
        await made.webhooks.start()
        try:
            await body(made)
        finally:
            await made.webhooks.close()
            await made.coordinator.close()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owners, "_POLL_S", 600.0)
        patch.setattr(delivery, "READ_WAIT_S", 600.0)
        patch.setattr(database_size, "POLL_S", 600.0)
        run_virtual(play())


async def hang(seconds: float, outcome: Outcome) -> Outcome:
    await asyncio.sleep(seconds)
    return outcome
