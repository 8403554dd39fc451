"""Unimeter's protocol on the gateway's port, from metrics to alerts, with bytes made from its description."""

import asyncio
import struct
import sys
import time
from pathlib import Path

import pytest

from tallymark import AsyncClient, Client, MetricSchema
from tallymark_ingest.unimeter import calls
from tallymark_node import dev
from tallymark_node.config import Settings

sys.path.append(str(Path(__file__).resolve().parents[3] / "ingest" / "tests"))

from unimeter_client import UnimeterClient, dimension, event, events, metric, pair, totals, usage

ASYNC, SYNC = 0x00, 0x01
MAP, PUT, DELETE, LIST = 0x10, 0x20, 0x21, 0x22
USAGE, CURRENT, EVENTS, ALERTS, PUSH, BREAKDOWN = 0x30, 0x31, 0x32, 0x33, 0x34, 0x36
OK, KNOWN, FAILED, PARTLY = 0, 1, 2, 3
COUNT, SUM, MAX, LATEST, UNIQUE = range(5)
SECOND = 10**9
EVER = 2**63 - 1


@pytest.fixture
def client(server):
    """Return a connected client."""
    with UnimeterClient(server) as connected:
        yield connected


def current(client, code, account):
    status, answer = client.ask(CURRENT, struct.pack("<Q64s", account, code.encode()))
    assert status == OK
    return totals(answer)


def ranged(client, code, account, start=0, end=EVER, filters=()):
    status, answer = client.ask(USAGE, usage(code, account, start, end, filters))
    assert status == OK
    return totals(answer)


def test_the_map_leads_every_account_to_this_gateway(client, server):
    """It has one address, without replicas."""
    status, answer = client.ask(MAP)
    assert (status, len(answer)) == (OK, 24_576)
    assert answer == (server.encode().ljust(24, b"\0") + bytes(72)) * 256


def test_programs_put_their_metrics_at_every_start(client, server):
    """A put adds what is new.

    It never fails because the metric is there, and never changes how the metric counts.
    """
    first = metric("put", SUM, [dimension("region", "eu")], [("free", 100, 0)])
    assert client.ask(PUT, first) == (OK, b"")
    assert client.ask(PUT, first) == (OK, b"")
    more = metric("put", SUM, [dimension("region", "us", "eu")], [("free", 100, 0), ("paid", 900, 1)])
    assert client.ask(PUT, more) == (OK, b"")
    assert client.ask(PUT, first) == (OK, b"")
    with Client(server) as sdk:
        found = sdk.metrics.get("put")
    assert found.filters[0].values == ["eu", "us"]
    assert [(threshold.code, threshold.recurring) for threshold in found.thresholds] == [
        ("free", False),
        ("paid", True),
    ]
    assert client.ask(PUT, metric("put", MAX)) == (FAILED, b"")
    assert client.ask(PUT, metric("weekly", SUM, period=3)) == (FAILED, b"")


def test_a_put_leaves_alone_what_its_client_does_not_know(client, server):
    """A metric made by the SDK keeps its units and its description."""
    made = MetricSchema(code="units", decimals=6, description="by the SDK")
    with Client(server) as sdk:
        sdk.metrics.create(made)
        old_client = struct.pack("<64sBBBx64s", b"units", COUNT, 0, 0, b"")  # names no period
        assert client.ask(PUT, old_client) == (OK, b"")
        assert sdk.metrics.get("units") == made


def test_metrics_are_listed_and_deleted(client):
    """Records are bare, as the Python client reads them. A deletion may be repeated."""
    client.ask(PUT, metric("listed", LATEST))
    status, answer = client.ask(LIST)
    assert (status, len(answer) % 132) == (OK, 0)
    records = [answer[offset : offset + 132] for offset in range(0, len(answer), 132)]
    found = {record[:64].rstrip(b"\0"): record[64] for record in records}
    assert found[b"listed"] == LATEST
    for _ in range(2):
        assert client.ask(DELETE, b"listed".ljust(64, b"\0")) == (OK, b"")
        assert client.ask(DELETE, b"no code!".ljust(64, b"\0")) == (OK, b"")
    assert b"listed" not in client.ask(LIST)[1]


@pytest.mark.parametrize("kind", [ASYNC, SYNC])
def test_events_are_counted(client, kind):
    """Values come scaled, and go back as they came."""
    code = f"counted{kind}"
    client.ask(PUT, metric(code, SUM))
    now = time.time_ns()
    rows = [event(code, 1, 45_500_000), event(code, 1, 500_000, time=now + SECOND), event(code, 2, 1)]
    assert client.ingest(rows, kind=kind) == (OK, 3, 0)
    total, count, most, last, at, flags = current(client, code, 1)
    assert (total, count, most, flags) == (46_000_000, 2, 45_500_000, 0)
    assert last in {500_000, 45_500_000}
    assert at >= now
    assert ranged(client, code, 2)[:2] == (1, 1)
    assert client.ingest([], kind=kind) == (OK, 0, 0)


