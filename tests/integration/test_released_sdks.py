"""Released SDKs make the steps of corrections, joins and backfills themselves, also beside operations on the
same account.
"""

import asyncio
import os
import sys
import tarfile
from pathlib import Path

import pytest

from tallymark import AggType, AsyncClient, Draw, Event, EventSource, Feature, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

pytestmark = pytest.mark.ci

FOLDER = Path(__file__).parent / "released"
_PROGRAM = """
import sys
import tallymark
from tallymark import Client, NotFoundError, ServerError
assert not hasattr(tallymark, "Operation")
with Client([sys.argv[1]]) as client:
    print("ready", flush=True)
    for number in range(10):
        client.void("acme", "gb", id=f"both {number}", reason="released")
        client.amend("acme", "gb", id=f"old {number}", value=1)
    if hasattr(client, "corrections"):
        client.corrections.apply(client.corrections.preview("gb", (0, 2**62), account="acme",
            id_prefix="twice", factor=2), "doubled")
        client.corrections.apply(client.corrections.preview("gb", (0, 2**62), account="acme",
            id_prefix="undone"), "undone")
        client.corrections.revert("gb", "undone")
        assert client.accounts.join("trial", into="acme").credits == {"plan": 40}
        for level in range(10):
            client.set_level("acme", "disk", 100 + level)
        client.set_level("acme", "disk", 7)
    try:
        client.backfill("copied")
    except (NotFoundError, ServerError):  # the operation's version has taken the place of this one
        client.backfill("copied")
"""


async def _beside(client: AsyncClient, knows_joins: bool) -> None:
    for number in range(10):
        await client.void("acme", "gb", id=f"both {number}")
    await client.ingest(Event("acme", (await client.loads.create("gb", "file")).code, 90))
    preview = await client.corrections.preview("gb", ALL_TIME, account="acme", id_prefix="replaced")
    await client.corrections.apply(preview, "replaced", with_load="file")
    assert (await client.accounts.join("trial", into="acme")).credits == {"plan": 40}
    for level in range(10 * knows_joins):
        await client.set_level("acme", "disk", level)
    await client.set_level("acme", "disk", 7)
    await client.backfill("copied")


@pytest.mark.parametrize("archive", ["f14e689-programs", "9ef5689-sdk"])
async def test_both_ways_count_once(archive, server, tmp_path):
    with tarfile.open(FOLDER / f"{archive}.tar.xz") as stored:
        stored.extractall(tmp_path / "release")
    path = os.pathsep.join(
        str(tmp_path / "release" / "libs" / one) for one in ("client", "protocol", "framing")
    )
    has_corrections = archive.startswith("9ef5689")
    await server.start()
    async with AsyncClient([server.address]) as client:
        for code in ("gb", "calls", "spent"):
            await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
        await client.metrics.create(MetricSchema(code="disk", agg_type=AggType.TIME_SUM, time_unit="hour"))
        await client.features.create(Feature("plan", [Draw("spent")]))
        await client.grant("trial", "plan", 40, id="paid")
        ids = [
            f"{kind} {number}"
            for kind in ("both", "old", "twice", "undone", "replaced")
            for number in range(10)
        ]
        assert (
            await client.ingest([Event("acme", code, 10, id=one) for one in ids for code in ("gb", "calls")])
        ).ok
        await client.metrics.create(
            MetricSchema(code="copied", agg_type=AggType.SUM, source=EventSource(metric="calls"))
        )
        program = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            _PROGRAM,
            server.address,
            env=os.environ | {"PYTHONPATH": path},
            stdout=asyncio.subprocess.PIPE,
        )
        assert await program.stdout.readline() == b"ready\n"
        await _beside(client, has_corrections)
        assert await program.wait() == 0
        totals = [(await client.query("acme", code, ALL_TIME)).total for code in ("gb", "copied")]
        assert totals == [0 + 10 + (200 if has_corrections else 100) + 100 + 90, 500]
        assert [(await client.entitlement(one, "plan")).left for one in ("trial", "acme")] == [0, 40]
        assert (await client.query_realtime("acme", "disk")).amount == 7
        kinds = [one.kind async for one in client.operations.list(account="acme")]
        assert (
            kinds.count("void") + kinds.count("amend") == 20
        )  # the copies of f14e689 don't say which it was
        assert kinds.count("correct") == 1 + 2 * has_corrections
