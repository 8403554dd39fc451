"""What webhooks write to the coordinator: bounded in bytes an hour, and less where its database is nearly
full.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

import msgspec
import pytest

from tallymark_alerts.webhooks import coordinator_records, write_quota
from tallymark_alerts.webhooks.coordinator_records import Pending, Progress
from tallymark_alerts.webhooks.telemetry import add_webhooks
from tallymark_alerts.webhooks.write_quota import (
    LESS,
    WRITTEN_BYTES_PER_HOUR,
    fraction_of,
    paid_ns,
    stored_bytes,
)
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import WebhookInfo, WebhookRedeliver
from tallymark_runtime.coordinator import Delete, Put, RangeResult, Size
from tallymark_runtime.monitoring.telemetry import Telemetry

from .alerts_webhook_fakes import DELIVERED
from .alerts_webhook_scene import FAILED, HOUR, Scene, scene

GIB = 1024**3


async def create_many(made: Scene, count: int) -> list[WebhookInfo]:
    """Webhooks at endpoints that fail, each for the alerts of one account: 1, 2, …"""
    return [
        (await made.create(f"https://failing.example/{i}", lambda *_: FAILED, account_ids=[i + 1]))[0]
        for i in range(count)
    ]


# ------------------------------------------------------------ bytes an hour


@pytest.mark.long
def test_a_long_outage_does_not_fill_the_coordinator() -> None:
    """35 webhooks with 1,000 waiting alerts each filled etcd within two hours, and no store could lead any
    more.

    Each webhook has its part of the bytes of an hour, whatever the others do. So one of the 35 is put through
    the first two hours of an outage.
    """

    async def body(made: Scene) -> None:
        (info, *_) = await create_many(made, 35)
        await asyncio.sleep(60)
        made.alerts.add(0, 1_200, account=1)
        before = made.counted.counters.written_bytes
        await asyncio.sleep(2 * HOUR)
        assert len(made.senders["https://failing.example/0"].got) == 4_000
        written = made.counted.counters.written_bytes - before
        assert written <= 2.05 * WRITTEN_BYTES_PER_HOUR / 35
        assert {entry.attempts for entry in (await made.progress(info.id)).pending} == {
            4
        }  # it is not left to grow old

    scene(body, retry_first_s=600.0)


@pytest.mark.long
def test_taking_over_again_and_again_writes_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many instances that take over from each other write no more together than one may write."""
    ahead_s = 60
    monkeypatch.setattr(write_quota, "AHEAD_NS", ahead_s * 10**9)

    async def body(made: Scene) -> None:
        await create_many(made, 35)
        made.alerts.add(0, 1_000, account=1)
        await asyncio.sleep(98)
        await made.webhooks.close()
        began = made.clock.now_ns()
        before = made.counted.counters.written_bytes
        for _ in range(10):
            await made.restart()
            await asyncio.sleep(5)
            await made.webhooks.close()
        hours = ((made.clock.now_ns() - began) / 1e9 + ahead_s) / HOUR
        of_owning = 10 * 35 * 150  # the owner keys, which a takeover writes, too
        assert made.counted.counters.written_bytes - before <= hours * WRITTEN_BYTES_PER_HOUR / 35 + of_owning

    scene(body, retry_first_s=100.0)  # second attempts are under way while instances come and go


def test_requests_do_not_wait_for_the_next_write() -> None:
    """A webhook that has written ahead of its time grants a request at once, and the coordinator keeps the
    request.
    """

    async def body(made: Scene) -> None:
        (info, *_) = await create_many(made, 35)
        made.alerts.add(0, 1_000, account=1)
        await asyncio.sleep(3)
        sender = made.senders["https://failing.example/0"]
        sender.answer = lambda *_: DELIVERED
        sender.got.clear()
        writes = made.webhooks.counters.writes
        await made.webhooks.calls.redeliver(WebhookRedeliver(info.id))
        await asyncio.sleep(1)
        assert len(set(sender.ids)) == 1_000
        assert made.webhooks.counters.writes == writes
        assert len((await made.coordinator.range(coordinator_records.REQUESTS)).items) == 1
        await asyncio.sleep(120)
        assert (await made.coordinator.range(coordinator_records.REQUESTS)).items == []
        assert (await made.progress(info.id)).pending == []

    scene(body)


