"""Clients that two generators make from the OpenAPI document: they compile, send an event with a key, and
read a filtered total.
"""

import os
import tempfile
from pathlib import Path

import pytest

from tallymark import AggType, AsyncClient, DimensionFilter, EventSource, MetricSchema

from .conftest import ADMIN
from .javascript import INSTALLED, each_tsc, run

TYPESCRIPT = """
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

const client = createClient<paths>({
  baseUrl: "ADDRESS",
  headers: { Authorization: "Bearer SECRET" },
  querySerializer: { object: { style: "form", explode: true } },
});
await client.POST("/v1/metrics", { body: { code: "calls" } });
for (const model of ["small", "small", "large"]) {
  await client.POST("/v1/events", {
    params: { header: { "Idempotency-Key": "first" } },
    body: { account: "acme", metric: "tokens", value: 812, properties: { model } },
  });
}
await client.POST("/v1/cloudevents", {
  headers: { "Content-Type": "application/cloudevents-batch+json" },
  body: [{ id: "1", source: "test", type: "answer", subject: "acme", data: { tokens: 100, model: "small" } }],
});
const { data } = await client.GET("/v1/usage",
  { params: { query: { metric: "tokens", filters: { "filter.model": "small" } } } });
console.log(data?.total);
"""
PYTHON = """
from made import AuthenticatedClient
from made.api.default import store, usage
from made.models import NewEvent, NewEventProperties, UsageFilters

client = AuthenticatedClient("ADDRESS", token="SECRET")
for model in ("small", "small", "large"):
    event = NewEvent(account="acme", metric="tokens", value=812,
        properties=NewEventProperties.from_dict({"model": model}))
    assert store.sync(client=client, body=event, idempotency_key="first").stored == 1
print(usage.sync(client=client, metric="tokens",
    filters=UsageFilters.from_dict({"filter.model": "small"})).total)
"""


@pytest.fixture
async def program(node, address):
    """Return a function that fits a program to a server that asks for keys."""
    source = EventSource(type="answer", value="$.tokens", dimensions={"model": "$.model"})
    async with AsyncClient(node.address, key=ADMIN) as client:
        await client.metrics.create(
            MetricSchema(
                code="tokens", agg_type=AggType.SUM, filters=[DimensionFilter(key="model")], source=source
            )
        )
        secret = (await client.keys.create("mine", ["ingest", "read", "manage"])).secret
        await client.keys.require()
    return lambda text: text.replace("ADDRESS", address).replace("SECRET", secret)


@pytest.mark.long
@each_tsc
async def test_a_client_in_typescript(program, address, tsc):
    tools = INSTALLED / "node_modules/.bin"
    with tempfile.TemporaryDirectory(dir=INSTALLED) as folder:
        Path(folder, "main.ts").write_text(program(TYPESCRIPT))  # noqa: ASYNC240
        await run(
            tools / "openapi-typescript",
            f"{address}/openapi.json",
            "-o",
            "api.d.ts",
            cwd=folder,
            no_proxy="*",
        )
        await run(
            tsc,
            "--strict",
            "--module",
            "nodenext",
            "--target",
            "es2022",
            "main.ts",
            cwd=folder,
        )
        assert await run("node", "main.js", cwd=folder) == "912\n"


@pytest.mark.long
async def test_a_client_in_python(program, address, tmp_path):
    tools = INSTALLED / "python/bin"
    given = {"cwd": tmp_path, "no_proxy": "*", "PATH": f"{tools}:{os.environ['PATH']}"}
    options = [
        "--url",
        f"{address}/openapi.json",
        "--meta",
        "none",
        "--output-path",
        "made",
        "--fail-on-warning",
    ]
    await run(tools / "openapi-python-client", "generate", *options, **given)
    assert await run(tools / "python", "-c", program(PYTHON), **given) == "812\n"
