"""The last release refuses a bucket of this format, and changes no byte of it, also if it has begun it.

Each case has a folder with the bucket, which is a folder too, and with these data directories:

    old        the release's folder, as it was at the upgrade
    upgraded   the same folder, after this version has used it
"""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from releases import LAST, contents, refusal, serving, start, success
from server import Server, wait_until
from tests.plugins.tiers import rest_for_release

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_node.backup import layout
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.service import opened
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.release import DATA_FORMAT
from tallymark_runtime.object_stores.targets import FolderTarget

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the release

SECRET = "the secret of this test's cluster"
REFUSAL = f"has format {DATA_FORMAT}, and Tallymark"
# What this version has done with the release's folder and bucket:
# - continued: served them
# - claimed: only claimed the bucket, at the beginning of its first start
# - scheduled: served them with two processes, as the release did, and taken a full backup
# - by-command: served the folder, and added a backup by the command to those of the release's command
CASES = ["continued", "by-command", "claimed", "scheduled"]


def settings_of(root: Path, **others: object) -> dict[str, str]:
    named = {"backup_url": root / "bucket", "cluster_secret": SECRET} | others
    return {f"TALLYMARK_{name.upper()}": str(value) for name, value in named.items()}


async def wait_for_backup(root: Path, data_format: int) -> None:
    bucket = FolderTarget(root / "bucket")

    def formats() -> list[int]:
        return [layout.load_manifest(bucket, number).format_version for number in layout.numbers(bucket)]

    assert await wait_until(lambda: data_format in formats())


async def tallymark(server: Server, *arguments: str) -> str:
    command, secret = ["--server", server.address, *arguments], {"TALLYMARK_CLUSTER_SECRET": SECRET}
    return (await asyncio.to_thread(CliRunner().invoke, cli, command, env=secret)).stdout


async def upgrade(root: Path, case: str) -> None:
    settings = settings_of(root, processes=2) if case == "scheduled" else settings_of(root)
    if case == "by-command":
        del settings["TALLYMARK_BACKUP_URL"]
    async with serving(LAST, root / "old", settings) as address, AsyncClient(address) as client:
        await client.metrics.create(MetricSchema(code="units", agg_type=AggType.SUM))
        assert (await client.ingest(Event(1, "units", 5, id=101))).ok
        if case == "by-command":
            await success(LAST, "--server", address, "cluster", "backup", root / "bucket", settings=settings)
        await wait_for_backup(root, DATA_FORMAT - 1)
    shutil.copytree(root / "old", root / "upgraded")
    if case == "claimed":
        own = Settings(
            data_dir=str(root / "upgraded"), backup_url=str(root / "bucket"), cluster_secret=SECRET
        )
        async with opened(own, print, lambda *_: asyncio.sleep(0)):
            return
    server = Server(root / "upgraded", log=root / "log", environment=settings)
    await server.start()
    try:
        async with asyncio.timeout(60):  # a partition that is moving to the other process keeps its rules
            while json.loads(await tallymark(server, "--json", "status"))["format"] != DATA_FORMAT:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        async with AsyncClient(server.address) as client:
            receipt = await client.ingest([Event(1, "units", 5, id="101"), Event(1, "units", 7)])
            assert (receipt.n_duplicates, receipt.n_stored) == (1, 1)
        if case == "by-command":
            await tallymark(server, "cluster", "backup", str(root / "bucket"))
        await wait_for_backup(root, DATA_FORMAT)
    finally:
        await server.stop()


@pytest.fixture(scope="module", params=rest_for_release(CASES, 1))
def root(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp(request.param)
    asyncio.run(upgrade(folder, request.param))
    return folder


async def refused(root: Path, unchanged: Path, data: Path, **others: object) -> None:
    """Start the release with the bucket, and with the permission to replace the bucket's writer."""
    newest = await Chain(FolderTarget(root / "bucket"), asyncio.to_thread).newest()
    settings = settings_of(root, backup_replaces=newest.writer if newest else "", **others)
    assert REFUSAL in await refusal(
        LAST, unchanged, "dev", "--port", 0, "--data-dir", data, settings=settings
    )


@pytest.mark.parametrize("folder", ["old", "empty"])
async def test_an_upgrade_that_is_refused_leaves_the_release_its_folder_and_bucket(
    tmp_path: Path, folder: str
) -> None:
    settings = settings_of(tmp_path, backup_wait="true")
    async with serving(LAST, tmp_path / "old", settings) as address, AsyncClient(address) as client:
        await client.metrics.create(MetricSchema(code="units", agg_type=AggType.SUM))
        assert (await client.ingest(Event(1, "units", 5))).ok
    (tmp_path / "wrong.toml").write_text('[metrics.units]\naggregation = "max"\n')
    before, options = contents(tmp_path / "bucket"), ["--apply", str(tmp_path / "wrong.toml")]
    server = Server(tmp_path / folder, log=tmp_path / "log", environment=settings, options=options)
    with pytest.raises(AssertionError, match=r"metrics\.units"):
        await server.start()
    assert contents(tmp_path / "bucket") == before
    async with serving(LAST, tmp_path / "old", settings) as address, AsyncClient(address) as client:
        assert (await client.query(1, "units", ALL_TIME)).total == 5


async def test_the_release_changes_neither_the_upgraded_folder_nor_the_bucket(root: Path) -> None:
    await refused(root, root, root / "upgraded")


async def test_the_release_does_not_continue_the_bucket_with_its_own_folder(root: Path) -> None:
    await refused(root, root / "bucket", root / "old")


@pytest.mark.parametrize("processes", rest_for_release([1, 2], 1))
async def test_the_release_does_not_take_the_bucket_with_an_empty_folder(
    root: Path, tmp_path: Path, processes: int
) -> None:
    await refused(root, root / "bucket", tmp_path / "data", processes=processes)


async def test_the_release_keeps_the_later_backups_of_a_target_that_it_prunes(
    root: Path, tmp_path: Path
) -> None:
    """Clusters may share the target of `cluster backup`, so the release's command adds its backup there."""
    target = shutil.copytree(root / "bucket", tmp_path / "target")
    before = contents(target)
    async with serving(LAST, tmp_path / "data") as address:
        await (
            await start(LAST, "--server", address, "cluster", "backup", target, "--keep", "0s")
        ).communicate()
    assert before.items() < contents(target).items()


async def test_the_release_restores_only_its_own_backup_and_needs_a_new_bucket(
    root: Path, tmp_path: Path
) -> None:
    before, secret = contents(root / "bucket"), {"TALLYMARK_CLUSTER_SECRET": SECRET}
    restore = "cluster", "restore", root / "bucket", "--data-dir", tmp_path / "data"
    assert REFUSAL in await refusal(LAST, tmp_path, *restore, settings=secret)
    await success(LAST, *restore, "--backup", 1, settings=secret)
    await success(LAST, "cluster", "restore", root / "bucket", "--list")
    await refused(root, root / "bucket", tmp_path / "data")
    async with serving(LAST, tmp_path / "data", settings_of(tmp_path)):
        assert contents(root / "bucket") == before
