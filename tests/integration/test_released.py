"""A data directory of an earlier release opens whole, and every question has the same answer as in that
release.
"""

import datetime as dt
import json
import tarfile
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner
from moves import move
from released_questions import ask
from server import PARTITIONS, Server
from write_released import FIRST

from tallymark import AsyncClient, Event, Period
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.ledger.recount import shedding

pytestmark = pytest.mark.ci

FOLDER = Path(__file__).parent / "released"
BY_PARTITION = {"months", "adjustments"}  # questions whose lists are in the order of partitions
BILLED = {MetricKind.USAGE, MetricKind.OVERAGE}
MONTHS = ("2026-09", "2026-10", "2026-11")


NAMES = sorted(path.stem for path in FOLDER.glob("*.json"))
MOVED_IN_TIER = {"b82e97c": pytest.mark.ci} | dict.fromkeys(
    ["3e057cd", "format-14", "format-15"], pytest.mark.long
)


async def started(name: str, folder: Path) -> Server:
    """Return a running server with a release's data."""
    data = folder / "data"
    with tarfile.open(FOLDER / f"{name}.tar.xz") as stored:
        stored.extractall(data)
    server = Server(data, log=folder / "log")
    if name.endswith(("-erased", "-moved")):
        server.environment["TALLYMARK_ARCHIVE"] = "on"  # as the erasure or the move has made it
    await server.start()
    return server


async def check_answers(name: str, server: Server) -> None:
    async with AsyncClient([server.address]) as client:
        for line in (FOLDER / f"{name}.json").read_text().splitlines():
            question, expected = json.loads(line)
            found = json.loads(json.dumps(await ask(client, *question)))
            if question[0] in BY_PARTITION:
                found, expected = sorted(found), sorted(expected)
            assert found == expected, question
            for account, start_ns, end_ns, included, over in expected if question[0] == "months" else ():
                spend = await client.spend(account, question[2], Period(start_ns, end_ns), group_by="metric")
                assert [(row.group, row.used) for row in spend.rows] == [
                    ({"metric": "jobs"}, included + over)
                ]


@pytest.mark.parametrize("name", NAMES)
async def test_what_an_earlier_release_stored_is_answered_as_then(name: str, tmp_path: Path) -> None:
    """The data has zones, sets, thresholds and alerts.

    The stores from 91b62d1 on have checkpoints, and a log behind them.
    """
    server = await started(name, tmp_path)
    try:
        await check_answers(name, server)
        await server.check_digests(8 if name.endswith("-moved") else PARTITIONS)
        # A store that can't read a checkpoint says so, and folds the log instead.
        assert "checkpoint cannot be used" not in server.log.read_text()
    finally:
        await server.stop()


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=MOVED_IN_TIER.get(name, pytest.mark.release)) for name in NAMES],
)
async def test_what_an_earlier_release_stored_is_answered_alike_after_moves(
    name: str, tmp_path: Path
) -> None:
    server = await started(name, tmp_path)
    try:
        for partitions in (16, 48):
            await move(tmp_path / str(partitions), partitions, "--server", server.address)
            assert await server.ended() == 0
            server.data = tmp_path / str(partitions)
            await server.start()
            await check_answers(name, server)
    finally:
        await server.stop()
    assert "nothing is wrong" in CliRunner().invoke(cli, ["verify", "--data-dir", str(server.data)]).output


async def test_late_events_and_reverts_change_released_data_by_their_own_amounts(tmp_path: Path) -> None:
    """What an account had used at the upgrade is an opening balance."""
    server = await started("d7f39b5", tmp_path)
    try:
        async with AsyncClient([server.address]) as client:

            async def state():
                lines = [
                    line
                    async for bill in client.bills((FIRST, FIRST + dt.timedelta(days=400)), account=9)
                    for line in bill.features
                ]
                return sum(line.used for line in lines), sum(line.over for line in lines)

            assert await state() == (1_207, 207)
            stored = await anext(client.list_events(9, 0, 2**62, metric_code="jobs"))
            assert (await client.ingest(Event(9, "jobs", 30, stored.timestamp_ns))).ok
            assert await state() == (1_237, 237)
            await client.corrections.apply(await client.corrections.preview("jobs", stored), "wrong")
            assert (await state())[0] == 37
            await client.corrections.revert("jobs", "wrong")
            assert await state() == (1_237, 237)
    finally:
        await server.stop()


