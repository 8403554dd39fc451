"""Servers that file their finished erasures at once."""

import asyncio
import functools

import pytest

from tallymark_ingest.accounts import erasure_keeper
from tallymark_ingest.config import ServerConfig
from tallymark_node import roles
from tallymark_runtime.catalogs.erasures import ERASURES, records_in
from tallymark_store.checkpoints import erasure_purge


def keep(monkeypatch, count):
    """Have the servers that start from now on keep so many finished erasures in the coordinator."""
    monkeypatch.setattr(roles, "ServerConfig", functools.partial(ServerConfig, erasures_kept=count))


@pytest.fixture(autouse=True)
def filing(monkeypatch):
    keep(monkeypatch, 0)
    monkeypatch.setattr(erasure_keeper, "PAUSE_S", 0.02)
    monkeypatch.setattr(erasure_keeper, "PAUSE_MAX_S", 0.05)
    monkeypatch.setattr(erasure_purge, "POLL_S", 0.02)
    monkeypatch.setattr(erasure_purge, "REST_FIRST_S", 0.05)
    monkeypatch.setattr(erasure_purge, "REST_MAX_S", 0.1)


async def records_of(node):
    return records_in((await node.coordinator.range(ERASURES)).items)


async def wait_records(node, is_done):
    async with asyncio.timeout(30):
        while not is_done(await records_of(node)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def wait_filed(node):
    await wait_records(node, lambda records: not records)


async def wait_finished(node):
    await wait_records(node, lambda records: all(one.erasure.finished_ns for one in records))


async def erase_all(client, accounts):
    """Erase accounts at once, and return their numbers."""
    return [one.account_id for one in await asyncio.gather(*map(client.accounts.erase, accounts))]
