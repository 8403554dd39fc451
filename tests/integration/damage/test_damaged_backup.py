"""Every kind of file in a backup, with every kind of damage, of a single server and of a cluster."""

import shutil

import pytest
from damage import history
from damage.checks import cells, command, wait_for_answers
from damage.files import DAMAGES, damage
from damage.template import server_in

from tallymark import AsyncClient

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

PATTERNS = {
    **{
        kind: f"objects/checkpoint-*/*-{kind}-*"
        for kind in ("month", "texts", "cells", "ids", "alerts", "state")
    },
    "raw events": "objects/archive-*/*",
    "log": "objects/log-*/*",
    "manifest": "backups/*.json",
}


async def check_restored(folder, target, answers):
    """Restore the newest backup, and compare the restored server's answers."""
    server = server_in(folder)
    status, found = await command(folder, "cluster", "restore", target, "--data-dir", server.data)
    assert status == 0, found
    try:
        await server.start()
        async with AsyncClient(server.address) as client:
            await wait_for_answers(client, answers)
    finally:
        server.kill()


async def check_cell(folder, source, address, template, name, how):
    """A damaged backup isn't restored, and the next backup, which reports success, is."""
    target = folder / "target"
    async with AsyncClient(address) as client:
        answers = await history.ask(client)
    assert (await command(folder, "cluster", "backup", target, *source))[0] == 0
    file, *others = sorted(target.glob(PATTERNS[name]), key=lambda path: -path.stat().st_size)
    earlier = sorted(template.earlier_backups.glob(PATTERNS[name]))
    damage(file, how, stale=earlier, foreign=others + earlier)

    status, found = await command(folder, "cluster", "restore", target, "--data-dir", folder / "refused")
    assert (status, (folder / "refused").exists()) == (1, False), found
    if name != "manifest":
        assert file.name in str(found)
    elif how not in {"missing", "stale", "foreign"}:  # those leave no backup, or one without its objects
        assert "backup 1: the backup's manifest is damaged" in str(found)

    status, found = await command(folder, "cluster", "backup", target, *source)
    assert status == 0, found
    await check_restored(folder / "restored", target, answers)
    shutil.rmtree(target)


@pytest.mark.parametrize(("name", "how", "source"), cells([*PATTERNS], DAMAGES, ("server",), every=9))
async def test_a_servers_next_backup_can_be_restored(template, tmp_path, name, how, source):
    server = server_in(tmp_path / source, template.data)
    try:
        await server.start()
        await check_cell(tmp_path, ("--server", server.address), server.address, template, name, how)
    finally:
        server.kill()


@pytest.mark.release
@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("name", PATTERNS)
async def test_a_clusters_next_backup_can_be_restored(world, tmp_path, name, how):
    source = ("--coordinator", world.cluster.coordinator)
    await check_cell(tmp_path, source, world.cluster.addresses, world.template, name, how)
    world.is_sound = True
