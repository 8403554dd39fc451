"""The Go client, its examples and the program of its page, against a server."""

import asyncio
import os
from pathlib import Path

import pytest

from tallymark import AggType, AsyncClient, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings

from .conftest import ADMIN

ROOT = Path(__file__).parents[2]
MODULE = ROOT / "clients/go"
GO_MOD = f"module program\n\ngo 1.22\n\nrequire tallymark v0.0.0\n\nreplace tallymark => {MODULE}\n"


async def run_go(node, *arguments, folder=MODULE):
    """Run the Go tool, and return its output."""
    process = await asyncio.create_subprocess_exec(
        ROOT / ".clients/python/bin/go",
        *arguments,
        cwd=folder,
        env={
            **os.environ,
            "GOFLAGS": "-mod=mod",
            "GOPROXY": "off",
            "CGO_ENABLED": "1",
            "TALLYMARK_ADDRESS": node.api_address,
            "TALLYMARK_KEY": ADMIN,
        },
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode()


@pytest.mark.long
async def test_the_go_client_works(node, tmp_path):
    """Its whole surface, the examples, and the program of its page. The race detector watches."""
    await run_go(
        node, "vet", "-race", "./..."
    )  # with the same flag everywhere, the standard library is compiled once
    assert await run_go(node, "fmt", "./...") == ""
    await run_go(node, "test", "-race", "-count=1", "-p", "1", "./...")
    program = (MODULE / "quickstart/main.go").read_text()
    refund = (MODULE / "examples/refund.go").read_text().partition("\n)\n\n")[2]  # behind its imports
    for snippet in (program, refund):
        assert f"```go\n{snippet}```" in (ROOT / "docs/reference/go.md").read_text()
    (tmp_path / "main.go").write_text(program.replace("localhost:7080", node.api_address))
    (tmp_path / "go.mod").write_text(GO_MOD)
    for _ in range(2):
        assert await run_go(node, "run", "-race", ".", folder=tmp_path) == "this month: 45.5\n"


TEST_CLOCK_PROGRAM = """
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"

	"tallymark/billing"
)

func main() {
	address, ctx := os.Getenv("TALLYMARK_ADDRESS"), context.Background()
	client, _ := billing.New([]string{address})
	defer client.Close()
	for _, value := range []int64{1, 2} {
		client.Track(billing.Event{Account: "acme", MetricCode: "calls", Value: value})
		client.Flush(ctx)
		http.Post("http://"+address+"/v1/clock/advance", "application/json",
			strings.NewReader(`{"months": 1}`))
		usage, err := client.Query(ctx, billing.QueryRequest{Account: "acme", MetricCode: "calls",
			Period: billing.LastBillingPeriod(1)})
		fmt.Println(usage.Period.Start.Format("2006-01"), usage.Value.Sum, err)
	}
}
"""


@pytest.mark.long
async def test_the_go_client_follows_a_test_clock(tmp_path):
    (tmp_path / "main.go").write_text(TEST_CLOCK_PROGRAM)
    (tmp_path / "go.mod").write_text(GO_MOD)
    settings = Settings(port=0, data_dir=str(tmp_path / "data"), test_clock="2040-01-20")
    async with dev.running(settings) as node, AsyncClient(node.address) as client:
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        assert (
            await run_go(node, "run", "-race", ".", folder=tmp_path) == "2040-01 1 <nil>\n2040-02 2 <nil>\n"
        )
