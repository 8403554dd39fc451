"""CloudEvents' own Python package, unchanged, against the HTTP API: each form of an event counts the same."""

import asyncio
import http.client
import itertools
import json

import pytest
from cloudevents.conversion import to_binary, to_structured
from cloudevents.http import CloudEvent

from tallymark import (
    AggType,
    AsyncClient,
    DimensionFilter,
    EventSource,
    MetricSchema,
    PeriodType,
    current_month,
)

from .conftest import ADMIN

pytestmark = pytest.mark.ci

DATA = {"tokens": 812, "model": "small"}


@pytest.fixture
async def client(node):
    """Return a client of a server where a metric counts events of the type `llm.completion`."""
    async with AsyncClient(node.address, key=ADMIN) as found:
        await found.metrics.create(
            MetricSchema(
                code="tokens",
                agg_type=AggType.SUM,
                filters=[DimensionFilter(key="model")],
                period_type=PeriodType.CALENDAR,
                source=EventSource(type="llm.completion", value="$.tokens", dimensions={"model": "$.model"}),
            )
        )
        yield found


def send(node, headers, body):
    """Send what the package has made of an event; return the status and the answer."""
    connection = http.client.HTTPConnection(node.api_address, timeout=30)
    connection.request("POST", "/v1/events", body, {**headers, "Authorization": f"Bearer {ADMIN}"})
    answer = connection.getresponse()
    found = answer.status, json.loads(answer.read())
    connection.close()
    return found


async def test_an_event_counts_in_each_form(node, client):
    """With its value and its dimension. Data that a program has encoded itself are binary to the package."""
    encoded = json.dumps(DATA).encode()
    for version, form, data in itertools.product(("1.0", "0.3"), (to_structured, to_binary), (DATA, encoded)):
        account = f"{version} {form.__name__} {type(data).__name__}"
        attributes = {
            "specversion": version,
            "type": "llm.completion",
            "source": "/chat",
            "subject": account,
        }
        as_it_is = form is to_binary and data is encoded
        headers, body = form(
            CloudEvent(attributes, data), data_marshaller=(lambda found: found) if as_it_is else None
        )
        for stored in (1, 0):
            answer = {"stored": stored, "duplicates": 1 - stored}
            assert await asyncio.to_thread(send, node, headers, body) == (200, answer), account
        usage = await client.query(account, "tokens", current_month(), filters={"model": ["small"]})
        assert (usage.total, usage.count) == (812, 1), account


async def test_a_name_that_the_package_leaves_in_latin_1_is_refused(node, client):
    """http.client writes headers so; two customers would be one."""
    attributes = {"type": "llm.completion", "source": "/chat", "subject": "José"}
    headers, body = to_binary(CloudEvent(attributes, DATA))
    status, problem = await asyncio.to_thread(send, node, headers, body)
    assert (status, "percent-encoded UTF-8" in problem["detail"]) == (400, True), problem
    headers, body = to_structured(CloudEvent(attributes, DATA))
    assert (await asyncio.to_thread(send, node, headers, body))[0] == 200
    assert (await client.query("José", "tokens", current_month())).total == 812
