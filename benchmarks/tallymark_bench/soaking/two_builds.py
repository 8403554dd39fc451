"""Compares the probe's takes under the soak's load with those of another build.

Both servers run all the time, and get the load in alternating rounds, so that a change of the machine's speed
meets both. Each has the load for the plan's minutes.
"""

from __future__ import annotations

import contextlib
import math
from typing import Final

import click
import msgspec

from tallymark import AsyncClient
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.closed_loop import percentile
from tallymark_bench.soaking.soak import Plan, Soak, Verdict, checked, earliest_ns
from tallymark_bench.soaking.soak_load import SCHEMAS
from tallymark_bench.soaking.soak_probe import ProbeTimes, prepare_probe, probing

_ROUND_S: Final = 12.0  # at most; long enough for one query over all accounts


async def compare(plan: Plan, other_build: str) -> list[Verdict]:
    """Run the load on this build and on the command at a path, print lines, and return the verdicts.

    Raises:
        RuntimeError: a server doesn't start.
        ExceptionGroup: with `Wrong`, or with the errors of failed calls.
    """
    rounds, since_ns = math.ceil(plan.minutes * 60 / _ROUND_S), earliest_ns()
    plan = msgspec.structs.replace(plan, minutes=plan.minutes / rounds)
    soaks: dict[str, Soak] = {}  # by the server's address
    async with contextlib.AsyncExitStack() as stack:
        for program in ([other_build], measured_server.TALLYMARK):
            server = stack.enter_context(measured_server.fresh_archiving(program, **plan.server_settings))
            client = await stack.enter_async_context(AsyncClient([server.address]))
            for schema in SCHEMAS:
                await client.metrics.create(schema)
            soak = soaks[server.address] = Soak(plan, client, server.probe(), since_ns)
            await soak.fill()
            await soak.settle()
            await prepare_probe(client)
        click.echo("the lines alternate: the other build, then this build")
        for address in [*soaks] * rounds:
            async with probing(address) as calls:
                await soaks[address].run(calls)
        (_, other), (address, own) = soaks.items()
        return [
            take_verdict(own.probed, other.probed),
            own.answered(),
            await checked(address, own, since_ns, "at the end"),
        ]


def take_verdict(own: ProbeTimes, other: ProbeTimes) -> Verdict:
    """Return the verdict on the probe's takes, beside those of the other build."""
    own_ms, other_ms = (percentile(sorted(times.takes), 0.99) * 1e3 for times in (own, other))
    own_echo, other_echo = (percentile(sorted(times.echoes), 0.99) * 1e3 for times in (own, other))
    return Verdict(
        what="probe: p99 of a take, of the other build's",
        wanted="<= 1, and no failed call",
        found=f"{own_ms / other_ms:.2f} ({own_ms:,.1f} and {other_ms:,.1f} ms; a bare echo: {own_echo:,.1f} "
        f"and {other_echo:,.1f} ms; {own.failures} and {other.failures} failed calls)",
        is_met=own_ms <= other_ms and not own.failures,
    )
