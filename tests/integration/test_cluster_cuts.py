"""Cuts in the network between stores, and between a leader and etcd, in one or both directions, under load.

A store that is cut off from a majority loses its leaderships, even if it still has their keys. Stores that
reach a majority take writes. After each cut has healed, everything holds that `test_cluster_faults` checks.
"""

import pytest
from cluster_load import Worlds
from network import Network

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

STORES = ("store-1", "store-2", "store-3")


@pytest.fixture(scope="module")
def network():
    """A network for this module."""
    network = Network(("etcd", *STORES))
    yield network
    network.close()


@pytest.fixture(scope="module")
def worlds(tmp_path_factory, network):
    """The clusters in this module's network."""
    worlds = Worlds(tmp_path_factory, places=network.places)
    yield worlds
    worlds.close()


@pytest.fixture
async def world(worlds, network):
    """A cluster in which all parts reach each other."""
    network.heal()
    return await worlds.take()


@pytest.mark.parametrize("deaf", ["both ways", "unheard", "deaf"])
async def test_leader_cut_off_from_the_other_stores(world, network, deaf):
    """A leader that reaches etcd and clients, but no majority, gives up its keys, and others lead.

    Without `deaf`, the messages that it sends are lost; with `deaf`, those that it should receive.
    """
    async with world.load():
        victim = await world.cluster.busiest()
        for other in STORES:
            if other != victim.node_id:
                if deaf != "deaf":
                    network.cut(victim.node_id, other)
                if deaf != "unheard":
                    network.cut(other, victim.node_id)
        await world.cluster.wait_deposed(victim)
        await world.wait_acknowledged()
        network.heal()


@pytest.mark.parametrize("deaf", ["both ways", "unheard", "deaf"])
async def test_leader_cut_off_from_etcd(world, network, deaf):
    """If a leader can't renew its lease, others lead after the lease has ended, and it follows them."""
    async with world.load():
        victim = await world.cluster.busiest()
        if deaf != "deaf":
            network.cut(victim.node_id, "etcd")
        if deaf != "unheard":
            network.cut("etcd", victim.node_id)
        await world.cluster.wait_deposed(victim)
        await world.wait_acknowledged()
        network.heal()


@pytest.mark.ci
async def test_two_stores_apart(world, network):
    """If two stores can't reach each other but both reach the third, every partition takes writes."""
    async with world.load():
        network.separate("store-1", "store-2")
        await world.wait_acknowledged(600)
        network.heal()


async def test_everyone_apart(world, network):
    """If no store reaches another, no event is acknowledged without a majority; after healing all goes on."""
    async with world.load():
        for one in STORES:
            for other in STORES:
                if one != other:
                    network.cut(one, other)
        await world.wait_refused()
        network.heal()


async def test_etcd_cut_off_from_all(world, network):
    """Writes go on after etcd was out of every store's reach until the leases had ended."""
    async with world.load():
        for store in STORES:
            network.separate("etcd", store)
        await world.wait_refused()
        network.heal()
