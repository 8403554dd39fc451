"""Every kind of file of a single server, with every kind of damage, while it is stopped and while it runs."""

import asyncio
import shutil
import signal

import pytest
from damage import history
from damage.checks import cells, check_answers, command, wait_for_answers
from damage.files import DAMAGES, KINDS, damage
from damage.history import ACCOUNTS, MONTHS
from damage.template import DAMAGED, NEIGHBOUR, PARTITIONS, WRITERS, server_in
from server import wait_until

from tallymark import AsyncClient, TallymarkError
from tallymark_protocol.values.identifiers import partition_of
from tallymark_store.verify import advice

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def harm(template, data, name, how):
    """Damage a file of a kind, and return its path."""
    kind = KINDS[name]
    file = kind.find(data, DAMAGED)[0]
    foreign = kind.find(template.data, partition_of(NEIGHBOUR, PARTITIONS)) + kind.find(
        template.other, DAMAGED
    )
    damage(file, how, stale=kind.find(template.earlier, DAMAGED), foreign=foreign)
    return file


async def check_service(server, template, kind, file):
    """Check that no answer is wrong, and that only those that need the file are refused."""

    def may_refuse(key):
        is_own = partition_of(key.account, PARTITIONS) == DAMAGED
        is_needed = is_own and (kind.stops == "partition" or kind.needed_by(key))
        return is_needed or kind.stops == "store"

    async with AsyncClient(server.address, timeout=15) as client:
        calls = asyncio.ensure_future(ask_and_write(client))
        await wait_until(lambda: calls.done() or not server.alive, seconds=200)
        if not server.alive:
            calls.cancel()
            return
    name = "" if kind.stops == "store" else file.name
    answers = await calls
    check_answers(answers, template.before | template.written, may_refuse, name)
    if kind.stops == "store" and answers != template.before | template.written:
        assert file.name in server.output()


async def ask_and_write(client):
    return await history.ask(client) | await history.write(client, "probe", WRITERS)


@pytest.mark.parametrize(("name", "how", "when"), cells([*KINDS], DAMAGES, ("stopped", "running"), every=2))
async def test_damage_costs_only_its_file_and_is_repaired(template, tmp_path, name, how, when):
    kind, server = KINDS[name], server_in(tmp_path, template.data)
    try:
        if when == "running":
            await server.start()
        file = harm(template, server.data, name, how)
        if when == "running":
            await check_service(server, template, kind, file)
            if not server.alive:
                status = await server.ended()
                assert kind.stops == "store" or (status, kind.is_mapped) == (-signal.SIGBUS, True)
        if not server.alive:
            try:
                await server.start()
            except AssertionError:
                assert kind.stops == "store", server.output()
                assert file.name in server.output()
            else:
                await check_service(server, template, kind, file)
        if server.alive:
            await server.stop()

        status, found = await command(
            tmp_path, "check", "data", "--data-dir", server.data, "--repair", template.backups
        )
        if status and found["advice"] != [advice.UNNEEDED]:
            assert kind.stops == "store", found
            assert any("restore the newest backup" in sentence for sentence in found["advice"]), found
            if server.starts:
                return  # the server has run since, so the undamaged file is stale
            shutil.copyfile(template.data / file.relative_to(server.data), file)
        await server.start()
        async with AsyncClient(server.address) as client:
            assert await history.write(client, "probe", WRITERS) == template.written
            await wait_for_answers(client, template.after)
    finally:
        server.kill()


# Without a backup, only these have another copy: in the archive and the log, or in a second file.
COUNTED_AGAIN = {
    "old periods",
    "old days",
    "present periods",
    "ids",
    "wal-start",
    "CLUSTER",
}


@pytest.mark.parametrize(
    ("name", "how", "when"),
    cells(
        [name for name, kind in KINDS.items() if kind.stops != "store" or name == "CLUSTER"],
        ("missing", "middle bit"),
        ("stopped",),
        every=5,
    ),
)
async def test_without_a_backup_a_file_is_counted_again_or_listed_as_lost(
    template, tmp_path, name, how, when
):
    kind, server = KINDS[name], server_in(tmp_path, template.data)
    file = harm(template, server.data, name, how)
    status, found = await command(tmp_path, "check", "data", "--data-dir", server.data, "--repair")
    lost = [one for one in found["repairs"] if one["is_lost"]]
    is_lost = name not in {*COUNTED_AGAIN, "wal-start-copy", "CAPACITY"}
    if name == "archive manifest":  # only the manifest knows that offsets between two files have no events
        is_lost = any("if there were any" in one["sentence"] for one in lost)
    assert (status, [one["file"] for one in lost]) == (
        is_lost,
        [str(file.relative_to(server.data))] * is_lost,
    )
    try:
        await server.start()
        if not is_lost:
            async with AsyncClient(server.address) as client:
                assert await history.write(client, "probe", WRITERS) == template.written
                await wait_for_answers(client, template.after)
            return
        await check_service(server, template, kind, file)
        if name in {"month", "texts"}:
            async with AsyncClient(server.address) as client:
                refused = await refused_bills(client)
            assert refused
            assert lost[0]["bills"] == [f"{MONTHS['old']} {account}" for account in refused]
    finally:
        server.kill()


async def refused_bills(client):
    """Return the accounts whose bill of the old month is refused."""
    refused = []
    for account in ACCOUNTS:
        try:
            await client.bill(account, MONTHS["old"], group_by="model")
        except TallymarkError:
            refused.append(account)
    return refused