def test_a_repeated_request_counts_once(client):
    """Equal events of one request count each, if they are timed or not; untimed ones count at every
    request.
    """
    client.ask(PUT, metric("repeated", SUM))
    now = time.time_ns()
    timed = [event("repeated", 1, 5, time=now)] * 2 + [event("repeated", 1, 5, time=now, properties=1)]
    properties = [pair("k", "v")]
    assert client.ingest(timed, properties) == (OK, 3, 0)
    assert client.ingest(timed, properties) == (KNOWN, 0, 3)
    assert client.ingest([*timed, event("repeated", 1)], properties) == (OK, 1, 3)
    assert client.ingest([event("repeated", 1)] * 2) == (OK, 2, 0)
    assert current(client, "repeated", 1)[:2] == (18, 6)
    assert ranged(client, "repeated", 1, now, now + 1)[:2] == (15, 3)
    assert ranged(client, "repeated", 1, now, now + 1)[4] == now


def test_events_without_a_metric_are_refused(client):
    """If a part is stored, the answer has true numbers.

    If nothing is, it is an error, or the program would hear nothing.
    """
    client.ask(PUT, metric("known", SUM))
    assert client.ask(SYNC, events([event("unknown", 1)])) == (FAILED, b"")
    assert client.ask(SYNC, events([event("no code!", 1)])) == (FAILED, b"")
    mixed = [event("known", 1, time=SECOND * 10**9), event("unknown", 1), event("no code!", 1)]
    assert client.ingest(mixed) == (PARTLY, 1, 0)
    assert client.ingest(mixed) == (PARTLY, 0, 1)
    assert current(client, "unknown", 1) == (0,) * 6
    assert ranged(client, "unknown", 1) == (0,) * 6
    assert ranged(client, "no code!", 1) == (0,) * 6
    assert client.ask(BREAKDOWN, usage("unknown", 1, 0, EVER, [b"k".ljust(32, b"\0")])) == (FAILED, b"")


def test_large_requests_are_taken_and_larger_ones_read_over(client):
    """Events of many metrics and accounts, beyond the 1,024 that Unimeter's server takes."""
    for number in range(3):
        client.ask(PUT, metric(f"large{number}", SUM))
    rows = [event(f"large{n % 3}", n % 7, n, time=time.time_ns() if n % 2 else 0) for n in range(20_000)]
    assert client.ingest(rows) == (OK, 20_000, 0)
    found = [current(client, f"large{number}", account) for number in range(3) for account in range(7)]
    assert sum(count for _, count, *_ in found) == 20_000
    assert sum(total for total, *_ in found) == sum(range(20_000))
    assert client.ask(SYNC, bytes(33 * 1024 * 1024)) == (FAILED, b"")
    assert client.ask(MAP)[0] == OK


def test_dimensions_filter_and_break_down(client):
    """Texts that were cut within a character still match, and events outside the declared values are left
    out.
    """
    long = "ü" * 16  # 32 bytes, of which a schema keeps 31
    cut = long.encode()[:31]
    declared = struct.pack("<32sB3x256s", b"city", 9, b"ulm".ljust(32, b"\0") + cut)
    plan = dimension("plan", "free", "paid")
    assert client.ask(PUT, metric("split", SUM, [declared, plan])) == (OK, b"")
    rows = [event("split", 1, value, properties=2) for value in (1, 2, 4, 8)]
    rows += [event("split", 1, 16), event("split", 1, 32, properties=1)]
    properties = []
    for city, chosen in ((b"ulm", "free"), (cut, "free"), (cut, "paid"), (cut, "paid")):
        properties += [pair("city", city), pair("plan", chosen)]
    assert client.ingest(rows, [*properties, pair("plan", "other")]) == (OK, 6, 0)
    paid, free = dimension("plan", "paid"), dimension("plan", "free")
    in_city = struct.pack("<32sB3x256s", b"city", 1, cut)
    assert ranged(client, "split", 1, filters=[paid])[:2] == (12, 2)
    assert ranged(client, "split", 1, filters=[in_city, free])[:2] == (2, 1)
    assert ranged(client, "split", 1, filters=[paid, free])[:2] == (0, 0)
    assert ranged(client, "split", 1)[:2] == (63, 6)
    status, answer = client.ask(
        BREAKDOWN, usage("split", 1, 0, EVER, [b"plan".ljust(32, b"\0"), b"city".ljust(32, b"\0")])
    )
    assert (status, len(answer)) == (OK, 3 * 320)
    found = {}
    for offset in range(0, len(answer), 320):
        row = answer[offset : offset + 320]
        assert row[:8] == b"\x02" + bytes(7)
        names = [row[start : start + 32].rstrip(b"\0").decode() for start in range(8, 264, 32)]
        assert names[:4] == ["plan", "city", "", ""]
        found[names[4], names[5]] = totals(row[264:])[0]
    assert found == {("free", "ulm"): 1, ("free", "ü" * 15): 2, ("paid", "ü" * 15): 12}
    assert client.ask(USAGE, usage("split", 1, 0, EVER, [dimension("nothing", "x")])) == (FAILED, b"")
    assert client.ask(BREAKDOWN, usage("split", 1, 0, EVER, [b"nothing".ljust(32, b"\0")])) == (FAILED, b"")


