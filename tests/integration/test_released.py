"""A data directory of an earlier release opens whole, and every question has the same answer as in that release."""

import json
import tarfile
from pathlib import Path

import pytest
from released_questions import ask
from server import Server

from tallymark import AsyncClient

FOLDER = Path(__file__).parent / "released"


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.json")))
async def test_what_an_earlier_release_stored_is_answered_as_then(name: str, tmp_path: Path) -> None:
    """The data has zones, sets, thresholds and alerts. The stores from 91b62d1 on have checkpoints, and a log behind them."""
    data = tmp_path / "data"
    with tarfile.open(FOLDER / f"{name}.tar.xz") as stored:
        stored.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has none
        stored.extractall(data)
    server = Server(data, log=tmp_path / "log")
    if name.endswith("-erased"):
        server.environment["TALLYMARK_ARCHIVE"] = "on"  # as the erasure has made it
    await server.start()
    try:
        async with AsyncClient([server.address]) as client:
            for line in (FOLDER / f"{name}.json").read_text().splitlines():
                question, expected = json.loads(line)
                assert json.loads(json.dumps(await ask(client, *question))) == expected, question
        await server.check_digests()
        # A store that can't read a checkpoint says so, and folds the log instead.
        assert "checkpoint cannot be used" not in server.log.read_text()
    finally:
        await server.stop()
