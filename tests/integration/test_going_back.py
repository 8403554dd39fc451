"""No release starts on a folder of this format, and none changes a byte of it.

`test_upgrade.py` has the folder of a store on etcd, and `test_going_back_with_a_bucket.py` the buckets.
"""

import asyncio
import re
import shutil
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from moves import move
from releases import FORMATS, LAST, refusal
from server import Server
from tests.plugins.tiers import rest_for_release

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_node.roles import open_coordinator
from tallymark_protocol.release import DATA_FORMAT, FIRST_MARKED_FORMAT

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the releases

KINDS = ["upgraded", "interrupted", "processes", "restored", "moved"]
for_each_release = pytest.mark.parametrize("commit", rest_for_release([*FORMATS], 1))


def why(commit: str) -> str:
    """Return the words with which a release refuses a marked folder."""
    if FORMATS[commit] < FIRST_MARKED_FORMAT:
        return "coordinator.state can't be read by this version"
    return f"has format {DATA_FORMAT}, and Tallymark"


def tallymark(*arguments: object) -> None:
    result = CliRunner().invoke(cli, [str(argument) for argument in arguments])
    assert result.exit_code == 0, result.output


async def make_folders(root: Path) -> None:
    """Make a backup and a folder of each kind from data of the last release."""
    with tarfile.open(Path(__file__).parent / "released" / f"format-{FORMATS[LAST]}.tar.xz") as stored:
        stored.extractall(root / "upgraded")
    # The first start ends between the mark of the coordinator's state and the mark of the store.
    shutil.copytree(root / "upgraded", root / "interrupted")
    await open_coordinator(Settings(data_dir=str(root / "interrupted"))).close()
    server = Server(root / "upgraded", log=root / "log")
    await server.start()
    try:
        async with AsyncClient([server.address]) as client:
            await client.metrics.create(MetricSchema(code="later"))
            assert (await client.ingest([Event(account, "later") for account in range(1, 20)])).ok
        await asyncio.to_thread(tallymark, "--server", server.address, "cluster", "backup", root / "backup")
        await server.stop()
        shutil.copytree(root / "upgraded", root / "moved-away")
        server.data = root / "moved-away"
        await server.start()
        await move(root / "moved", 8, "--server", server.address)
        assert await server.ended() == 0
        server.data = root / "processes"
        server.environment["TALLYMARK_PROCESSES"] = "2"
        await server.start()
    finally:
        await server.stop()
    await asyncio.to_thread(tallymark, "cluster", "restore", root / "backup", "--data-dir", root / "restored")


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("folders")
    asyncio.run(make_folders(root))
    return root


@for_each_release
@pytest.mark.parametrize("kind", rest_for_release(KINDS, 2))
async def test_no_release_serves_a_marked_folder(folders: Path, kind: str, commit: str) -> None:
    said = await refusal(commit, folders / kind, "dev", "--port", 0, "--data-dir", folders / kind)
    assert why(commit) in said


@for_each_release
async def test_no_release_runs_a_store_with_a_marked_embedded_coordinator(folders: Path, commit: str) -> None:
    data = folders / "upgraded"
    settings = {"TALLYMARK_DATA_DIR": str(data), "TALLYMARK_HOST": "127.0.0.1", "TALLYMARK_PORT": "0"}
    assert why(commit) in await refusal(commit, data, "run", "--role", "store", settings=settings)


@for_each_release
async def test_no_release_restores_a_backup_of_this_format(
    folders: Path, commit: str, tmp_path: Path
) -> None:
    said = await refusal(commit, tmp_path, "restore", folders / "backup", "--data-dir", tmp_path / "data")
    assert re.search(f"the backup has format (version )?{DATA_FORMAT}", said), said


@for_each_release
async def test_no_release_checks_a_marked_folder_and_advises_to_remove_the_mark(
    folders: Path, commit: str
) -> None:
    said = await refusal(commit, folders / "upgraded", "verify", "--data-dir", folders / "upgraded")
    assert why(commit) in said
    assert not re.search("write [0-9a-f]{32}", said)


@pytest.mark.parametrize("kind", rest_for_release(KINDS, 2))
async def test_the_last_release_adds_no_lock_for_its_bucket(folders: Path, kind: str) -> None:
    """The folders have never had `backup_url`. The bucket, which lies beside them, isn't begun either."""
    settings = {"TALLYMARK_BACKUP_URL": str(folders / "bucket"), "TALLYMARK_CLUSTER_SECRET": "s" * 32}
    arguments = "dev", "--port", 0, "--data-dir", folders / kind
    assert why(LAST) in await refusal(LAST, folders, *arguments, settings=settings)


@pytest.mark.parametrize("kind", rest_for_release(["interrupted", "upgraded"], 1))
async def test_the_last_release_repairs_no_marked_folder(folders: Path, kind: str) -> None:
    arguments = "check", "data", "--repair", "--data-dir", folders / kind
    assert why(LAST) in await refusal(LAST, folders / kind, *arguments)
