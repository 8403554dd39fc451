"""A store tells its process when its state nears the memory limit."""

import msgspec

from tallymark_store import memory_budget

from ..cluster_driver import Cluster


async def test_the_process_hears_when_a_store_becomes_crowded_and_when_that_ends(monkeypatch):
    cluster = Cluster(("a",), replication_factor=1, memory_bytes=2**30)
    await cluster.create()
    await cluster.start()
    try:
        watch, heard = cluster.nodes["a"].capacity, []
        watch._ports = msgspec.structs.replace(watch._ports, on_crowded=heard.append)
        for is_crowded in (False, True, True, False):
            monkeypatch.setattr(memory_budget, "is_crowded", lambda *_, answer=is_crowded: answer)
            watch.check_memory()
        assert heard == [True, False]
    finally:
        await cluster.close()
