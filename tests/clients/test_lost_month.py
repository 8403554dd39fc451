"""The outboxes of the JavaScript and the Go client keep a late event of a lost month aside, and go on."""

import sys
from pathlib import Path

import pytest

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import ALL_TIME

from .javascript import INSTALLED, PACKAGE, ROOT, run, started

pytestmark = pytest.mark.long

JAVASCRIPT = """
const { Client } = await import(process.env.CLIENT);
const onRefused = ({ code, isKept }) => console.log(code, isKept);
const client = new Client(process.env.URL, { outbox: "outbox", onRefused });
client.track({ account: "acme", metric: "calls", value: 1, time: "2025-01-28T00:00:00Z" });
for (let count = 0; count < 100; count++) client.track({ account: "globex", metric: "calls", value: 1 });
await client.close();
"""
GO = """
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"tallymark/billing"
)

func main() {
	onRefused := billing.WithOnRefused(func(one billing.Refusal) { fmt.Println(one.Code, one.IsKept) })
	client, _ := billing.New([]string{os.Getenv("URL")}, billing.WithOutbox("outbox"), onRefused)
	late := time.Date(2025, 1, 28, 0, 0, 0, 0, time.UTC)
	client.Track(billing.Event{Account: "acme", MetricCode: "calls", Value: 1, Timestamp: late})
	for range 100 {
		client.Track(billing.Event{Account: "globex", MetricCode: "calls", Value: 1})
	}
	client.Shutdown(context.Background())
}
"""


async def lose_january(settings, data):
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.ingest(Event("acme", "calls", 5, "2025-01-10T00:00:00Z"))
        await client.close_bills("2025-01")
        store = node._store.store
        while not store.partitions[0].index.log_start or store.partitions[0].fold.month_records.pending_bytes:
            store.wal.leave_segment()
            await client.ingest(Event("filler", "calls", 1))
            await node._store.archiver.archive_all()
            await node._store.checkpointer.take()
    (file,) = data.glob("store/checkpoints/*/month-2025-01-*")
    file.unlink()
    repair = "check", "data", "--data-dir", settings.data_dir, "--repair", "--accept-loss"
    async with started(Path(sys.executable).with_name("tallymark"), *repair, cwd=ROOT) as process:
        assert b"The loss is accepted" in (await process.communicate())[0]


@pytest.mark.parametrize("language", ["node", "go"])
async def test_later_events_are_stored(tmp_path, language):
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), partition_count=1)
    await lose_january(settings, tmp_path / "data")
    command = ["node", "--input-type=module", "-e", JAVASCRIPT]
    if language == "go":
        command = [INSTALLED / "python/bin/go", "run", "."]
        (tmp_path / "main.go").write_text(GO)
        (tmp_path / "go.mod").write_text(
            "module shop\n\ngo 1.22\n\nrequire tallymark v0.0.0\n\n"
            f"replace tallymark => {ROOT / 'clients/go'}\n"
        )
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        environment = {"CLIENT": str(PACKAGE / "src/index.js"), "URL": node.api_address}
        output = await run(*command, cwd=tmp_path, GOFLAGS="-mod=mod", GOPROXY="off", **environment)
        assert output.splitlines()[-1] == "month_lost true"
        assert (await client.query("globex", "calls", ALL_TIME)).total == 100
    assert len([*(tmp_path / "outbox").glob("refused-*.jsonl")]) == 1
