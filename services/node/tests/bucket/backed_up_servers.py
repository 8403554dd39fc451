"""Servers with `backup_url` in the test's process, and a bucket in memory that a test can cut off."""

import asyncio
import contextlib
from functools import partial
from typing import NamedTuple, get_protocol_members
from unittest import mock

from click.testing import CliRunner

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_node import dev, production
from tallymark_node.backup.continuous import service
from tallymark_node.config import load
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.object_stores.targets import ConditionalTarget

ADMIN = "B0jrphAPOY7pg92AN0c9MN4yecczLMdwnx4O+A1KF/k="
SECRET = "the secret of this test's cluster"


class Line:
    """One server's way to a bucket. While `is_cut`, every request fails."""

    def __init__(self, bucket, *, is_cut=False):
        self.is_cut = is_cut
        self._bucket = bucket
        for name in get_protocol_members(ConditionalTarget):  # `isinstance` doesn't ask `__getattr__`
            setattr(self, name, partial(self._request, name))

    def _request(self, name, *args):
        if self.is_cut:
            raise OSError("the line is cut")
        return getattr(self._bucket, name)(*args)


class Served(NamedTuple):
    url: str
    node: dev.Node
    client: AsyncClient

    @property
    def copier(self):
        return self.node.backup.copier

    async def add(self, value, account="acme"):
        """Store usage of the metric `calls`."""
        if not await self.client.metrics.list():
            await self.client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await self.client.ingest([Event(account, "calls", value)])

    async def total(self, account="acme"):
        return (await self.client.query(account, "calls", ALL_TIME)).total


def settings_of(folder, **others):
    given = {"host": "127.0.0.1", "port": 0, "api_port": 0, "partition_count": 2, "poll_us": 0}
    given |= {"data_dir": str(folder), "admin_key": ADMIN, "cluster_secret": SECRET}
    return load(None, {}, given | {"wal_segment_bytes": 1 << 20} | others)


@contextlib.asynccontextmanager
async def served(folder, bucket, **others):
    """Run `tallymark serve`. `bucket` is a target, or the path of a folder."""
    async with contextlib.AsyncExitStack() as stack:
        with contextlib.ExitStack() as starting:
            if hasattr(bucket, "add_exclusively"):
                starting.enter_context(
                    mock.patch.object(service, "open_conditional_target", return_value=bucket)
                )
                bucket = "s3://bucket"
            settings = settings_of(folder, backup_url=str(bucket), **others)
            url, node = await stack.enter_async_context(production.running(settings))
        client = await stack.enter_async_context(AsyncClient([node.address], key=ADMIN))
        yield Served(url, node, client)


async def until(is_done):
    async with asyncio.timeout(30):
        while not is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def command(*arguments, status=0, secret=SECRET):
    """Run `tallymark`, and return its output. The status None stands for any."""
    env = {"TALLYMARK_CLUSTER_SECRET": secret, "TALLYMARK_KEY": ADMIN}
    result = await asyncio.to_thread(
        CliRunner().invoke, cli, list(map(str, arguments)), env=env, catch_exceptions=False
    )
    assert status in {None, result.exit_code}, result.output
    return result.output