def test_distinct_values_are_the_count(client):
    """Values may be removed again, and may need all 64 bits."""
    client.ask(PUT, metric("seats", UNIQUE))
    rows = [event("seats", 1, value, operation=1) for value in (7, 7, 8, 2**64 - 1)]
    assert client.ingest([*rows, event("seats", 1, 8, operation=2)]) == (OK, 5, 0)
    assert current(client, "seats", 1)[1] == 2


def test_a_negative_sum_has_128_bits(client, server):
    """Clients read the sum as unsigned."""
    client.ask(PUT, metric("negative", SUM))
    with Client(server) as sdk:
        sdk.ingest_columns("negative", account_ids=1, values=-5)
    assert current(client, "negative", 1)[:2] == (2**128 - 5, 1)


def test_events_are_listed(client):
    """Both bounds are included."""
    client.ask(PUT, metric("seen", SUM))
    start = 1_700_000_000 * SECOND
    client.ingest([event("seen", 77, value, time=start + value) for value in range(1, 5)])
    for tail in (b"", bytes(8)):
        status, answer = client.ask(EVENTS, struct.pack("<Qqq", 77, start + 2, start + 3) + tail)
        assert (status, struct.unpack_from("<II", answer)) == (OK, (2, 0))
        assert len(answer) == 8 + 2 * 104
        for offset, value in ((8, 2), (112, 3)):
            _, at, account, code, found, operation = struct.unpack_from("<QqQ64sQB7x", answer, offset)
            assert (at, account, code.rstrip(b"\0")) == (start + value, 77, b"seen")
            assert (found, operation) == (value, 0)
    assert client.ask(EVENTS, struct.pack("<Qqq", 77, 0, EVER))[1][:4] == b"\x04\0\0\0"


def alert_of(record):
    offset, account, code, threshold, value, _ = struct.unpack("<QQ64s32sQq8x", record)
    return offset, account, code.rstrip(b"\0"), threshold.rstrip(b"\0"), value


def test_alerts_are_pushed_and_listed(client, server, monkeypatch):
    """The client keeps the greatest offset, and asks from the next one on: no alert lies below, and old ones
    may repeat.
    """
    client.ask(PUT, metric("watched", SUM, thresholds=[("ten", 10, 0), ("more", 20, 0)]))
    began = time.time_ns()
    with UnimeterClient(server) as listener:
        assert listener.ask(PUSH) == (OK, b"")
        assert client.ingest([event("watched", 5, 11)]) == (OK, 1, 0)
        assert client.ingest([event("watched", 5, 11)]) == (OK, 1, 0)
        pushes = []
        for _ in range(2):
            kind, request_id, payload = listener.receive()
            assert (kind, request_id, len(payload), payload[136:]) == (0x35, 0, 144, bytes(8))
            pushes.append(alert_of(payload[:136]))
        assert [push[1:] for push in pushes] == [(5, b"watched", b"ten", 11), (5, b"watched", b"more", 22)]
        assert began - SECOND < pushes[0][0] < pushes[1][0] < time.time_ns() + SECOND
        assert listener.ask(MAP)[0] == OK
    since = pushes[1][0] + 1
    for account in (5, 0):
        status, answer = client.ask(ALERTS, struct.pack("<QQ", account, since))
        assert (status, len(answer)) == (OK, 2 * 136)
        listed = [alert_of(answer[:136]), alert_of(answer[136:])]
        assert all(alert[0] >= since for alert in listed)
        assert [alert[1:] for alert in listed] == [push[1:] for push in pushes]
    monkeypatch.setattr(calls, "ALERTS_PAGE", 1)
    assert alert_of(client.ask(ALERTS, struct.pack("<QQ", 5, 0))[1])[3] == b"ten"
    assert len(client.ask(ALERTS, struct.pack("<QQ", 5, since))[1]) == 2 * 136, (
        "an answer brings the client on"
    )
    assert client.ask(ALERTS, struct.pack("<QQ", 6, 0)) == (OK, b"")
    assert client.ask(ALERTS, struct.pack("<QQ", 5, since + 120 * SECOND)) == (OK, b"")
    assert current(client, "watched", 5)[5] == 3