def test_requests_that_come_while_others_are_granted_are_heeded() -> None:
    """An alert whose redelivery was asked for at the wrong moment was neither delivered nor a dead letter any
    more.
    """

    async def body(made: Scene) -> None:
        info, sender = await made.create("https://a.example/", lambda *_: FAILED)
        asked = made.alerts.add(0, 3)
        await asyncio.sleep(73 * HOUR)
        sender.answer = lambda *_: DELIVERED
        sender.got.clear()
        waiting = list(asked)
        askers = {asyncio.current_task()}
        read = made.counted.range

        async def ask_for_next() -> None:
            askers.add(asyncio.current_task())
            await made.webhooks.calls.redeliver(WebhookRedeliver(info.id, [waiting.pop(0)]))

        async def read_meanwhile(prefix: bytes) -> RangeResult:
            """While the owner reads how many letters are left, somebody asks for the next one."""
            found = await read(prefix)
            if (
                prefix == coordinator_records.letters_prefix(info.id)
                and waiting
                and asyncio.current_task() not in askers
            ):
                await asyncio.create_task(ask_for_next())
                await asyncio.sleep(0.01)  # the owner hears of it
            return found

        made.counted.range = read_meanwhile  # type: ignore[method-assign]
        await ask_for_next()
        await asyncio.sleep(60)
        assert not waiting
        assert sorted(sender.ids) == asked

    scene(body, retry_first_s=3_600.0)


# ------------------------------------------------------------ a database that is nearly full


def test_a_full_database_gets_no_progress_and_loses_no_alert(caplog: pytest.LogCaptureFixture) -> None:
    """With a full database alerts are still delivered, new owners repeat some, and progress is written when
    there is space.
    """
    caplog.set_level(logging.INFO, "tallymark_alerts")

    async def body(made: Scene) -> None:
        size = Size(int(1.9 * GIB), 2 * GIB, int(1.9 * GIB))

        async def tell() -> Size:
            return size

        made.coordinator.size = tell  # type: ignore[method-assign]
        await made.webhooks.database.poll()
        info, sender = await made.create("https://a.example/")
        first = made.alerts.add(0, 5)
        await asyncio.sleep(HOUR)
        positions = (await made.progress(info.id)).positions
        writes = made.webhooks.counters.writes
        later = made.alerts.add(0, 5)
        await asyncio.sleep(2 * HOUR)
        assert sender.ids == first + later
        assert made.webhooks.counters.writes == writes
        assert (await made.progress(info.id)).positions == positions
        warnings = [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]
        assert 2 <= len(warnings) <= 4  # once an hour
        assert "1945 MiB are in use, its file has 1945 MiB, its quota is 2048 MiB" in warnings[0]
        assert "not written" in warnings[0]
        telemetry = Telemetry(made.clock, node_id="alerts-1", version="1")
        telemetry.add("alerts", partial(add_webhooks, made.webhooks))
        told = dict(line.rsplit(" ", 1) for line in telemetry.render().decode().splitlines())
        assert float(told["tallymark_webhook_progress_share"]) == 0
        assert float(told["tallymark_coordinator_database_bytes"]) == size.used_bytes
        assert float(told["tallymark_coordinator_quota_bytes"]) == 2 * GIB

        await made.webhooks.close()
        sender.got.clear()
        await made.restart()
        await asyncio.sleep(60)
        assert set(later) <= set(sender.ids)
        size = Size(GIB, 2 * GIB, int(1.9 * GIB))
        await asyncio.sleep(HOUR)
        assert (await made.progress(info.id)).positions == {0: 10, 1: 0}
        assert "has free space again" in caplog.text

    scene(body)


def test_a_coordinator_that_does_not_tell_its_size_is_written_to_as_usual() -> None:
    """If an older coordinator can't tell its size, webhooks write as usual."""

    async def body(made: Scene) -> None:
        async def refuse() -> Size:
            raise InvalidRequestError("the coordinator has no operation 'size'")

        made.coordinator.size = refuse  # type: ignore[method-assign]
        await made.webhooks.close()
        await made.restart()
        info, _ = await made.create("https://a.example/")
        made.alerts.add(0, 3)
        await asyncio.sleep(5)
        assert (await made.progress(info.id)).positions == {0: 3, 1: 0}
        assert made.webhooks.database.size is None

    scene(body)


