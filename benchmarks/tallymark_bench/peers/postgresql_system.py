"""PostgreSQL in the comparison: a table of events, a table of totals, and one statement that updates both."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import subprocess
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg
import click

from tallymark_bench.harness.server_readings import free_port
from tallymark_bench.peers.private_server import private_folder, private_server
from tallymark_bench.peers.work import CALLERS, Batch

_USER = "bench"
# Batches keep a processor busy and lock many totals: more of them at once than twice the processors only wait
# for each other.
_BATCHES_MAX = 2 * (os.cpu_count() or 1)

_TABLES = """
create table events (id bigint primary key, account bigint not null, value bigint not null);
create table totals (account bigint primary key, total bigint not null) with (fillfactor = 50);
"""

# All transactions lock their totals in the same order, so that none of them deadlock.
_STORE = """
with stored as (
    insert into events select * from unnest($1::bigint[], $2::bigint[], $3::bigint[])
    on conflict (id) do nothing returning account, value
), counted as (
    insert into totals as t select account, sum(value)::bigint from stored group by account order by account
    on conflict (account) do update set total = t.total + excluded.total
)
select count(*) from stored
"""

_STORE_ONE = """
with stored as (
    insert into events values ($1, $2, $3) on conflict (id) do nothing returning account, value
)
insert into totals as t select account, value from stored
on conflict (account) do update set total = t.total + excluded.total
returning 1
"""

_TOTAL = "select total from totals where account = $1"


class _Connection(NamedTuple):
    """The prepared statements of a connection."""

    store: Any
    store_one: Any
    total: Any


class PostgreSQL:
    """A running PostgreSQL with a connection for each caller."""

    def __init__(self, connections: list[_Connection]) -> None:
        self._free = deque(connections)
        self._batches = asyncio.Semaphore(_BATCHES_MAX)

    async def store(self, batch: Batch) -> int:
        """See `MeteringSystem`."""
        async with self._batches:
            connection = self._free.pop()
            try:
                return int(await connection.store.fetchval(batch.ids, batch.accounts, batch.values))
            finally:
                self._free.append(connection)

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        """See `MeteringSystem`."""
        connection = self._free.pop()
        try:
            return int(await connection.store_one.fetchval(event_id, account, value) or 0)
        finally:
            self._free.append(connection)

    async def total(self, account: int) -> int:
        """See `MeteringSystem`."""
        connection = self._free.pop()
        try:
            return int(await connection.total.fetchval(account) or 0)
        finally:
            self._free.append(connection)

    def clients(self) -> contextlib.nullcontext[tuple[()]]:
        """See `MeteringSystem`."""
        return contextlib.nullcontext(())


def _programs() -> Path:
    """Return the folder of the newest installed PostgreSQL's programs."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[4]))
    if not found:
        raise click.ClickException("there is no PostgreSQL in /usr/lib/postgresql: `make peers` installs it")
    return found[-1].parent


def _settings(port: int) -> dict[str, object]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "listen_addresses": "127.0.0.1",
        "port": port,
        "unix_socket_directories": "",
        "max_connections": CALLERS + 10,
        "shared_buffers": f"{memory // 4 // 2**20}MB",
        "max_wal_size": "16GB",
        "wal_compression": "lz4",
        # About half of the time of a synced write, as the manual advises. A lone caller doesn't wait
        # (commit_siblings).
        "commit_delay": 100,
    }


async def _prepare(opened: Any) -> _Connection:
    prepared = _Connection(*[await opened.prepare(text) for text in (_STORE, _STORE_ONE, _TOTAL)])
    # asyncpg leaves the transaction of a preparation open until the next query. An open transaction on an
    # idle connection would keep PostgreSQL from removing the old versions of rows.
    await opened.execute("select 1")
    return prepared


def _initialise(programs: Path, folder: Path, password: str, owner: str | None) -> None:
    """Make an empty database cluster in `folder / "data"`."""
    file = folder / "password"
    file.write_text(password, encoding="ascii")
    command = [str(programs / "initdb"), "--pgdata", "data", "--encoding", "UTF8", "--no-locale"]
    command += ["--username", _USER, "--auth", "scram-sha-256", "--pwfile", str(file)]
    subprocess.run(
        command,
        check=True,
        stdout=subprocess.DEVNULL,
        cwd=folder,
        user=owner,
        group=owner,
        extra_groups=None if owner is None else [],
    )


@contextlib.asynccontextmanager
async def postgresql() -> AsyncIterator[PostgreSQL]:
    """Run a server with an empty disk."""
    programs, port, password = _programs(), free_port(), secrets.token_hex()
    # PostgreSQL refuses to run as root; its packages make this user.
    owner = "postgres" if os.getuid() == 0 else None

    async def connect() -> Any:
        return await asyncpg.connect(
            host="127.0.0.1", port=port, user=_USER, password=password, database="postgres", ssl=False
        )

    command = [str(programs / "postgres"), "-D", "data"]
    for name, value in _settings(port).items():
        command += ["-c", f"{name}={value}"]
    with private_folder(owner) as folder:
        _initialise(programs, folder, password, owner)
        with private_server(command, folder, owner) as server:
            first = await server.wait_connected(connect, (OSError, asyncpg.CannotConnectNowError))
            await first.execute(_TABLES)
            opened = [first, *[await connect() for _ in range(CALLERS - 1)]]
            try:
                yield PostgreSQL([await _prepare(one) for one in opened])
            finally:
                for one in opened:
                    one.terminate()
