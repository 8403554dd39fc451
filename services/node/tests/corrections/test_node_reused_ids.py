"""New usage with the id of a voided event."""

from __future__ import annotations

import asyncio
import time

import pytest

from tallymark import (
    AggType,
    AsyncClient,
    Client,
    Draw,
    Event,
    Feature,
    IngestError,
    MetricSchema,
    NotFoundError,
    Period,
)
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.messages import FrameType
from tallymark_protocol.periods.instants import rfc3339

MOMENT = 1_790_000_000_000_000_000


@pytest.fixture(scope="module")
def client(server):
    """Return a client of the module's server."""
    with Client([server]) as found:
        yield found


@pytest.fixture
def metric(client, request):
    """Return a metric of the test's own."""
    code = request.node.name[-40:]
    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    return code


def _total(client, metric):
    return client.query_realtime("acme", metric).total


def test_an_id_is_free_once_its_event_is_voided(client, metric):
    """Each use counts once, and is voided by the same id."""
    job = Event("acme", metric, 5, id="job")
    client.ingest(job)
    for _ in range(3):
        assert client.void("acme", metric, id="job").is_new
        assert _total(client, metric) == 0
        assert client.ingest(job).n_stored == 1
        assert client.ingest(job).n_duplicates == 1
        assert _total(client, metric) == 5


def test_a_late_repeat_of_a_voided_event_counts_for_nothing(client, metric):
    """An equal event with a time of its own is the voided one; another value makes it new usage."""
    job = Event("acme", metric, 5, id="job", timestamp=MOMENT)
    client.ingest(job)
    client.void("acme", metric, id="job")
    assert client.ingest(job).n_duplicates == 1
    assert client.ingest(Event("acme", metric, 6, id="job", timestamp=MOMENT)).n_stored == 1
    assert client.query("acme", metric, Period(MOMENT, MOMENT + 1)).total == 6


def test_the_id_of_an_amended_event_is_in_use(client, metric):
    """Until the amended event is voided as well."""
    job = Event("acme", metric, 5, id="job")
    client.ingest(job)
    client.amend("acme", metric, id="job", value=3)
    assert client.ingest(job).n_duplicates == 1
    assert _total(client, metric) == 3
    client.void("acme", metric, id="job")
    assert client.ingest(job).n_stored == 1
    client.amend("acme", metric, id="job", value=4)
    assert _total(client, metric) == 4


async def test_a_call_without_an_answer_keeps_its_first_outcome(server, client, metric):
    """A repeat is no new usage because somebody has voided the stored event before the call is made again."""
    jobs = [Event("acme", metric, 5, id="plain"), Event("acme", metric, 5, id="amended")]
    client.ingest(jobs)
    client.amend("acme", metric, id="amended", value=3)
    async with AsyncClient([server]) as deaf:
        link = deaf._gateways.link
        read = link.on_received
        link.on_received = lambda frames: read([one for one in frames if one.type != FrameType.RECEIPT])
        with pytest.raises(IngestError) as lost:
            await deaf.ingest(jobs, timeout=0.3)
        del link.on_received
        client.void("acme", metric, id="plain")
        client.void("acme", metric, id="amended")
        assert (await lost.value.retry()).n_duplicates == 2
    assert _total(client, metric) == 0


def test_a_look_tells_new_usage_from_repeats(client, metric):
    """A look stores nothing."""
    client.ingest([Event("acme", metric, 1, id="a"), Event("acme", metric, 1, id="b")])
    client.void("acme", metric, id="a")
    found = client.check_columns(metric, account_ids=["acme", "acme"], values=[1, 1], ids=["a", "b"])
    assert [one.index for one in found.duplicates] == [1]
    assert _total(client, metric) == 1


def test_a_batch_has_new_usage_among_repeats(client, metric):
    """Each event gets its own outcome."""
    batch = [Event("acme", metric, 1 << at, id=f"row-{at}") for at in range(8)]
    client.ingest(batch)
    for at in (1, 4, 6):
        client.void("acme", metric, id=f"row-{at}")
    receipt = client.ingest([*batch, Event("acme", metric, 256, id="row-8")])
    assert (receipt.n_stored, receipt.n_duplicates) == (4, 5)
    assert _total(client, metric) == 511


def test_work_that_is_done_again_is_judged_by_its_limit(client, metric):
    """A voided take gives back what it had used, and the next take with its id uses it."""
    client.features.create(Feature(code=metric, draws=[Draw(metric)]))
    client.grant("acme", metric, 10, id="plan")
    assert client.take("acme", metric, 6, id="scan").left == 4
    client.void("acme", metric, id="scan")
    assert client.take("acme", metric, 6, id="scan").left == 4
    assert client.take("acme", metric, 6, id="scan")
    assert client.entitlement("acme", metric).left == 4
    client.void("acme", metric, id="scan")
    assert client.take("acme", metric, 8, id="other")
    refused = client.take("acme", metric, 6, id="scan")
    assert (refused.allowed, refused.left) == (False, 2)
    assert _total(client, metric) == 8


def test_an_unused_id_names_no_event(client, metric):
    """A void of an id that no event has is refused."""
    with pytest.raises(NotFoundError):
        client.void("acme", metric, id="job")


def test_a_job_that_is_delivered_again_is_known_by_its_time(api):
    """Over HTTP: the voided job's late repeat takes nothing, and another job under its id does."""
    assert api("POST", "/v1/metrics", {"code": "scans"})[0] == 201
    document = {"code": "scans", "draws": [{"metric": "scans"}], "default": {"amount": 5, "every": "month"}}
    assert api("POST", "/v1/features", document)[0] == 201
    job = {"account": "acme", "metric": "scans", "id": "job", "time": rfc3339(time.time_ns())}
    assert api("POST", "/v1/take", job)[1]["left"] == "4"
    assert api("POST", "/v1/events/void", {"account": "acme", "metric": "scans", "id": "job"})[0] == 200
    assert api("POST", "/v1/take", job)[1]["left"] == "5"
    del job["time"]
    assert api("POST", "/v1/take", job)[1]["left"] == "4"


@pytest.mark.ci
async def test_work_counts_each_time_however_long_it_is_done_again(tmp_path):
    """Repeats keep an id in use for longer than its first void is remembered."""
    settings = Settings(port=0, data_dir=str(tmp_path), dedup_window_seconds=2)
    async with dev.running(settings) as node, AsyncClient([node.address]) as client:
        await client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM))
        jobs = [Event("acme", "jobs", 5, id="plain"), Event("acme", "jobs", 5, id="amended")]
        for _ in range(6):
            assert (await client.ingest(jobs)).n_stored == 2
            await client.amend("acme", "jobs", id="amended", value=3)
            assert (await client.query_realtime("acme", "jobs")).total == 8
            for job in jobs:
                assert (await client.void("acme", "jobs", id=job.id)).is_new
            await asyncio.sleep(0.7)
