"""What keys that are bound to metrics may do by the routes of other products, and with CloudEvents."""

import asyncio
import http.client
import json

import pytest

from tallymark import AsyncClient, Draw, EventSource, Feature, MetricSchema, TallymarkError, current_month
from tallymark_node import dev
from tallymark_node.config import Settings

from ...conftest import Http

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"
CHAT = {
    "type": "chat",
    "specversion": "1.0",
    "source": "/chat",
    "subject": "acme",
    "data": {"model": "small"},
}


@pytest.fixture
async def node(tmp_path):
    """Return a server where two metrics count CloudEvents of the type `chat`."""
    async with dev.running(Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)) as running:
        async with AsyncClient(running.address, key=ADMIN) as client:
            for code in ("mine", "hidden"):
                await client.metrics.create(MetricSchema(code=code, source=EventSource(type="chat")))
            assert (await client.keys.require()).required
        yield running


async def key_for(node, *allow):
    """Create a key for the metrics `mine` and `new`; return its secret."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        return (await client.keys.create(f"mine {allow}", allow, metric_codes=["mine", "new"])).secret


async def ask(node, key, path, document, content_type="application/json"):
    """Send a document; return the status and the answer."""

    def run():
        connection = http.client.HTTPConnection(node.api_address, timeout=30)
        headers = {"Authorization": f"Bearer {key}", "Content-Type": content_type}
        connection.request("POST", path, json.dumps(document), headers)
        answer = connection.getresponse()
        found = answer.status, answer.read().decode()
        connection.close()
        return found

    return await asyncio.to_thread(run)


@pytest.mark.parametrize(
    ("path", "content_type"),
    [
        ("/v1/events", "application/cloudevents-batch+json"),
        ("/api/v1/events", "application/cloudevents-batch+json"),
        ("/v1/files", "application/octet-stream"),
    ],
)
async def test_events_count_for_all_their_metrics_or_none(node, path, content_type):
    """Counted for those alone that the key covers, they would be missing from the others, and nobody would
    know.
    """
    key = await key_for(node, "ingest")
    status, text = await ask(node, key, path, [{**CHAT, "id": "1"}, {**CHAT, "id": "2"}], content_type)
    assert (status, "bound to other metrics" in text) == (403, True), text
    async with AsyncClient(node.address, key=ADMIN) as client:
        totals = [(await client.query("acme", code, current_month())).total for code in ("mine", "hidden")]
    assert totals == [0, 0]


METER = {"slug": "new", "eventType": "chat", "aggregation": "COUNT"}
BILLABLE = {"billable_metric": {"code": "new", "aggregation_type": "count_agg"}}


@pytest.mark.parametrize(
    ("path", "document"), [("/api/v1/meters", METER), ("/api/v1/billable_metrics", BILLABLE)]
)
async def test_a_key_for_some_metrics_counts_no_events_of_others(node, path, document):
    """Neither by a meter nor by a billable metric.

    What an administrator has made, its program may make again.
    """
    key = await key_for(node, "manage")
    status, text = await ask(node, key, path, document)
    assert (status, "a key for all metrics can set this source" in text) == (403, True), text
    assert (await ask(node, ADMIN, path, document))[0] in {200, 201}
    assert (await ask(node, key, path, document))[0] in {200, 201}


async def test_errors_name_no_other_metric_by_any_way(node):
    """Through the SDK and over HTTP alike: not in a suggestion, nor as the reason why a metric can't be
    deleted.
    """
    key = await key_for(node, "manage")
    async with AsyncClient(node.address, key=ADMIN) as admin, AsyncClient(node.address, key=key) as client:
        await admin.metrics.create(MetricSchema(code="newer", source=EventSource(metric="mine")))
        for code, told, to_admin in (
            (
                "mine",
                "the events of 'mine' count for another metric as well: delete that metric first",
                "'newer'",
            ),
            ("new", "there is no metric 'new'", "did you mean 'newer'"),
        ):
            with pytest.raises(TallymarkError, match=to_admin):
                await admin.metrics.delete(code)
            with pytest.raises(TallymarkError) as raised:
                await client.metrics.delete(code)
            assert raised.value.message == told
            assert "newer" not in str(raised.value.details)
            headers = {"Authorization": f"Bearer {key}"}
            _, found, _ = await asyncio.to_thread(
                Http(node.api_address), "DELETE", f"/v1/metrics/{code}", headers=headers
            )
            assert found["detail"] == told


async def test_errors_name_no_other_feature(node):
    """A key for a metric doesn't cover the feature that the metric draws on."""
    key = await key_for(node, "manage")
    async with AsyncClient(node.address, key=ADMIN) as admin, AsyncClient(node.address, key=key) as client:
        await admin.features.create(Feature(code="gold", draws=[Draw("mine")]))
        with pytest.raises(TallymarkError, match=r"^another feature needs the metric 'mine'"):
            await client.metrics.delete("mine")


async def test_an_export_of_all_metrics_needs_a_key_for_all(node):
    headers = {"Authorization": f"Bearer {await key_for(node, 'read')}"}
    for query, wanted in (("", 403), ("&metric=hidden", 403), ("&metric=mine", 200)):
        status, *_ = await asyncio.to_thread(
            Http(node.api_address), "GET", f"/v1/export?period=2026-11{query}", headers=headers
        )
        assert status == wanted, query
