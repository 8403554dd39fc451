"""A stopped server's folder with the history, an earlier copy of it, its backup, and its twin's answers."""

import shutil
from pathlib import Path
from typing import NamedTuple

from damage import history
from damage.checks import command
from damage.history import ACCOUNTS, Answers
from server import Server

from tallymark import AsyncClient
from tallymark_protocol.values.identifiers import partition_of

ENVIRONMENT = {f"TALLYMARK_{name.upper()}": str(value) for name, value in history.SETTINGS.items()}
PARTITIONS = 4
DAMAGED = partition_of(ACCOUNTS[0], PARTITIONS)
NEIGHBOUR = next(account for account in ACCOUNTS if partition_of(account, PARTITIONS) != DAMAGED)
WRITERS = [ACCOUNTS[0], NEIGHBOUR]


class Template(NamedTuple):
    """What each test of a single server begins with."""

    data: Path
    earlier: Path  # the same folder, before the history's second part
    other: Path  # another server's folder
    backups: Path
    earlier_backups: Path
    before: Answers  # the twin's, before the writes
    written: Answers
    after: Answers


def server_in(folder: Path, source: Path | None = None) -> Server:
    """Return a server that isn't started yet, with a copy of `source` as its data."""
    folder.mkdir(exist_ok=True)
    if source is not None:
        shutil.copytree(source, folder / "data")
    return Server(folder / "data", log=folder / "server.log", environment=ENVIRONMENT)


async def build(folder: Path) -> Template:
    """Run the history, and then the twin on a copy."""
    server, other, backups = server_in(folder / "source"), server_in(folder / "other"), folder / "backups"
    servers, earlier_backups = [server, other], folder / "earlier-backups"
    try:
        for one in (other, server):
            await one.start()
            async with AsyncClient(one.address) as client:
                await history.first_part(client)
                await history.trim_logs(client, [one.data / "store"])
            assert await one.stop() == 0
        shutil.copytree(server.data, folder / "earlier")
        await server.start()
        assert (await command(folder, "cluster", "backup", earlier_backups, "--server", server.address))[
            0
        ] == 0
        async with AsyncClient(server.address) as client:
            await history.second_part(client)
            await history.trim_logs(client, [server.data / "store"])
        assert await server.stop() == 0
        await server.start()
        assert (await command(folder, "cluster", "backup", backups, "--server", server.address))[0] == 0
        assert await server.stop() == 0
        servers.append(twin := server_in(folder / "twin", server.data))
        await twin.start()
        async with AsyncClient(twin.address) as client:
            before = await history.ask(client)
            written = await history.write(client, "probe", WRITERS)
            after = await history.ask(client)
    finally:
        for one in servers:
            one.kill()
    refused = [one for one in (before | written | after).items() if isinstance(one[1], history.Refusal)]
    assert not refused, refused[:3]
    assert before != after
    return Template(
        server.data, folder / "earlier", other.data, backups, earlier_backups, before, written, after
    )
