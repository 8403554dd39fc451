"""A cluster is upgraded node by node, while everybody sends and reads.

The programs of an early build lie in `released/` and are compiled here. `releases` installs the releases.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from cluster import Cluster
from cluster_load import World
from processes import RoleProcess
from releases import EARLIER, FORMATS, LAST, command_of, refusal
from tests.plugins.tiers import rest_for_release

from tallymark import (
    AggType,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    UnavailableError,
    current_month,
)
from tallymark_node.main import cli
from tallymark_protocol.release import DATA_FORMAT, VERSION

PROGRAMS = Path(__file__).parent / "released" / "5e4f8a0-programs.tar.xz"

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def earlier(tmp_path_factory) -> str:
    """Return the PYTHONPATH of the earlier release, with its native core."""
    folder = tmp_path_factory.mktemp("earlier")
    with tarfile.open(PROGRAMS) as programs:
        programs.extractall(folder)
    subprocess.run([sys.executable, folder / "libs" / "core" / "compiling.py"], check=True)
    return os.pathsep.join(str(path) for path in sorted([*folder.glob("libs/*"), *folder.glob("services/*")]))


async def upgrade(role: RoleProcess) -> None:
    """Stop a role of the earlier release as an operator does, and start the present one in its place."""
    assert await role.stop() == 0, role.output()[-2_000:]
    role.command = role.command[1:]
    del role.environment["PYTHONPATH"]
    await role.start()


@pytest.mark.release
async def test_a_cluster_is_upgraded_under_load(earlier: str, tmp_path: Path) -> None:
    """No event is lost or doubled, no call with time enough fails, and names and features once all nodes know
    them.
    """
    cluster = Cluster(tmp_path, alerts=1)
    roles = [*cluster.stores, *cluster.gateways, cluster.query, *cluster.alerts]
    for role in roles:
        role.command = [
            "/usr/bin/env",
            *role.command,
        ]  # not forked from this process, which has the present release
        role.environment["PYTHONPATH"] = earlier
    world = World(cluster, 7)
    first, *others, last = cluster.stores
    try:
        await world.start()
        async with world.load():
            for role in (first, *cluster.gateways, *others, cluster.query, *cluster.alerts):
                await upgrade(role)
                await world.wait_acknowledged()
            async with AsyncClient(cluster.addresses) as client:
                with pytest.raises(UnavailableError, match="finish the upgrade"):
                    await client.ingest(Event("acme", "calls"), timeout=5)
                with pytest.raises(UnavailableError, match="doesn't support features"):
                    await client.features.create(Feature("calls", draws=[Draw("calls")]), timeout=2)
                with pytest.raises(UnavailableError, match="has no MIN metrics"):
                    await client.metrics.create(MetricSchema(code="least", agg_type=AggType.MIN), timeout=2)
                await upgrade(last)
                await world.wait_acknowledged()
                await client.metrics.create(MetricSchema(code="named", agg_type=AggType.SUM, decimals=2))
                assert (await client.ingest([Event("acme", "named", 5), Event("zoo", "named", 7)])).ok
                assert str((await client.query("acme", "named", current_month())).total) == "0.05"
                await client.features.create(Feature("named", draws=[Draw("named")]))
                await client.grant("acme", "named", 10, id="payment")
                assert [bool(await client.take("acme", "named", 6)) for _ in range(2)] == [True, False]
    finally:
        cluster.close()


@pytest.mark.parametrize("release", rest_for_release([LAST, "d807c8b"], 1))
async def test_a_release_is_upgraded_under_load_and_no_release_starts_on_its_stores(
    release: str, tmp_path: Path
) -> None:
    """`status` follows the upgrade. With etcd, only the mark in CLUSTER protects a store's folder."""
    cluster = Cluster(tmp_path, gateways=1)
    roles = [*cluster.gateways, *cluster.stores, cluster.query]
    present = {role: role.command for role in roles}
    for role in roles:
        role.command = [str(command_of(release)), *role.command[3:]]
    world, first = World(cluster, 7), cluster.stores[0]
    before = "0.2.0" if release == LAST else "0.1.0"

    async def status() -> tuple[str, int | None]:
        arguments = ["--server", cluster.addresses[0], "--json", "status"]
        shown = json.loads((await asyncio.to_thread(CliRunner().invoke, cli, arguments)).stdout)
        return shown["version"], shown["format"]

    try:
        await world.start()
        if release == LAST:
            assert (await status())[0] == before
        else:
            assert await status() == ("0.1.0 (this gateway, which can't tell the other nodes')", None)
        async with world.load():
            for role in roles:
                assert await role.stop() == 0, role.output()[-2_000:]
                role.command = present[role]
                await role.start()
                await world.wait_acknowledged()
                if role is first:
                    version, data_format = await status()
                    earlier = f"{before} (query query-1, store store-2, store store-3)"
                    assert version == f"{earlier}; {VERSION} (ingest gateway-1, store store-1)"
                    assert data_format in {None, FORMATS[release]}
        async with asyncio.timeout(60):
            while await status() != (VERSION, DATA_FORMAT):  # noqa: ASYNC110 - the leaders are other processes
                await asyncio.sleep(0.1)
        assert await first.stop() == 0
        for commit in [LAST] if release == LAST else EARLIER:
            said = await refusal(commit, first.data, "run", "--role", "store", settings=first.environment)
            why = f"has format {DATA_FORMAT}" if commit == LAST else "belongs? to (another|different) cluster"
            assert re.search(why, said), said
        await first.start()
        await cluster.wait_writable()
    finally:
        cluster.close()


_EARLIER_PROGRAM = """
import sys
from tallymark import Client, Event, MetricSchema
with Client([sys.argv[1]]) as client:
    client.metrics.create(MetricSchema(code="calls"))
    assert client.ingest([Event(1, "calls"), Event(1, "held", 5)]).ok
    print([schema.code for schema in client.metrics.list()], client.query_realtime(1, "calls").value.count)
"""


@pytest.mark.ci
async def test_an_earlier_sdk_works_beside_metrics_that_it_does_not_know(earlier: str, server) -> None:
    await server.start()
    async with AsyncClient([server.address]) as client:
        await client.metrics.create(MetricSchema(code="held", agg_type=AggType.TIME_SUM, time_unit="hour"))
        command = [sys.executable, "-c", _EARLIER_PROGRAM, server.address]
        printed = await asyncio.to_thread(
            subprocess.check_output, command, env=os.environ | {"PYTHONPATH": earlier}
        )
        assert printed == b"['calls'] 1\n"
        assert (await client.query_realtime(1, "held")).amount == 5
