"""The folder that the tests of a single server copy, and the cluster that tests share."""

import asyncio

import pytest
from damage.template import Template, build
from damage.world import World


@pytest.fixture(scope="session")
def template(tmp_path_factory) -> Template:
    return asyncio.run(build(tmp_path_factory.mktemp("template")))


@pytest.fixture(scope="module")
def worlds():
    started = []
    yield started
    for world in started:
        world.close()


@pytest.fixture
async def world(worlds, template, tmp_path_factory):
    """The cluster of the earlier tests; a new one after a failure."""
    if not worlds or not worlds[-1].is_sound:
        for old in worlds:
            old.close()
        worlds.append(World(tmp_path_factory.mktemp("cluster"), template))
        await worlds[-1].start()
    worlds[-1].is_sound = False
    return worlds[-1]
