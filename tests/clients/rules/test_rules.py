"""The three clients follow the same rules: `cases` has them."""

import asyncio
import concurrent.futures
import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Feature, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings

from ..conftest import ADMIN
from ..javascript import INSTALLED, ROOT
from .cases import IN_CI, LIMIT, TAKING, TRACKING
from .scene import Scene

pytestmark = pytest.mark.ci

HERE = Path(__file__).parent


@pytest.fixture(scope="session")
def go_driver(tmp_path_factory):
    folder = tmp_path_factory.mktemp("go")
    shutil.copy(HERE / "driver.go", folder)
    (folder / "go.mod").write_text(
        "module driver\n\ngo 1.22\n\nrequire tallymark v0.0.0\n\nreplace tallymark => "
        f"{ROOT / 'clients/go'}\n"
    )
    environment = os.environ | {"GOFLAGS": "-mod=mod", "GOPROXY": "off"}
    subprocess.run(
        [INSTALLED / "python/bin/go", "build", "-o", "driver"], cwd=folder, env=environment, check=True
    )
    return folder / "driver"


@contextlib.asynccontextmanager
async def running(settings):
    """Yield a server on a loop of its own: the nodes of one loop share a cluster's secret."""
    started, ending = concurrent.futures.Future(), concurrent.futures.Future()

    async def serve():
        async with dev.running(settings) as node:
            started.set_result(node)
            await asyncio.wrap_future(ending)

    serving = asyncio.create_task(asyncio.to_thread(asyncio.run, serve()))
    try:
        yield await asyncio.wrap_future(started)
    finally:
        ending.set_result(None)
        await serving


@contextlib.asynccontextmanager
async def cluster(folder):
    settings = Settings(port=0, data_dir=str(folder), admin_key=ADMIN, partition_count=1)
    async with running(settings) as node, AsyncClient(node.address, key=ADMIN) as admin:
        await admin.metrics.create(MetricSchema(code="bytes", agg_type=AggType.SUM, decimals=2))
        await admin.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await admin.features.create(Feature("api", [Draw("calls")], Allowance(LIMIT)))
        yield node, admin


@pytest.mark.parametrize(
    ("language", "case"),
    [
        *(
            pytest.param(language, case, marks=() if case in IN_CI else pytest.mark.long)
            for language in ("python", "node")
            for case in TRACKING | TAKING
        ),
        *(pytest.param("go", case, marks=pytest.mark.long) for case in TRACKING),
    ],
)
async def test_rule(language, case, tmp_path, request):
    steps = (TRACKING | TAKING)[case]
    programs = {"python": [sys.executable, HERE / "driver.py"], "node": ["node", HERE / "driver.mjs"]}
    program = programs.get(language) or [request.getfixturevalue("go_driver")]
    (tmp_path / "disk").mkdir()
    async with contextlib.AsyncExitStack() as stack:
        names = ["production", *(["staging"] if "staging" in str(steps) else [])]
        clusters = {name: await stack.enter_async_context(cluster(tmp_path / name)) for name in names}
        await Scene(language, program, clusters, tmp_path / "disk").run(steps)
