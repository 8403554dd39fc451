"""Runs a server in the foreground: handles signals, sets the exit status, and reports a failed start."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node.cli.common import STATUS_REFUSED, STATUS_UNAVAILABLE, Failure, failure
from tallymark_node.data_folder import store_count
from tallymark_node.early_stop import exit_on_signals
from tallymark_protocol.errors import TallymarkError

if TYPE_CHECKING:
    from tallymark_node.config import Settings

# For a call of the server in the same process, which can't be lost, but can be paused.
OWN_CALL_TIMEOUT_S: Final = 86_400.0


def print_progress(text: str) -> None:
    """Write a line about the server to standard error."""
    click.echo(text, err=True)


def run_server(
    settings: Settings | None,
    main: Callable[[asyncio.Event], Coroutine[Any, Any, int]],
    *,
    role: str | None = None,
) -> None:
    """Run `main(stop)` until it returns, and exit with its status. If it can't start, report why in one line.

    `role` is the only one that runs; None: all. A single process with all roles has a `stop_deadline`.
    """
    exit_on_signals()
    from tallymark_runtime.system.process import tune

    tune()

    from tallymark_core import CoreMissingError
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.system import memory, stop_deadline
    from tallymark_runtime.system.loops import run as run_loop

    try:
        memory.check_variable()
        if settings is not None and not settings.is_production:
            _check_port(settings.host, settings.port)
        has_deadline = role is None and _is_single_process(settings)
        if settings is not None and settings.archive == "on" and (has_deadline or role == "store"):
            from tallymark_store.archive.lazy_arrow import import_early

            import_early()
        status = run_loop(main, stop_deadline.enforce()) if has_deadline else run_loop(main)
    except CoreMissingError as error:
        raise Failure(str(error), STATUS_REFUSED) from error
    except TallymarkError as error:
        problem = failure(error)
        if problem.exit_code == STATUS_UNAVAILABLE and not error.retriable:
            # The error's status is that of a client without a server. Here the server itself can't start, as
            # its folder is in use.
            problem = Failure(problem.message, STATUS_REFUSED)
        raise problem from error
    except BrokenPipeError:  # the reader of the output has gone, as after `| head`: click ends quietly
        raise
    except (DiskError, OSError) as error:
        raise Failure(_start_problem(error, settings, role), STATUS_REFUSED) from error
    except asyncio.CancelledError:
        raise Failure("stopped immediately by a second signal", 130) from None
    sys.exit(status)


def _check_port(host: str, port: int) -> None:
    """Raise the OSError for a port that is in use, before anything is written."""
    if not port:
        return
    # Other problems with the address are reported when the server listens.
    with contextlib.suppress(socket.gaierror):
        for family, kind, protocol, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(address)
                except OSError as error:
                    if error.errno == errno.EADDRINUSE:
                        raise


def _is_single_process(settings: Settings | None) -> bool:
    if settings is None or not (settings.processes or store_count(Path(settings.data_dir)) > 1):
        return True
    from tallymark_node.processes import process_count

    return process_count(settings) == 1


def _start_problem(error: Exception, settings: Settings | None, role: str | None) -> str:
    number = getattr(error, "errno", None)
    path = getattr(error, "filename", None)
    where = f"{settings.host}:{settings.port}" if settings is not None else "that port"
    if number == errno.EADDRINUSE:
        way = "with --port" if role is None else "with TALLYMARK_PORT, or `port` in the --config file"
        return f"{where} is in use: is another server running? choose another {way}, or stop that one"
    if isinstance(error, socket.gaierror) or (
        number in {errno.EADDRNOTAVAIL, errno.EACCES} and "bind" in str(error)
    ):
        return f"can't listen on {where}: {error}"
    if settings is not None and number is not None and path is not None:
        way = "with --data-dir" if role is None else "with TALLYMARK_DATA_DIR"
        problem = f"{path}: {os.strerror(number)}"
        return f"can't keep data in {settings.data_dir}: {problem}; choose another folder {way}"
    return f"can't start: {error}"


async def until(
    stop: asyncio.Event,
    failed: tuple[asyncio.Event, ...],
    report: Callable[[str], object] = print_progress,
    also: tuple[asyncio.Event, ...] = (),
    needs_recovery: Callable[[], bool] = lambda: False,
) -> int:
    """Wait until one of the events is set. Return the exit status: 0 unless it was one of `failed`."""
    from tallymark_runtime.system.tasks import stop_tasks

    waiting = [asyncio.ensure_future(event.wait()) for event in (stop, *failed, *also)]
    done = asyncio.get_running_loop().create_future()

    def end(_: object) -> None:
        if not done.done():
            done.set_result(None)

    for task in waiting:
        task.add_done_callback(end)
    try:
        await done
    finally:
        await stop_tasks(*waiting)
    if any(event.is_set() for event in failed):
        from tallymark_runtime.recovery.records import HOW_TO_RECOVER

        remedy = f"{HOW_TO_RECOVER}, then start it again" if needs_recovery() else "start it again"
        report(f"the store failed; see above. All acknowledged events are on disk: {remedy}")
        return 1
    return 0
