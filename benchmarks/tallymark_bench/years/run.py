"""The command that lives through the years, and prints a table of what each measured month costs."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from pathlib import Path
from typing import Final

import click
import msgspec

from tallymark_bench.years import measurements
from tallymark_bench.years.business import HOUR_NS, Business, month_name, month_start_ns
from tallymark_bench.years.measurements import MB, Figures
from tallymark_bench.years.server import Server, running
from tallymark_protocol.periods.boundaries import DAY_S

_MEASURED_MONTHS: Final = (3, 12, 36)  # and the last one
_BASE_MONTH: Final = 3  # with which the last month is compared
_WRITES_MONTH: Final = 36
_GROWTH_MAX: Final = 1.5
_DEPARTED_MB: Final = 0.0025  # that an account may cost after it has left
_SIZES: Final = (measurements.MEMORY, measurements.CHECKPOINT, measurements.BACKUP)
_TIMES: Final = (measurements.CLOSING, measurements.LATE_EVENT, measurements.FIRST_SCREEN)
_DEPARTED: Final = "accounts that have left"
_PEAK: Final = "peak memory while the months went by, MB"
# Years pass in minutes, so the archive must not wait for the machine's clock.
_LIVING: Final = {"archive_interval_seconds": 10, "test_clock": f"{month_name(1)}-01T01:00:00Z"}


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The size of a run."""

    accounts: int  # that are active at any time
    months: int
    has_backups: bool = True
    writes_minutes: float = 0.0
    settings: dict[str, object] = {}


class Result(msgspec.Struct):
    """What a run has found."""

    months: dict[int, Figures] = {}
    others: Figures = {}
    wrong: list[str] = []


async def live(plan: Plan, folder: Path) -> Result:
    """Live through the months, in a new data folder."""
    data, business, result = folder / "data", Business(plan.accounts, plan.months), Result()
    measuring = {"checkpoint_interval_seconds": DAY_S, "archive_interval_seconds": DAY_S, **plan.settings}
    done, writes = 0, None
    for month in sorted({one for one in _MEASURED_MONTHS if one < plan.months} | {plan.months}):
        async with running(data, **_LIVING | plan.settings) as server:
            if not done:
                await business.define(server.client)
                await business.sign_up(server.client, 1)
            for one in range(done + 1, month + 1):
                closing_s = await _live_month(server, business, one, is_measured=one == month)
                memory = server.reading("status", "VmRSS") / MB
                click.echo(f"month {one} is closed in {closing_s:.2f} s; memory: {memory:.0f} MB", err=True)
                if one in {1, plan.months}:
                    business.note_invoices(one)
                await business.correct(server.client, one)
                await business.sign_up(server.client, one + 1)
            await server.wait_quiet()
            peak = server.reading("status", "VmHWM") / MB
        done, departed = month, business.customer_count - plan.accounts
        figures = {_DEPARTED: departed, "million events": business.event_count / 1e6, _PEAK: peak}
        figures[measurements.CLOSING] = closing_s
        figures |= await measurements.stored_costs(
            data, business, month, plan.settings, has_backups=plan.has_backups
        )
        if plan.writes_minutes and month == min(_WRITES_MONTH, plan.months):
            copy = Path(await asyncio.to_thread(shutil.copytree, data, folder / "copy"))
            writes = asyncio.create_task(measurements.daily_writes(copy, business, plan.writes_minutes))
        async with running(data, **measuring) as server:
            result.months[month] = figures | await measurements.serving_costs(server, business, month)
        click.echo(f"month {month}: {msgspec.json.encode(result.months[month]).decode()}", err=True)
    async with running(data, **measuring) as server:
        cost_ms, result.wrong = await measurements.wrong_adjustments(server, business, plan.months)
        result.others["a late event in the first month, with its adjustments, ms"] = cost_ms
        result.wrong += await business.wrong_figures(server.client)
    if writes is not None:
        hourly = result.months[min(_WRITES_MONTH, plan.months)][measurements.CHECKPOINT] * MB
        result.others["written a day at one event a second, GB"] = await writes / 1e9
        result.others["that plus 24 checkpoints, GB"] = (await writes + 24 * hourly) / 1e9
    return result


async def fill(data: Path, *, accounts: int, months: int) -> list[int]:
    """Live through months in a new data folder, without measuring. Return the active accounts."""
    business = Business(accounts, months)
    async with running(data, **_LIVING) as server:
        await business.define(server.client)
        await business.sign_up(server.client, 1)
        for month in range(1, months + 1):
            await _live_month(server, business, month, is_measured=False)
            await business.correct(server.client, month)
            await business.sign_up(server.client, month + 1)
            click.echo(f"month {month} is closed", err=True)
        await server.wait_quiet()
    return [business.account(one) for one in business.active]


async def _live_month(server: Server, business: Business, month: int, *, is_measured: bool) -> float:
    """Send a month's usage, and close the month. Return the closing's processor time."""
    end_ns = month_start_ns(month + 1)
    await server.advance_clock(end_ns - HOUR_NS)
    await business.use(server.client, month)
    await server.advance_clock(end_ns + HOUR_NS)
    if is_measured:
        await server.wait_quiet()
    return await server.cost_s(lambda one: business.close(server.client, one), [month])


def table_of(result: Result) -> list[str]:
    """Return the lines of the table. Its last column has the most that the last month may cost."""
    last, base = result.months[max(result.months)], result.months.get(_BASE_MONTH)
    lines = [f"{'after month':44}" + "".join(f"{month:>10}" for month in [*result.months, "at most"])]
    for name in last:
        values = [figures[name] for figures in result.months.values()]
        if base is not None and name in (*_SIZES, *_TIMES):
            departed_mb = last[_DEPARTED] * _DEPARTED_MB if name in _SIZES else 0
            values.append(_GROWTH_MAX * base[name] + departed_mb)
        lines.append(f"{name:44}" + "".join(f"{one:>10.{0 if one >= 100 else 2}f}" for one in values))
    return lines + [f"{name}: {value:.2f}" for name, value in result.others.items()]


@click.command()
@click.option("--accounts", type=click.IntRange(100), default=1_000, help="Active at any time.")
@click.option("--months", type=click.IntRange(1), default=120)
@click.option("--memory-bytes", type=int, default=0, help="The server's setting.")
@click.option("--backups/--no-backups", default=True, help="Backups need as much disk as the data.")
@click.option(
    "--writes", type=float, default=0.0, metavar="MINUTES", help="Also measure the writes of a day."
)
@click.option("--keep", type=click.Path(path_type=Path), help="A new folder in which the data stays.")
def main(
    *,
    accounts: int,
    months: int,
    memory_bytes: int,
    backups: bool,
    writes: float,
    keep: Path | None,
) -> None:
    """Live through months of a business on the test clock. The status is 1 if a bill or a total is wrong."""
    with contextlib.ExitStack() as stack:
        folder = keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tallymark-bench-")))
        folder.mkdir(exist_ok=keep is None)
        settings: dict[str, object] = {"memory_bytes": memory_bytes}
        plan = Plan(
            accounts=accounts, months=months, has_backups=backups, writes_minutes=writes, settings=settings
        )
        result = asyncio.run(live(plan, folder))
    click.echo("\n".join(table_of(result)))
    if result.wrong:
        raise click.ClickException(f"{len(result.wrong)} figures are wrong: " + "; ".join(result.wrong[:5]))
    click.echo("the first and the last month's bills and totals are right, and so are the adjustments")


if __name__ == "__main__":
    main()