@pytest.mark.ci
def test_answers_come_in_the_order_of_the_requests(client):
    """A question counts the events of the requests before it, and none of those behind it."""
    client.ask(PUT, metric("ordered", SUM))
    question = struct.pack("<Q64s", 1, b"ordered")
    sent = []
    for _ in range(400):
        sent.append((client.send(ASYNC, events([event("ordered", 1)])), None))
        sent.append((client.send(SYNC, events([event("ordered", 1)])), None))
        sent.append((client.send(CURRENT, question), len(sent) // 3 * 2 + 2))
    for request_id, count in sent:
        status, answered, answer = client.receive()
        assert (status, answered) == (OK, request_id)
        if count is not None:
            assert totals(answer)[1] == count


@pytest.mark.ci
def test_the_last_request_has_the_last_value(client):
    """Requests under way at the same time are stored in their order, whatever else they hold."""
    for code in ("level", "beside"):
        client.ask(PUT, metric(code, LATEST))
    for value in range(300):
        others = [event("beside", 1), event("beside", 1, time=SECOND * 10**9)] * (value % 3)
        client.send(ASYNC, events([*others, event("level", 1, value)]))
    assert all(client.receive()[0] == OK for _ in range(300))
    assert current(client, "level", 1)[3] == 299


@pytest.mark.parametrize("kind", [0x11, 0x35, 0x40, 0x41, 0x42, 0x43, 0x44, 0x99])
def test_requests_that_are_not_served_are_errors(client, kind):
    """The connection goes on."""
    assert client.ask(kind, b"anything") == (FAILED, b"")
    assert client.ask(MAP, version=2) == (FAILED, b"")
    assert client.ask(MAP)[0] == OK


def test_settings_choose_the_address_and_the_form_of_lists(tmp_path):
    """As behind a published port, and for clients that read what Unimeter's server writes."""

    def ask(address):
        with UnimeterClient(address) as client:
            thresholds = [("low", 5, 1)]
            whole = metric("whole", SUM, [dimension("region", "eu", "us")], thresholds, period=1, day=15)
            assert client.ask(PUT, whole) == (OK, b"")
            assert client.ask(MAP)[1][:24] == b"meter.example:7001".ljust(24, b"\0")
            listed = client.ask(LIST)[1]
            assert listed[:8] == b"\x01" + bytes(7)
            assert listed[8:72] == whole[:64]
            assert listed[8 + 132 :] == whole[132:]
            client.ingest([event("whole", 1, 5)])
            status, answer = client.ask(ALERTS, struct.pack("<QQ", 1, 0))
            assert (status, len(answer), answer[:8]) == (OK, 8 + 136, b"\x01" + bytes(7))

    async def run():
        settings = Settings(
            port=0, data_dir=str(tmp_path), unimeter_address="meter.example:7001", unimeter_lists="counted"
        )
        async with dev.running(settings) as node:
            await asyncio.to_thread(ask, node.address)

    asyncio.run(run())


async def test_a_cluster_that_asks_for_keys_serves_no_such_client(tmp_path):
    """The protocol has no keys. Connections that stand are refused, too, and get no alerts."""
    key = "an administrator's key for tests"
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=key)) as node:
        client = await asyncio.to_thread(UnimeterClient, node.address)
        assert await asyncio.to_thread(client.ask, PUT, metric("m", SUM, thresholds=[("t", 1, 0)])) == (
            OK,
            b"",
        )
        assert await asyncio.to_thread(client.ask, PUSH) == (OK, b"")
        async with AsyncClient(node.address, key=key) as sdk:
            assert (await sdk.keys.require()).required
            while (await asyncio.to_thread(client.ask, MAP))[0] == OK:  # noqa: ASYNC110
                await asyncio.sleep(0)
            requests = {
                **dict.fromkeys((ASYNC, SYNC), events([event("m", 1)])),
                **dict.fromkeys((PUT, DELETE), metric("m", SUM)),
                **dict.fromkeys((MAP, LIST, PUSH), b""),
                **dict.fromkeys((USAGE, BREAKDOWN), usage("m", 1, 0, EVER)),
                CURRENT: struct.pack("<Q64s", 1, b"m"),
                EVENTS: struct.pack("<Qqq", 1, 0, EVER),
                ALERTS: bytes(16),
            }
            for kind, payload in requests.items():
                assert await asyncio.to_thread(client.ask, kind, payload) == (FAILED, b"")
            assert (await sdk.ingest_columns("m", account_ids=1)).ok
            assert len(await sdk.list_alerts(1)) == 1
            with pytest.raises(ConnectionError):
                await asyncio.to_thread(client.receive)
        client.socket.close()
