"""A data directory of an earlier release opens whole, and every question has the same answer as in that release."""

import datetime as dt
import json
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from moves import move
from released_questions import ask
from server import PARTITIONS, Server
from write_released import FIRST

from tallymark import AsyncClient, Event
from tallymark_node.main import cli

pytestmark = pytest.mark.ci

FOLDER = Path(__file__).parent / "released"
BY_PARTITION = {"months", "adjustments"}  # questions whose lists are in the order of partitions


NAMES = sorted(path.stem for path in FOLDER.glob("*.json"))


async def started(name: str, folder: Path) -> Server:
    """Return a running server with a release's data."""
    data = folder / "data"
    with tarfile.open(FOLDER / f"{name}.tar.xz") as stored:
        stored.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has none
        stored.extractall(data)
    server = Server(data, log=folder / "log")
    if name.endswith(("-erased", "-moved")):
        server.environment["TALLYMARK_ARCHIVE"] = "on"  # as the erasure or the move has made it
    await server.start()
    return server


async def check_answers(name: str, server: Server) -> None:
    async with AsyncClient([server.address]) as client:
        for line in (FOLDER / f"{name}.json").read_text().splitlines():
            question, expected = json.loads(line)
            found = json.loads(json.dumps(await ask(client, *question)))
            if question[0] in BY_PARTITION:
                found, expected = sorted(found), sorted(expected)
            assert found == expected, question


@pytest.mark.parametrize("name", NAMES)
async def test_what_an_earlier_release_stored_is_answered_as_then(name: str, tmp_path: Path) -> None:
    """The data has zones, sets, thresholds and alerts. The stores from 91b62d1 on have checkpoints, and a log behind them."""
    server = await started(name, tmp_path)
    try:
        await check_answers(name, server)
        await server.check_digests(8 if name.endswith("-moved") else PARTITIONS)
        # A store that can't read a checkpoint says so, and folds the log instead.
        assert "checkpoint cannot be used" not in server.log.read_text()
    finally:
        await server.stop()


@pytest.mark.parametrize(
    "name",
    [name if name == "3e057cd" else pytest.param(name, marks=pytest.mark.long) for name in NAMES],
)
async def test_what_an_earlier_release_stored_is_answered_alike_after_moves(
    name: str, tmp_path: Path
) -> None:
    server = await started(name, tmp_path)
    try:
        for partitions in (16, 48):
            await move(tmp_path / str(partitions), partitions, "--server", server.address)
            assert await server.ended() == 0
            server.data = tmp_path / str(partitions)
            await server.start()
            await check_answers(name, server)
    finally:
        await server.stop()
    assert "nothing is wrong" in CliRunner().invoke(cli, ["verify", "--data-dir", str(server.data)]).output


async def test_late_events_and_reverts_change_released_data_by_their_own_amounts(tmp_path: Path) -> None:
    """What an account had used at the upgrade is an opening balance."""
    server = await started("d7f39b5", tmp_path)
    try:
        async with AsyncClient([server.address]) as client:

            async def state():
                lines = [
                    line
                    async for bill in client.bills((FIRST, FIRST + dt.timedelta(days=400)), account=9)
                    for line in bill.features
                ]
                return sum(line.used for line in lines), sum(line.over for line in lines)

            assert await state() == (1_207, 207)
            stored = await anext(client.list_events(9, 0, 2**62, metric_code="jobs"))
            assert (await client.ingest(Event(9, "jobs", 30, stored.timestamp_ns))).ok
            assert await state() == (1_237, 237)
            await client.corrections.apply(await client.corrections.preview("jobs", stored), "wrong")
            assert (await state())[0] == 37
            await client.corrections.revert("jobs", "wrong")
            assert await state() == (1_237, 237)
    finally:
        await server.stop()
