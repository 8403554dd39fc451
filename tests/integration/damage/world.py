"""A cluster of three stores with the history, beside an undamaged single server."""

import asyncio
import shutil

from cluster import PARTITIONS, Cluster
from damage import history
from damage.checks import check_answers, command
from damage.history import ACCOUNTS
from damage.template import server_in

from tallymark import AsyncClient
from tallymark_protocol.values.identifiers import partition_of

DAMAGED = partition_of(ACCOUNTS[0], PARTITIONS)
NEIGHBOUR = next(account for account in ACCOUNTS if partition_of(account, PARTITIONS) != DAMAGED)
WRITERS = [ACCOUNTS[0], NEIGHBOUR]


class World:
    """A cluster with the history, and a single server that gets the same calls."""

    def __init__(self, folder, template):
        self.folder, self.template = folder, template
        self.cluster = Cluster(folder, gateways=1, settings=dict(history.SETTINGS))
        for store in self.cluster.stores:
            store.environment["TALLYMARK_CHECKPOINT_EVENTS"] = str(history.SETTINGS["checkpoint_events"])
        self.twin = server_in(folder / "twin", template.data)
        self.is_sound = False

    async def start(self):
        cluster = self.cluster
        await asyncio.gather(cluster.start(), self.twin.start())
        async with AsyncClient(cluster.addresses) as client:
            await history.first_part(client)
            await history.trim_logs(client, [store.data / "store" for store in cluster.stores])
            for store in cluster.stores:
                assert await store.stop() == 0
                shutil.copytree(store.data, self.folder / f"earlier-{store.node_id}")
                await store.start()
            await history.second_part(client)
            await history.trim_logs(client, [store.data / "store" for store in cluster.stores])

    def close(self):
        self.cluster.close()
        self.twin.kill()

    async def back_up(self):
        target = self.folder / "backups"
        status, found = await command(
            self.folder, "cluster", "backup", target, "--coordinator", self.cluster.coordinator
        )
        assert status == 0, found
        return target

    async def check_service(self, label):
        """Check that the cluster refuses nothing, and that it answers as the twin does."""
        async with AsyncClient(self.cluster.addresses) as client, AsyncClient(self.twin.address) as twin:
            check_answers(await history.ask(client), await history.ask(twin), lambda key: False)
            written = await history.write(client, label, WRITERS)
            check_answers(written, await history.write(twin, label, WRITERS), lambda key: False)
