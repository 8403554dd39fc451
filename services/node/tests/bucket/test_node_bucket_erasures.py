"""The bucket's newest state has every erasure, also those that have left the coordinator."""

from pathlib import Path

import pytest

from tallymark import Event, Reason
from tallymark_ingest.accounts import erasure_keeper
from tallymark_node.backup.continuous import copier, full_backups
from tallymark_runtime.recovery import erased

from ..accounts import filing as helpers
from ..accounts.filing import erase_all, records_of, wait_filed
from ..accounts.test_node_erasures import found_in
from .backed_up_servers import served, until
from .test_node_continuous import writer_in
from .test_node_restore_moments import added, restore, time_of

pytestmark = pytest.mark.ci

filing = helpers.filing
NAMES = [f"private-{number}" for number in range(9)]


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(copier, "SPACING_S", 0.005)
    monkeypatch.setattr(full_backups, "_LOOK_S", 0.02)
    monkeypatch.setattr(erasure_keeper, "WAITING_MAX", 0)
    monkeypatch.setattr(erased, "UNPACKED_MAX", 2)


async def sign_up(server):
    """Return the moment after the sign-ups."""
    for name in NAMES:
        await server.add(1, name)
    return time_of(await added(server, 1))


async def file(server, names):
    await erase_all(server.client, names)
    await wait_filed(server.node)
    assert await server.copier.wait_copied()


async def check_erased(server):
    assert [one.account for one in await server.client.accounts.page()] == ["acme"]
    receipt = await server.client.ingest([Event(name, "calls", 1) for name in NAMES])
    assert [one.reason for one in receipt.rejected] == [Reason.ACCOUNT_ERASED] * len(NAMES)
    await wait_filed(server.node)
    assert [one.is_finished for one in await server.client.accounts.erasures()] == [True] * len(NAMES)


async def test_an_erasure_keeps_its_record_until_a_full_backup_has_it(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure_keeper, "WAITING_MAX", 1)
    async with served(tmp_path / "old", tmp_path / "bucket") as server:
        await sign_up(server)
        port, answers = server.node.backup.port, []
        is_in_full_backup = port.is_in_full_backup
        port.is_in_full_backup = lambda revision: answers.append(is_in_full_backup(revision)) or answers[-1]
        await erase_all(server.client, NAMES[:1])
        await until(lambda: len(answers) > 3)
        assert (len(await records_of(server.node)), server.copier.contents.base.backup) == (1, 1)
        await file(server, NAMES[1:2])
        assert server.copier.contents.base.backup > 1


async def test_a_restore_and_a_new_history_repeat_filed_erasures(tmp_path):
    """Some are in the base's list, some in its keys, and some are filed after the command."""
    bucket = tmp_path / "bucket"
    async with served(tmp_path / "old", bucket) as server:
        before = await sign_up(server)
        await server.client.ingest([Event(name, "calls", 1, id=f"later {name}") for name in NAMES])
        await server.add(5)
        await file(server, NAMES[:3])
        await file(server, NAMES[3:6])
        said = await restore(tmp_path, "new", "--at", before)
        assert "erased accounts: 6;" in said
        assert "may be missing" not in said
        await file(server, NAMES[6:])
    async with served(tmp_path / "new", bucket, backup_replaces=writer_in(said)) as server:
        exported = b"".join(map(Path.read_bytes, (tmp_path / "new/set-aside").rglob("*.jsonl")))
        assert (b"acme" in exported, b"private" in exported) == (True, False)
        await check_erased(server)
        assert await server.copier.wait_copied()
    assert not found_in(tmp_path / "new")
    assert "erased accounts: 9;" in await restore(tmp_path, "again", "--at", before)


async def test_an_empty_server_takes_over_the_filed_erasures(tmp_path):

    async with served(tmp_path / "old", tmp_path / "bucket") as server:
        await sign_up(server)
        await file(server, NAMES)
        listed = await server.client.accounts.erasures()
    async with served(tmp_path / "new", tmp_path / "bucket") as server:
        await check_erased(server)
        assert await server.client.accounts.erasures() == listed
        await until(lambda: not found_in(tmp_path / "new"))


@pytest.mark.parametrize("fault", ["damaged", "missing"])
async def test_a_damaged_list_gets_a_warning(tmp_path, fault):
    async with served(tmp_path / "old", tmp_path / "bucket") as server:
        before = await sign_up(server)
        await file(server, NAMES[:3])
        await file(server, NAMES[3:4])
    for path in (tmp_path / "bucket/objects/coordinator").glob("*-erasures"):
        path.write_bytes(bytes(path.stat().st_size))
        if fault == "missing":
            path.unlink()
    said = await restore(tmp_path, "new", "--at", before)
    assert "some later erasures and revocations may be missing" in said
    assert "erased accounts: 1;" in said
    assert "may be too low" in await restore(tmp_path, "newest")
    async with served(tmp_path / "newest", tmp_path / "other") as server:
        assert len(await server.client.accounts.erasures()) == 4
