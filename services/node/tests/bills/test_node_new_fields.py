"""A later release, which has added fields to lines as CONTRIBUTING.md says, opens today's data."""

import asyncio
import datetime as dt
import inspect
import json
import sys

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, PeriodType, Plan
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.messages import feature_lines
from tallymark_store.ledger.reads import plan_lines

# The first step of the recipe, the message. `PlanLine` is the last class of its module.
MESSAGE = """
    currency: Added[LineKey[str | None]] = None
    note: Added[Description[str | None]] = None

from tallymark_protocol.messages.line_fields import Added
"""
# The second step, the code that computes the fields. The note differs between the phases of one line.
COMPUTATION = """
_released_plan_line = _plan_line

def _plan_line(phase, period):
    return replace(_released_plan_line(phase, period), currency="EUR", note=f"since {phase.start_ns}")
"""
# Runs `print_adjustments` of this file with the modules that a folder replaces.
LATER_RELEASE = """
import asyncio, importlib.util, pathlib, runpy, sys

tests, modules, data = sys.argv[1:]

class Finder:
    def find_spec(name, *_):
        path = pathlib.Path(modules, name + ".py")
        return importlib.util.spec_from_file_location(name, path) if path.exists() else None

sys.meta_path.insert(0, Finder)
asyncio.run(runpy.run_path(tests)["print_adjustments"](data))
"""


def at(month, day):
    return dt.datetime(2040, month, day, tzinfo=dt.UTC)


def server(folder):
    settings = Settings(port=0, api_port=0, data_dir=str(folder), partition_count=1, test_clock="2040-06-01")
    return dev.running(settings)


async def close_june(folder):
    async with server(folder) as node, AsyncClient(node.address) as client:
        await client.metrics.create(
            MetricSchema(code="calls", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        await client.features.create(Feature("api", [Draw("calls")]))
        await client.plans.create(Plan("pro", {"api": Allowance(100, limit="soft")}))
        for account in ("acme", "initech"):
            await client.subscribe(account, "pro")
        await client.advance_clock(to=at(6, 10))
        await client.subscribe("initech", "pro", overrides={"api": Allowance(110, limit="soft")}, when="now")
        await client.advance_clock(to=at(7, 2))
        for account in ("acme", "initech"):
            assert (await client.ingest(Event(account, "calls", 120, at(6, 20)))).ok
        await client.close_bills("2040-06")


async def print_adjustments(folder):
    """Send each account a late event, and print the plan lines of its adjustments."""
    found = {}
    async with server(folder) as node, AsyncClient(node.address) as client:
        for account in ("acme", "initech"):
            assert (await client.ingest(Event(account, "calls", 5, at(6, 21)))).ok
            found[account] = [
                (line.plan, line.quantity, [(part.included, part.over) for part in line.features])
                for one in (await client.bill(account, "2040-07")).adjustments
                for line in one.plans
            ]
    sys.stdout.write(json.dumps(found))


@pytest.mark.ci
async def test_a_late_event_adjusts_only_the_overage_of_a_bill_that_lacks_the_new_fields(tmp_path):
    await close_june(tmp_path / "data")
    for module, text in ((feature_lines, MESSAGE), (plan_lines, COMPUTATION)):
        (tmp_path / f"{module.__name__}.py").write_text(inspect.getsource(module) + text)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", LATER_RELEASE, __file__, tmp_path, tmp_path / "data",
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output, _ = await process.communicate()
    assert process.returncode == 0
    assert json.loads(output) == {"acme": [["pro", 0, [[0, 5]]]], "initech": [["pro", 0, [[0, 5]]]]}