def test_a_coordinator_that_refuses_to_tell_its_size_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """The log warns once an hour, as a full database would go unnoticed.

    A coordinator that is away for a moment is no warning.
    """
    caplog.set_level(logging.INFO, "tallymark_alerts")

    async def body(made: Scene) -> None:
        is_away = True

        async def refuse() -> Size:
            raise UnavailableError("permission denied: grant the role `root`", retriable=is_away)

        made.coordinator.size = refuse  # type: ignore[method-assign]
        await asyncio.sleep(2 * HOUR)
        assert not [one for one in caplog.records if one.levelno == logging.WARNING]
        is_away = False
        await asyncio.sleep(2 * HOUR)
        warnings = [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]
        assert len(warnings) in {2, 3}
        assert "grant the role" in warnings[0]

    scene(body)


# ------------------------------------------------------------ arithmetic


@pytest.mark.parametrize(
    ("size", "fraction"),
    [
        (Size(0, 2 * GIB), 1.0),
        (Size(int(1.19 * GIB), 2 * GIB, int(1.8 * GIB)), 1.0),
        (Size(int(1.21 * GIB), 2 * GIB, int(1.8 * GIB)), LESS),
        (Size(int(1.81 * GIB), 2 * GIB, int(1.81 * GIB)), 0.0),
        (Size(GIB // 4, 2 * GIB, int(1.95 * GIB)), 0.0),  # its file would grow beyond the quota
        (Size(GIB // 4, 2 * GIB, GIB // 2, is_refusing=True), 0.0),
    ],
)
def test_less_is_written_the_fuller_the_database_is(size: Size, fraction: float) -> None:
    """The fraction falls with the used bytes, because the file's free space is reused, and with a file near
    the quota.
    """
    assert fraction_of(size) == fraction


def test_a_record_counts_for_the_space_that_it_takes() -> None:
    """A record counts as a part of a page or as whole pages, and never less than measured with etcd 3.4."""
    key = b"k" * 53
    for size, measured in ((200, 352), (2_000, 4_115), (26_000, 26_788)):
        assert measured * 0.99 <= stored_bytes(Put(key, bytes(size))) <= measured * 1.2
    assert 0 < stored_bytes(Delete(key)) <= 256


def test_bytes_are_paid_by_time() -> None:
    """An hour pays for a webhook's portion of an hour's bytes; unpaid time adds up."""
    part = WRITTEN_BYTES_PER_HOUR // 32
    hour_ns = 3_600 * 10**9
    assert paid_ns(now_ns=5, before_ns=0, size_bytes=part, webhooks=32, fraction=1.0) == 5 + hour_ns
    assert paid_ns(now_ns=5, before_ns=hour_ns, size_bytes=part, webhooks=32, fraction=1.0) == 2 * hour_ns
    assert paid_ns(now_ns=0, before_ns=0, size_bytes=part, webhooks=64, fraction=0.5) == 4 * hour_ns


def test_progress_of_other_versions_is_read_whole() -> None:
    """This version reads progress without the paid time, and older versions read progress with it."""

    class Earlier(msgspec.Struct, frozen=True):
        positions: dict[int, int]
        pending: list[Pending] = []
        dead: int = 0
        paused: str = ""
        last_error: str = ""

    pending = [Pending(3, 17, 4, 1_700_000_000 * 10**9, 1_700_000_080 * 10**9), Pending(4, 1)]
    earlier = Earlier({3: 20, 4: 2}, pending, 7, "", "the endpoint answered 500")
    later = msgspec.msgpack.decode(msgspec.msgpack.encode(earlier), type=Progress)
    assert later == Progress({3: 20, 4: 2}, pending, 7, "", "the endpoint answered 500", 0)
    again = msgspec.msgpack.encode(msgspec.structs.replace(later, paid_ns=9))
    assert msgspec.msgpack.decode(again, type=Earlier) == earlier
