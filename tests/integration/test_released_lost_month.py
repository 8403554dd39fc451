"""Release 0.2.0 has stored changes of a lost month, and can close no bill. After the upgrade, bills go on.

Each account has 1,200 calls a month since January, of which its plan includes 1,000. March is lost.
"""

import asyncio
import contextlib
import datetime as dt
import os
import sys
from pathlib import Path

import pytest
from releases import command_of, serving

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    Plan,
    TallymarkError,
)
from tallymark_node import dev
from tallymark_node.config import Settings

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the first run installs the release

RELEASE = "d570e86"
ACCOUNTS = "bystander", "credited", "loaded", "voided"
SETTINGS = {
    "TALLYMARK_TEST_CLOCK": "2027-10-10",
    "TALLYMARK_PARTITION_COUNT": "1",
    "TALLYMARK_WAL_SEGMENT_BYTES": str(2**20),
    "TALLYMARK_CHECKPOINT_INTERVAL_SECONDS": "1",
    "TALLYMARK_ARCHIVE_INTERVAL_SECONDS": "1",
}
OLD_APPLICATION = """
import sys
from tallymark import Client, Event, InvalidRequestError

with Client(sys.argv[1], outbox=sys.argv[2], on_refused=lambda one: print(one.reason.name)) as client:
    client.track(Event("voided", "calls", 1, "2027-03-28T00:00:00Z"))
    client.track(Event("voided", "calls", 7))
    client.flush()
    try:
        client.grant("voided", "api", 5, id="late", starts_at="2027-03-28T00:00:00Z")
    except InvalidRequestError:
        print("refused")
"""


def at(month, day=10):
    return dt.datetime(2027, month, day, tzinfo=dt.UTC)


async def output_of(*command):
    process = await asyncio.create_subprocess_exec(*map(str, command), stdout=asyncio.subprocess.PIPE)
    return " ".join((await process.communicate())[0].decode().split())


async def fill(client, data):
    """Close the months up to August, and wait until only files have them."""
    for code in "calls", "filler":
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature("api", [Draw("calls")]))
    await client.plans.create(Plan("pro", {"api": Allowance(1_000, limit="soft")}))
    for account in ACCOUNTS:
        await client.subscribe(account, "pro", when=at(1, 1))
        await client.ingest([Event(account, "calls", 1_200, at(one), id=str(one)) for one in range(1, 10)])
    for month in range(1, 9):
        await client.close_bills(f"2027-{month:02}")
    await client.advance_clock(days=2)
    last = max((data / "store/wal").iterdir())
    while last.exists():
        await client.ingest(
            [Event(1, "filler", 1, properties={"text": os.urandom(200).hex()}) for _ in range(800)]
        )
        await asyncio.sleep(0.2)


async def change_march(client):
    load = await client.loads.create("calls", "old")
    for change in (
        lambda: client.void("voided", "calls", id="3"),
        lambda: client.grant("credited", "api", 50, id="sorry", starts_at=at(3, 5)),
        lambda: client.ingest(Event("loaded", load.code, 5, at(3, 12))),
        lambda: client.loads.apply("calls", "old"),
    ):
        with contextlib.suppress(TallymarkError):  # which may come after the change is stored
            await change()


async def test_bills_closings_and_a_move_go_on(tmp_path):
    data, moved = tmp_path / "data", tmp_path / "moved"
    released, present = (
        await asyncio.to_thread(command_of, RELEASE),
        Path(sys.executable).with_name("tallymark"),
    )
    accept = "check", "data", "--data-dir", data, "--repair", "--accept-loss"
    async with serving(RELEASE, data, SETTINGS) as address, AsyncClient(address) as client:
        await fill(client, data)
    for file in data.glob("store/checkpoints/*/month-2027-03-*"):
        file.unlink()
    assert "4 closed bills of 2027-03 are refused" in await output_of(released, *accept)
    async with serving(RELEASE, data, SETTINGS) as address, AsyncClient(address) as client:
        await change_march(client)
        with pytest.raises(TallymarkError, match="is damaged"):
            await client.close_bills("2027-09")

    assert "The loss is accepted" in await output_of(present, *accept)
    settings = Settings(port=0, data_dir=str(data), test_clock="2027-10-10")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        said = await output_of(
            released.with_name("python"), "-c", OLD_APPLICATION, node.address, tmp_path / "outbox"
        )
        assert said == "PERIOD_SEALED refused"
        assert (await client.close_bills("2027-09")).unanswered == {}
        await output_of(
            present, "cluster", "move", "--partitions", 2, "--data-dir", moved, "--server", node.address
        )

    settings = Settings(port=0, data_dir=str(moved), test_clock="2027-10-10")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        found = {
            bill.account: (
                bill.state,
                bill.features[0].over,
                [one.change.difference for one in bill.adjustments],
            )
            async for bill in client.bills("2027-09")
        }
        # The credit can't cover March's overage any more, so it covers April's.
        assert found == dict.fromkeys(ACCOUNTS, ("closed", 200, [])) | {"credited": ("closed", 200, [-50])}
        assert (await client.bill("voided")).usage[0].total == 7
        await client.advance_clock(to=at(11, 2))
        assert (await client.close_bills("2027-10")).closed == len(ACCOUNTS) + 1  # and the filler
        await node._store.capacity.check()
        status = await output_of(present, "status", "--server", node.address)
        assert "needed the lost month 2027-03" in status
        assert all(account in status for account in ACCOUNTS)
