"""Webhooks from end to end: an endpoint on loopback, alerts in memory, a coordinator in memory."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import standardwebhooks
from aiohttp import web

from tallymark_alerts.webhooks import calls, coordinator_records, retry_schedule, sender, write_quota
from tallymark_alerts.webhooks.message import AlertData
from tallymark_protocol import limits
from tallymark_protocol.messages import WebhookCreate
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.system.clock import RealClock

from .alerts_webhook_fakes import Alerts, Endpoint, make_webhooks, until


@pytest.fixture
async def coordinator() -> AsyncIterator[MemoryCoordinator]:
    made = MemoryCoordinator(RealClock())
    yield made
    await made.close()


async def test_an_alert_is_posted_with_a_signature_that_verifies(coordinator: MemoryCoordinator) -> None:
    """A webhook gets only alerts raised after its creation, and the specification's own library verifies
    them.
    """
    alerts = Alerts()
    alerts.add(0, 3)
    webhooks = make_webhooks(coordinator, alerts)
    await webhooks.start()
    async with Endpoint() as endpoint:
        (made,) = (await webhooks.calls.create(WebhookCreate(endpoint.url))).webhooks
        ids = alerts.add(0, 2) + alerts.add(1, 1)
        await until(lambda: len(endpoint.got) >= 3)
        assert sorted(endpoint.ids) == sorted(ids)
        verifier = standardwebhooks.Webhook(made.secret)
        for headers, body in endpoint.got:
            message = verifier.verify(body, headers)
            assert message["type"] == "alert.raised"
            assert message["data"]["id"] == headers["webhook-id"]
            assert headers["content-type"] == "application/json"
            assert json.loads(body) == message
        await webhooks.close()


ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/reference/webhooks.md").read_text(encoding="utf-8")
DEPLOY_PAGE = (ROOT / "docs/reference/deployment.md").read_text(encoding="utf-8")


@pytest.mark.ci
async def test_the_receiver_of_the_page_works(
    coordinator: MemoryCoordinator, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The page's receiver takes each alert once, and refuses messages signed with another secret."""
    (snippet,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    scope: dict[str, Any] = {"__name__": "receiver"}
    exec(snippet, scope)
    runner = web.AppRunner(scope["app"], access_log=None, shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}/alerts"
    alerts = Alerts()
    webhooks = make_webhooks(coordinator, alerts)
    await webhooks.start()
    monkeypatch.setenv("WEBHOOK_SECRET", (await webhooks.calls.create(WebhookCreate(url))).webhooks[0].secret)
    ids = alerts.add(0, 3)
    await until(lambda: scope["seen"] == set(ids))
    await webhooks.calls.create(WebhookCreate(url))
    alerts.add(1, 1)
    await until(lambda: len(scope["seen"]) == 4)
    listed: list[Any] = []

    async def is_refused() -> bool:
        listed[:] = await webhooks.calls.describe_all()
        return listed[1].last_error == "the endpoint answered 401"

    for _ in range(1_000):
        if await is_refused():
            break
        await asyncio.sleep(0.01)
    assert [one.last_error for one in listed] == ["", "the endpoint answered 401"]
    assert capsys.readouterr().out.count("account 42 reached cap of calls") == 4
    await webhooks.close()
    await runner.cleanup()


def test_the_page_says_what_the_code_does() -> None:
    """The page's example has the body's fields, and its numbers are the code's."""
    (example,) = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)
    message = json.loads(example)
    assert list(message["data"]) == list(AlertData.__struct_fields__)
    msgspec.convert(message["data"], AlertData)  # refuses a wrong type
    for said in (
        f"{limits.WEBHOOK_PENDING_MAX:,} messages",
        f"{limits.WEBHOOK_DEAD_LETTERS_MAX:,} dead letters",
        (
            f"{coordinator_records.PENDING_IN_ALL:,} waiting messages and "
            f"{coordinator_records.LETTERS_IN_ALL:,} "
            "dead letters"
        ),
        (
            f"with {limits.WEBHOOKS_MAX:,} webhooks, {coordinator_records.pending_max(limits.WEBHOOKS_MAX)} "
            "and "
            f"{coordinator_records.letters_max(limits.WEBHOOKS_MAX)} each"
        ),
        f"{coordinator_records.WEBHOOKS_BYTES_MAX // 2**20} MiB",
        f"within {sender.TIMEOUT_S:g} s",
        f"comes {retry_schedule.Schedule().first_ns / 1e9:g} s after",
        f"up to {retry_schedule.Schedule().most_ns / 3.6e12:g} hours",
        f"{limits.WEBHOOK_RETRY_NS_MAX / 3.6e12:g} hours after",
        f"the part of the secret after `{calls.SECRET_PREFIX}`",
        f"more than {retry_schedule.RETRY_AFTER_NS_MAX / 3.6e12:g} hours count as",
        f"at most {write_quota.WRITTEN_BYTES_PER_HOUR // 2**20} MiB of progress an hour",
    ):
        assert said in " ".join(PAGE.split()), said
    for said in (
        f"at most {write_quota.WRITTEN_BYTES_PER_HOUR // 2**20} MiB of progress an hour",
        f"once {write_quota.LESS_FROM:.0%} of the quota is in use",
        (
            f"nothing once {write_quota.NOTHING_FROM:.0%} is in use, or the file has reached "
            f"{write_quota.FILE_NOTHING_FROM:.0%}"
        ),
    ):
        assert said in " ".join(DEPLOY_PAGE.split()), said
