"""The JavaScript client keeps what a store refuses for want of memory."""

import json

import pytest

from tallymark import AggType, Allowance, AsyncClient, DimensionFilter, Draw, Event, Feature, MetricSchema

from .conftest import ADMIN
from .javascript import PACKAGE, run

pytestmark = pytest.mark.long

PROGRAM = """
const { Client } = await import(process.env.CLIENT);
const refused = [];
const onRefused = ({ code, isKept }) => refused.push([code, isKept]);
const client = new Client(process.env.URL, { key: process.env.KEY, outbox: "outbox", onRefused });
for (const account of ["newco", "acme"]) client.track({ account, metric: "tokens", value: 5 });
await client.flush();
const reserve = (properties) => client.reserve("acme", "ai", 10, (held) => held, { properties });
console.log(await reserve({ member: "new" }).catch((error) => error.message));
const job = await reserve({ file: "new" }); // no metric of the feature has this dimension
job.use({ tokens: 7, pages: 1 }); // after the block, so nobody waits for this settlement
await client.close();
console.log(JSON.stringify(refused));
"""


async def test_events_are_kept_and_reserved_usage_is_refused_beforehand_or_stored(
    node, address, tmp_path_factory
):
    """The existing account's event is stored."""
    async with AsyncClient(node.address, key=ADMIN) as client:
        member = [DimensionFilter(key="member")]
        await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM, filters=member))
        file = [DimensionFilter(key="file")]
        await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM, filters=file))
        await client.features.create(Feature("ai", [Draw("tokens")], Allowance(100)))
        await client.ingest(Event("acme", "tokens", 1))
        assert (await client.entitlement("acme", "ai")).left == 99
        watch = node._store.capacity  # 92% full: from 120% on, a late settlement could add no value
        watch.limit_bytes = int(watch.capacity().memory.used_bytes / 0.92)
        await watch.check()
        environment = {"CLIENT": str(PACKAGE / "src/index.js"), "URL": address, "KEY": ADMIN}
        folder = tmp_path_factory.mktemp("application")
        output = await run("node", "--input-type=module", "-e", PROGRAM, cwd=folder, **environment)
        assert "memory is nearly full" in output.splitlines()[-2]
        assert json.loads(output.splitlines()[-1]) == [["memory_full", True]]
        assert (await client.entitlement("acme", "ai")).used == 13
