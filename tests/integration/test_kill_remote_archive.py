"""A real server is killed at each step of copying its archive to remote storage, and all raw events can still
be read.
"""

import asyncio
import contextlib
import functools

import pytest
from ledger import ALWAYS
from server import wait_until
from test_kill import Trial

from tallymark import AsyncClient, TallymarkError

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


async def test_kill_while_files_are_uploaded(server, tmp_path):
    """After a kill at any step each event is there once, and no more files than the manifests list."""
    remote = tmp_path / "home"
    server.environment |= {
        "TALLYMARK_ARCHIVE": "on",
        "TALLYMARK_ARCHIVE_EVENTS": "20",
        "TALLYMARK_ARCHIVE_INTERVAL_SECONDS": "0.05",
        "TALLYMARK_ARCHIVE_URL": f"file://{remote}",
        "TALLYMARK_ARCHIVE_CACHE_BYTES": "1",
        "FINAL_ROWS": "90",
    }
    archive = server.data / "store" / "archive"
    moments = [
        (archive / "HOMES.json.new", 1),
        (remote / "p-*/*/.events-*", 0),
        (remote / "p-*/*/.events-*", 2),
        (remote / "p-*/*/events-*", 1),
        (remote / "p-*/*/events-*", 4),
        (remote / "p-*/*/events-*", 8),
    ]
    fetching = str(archive / "p-*/home-*.part")
    async with Trial(server, 11).running() as trial:
        for pattern, steps in moments:
            await trial.die(functools.partial(server.die_writing, str(pattern), steps), riding=False)
        for steps in (0, 4):
            await trial.die(functools.partial(die_reading, server, fetching, steps), riding=False)
        await trial.check(settled=True)

        def is_tidy() -> bool:
            """Return whether remote storage has exactly the files of the manifests, and this disk none of
            them.
            """
            there = {path.name for path in remote.glob("p-*/*/*")}
            listed = {name for path in archive.glob("p-*/MANIFEST.json") for name in remote_names(path)}
            return bool(there) and there == listed and not list(archive.glob("p-*/home-*"))

        assert await wait_until(is_tidy)
    assert "Traceback" not in server.output()


async def die_reading(server, pattern, steps):
    """Let the server die while it fetches a file for a read."""
    async with AsyncClient([server.address]) as client, asyncio.TaskGroup() as group:
        dying = group.create_task(server.die_writing(pattern, steps))
        while not dying.done():
            with contextlib.suppress(TallymarkError):
                async for _ in client.list_events(1, *ALWAYS, timeout=0.5):
                    pass
            await asyncio.sleep(0)


def remote_names(manifest) -> list[str]:
    """Return the objects that a manifest lists."""
    from tallymark_store.archive.manifest import decode

    return [file.object_name for file in decode(manifest.read_bytes()).files if file.is_remote]
