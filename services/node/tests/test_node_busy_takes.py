"""A take doesn't wait for further iterations of a busy event loop on its way to the log."""

import asyncio

from tallymark import Allowance, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_ingest.gateway import Gateway
from tallymark_node import dev
from tallymark_node.config import Settings


async def test_a_take_beside_other_events_is_synced_in_the_iteration_that_reads_it(tmp_path, monkeypatch):
    settings = Settings(port=0, api_port=0, data_dir=str(tmp_path), partition_count=1)
    async with dev.running(settings, lambda _: None) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls"))
        await client.features.create(Feature("api", [Draw("calls")], Allowance(100)))
        assert await client.take(1, "calls")
        steps, has_woken, ingest = [], asyncio.Event(), Gateway.ingest
        threads = node._store.store.appends.threads

        def note_read(*arguments, **named):
            steps[:] = ["read"]
            asyncio.get_running_loop().call_soon(steps.append, "next iteration")
            ingest(*arguments, **named)

        def note_sync(*, is_alone=None):
            if is_alone is not None:  # else it is for a marker
                steps.append("sync")
                has_woken.set()

        with monkeypatch.context() as patch:
            patch.setattr(Gateway, "ingest", note_read)
            patch.setattr(threads, "wake", note_sync)
            event = asyncio.ensure_future(client.ingest(Event(2, "calls")))
            await has_woken.wait()
            assert steps[:3] == ["read", "next iteration", "sync"]
            has_woken.clear()
            take = asyncio.ensure_future(client.take(1, "calls"))
            await has_woken.wait()
            assert steps[:3] == ["read", "sync", "next iteration"]
        threads.wake()
        assert ((await event).n_stored, (await take).left) == (1, 98)
