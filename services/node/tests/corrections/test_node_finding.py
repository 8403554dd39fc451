"""The store finds the event of a correction: by its place, by a remembered id, and by an id that is
forgotten.
"""

from uuid import UUID

import pytest

from tallymark import AggType, AsyncClient, Event, InvalidRequestError, MetricSchema, NotFoundError
from tallymark.history.corrections import find
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.messages import QueryEvents
from tallymark_store.queries.scan.record_source import WalSource

pytestmark = pytest.mark.ci

IDS = [7, b"\x0a", UUID(int=7), "seven"]


@pytest.fixture
async def client(request, tmp_path):
    """Return a client of a server with a metric; the parameter is for how many seconds the server remembers
    ids.
    """
    settings = Settings(port=0, data_dir=str(tmp_path), dedup_window_seconds=getattr(request, "param", 3_600))
    async with dev.running(settings) as node, AsyncClient([node.address]) as found:
        await found.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM))
        yield found


@pytest.fixture
def records_read(monkeypatch):
    """Return a list that gets the number of records of each scan of the log."""
    counts, pin = [], WalSource.pin
    monkeypatch.setattr(WalSource, "pin", lambda self, rows: counts.append(len(rows.body)) or pin(self, rows))
    return counts


async def test_a_correction_reads_only_the_records_of_its_event(client, records_read):
    """The other 200 records of the account are not read, also where the id is unknown or the event is voided
    already.
    """
    at = (await client.query_realtime("acme", "jobs")).period.start_ns
    for number in range(200):
        await client.ingest([Event("acme", "jobs", 2, at, id=f"job-{number}"), Event("acme", "jobs", 1, at)])
    voided = await client.void("acme", "jobs", id="job-150")
    place = voided.event.partition, voided.event.offset
    assert (voided.event.id, voided.is_new) == ("job-150", True)
    assert not (await client.void("acme", "jobs", id="job-150")).is_new
    assert not (await client.void("acme", "jobs", place=place)).is_new
    assert (await client.void("acme", "jobs", place=(place[0], place[1] + 1))).event.value == 1
    await client.amend("acme", "jobs", id="job-3", value=50)
    assert (await client.void("acme", "jobs", id="job-3")).event.value == 50
    with pytest.raises(NotFoundError):
        await client.void("acme", "jobs", id="job-200")
    assert max(records_read) == 1
    assert (await client.query_realtime("acme", "jobs")).total == 600 - 2 - 1 - 2


@pytest.mark.parametrize("client", [3_600, 0], indirect=True)
async def test_each_kind_of_id_is_found_remembered_or_not(client):
    """Also by the text that lists show, and not in another account or metric.

    An event of a load is refused by name.
    """
    await client.metrics.create(MetricSchema(code="others"))
    load = await client.loads.create("jobs", "bill")
    await client.ingest([Event("acme", load.code, 100, id=one) for one in ("billed", "seven")])
    await client.loads.apply("jobs", "bill")
    await client.ingest([Event("acme", "jobs", 1 + at, id=one) for at, one in enumerate(IDS)])
    await client.ingest([Event("acme", "others", id="other"), Event("globex", "jobs", id="other")])
    for at, shown in enumerate(("7", "0a", str(UUID(int=7)), "seven")):
        voided = await client.void("acme", "jobs", id=shown)
        assert (voided.event.id, voided.is_new) == (IDS[at], True)
        assert not (await client.void("acme", "jobs", id=IDS[at])).is_new
    for unknown in ("other", "07", "", "x" * 1_000, b"7"):
        with pytest.raises(NotFoundError, match="has no stored event"):
            await client.void("acme", "jobs", id=unknown)
    with pytest.raises(InvalidRequestError, match="belongs to the load 'bill'"):
        await client.void("acme", "jobs", id="billed")
    assert (await client.query_realtime("acme", "jobs")).total == 200


@pytest.mark.parametrize("client", [0], indirect=True)
async def test_an_id_that_came_again_stands_for_its_remembered_event(client):
    """A server with a window of 0 remembers the ids of its last record alone.

    Of two forgotten events, the id names neither.
    """
    for value in (1, 2):
        receipt = await client.ingest([Event(1, "jobs", value, id="a")])
        assert receipt.n_stored == 1
    assert (await find(client, 1, "jobs", id="a", place=None, timeout=None)).value == 2
    await client.ingest([Event(1, "jobs", 4)])
    with pytest.raises(InvalidRequestError, match=r"2 events of 'jobs' have the id 'a'"):
        await client.void(1, "jobs", id="a")


async def test_wrong_places_and_ids_are_refused(client):
    """The place of another account's event names nothing."""
    await client.ingest([Event(1, "jobs", id="a")])
    (event,) = [one async for one in client.list_events(1, 0, 2**62)]
    for account, place in (
        (2, (event.partition, event.offset)),
        (1, (9, event.offset)),
        (1, (0, -1)),
        (1, (0, 2**70)),
    ):
        with pytest.raises(NotFoundError, match="with the place"):
            await client.void(account, "jobs", place=place)
    with pytest.raises(InvalidRequestError, match="a place is a partition and an offset"):
        await client.void(1, "jobs", place="3:17")
    for event_ids, why in (([b"\x09a"], "id"), ([b""], "can't have 0 bytes"), ([b"\x01a"] * 5, "at most 4")):
        with pytest.raises(InvalidRequestError, match=why):
            await anext(client._events(QueryEvents(1, 0, 2**62, "jobs", event_ids=event_ids), None))


async def test_the_very_same_id_comes_before_one_that_is_shown_alike(client):
    await client.ingest(
        [Event(1, "jobs", value, id=one) for value, one in enumerate((7, b"\x0a", "7", 8, "0a"))]
    )
    found = [
        await find(client, 1, "jobs", id=one, place=None, timeout=None)
        for one in ("7", 7, b"\x0a", "8", "0a")
    ]
    assert [event.value for event in found] == [2, 0, 1, 3, 4]