@pytest.mark.long
@pytest.mark.parametrize("name", ["d7f39b5", "format-12"])
async def test_released_data_sheds_the_ledgers_months_and_a_move_keeps_them(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def used(address: str, late: int = 0) -> int:
        async with AsyncClient([address]) as client:
            if late:
                assert (await client.ingest(Event(account, metric, late, FIRST + dt.timedelta(days=25)))).ok
            bills = client.bills((FIRST, FIRST + dt.timedelta(days=400)), account=account)
            lines = [line.used async for bill in bills for line in bill.features if bill.state != "closed"]
            adjusted = await net_adjustments(client)
            return sum(lines) + sum(total for key, total in adjusted.items() if key[1:2] == (metric,))

    account, metric = (9, "jobs") if name == "d7f39b5" else (12, "tokens")
    server = await started(name, tmp_path)
    try:
        before = await used(server.address)
        await server.stop()
        monkeypatch.setattr(shedding, "SHED_AGE_NS", 0)
        async with dev.running(Settings(port=0, data_dir=str(server.data))) as node:
            for partition in node._store.store.partitions.values():
                await node._store.recounts.shed(partition)
            assert any(one.judged.ledger.shed.latest_ns for one in node._store.store.partitions.values())
        await server.start()
        await check_answers(name, server)
        await move(tmp_path / "moved", 16, "--server", server.address)
        assert await server.ended() == 0
        server.data = tmp_path / "moved"
        await server.start()
        await check_answers(name, server)
        assert await used(server.address, late=30) == before + 30
    finally:
        await server.stop()
    assert "nothing is wrong" in CliRunner().invoke(cli, ["verify", "--data-dir", str(server.data)]).output


@pytest.mark.long
@pytest.mark.parametrize("name", ["d7f39b5", "format-12", "format-13"])
async def test_a_released_month_has_a_history_of_its_balances_or_says_why_not(
    name: str, tmp_path: Path
) -> None:
    server = await started(name, tmp_path)
    try:
        async with AsyncClient([server.address]) as client:
            codes = [one.code for one in await client.features.list() if one.draws]
            found = [
                one
                for code in codes
                for month in MONTHS
                async for one in client.balance_histories(code, month)
            ]
    finally:
        await server.stop()
    assert any(one.unknown for one in found)
    for one in found:
        if one.unknown or one.state == "closed":
            assert (one.closing, "by a release" in one.unknown) == (None, True)
        else:
            assert one.opening + sum(entry.amount for entry in one.entries) == one.closing


async def net_adjustments(client: AsyncClient) -> dict[tuple, int]:
    """Return the sums of all adjustments that aren't 0, by line and by plan line."""
    sums: Counter[tuple] = Counter()
    codes = [one.code for one in await client.metrics.list() if kind_of(one.code) in BILLED]
    for code in (*codes, "tallymark.plans"):
        for one in await client.adjustments.list(code, settled=True):
            line = one.change.account_id, code, one.change.period.end_ns
            sums[line] += one.change.difference
            for plan in one.plans:
                key = *line, plan.plan, plan.period.start_ns, plan.period.end_ns
                sums[*key, "quantity"] += plan.quantity
                sums[*key, "included"] += sum(part.included for part in plan.features)
                sums[*key, "over"] += sum(part.over for part in plan.features)
    return {key: total for key, total in sums.items() if total}


@pytest.mark.long
@pytest.mark.parametrize("name", ["d7f39b5", "format-12"])
async def test_a_late_event_and_its_void_leave_no_net_adjustment(name: str, tmp_path: Path) -> None:
    """Some of the bills were closed by the release, and the others are closed here."""
    server = await started(name, tmp_path)
    try:
        async with AsyncClient([server.address]) as client:
            for month in MONTHS:
                await client.close_bills(month)
            bills = [bill for month in MONTHS async for bill in client.bills(month)]
            before = await net_adjustments(client)
            codes = {one.code for one in await client.metrics.list()}
            late = [
                Event(account, metric, 2_000, FIRST + dt.timedelta(days=days), id=f"late-{days}")
                for account, metric in ((9, "jobs"), (12, "tokens"))
                for days in (1, 25)
                if metric in codes
            ]
            assert (await client.ingest(late)).ok
            assert await net_adjustments(client) != before
            for event in late:
                await client.void(event.account_id, event.metric_code, id=event.id)
            assert await net_adjustments(client) == before
            assert [bill.plans for month in MONTHS async for bill in client.bills(month)] == [
                bill.plans for bill in bills
            ]
    finally:
        await server.stop()


@pytest.mark.long
async def test_a_bill_that_a_release_has_closed_keeps_its_plan_lines(tmp_path: Path) -> None:
    server = await started("format-12", tmp_path)
    try:
        async with AsyncClient([server.address]) as client:
            closed = await client.bill(12, "2026-11")
            assert (closed.state, [(one.quantity, one.features) for one in closed.plans]) == (
                "closed",
                [(2, [])],
            )
            for quantity in (3, 4):
                await client.change_subscription(12, "pro", quantity=quantity, when=closed.period.start)
                assert await client.bill(12, "2026-11") == closed
        await server.stop()
        await server.start()
        async with AsyncClient([server.address]) as client:
            assert await client.bill(12, "2026-11") == closed
            (adjustment,) = await client.adjustments.list("tallymark.plans", account=12)
            assert [(one.quantity, one.period) for one in adjustment.plans] == [
                (-2, closed.period),
                (4, closed.period),
            ]
        await server.check_digests(PARTITIONS)
    finally:
        await server.stop()
