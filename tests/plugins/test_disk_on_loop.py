"""The guard finds a coroutine of the product that calls the disk, unless a thread makes the call."""

import asyncio

from tests.plugins.disk_on_loop import calls_on_loop

from tallymark_runtime.disk import MemoryDisk

SOURCE = """
async def on_loop(disk):
    disk.list()

async def in_thread(disk):
    await asyncio.to_thread(disk.list)
"""


async def test_only_a_call_on_the_loop_is_found():
    module = {"__name__": "tallymark_store.made_up", "asyncio": asyncio}
    exec(SOURCE, module)
    disk = MemoryDisk()
    disk.list()
    await module["in_thread"](disk)
    assert calls_on_loop == []
    await module["on_loop"](disk)
    assert calls_on_loop.pop() == "list < tallymark_store.made_up:on_loop"
