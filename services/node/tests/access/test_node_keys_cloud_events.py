"""A file of CloudEvents, loaded by command with a key: it counts for every metric of its types, or for
none.
"""

import asyncio
import json

import pytest
from click.testing import CliRunner

from tallymark import AggType, AsyncClient, EventSource, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import Period

from ....conftest import Http

pytestmark = pytest.mark.ci

ADMIN = "an administrator's key for tests"


async def test_a_key_for_one_of_two_metrics_stores_nothing(tmp_path):
    """Nor does the refusal name the other metric. A metric of the key's own may count another type."""
    path = tmp_path / "events.jsonl"
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path / "data"), admin_key=ADMIN)) as node,
        AsyncClient(node.address, key=ADMIN) as client,
    ):
        for code, kind in (("calls", "request"), ("secrets", "request"), ("jobs", "job")):
            await client.metrics.create(MetricSchema(code=code, source=EventSource(type=kind)))
        key = (await client.keys.create("calls", "ingest", metric_codes=["calls", "jobs"])).secret
        await client.keys.require()

        async def load(kind):
            event = {"specversion": "1.0", "id": "1", "source": "s", "type": kind, "subject": "acme"}
            path.write_text(json.dumps(event | {"time": "2026-11-01T00:00:00Z"}))
            arguments = ["ingest", "--yes", str(path), "--server", node.address]
            found = await asyncio.to_thread(CliRunner().invoke, cli, arguments, env={"TALLYMARK_KEY": key})
            counts = [
                (await client.query("acme", code, Period(0, 2**62))).count
                for code in ("calls", "secrets", "jobs")
            ]
            return found.exit_code, found.output, counts

        status, said, counts = await load("request")
        assert (status, counts) == (2, [0, 0, 0])
        assert "'request'" in said
        assert "secrets" not in said
        status, said, counts = await load("job")
        assert (status, counts) == (0, [0, 0, 1]), said


async def test_a_refused_event_names_no_other_metric(tmp_path):
    """Nor what that metric looks for in the event's data."""
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path / "data"), admin_key=ADMIN)) as node,
        AsyncClient(node.address, key=ADMIN) as client,
    ):
        for code, path in (("jobs", "$.v"), ("secrets", "$.hidden")):
            source = EventSource(type="job", value=path)
            await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, source=source))
        key = (await client.keys.create("jobs", "ingest", metric_codes=["jobs"])).secret
        await client.keys.require()
        api = Http(node.api_address)
        event = {
            "specversion": "1.0",
            "id": "1",
            "source": "s",
            "type": "job",
            "subject": "acme",
            "data": {"v": 1},
        }
        headers = {"Content-Type": "application/cloudevents+json", "Authorization": f"Bearer {key}"}
        for path in ("/v1/events", "/v1/files", "/v1/files/preview"):
            body = json.dumps(event)
            status, found, _ = await asyncio.to_thread(api, "POST", path, body=body, headers=headers)
            assert (status, found["code"]) == (403, "not_allowed"), path
            assert "secrets" not in str(found)
            assert "hidden" not in str(found)
