"""`tallymark dev`, `serve`, `run`, `demo` and `bench`: the commands that start servers.

Settings come from defaults, a file, the environment and the command line; later sources win
(`tallymark_node.config`). A server reports its startup progress on standard error. Once it accepts requests,
it prints one line on standard output: `ready`, followed by its addresses as `name=host:port`.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from tallymark_node.cli.common import DEFAULT_TIMEOUT, Options, stacked, with_options
from tallymark_node.cli.definitions.commands import apply_at_start, read_file
from tallymark_node.cli.launcher import OWN_CALL_TIMEOUT_S, print_progress, run_server, until
from tallymark_node.data_folder import store_count
from tallymark_protocol.limits import PARTITIONS_MAX

if TYPE_CHECKING:
    from tallymark_node.cli.definitions.file import DefinitionsFile
    from tallymark_node.config import Settings
    from tallymark_runtime.cluster.move_switch import MoveCatalog, Switch

# How long a role waits after a move: other roles may follow a coordinator that its process embeds.
_LAST_NEWS_S = 0.5
_FILE = click.Path(dir_okay=False, path_type=Path)
_CONFIG = click.option("--config", type=_FILE, metavar="FILE", help="TOML file with settings.")
_SINGLE_SERVER = stacked(
    click.option("--data-dir", metavar="DIR", help="Data directory. [default: tallymark-data]"),
    click.option(
        "--partitions",
        "partition_count",
        type=click.IntRange(1, PARTITIONS_MAX),
        help="Number of partitions, fixed at the first start; raise it with `tallymark cluster move`. "
        "[default: 4, rounded up to a multiple of the number of processes]",
    ),
    click.option(
        "--processes",
        metavar="N|auto",
        help="Number of processes, or auto for one per core. [default: 1, or the number that last served "
        "this data directory]",
    ),
    _CONFIG,
)


@click.command()
@click.option(
    "--port", type=click.IntRange(0, 65_535), help="Gateway port; 0 picks a free port. [default: 7001]"
)
@click.option(
    "--api-port",
    type=click.IntRange(0, 65_535),
    help="Port of the HTTP API and the web UI. [default: 7080, or a free port if 7080 is in use]",
)
@click.option("--host", help="Address to listen on. [default: 127.0.0.1]")
@_SINGLE_SERVER
@click.option(
    "--test-clock",
    is_flag=False,
    flag_value="now",
    metavar="[TIME]",
    help="Give a new data directory a clock that tests can move forward. It starts at TIME, such as "
    "2027-01-01, or now. Without a zone, the time is in UTC.",
)
@click.option(
    "--apply",
    "definitions",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Apply this definitions file before `ready`, without asking. Nothing that the file lacks is "
    "deleted.",
)
def dev(config: Path | None, **given: Any) -> None:
    """Run a server for development, which needs no key.

    Prints a line that starts with `ready` once it serves all partitions, except damaged ones. SIGTERM or
    Ctrl-C stops the server. The data stays in the data directory for the next start. For production, run
    `tallymark serve`.
    """
    settings = _settings(config, given)
    file = read_file(Path(settings.definitions)) if settings.definitions else None
    data_dir = Path(settings.data_dir).resolve()
    run_server(settings, lambda stop: _dev(settings, data_dir, file, stop))


@click.command()
@click.option(
    "--port",
    "api_port",
    type=click.IntRange(0, 65_535),
    envvar="PORT",
    help="The one public port; 0 picks a free port. [default: the variable PORT, or 7080]",
)
@click.option("--host", help="Address to listen on. [default: all addresses]")
@_SINGLE_SERVER
@click.option(
    "--apply",
    "definitions",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Apply this definitions file before `ready`, if it has changed since a start last applied it. "
    "Nothing that the file lacks is deleted.",
)
def serve(config: Path | None, **given: Any) -> None:
    """Run a production server: one port, which requires keys.

    Set TALLYMARK_ADMIN_KEY, unless the data directory already has keys. `openssl rand -hex 32` makes a good
    key. Every setting can be a variable: TALLYMARK_ followed by its name in capitals.

    The port serves the HTTP API, the web UI, the SDK and this command. /healthz and /readyz need no key.
    """
    from tallymark_runtime.system import logs

    handler = logs.configure(sys.stderr)
    try:
        settings = _settings(config, given, logging.getLogger(__name__).warning)
        settings = msgspec.structs.replace(settings, is_production=True)
        file = read_file(Path(settings.definitions)) if settings.definitions else None
        run_server(settings, lambda stop: _serve(settings, file, stop))
    finally:
        logs.remove(handler)


@click.command()
@click.option(
    "--role",
    type=click.Choice(("ingest", "store", "query", "alerts", "api")),
    required=True,
    help="Role to run; ingest is the gateway.",
)
@_CONFIG
def run(role: str, config: Path | None) -> None:
    """Run one role of a cluster in its own process.

    You can also give any setting as an environment variable: TALLYMARK_ followed by its name in capitals,
    such as TALLYMARK_PORT. Prints a line that starts with `ready` once it accepts requests.

    Short spelling: `tallymark run`.
    """
    settings = _settings(config, {})
    if settings.processes not in {"", "1"}:
        raise click.UsageError(
            "the setting processes applies only to `tallymark dev` and `tallymark serve`: to use several "
            "cores, start the role once per core"
        )
    run_server(settings, lambda stop: _role(role, settings, stop), role=role)


@click.command(short_help="Run a demo with example usage or a git history.")
@click.option(
    "--git",
    "path",
    type=click.Path(path_type=Path),
    is_flag=False,
    flag_value=".",
    metavar="[PATH]",
    help="Meter the history of the git repository at PATH, or in the current directory.",
)
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=0, help="Gateway port. [default: a free port]"
)
@click.option(
    "--api-port",
    type=click.IntRange(0, 65_535),
    help="Port of the HTTP API and the web UI. [default: a free port, or 7080 with --port]",
)
@click.option(
    "--data-dir", metavar="DIR", help="Keep the data in this directory. [default: a temporary directory]"
)
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="Meter only the newest N file changes. Without --git, uses Tallymark's own repository.",
)
@with_options
def demo(options: Options, path: Path | None, limit: int | None, **given: Any) -> None:
    """Run a demo with four months of usage of a fictional service, including plans, limits and alerts.

    With --git, the demo meters a repository's history instead: every changed file of every commit is an
    event, and authors are accounts. In a terminal, the server keeps running until Ctrl-C, so that you can try
    your own queries.
    """
    if click.get_current_context().params["server"] is not None:
        raise click.UsageError("the demo starts its own server and takes no --server")
    from tallymark_node.cli.demo import git_history as history_demo
    from tallymark_node.cli.demo import service
    from tallymark_node.cli.demo.server import ServerOptions

    stay = sys.stdin.isatty() and sys.stdout.isatty()
    timeout = OWN_CALL_TIMEOUT_S if options.timeout == DEFAULT_TIMEOUT else options.timeout
    serving = ServerOptions(**given, stay=stay, timeout=timeout)
    if path is None and limit is None:
        run_server(None, lambda stop: service.run(serving, stop, print_progress))
        return
    repository = history_demo.repository(path)
    run_server(None, lambda stop: history_demo.run(serving, repository, limit, stop, print_progress))


@click.command(context_settings={"ignore_unknown_options": True, "help_option_names": []})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def bench(arguments: tuple[str, ...]) -> None:
    """Measure throughput and latency on this machine. See `tallymark bench --help`."""
    try:
        measuring = importlib.import_module("tallymark_bench")
    except ModuleNotFoundError as error:
        if error.name != "tallymark_bench":
            raise
        raise click.ClickException(
            "the benchmarks aren't installed with Tallymark: they are in the folder `benchmarks` of its "
            "repository, where `make bench` runs them"
        ) from None
    sys.exit(measuring.main(list(arguments), prog_name="tallymark bench"))


def _print_warning(text: str) -> None:
    print_progress(f"warning: {text}")


def _settings(
    config: Path | None, overrides: dict[str, Any], warn: Callable[[str], None] = _print_warning
) -> Settings:
    from tallymark_node.config import load, unknown_variables

    settings = load(config, os.environ, overrides)
    for warning in unknown_variables(os.environ):
        warn(warning)
    return settings


async def _dev(settings: Settings, data_dir: Path, file: DefinitionsFile | None, stop: asyncio.Event) -> int:
    from tallymark_node import dev as node_module
    from tallymark_node.served_partitions import wait_served
    from tallymark_runtime.system.process import settle

    apply = partial(_apply, settings, file)
    if settings.processes or store_count(data_dir) > 1:
        from tallymark_node import processes

        if (count := processes.process_count(settings)) > 1:
            async with processes.running(settings, count, print_progress) as server:
                await wait_served(server.address)
                await apply(server.address, server.coordinator, print_progress)
                click.echo(f"ready {server.addresses} data={data_dir}")
                _end_once_moved(server.moving, print_progress)
                return await until(stop, server.failed)
    async with node_module.running(settings, print_progress, steps=node_module.Steps(prepare=apply)) as node:
        await wait_served(node.address)
        await apply(node.address, node.coordinator, print_progress)
        settle()
        click.echo(f"ready {node.addresses(settings)} data={data_dir}")
        _end_once_moved(node.moving, print_progress)
        return await until(stop, node.failed, also=node.ending)


async def _serve(settings: Settings, file: DefinitionsFile | None, stop: asyncio.Event) -> int:
    from tallymark_node import production
    from tallymark_node.cli.definitions.deployed import apply_once
    from tallymark_runtime.system.process import settle

    prepare = None if file is None else partial(apply_once, file)
    data_dir = await asyncio.to_thread(Path(settings.data_dir).resolve)
    async with production.running(settings, prepare) as (url, server):
        settle()
        click.echo(f"ready api={url} gateway={server.address} data={data_dir}")
        _end_once_moved(server.moving, print_progress)
        return await until(stop, server.failed, logging.getLogger(__name__).error, server.ending)


async def _apply(
    settings: Settings, file: DefinitionsFile | None, address: str, _: object, report: Callable[[str], None]
) -> None:
    """Apply a definitions file to the server that this process has started, with the admin key."""
    from tallymark import AsyncClient, internal
    from tallymark_framing.addresses import join_address, split_address
    from tallymark_runtime.network.tls import node_context

    if file is None:
        return
    host, port = split_address(address)
    own = join_address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)  # noqa: S104
    tls = node_context(settings.tls_ca) if settings.tls_cert else False
    async with internal.without_amount_warnings(
        AsyncClient([own], key=settings.admin_key or None, tls=tls)
    ) as client:
        await apply_at_start(client, file, report)


async def _role(role: str, settings: Settings, stop: asyncio.Event) -> int:

    from tallymark_node import run as role_module
    from tallymark_runtime.system import logs
    from tallymark_runtime.system.process import settle

    # From here on messages go to the log, because a role runs as a service and machines read its output.
    handler = logs.configure(sys.stderr, fields={"node": settings.node_id, "role": role})
    report = logging.getLogger(f"tallymark_{role}").info
    try:
        while True:
            async with role_module.running(role, settings, report, stop) as running:
                settle()
                telemetry = f" telemetry={running.monitor.address}" if running.monitor.address else ""
                click.echo(f"ready {role}={running.address}{telemetry}")
                _end_once_moved(running.moving, report, after_s=_LAST_NEWS_S)
                status = await until(
                    stop,
                    running.failed,
                    report,
                    also=(running.recovering,),
                    needs_recovery=running.needs_recovery,
                )
            if status or stop.is_set():
                return status
            report("a recovery of etcd has begun: starting again")
    except role_module.StoppedEarlyError:
        return 0
    finally:
        logs.remove(handler)


def _end_once_moved(moving: MoveCatalog, report: Callable[[str], object], after_s: float = 0.0) -> None:
    """End the process with status 0 once its cluster has moved.

    The end is as sudden as a kill: nothing is left to save, and an orderly stop would wait for calls that
    nobody answers any more.
    """
    from tallymark_node.moved_away import farewell

    def end(switch: Switch) -> None:
        report(farewell(switch))
        sys.stderr.flush()
        os._exit(0)

    moving.on_ended = lambda switch: asyncio.get_running_loop().call_later(after_s, end, switch)
    if moving.switch is not None:
        moving.use(moving.switch)  # the cluster may have moved while the roles started
