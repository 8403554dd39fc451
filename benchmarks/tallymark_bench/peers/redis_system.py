"""Redis in the comparison: a set of ids, a hash of totals, and a script that updates both."""

from __future__ import annotations

import contextlib
import secrets
import shutil
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import click
import msgspec
from redis import exceptions
from redis.asyncio import Redis

from tallymark_bench.harness.server_readings import free_port
from tallymark_bench.peers.private_server import private_folder, private_server
from tallymark_bench.peers.work import CALLERS, Batch

# Numbers come as text, because Redis takes several times as long to turn Lua's numbers into arguments.
_STORE = """
local batch = cmsgpack.unpack(ARGV[1])
local ids, accounts, values = batch[1], batch[2], batch[3]
local known = redis.call('SMISMEMBER', KEYS[1], unpack(ids))
local new, seen = {}, {}
for i = 1, #ids do
    local id = ids[i]
    if known[i] == 0 and not seen[id] then
        seen[id] = true
        new[#new + 1] = id
        redis.call('HINCRBY', KEYS[2], accounts[i], values[i])
    end
end
if #new > 0 then redis.call('SADD', KEYS[1], unpack(new)) end
return #new
"""

_STORE_ONE = """
if redis.call('SADD', KEYS[1], ARGV[1]) == 0 then return 0 end
redis.call('HINCRBY', KEYS[2], ARGV[2], ARGV[3])
return 1
"""


class RedisSystem:
    """A running Redis with a connection for each caller."""

    def __init__(self, connections: list[Any], store: str, store_one: str) -> None:
        self._free = deque(connections)
        self._store = store
        self._store_one = store_one
        self._encoder = msgspec.msgpack.Encoder()

    async def store(self, batch: Batch) -> int:
        """See `MeteringSystem`."""
        columns = (batch.ids, batch.accounts, batch.values)
        packed = self._encoder.encode([[str(number) for number in column] for column in columns])
        connection = self._free.pop()
        try:
            return int(await connection.evalsha(self._store, 2, "ids", "totals", packed))
        finally:
            self._free.append(connection)

    async def store_one(self, event_id: int, account: int, value: int) -> int:
        """See `MeteringSystem`."""
        connection = self._free.pop()
        try:
            return int(
                await connection.evalsha(self._store_one, 2, "ids", "totals", event_id, account, value)
            )
        finally:
            self._free.append(connection)

    async def total(self, account: int) -> int:
        """See `MeteringSystem`."""
        connection = self._free.pop()
        try:
            return int(await connection.hget("totals", account) or 0)
        finally:
            self._free.append(connection)

    def clients(self) -> contextlib.nullcontext[tuple[()]]:
        """See `MeteringSystem`."""
        return contextlib.nullcontext(())


def _write_settings(file: Path, port: int, password: str, *, is_durable: bool) -> None:
    settings = {
        "bind": "127.0.0.1",
        "port": port,
        "requirepass": password,
        "appendonly": "yes" if is_durable else "no",
        "appendfsync": "always",
        "save": '""',
        "auto-aof-rewrite-percentage": 0,
    }
    file.write_text("".join(f"{name} {value}\n" for name, value in settings.items()), encoding="ascii")


async def _connect(port: int, password: str) -> Any:
    client = Redis(host="127.0.0.1", port=port, password=password, single_connection_client=True)
    try:
        await client.initialize()
        await client.ping()
    except BaseException:
        await client.aclose()
        raise
    return client


@contextlib.asynccontextmanager
async def running_redis(*, is_durable: bool) -> AsyncIterator[tuple[int, str]]:
    """Run a server with an empty disk, and yield its port and password."""
    if shutil.which("redis-server") is None:
        raise click.ClickException("there is no redis-server on the PATH: `make peers` installs it")
    port, password = free_port(), secrets.token_hex()
    with private_folder() as folder:
        _write_settings(folder / "redis.conf", port, password, is_durable=is_durable)
        with private_server(["redis-server", "redis.conf"], folder) as server:
            refusals = (exceptions.ConnectionError, exceptions.BusyLoadingError)
            first = await server.wait_connected(lambda: _connect(port, password), refusals)
            await first.aclose()
            yield port, password


@contextlib.asynccontextmanager
async def redis() -> AsyncIterator[RedisSystem]:
    """Run a server that syncs each write."""
    async with running_redis(is_durable=True) as (port, password):
        opened = [await _connect(port, password) for _ in range(CALLERS)]
        try:
            yield RedisSystem(
                opened, await opened[0].script_load(_STORE), await opened[0].script_load(_STORE_ONE)
            )
        finally:
            for one in opened:
                await one.aclose()
