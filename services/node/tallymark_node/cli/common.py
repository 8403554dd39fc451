"""Code that all commands share: global options, the server connection, and error reporting.

A client command is an async function decorated with `client_command`. It receives the invocation's `Options`
and returns its exit status (None for 0). A `TallymarkError` ends the command and is printed as one line on
standard error. Exit statuses: 0 success, 1 partial success or refused by the server, 2 invalid command line,
3 no server responded, 4 a backup was made but is incomplete, 5 a backup or a restored folder lacks files.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, cast

import click

from tallymark_framing.urls import is_url
from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.progress import OperationProgress
from tallymark_protocol.errors import (
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    OutcomeUnknownError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.metric_kinds import OF_FEATURES, kind_of

if TYPE_CHECKING:
    from tallymark import AsyncClient, MetricSchema
    from tallymark_files.cells.columns import UnclearError
    from tallymark_protocol.periods.zones import ZoneTable

DEFAULT_SERVER = "localhost:7001"
DEFAULT_TIMEOUT = 30.0  # seconds
SCALED_DECIMALS = 6  # of --scaled
PROBE_SECONDS = 5.0  # how long a server may take to accept a connection

_NODE_VARIABLES = ("TALLYMARK_CLUSTER_SECRET", "TALLYMARK_CLUSTER_SECRET_FILE", "TALLYMARK_TLS_CERT")
STATUS_REFUSED = 1
STATUS_USAGE = 2
STATUS_UNAVAILABLE = 3
STATUS_INCOMPLETE = 4
STATUS_STOPPED = 130


@dataclass(frozen=True, slots=True)
class Options:
    """The global options of one invocation."""

    server: str = DEFAULT_SERVER  # a URL, or gateways as "host:port", separated by commas
    as_json: bool = False
    timeout: float = DEFAULT_TIMEOUT  # seconds for each call, retries included

    @property
    def addresses(self) -> list[str]:
        """The gateways, one by one."""
        return [address.strip() for address in self.server.split(",") if address.strip()]

    @property
    def url(self) -> str:
        """The server's URL; "" if gateways are given."""
        return next(filter(is_url, self.addresses), "")


class Failure(click.ClickException):
    """An error message of one line, with an exit status."""

    def __init__(self, message: str, status: int, *, code: str = "") -> None:
        super().__init__(message)
        # Click declares a class variable, but reads it from the instance.
        self.exit_code = status  # type: ignore[misc]
        self.as_json = False  # `with_options` sets it
        self._code = code

    def show(self, file: Any = None) -> None:
        """Print the message to standard error; for `--json` as a document."""
        if self.as_json:
            output.document({"error": {"code": self._code, "message": self.message}}, stderr=True)
        else:
            text = "\n".join(output.printable(part) for part in self.message.split("\n"))
            click.echo(f"error: {text}", err=True, file=file)


def stacked[F: Callable[..., Any]](*decorators: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that stands for several, in the order in which they would be written."""

    def decorate(function: F) -> F:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def global_options[F: Callable[..., Any]](*, at_group: bool) -> Callable[[F], F]:
    """Add the global options. They are allowed on both sides of a command's name."""
    return stacked(
        click.option(
            "--server",
            metavar="ADDRESS",
            envvar="TALLYMARK_SERVER" if at_group else None,
            default=DEFAULT_SERVER if at_group else None,
            hidden=not at_group,
            show_default=at_group,
            help="The server's URL, or HOST:PORT of gateways, separated by commas. [env: TALLYMARK_SERVER]",
        ),
        click.option(
            "--json",
            "as_json",
            is_flag=True,
            default=False,
            hidden=not at_group,
            help="Print JSON instead of text.",
        ),
        click.option(
            "--timeout",
            type=click.FloatRange(min=0.1, max=86_400),
            default=DEFAULT_TIMEOUT if at_group else None,
            hidden=not at_group,
            metavar="SECONDS",
            show_default=at_group,
            help="Timeout for each request, including retries.",
        ),
    )


def with_options(function: Callable[..., int | None]) -> Callable[..., None]:
    """Make a command of a function whose first argument is its `Options`, and which returns its exit status.

    The command's own global options win over the ones before its name.
    """

    @functools.wraps(function)
    def run(server: str | None, as_json: bool, timeout: float | None, **arguments: Any) -> None:
        context = click.get_current_context()
        outer = context.find_object(Options) or Options()
        options = Options(
            server=outer.server if server is None else server,
            as_json=as_json or outer.as_json,
            timeout=outer.timeout if timeout is None else timeout,
        )
        try:
            status = function(options, **arguments)
        except Failure as error:
            error.as_json = options.as_json
            raise
        if status:
            context.exit(status)

    return global_options(at_group=False)(run)


def client_command(function: Callable[..., Coroutine[Any, Any, int | None]]) -> Callable[..., None]:
    """Like `with_options`, for an async function that runs with the environment's credentials."""

    @functools.wraps(function)
    def run(options: Options, **arguments: Any) -> int | None:
        return _execute(options, lambda: function(options, **arguments))

    return with_options(run)


def _execute(options: Options, make: Callable[[], Coroutine[Any, Any, int | None]]) -> int | None:
    """Run a coroutine and return its status.

    Raises:
        Failure: for errors of the project's tree, and for a file that can't be read or written.
    """
    with ignore_unread():
        try:
            return asyncio.run(_introduced(options, make))
        except TallymarkError as error:
            raise failure(error) from error
        except OSError as error:
            if error.filename is None or isinstance(error, BrokenPipeError):
                raise
            raise Failure(
                f"can't use the file {error.filename}: {error.strerror}",
                STATUS_USAGE,
                code="invalid_argument",
            ) from error
    return 0


async def _introduced(options: Options, make: Callable[[], Coroutine[Any, Any, int | None]]) -> int | None:
    """Run a command with the environment's credentials: the cluster's secret or certificate, or a key."""
    from tallymark.connections.credentials import identity_for
    from tallymark_framing.identity import introduce

    if not options.url and any(os.environ.get(name) for name in _NODE_VARIABLES):
        from tallymark_node.config import load
        from tallymark_node.protection import Protection

        identity = Protection(load(None, os.environ), own_secret="").identity
    else:
        identity = identity_for(options.addresses, None, None)
    introduce(asyncio.get_running_loop(), identity)
    return await make()


@contextmanager
def interruptible() -> Iterator[None]:
    """Let Ctrl-C and SIGTERM cancel the current task. Only a process's main thread gets signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None, "a command runs in a task"
    kinds = (signal.SIGINT, signal.SIGTERM)
    try:
        for kind in kinds:
            loop.add_signal_handler(kind, task.cancel)
        yield
    finally:
        for kind in kinds:
            loop.remove_signal_handler(kind)


@contextmanager
def ignore_unread() -> Iterator[None]:
    """End a block when the reader of the output has gone, as after `| head`. For blocks that only write."""
    try:
        yield
    except BrokenPipeError:
        _silence(sys.stdout)


def confirm(question: str, *, instead: str = "--yes") -> None:
    """Ask at a terminal before a step that can't be undone. Scripts give the options `instead`."""
    if not sys.stdin.isatty():
        raise click.UsageError(f"there is no terminal to ask for confirmation: give {instead}")
    ask(question)


def ask(question: str) -> None:
    """Ask a person, and end the command unless the answer is yes."""
    with answerable():
        click.confirm(question, abort=True, err=True)


@contextmanager
def answerable() -> Iterator[None]:
    """Let Ctrl-C end the question of a block at once.

    The loop's own handler cancels the task, which goes on only after the answer.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def refuse_unclear(error: UnclearError, more: str = "") -> NoReturn:
    """End a command whose file has several readings, and list the option for each."""
    option = f"--{error.option.replace('_', '-')}"
    quoted = {value: value if value.isalnum() else f"'{value}'" for value, _ in error.choices}
    choices = "".join(f"\n  {option} {quoted[value]}: {meaning}" for value, meaning in error.choices)
    raise click.UsageError(f"{error.message}{more}{choices}")


def tell(text: str) -> None:
    """Write a message to standard error. Ignore a closed stream, which is no reason to stop the command."""
    try:
        click.echo(text, err=True)
    except OSError:
        _silence(sys.stderr)


def backup_status(*, lacks_backup: bool) -> int | None:
    """Warn if the continuous backup lacks the command's change, and return the exit status."""
    if not lacks_backup:
        return None
    tell(
        "warning: the change is in force, but the backup lacks it so far, and a lost disk would undo it: see "
        "`tallymark status`"
    )
    return STATUS_INCOMPLETE


def _silence(stream: Any) -> None:
    """Write to nowhere from now on. Otherwise the text in the stream's buffer would fail again at the end."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def failure(error: TallymarkError, *, text: str = "", more: str = "") -> Failure:
    """Return an error of the project's tree as a message for people.

    `text` replaces its words, and `more` has further lines.
    """
    status = STATUS_REFUSED
    if isinstance(error, InvalidRequestError):
        status = STATUS_USAGE
    elif isinstance(error, UnavailableError | BackpressureError | OutcomeUnknownError):
        status = STATUS_UNAVAILABLE
    try:
        code = ErrorCode(error.code).name.lower()
    except ValueError:
        code = str(error.code)
    text = text or str(error)
    return Failure(f"{text}\n{more}" if more else text, status, code=code)


@asynccontextmanager
async def connected(options: Options) -> AsyncIterator[AsyncClient]:
    """Connect to the server.

    Raises:
        Failure: no server answers; raised at once, whatever the timeout.
        UnavailableError: a server answers, but not as Tallymark does.
    """
    from tallymark import AsyncClient, internal

    # Commands report errors in their own words, so the SDK's log messages are dropped.
    logging.getLogger("tallymark").addHandler(logging.NullHandler())
    await probe(options)
    client = internal.without_amount_warnings(AsyncClient(options.addresses, timeout=options.timeout))
    progress = OperationProgress()
    internal.report_progress(client, progress.show)
    internal.report_warnings(client, lambda text: tell(f"warning: {output.printable(text)}"))
    await client.connect()
    try:
        yield client
    finally:
        progress.stop()
        await client.close()


async def probe(options: Options) -> None:
    """Check whether a server answers. Raises as `connected` does, except for UnavailableError."""
    # The SDK retries until its timeout, for applications. A person at a terminal wants the error at once.
    from tallymark_framing.addresses import host_and_port

    if not options.addresses:
        raise InvalidRequestError("--server is empty: write a URL or HOST:PORT")
    for address in options.addresses:
        try:
            host, port = host_and_port(address)
        except ValueError:
            raise InvalidRequestError(
                f"{address!r} is not an address: write HOST:PORT, such as {DEFAULT_SERVER}, or a URL, such "
                "as https://usage.example.com"
            ) from None
        try:
            async with asyncio.timeout(
                options.timeout if options.url else min(PROBE_SECONDS, options.timeout)
            ):
                _, writer = await asyncio.open_connection(host, port)
        except OSError, TimeoutError:
            continue
        writer.close()
        return
    shown = " or ".join(options.addresses)
    raise Failure(
        f"no Tallymark server answers at {shown}"
        + ("" if options.url else "; start one with `tallymark dev`"),
        STATUS_UNAVAILABLE,
        code="unavailable",
    )


async def metric(client: AsyncClient, code: str) -> MetricSchema:
    """Return a metric's schema.

    Raises:
        NotFoundError: no metric has this code; the message suggests similar codes.
    """
    schemas = await client.metrics.list()
    for schema in schemas:
        if schema.code == code:
            return schema
    hint = parse.closest(code, [schema.code for schema in schemas])
    raise NotFoundError(f"no metric has the code {code!r:.80}{hint}", code=ErrorCode.UNKNOWN_METRIC)


async def unless_unknown[T](call: Awaitable[T]) -> T | None:
    """Return the result of a call, or None if the server's release doesn't know the call."""
    from tallymark.answers.feature_usage import is_unknown_call

    try:
        return await call
    except InvalidRequestError as error:
        if is_unknown_call(error):
            return None
        raise


class Units:
    """The decimals with which metrics' values are shown and read.

    Args:
        schemas: the metrics.
        scaled: whether all values have six decimals, as the option --scaled says.
        names: by feature the name of its unit, in which its overage and its alerts are shown.
    """

    def __init__(
        self, schemas: Iterable[MetricSchema], *, scaled: bool, names: Mapping[str, str] | None = None
    ) -> None:
        self._scaled = scaled
        self._names = {} if scaled or names is None else names
        self._decimals = {schema.code: schema.places or 0 for schema in schemas}

    def of(self, code: str) -> int:
        """Return the decimals of a metric; 0 for whole numbers, and for a metric that was deleted."""
        return SCALED_DECIMALS if self._scaled else self._decimals.get(code, 0)

    def name_of(self, code: str) -> str | None:
        """Return the name of the unit of a metric that holds a feature's amounts."""
        kind = kind_of(code)
        return self._names.get(kind.name_in(code)) if kind in OF_FEATURES else None


def counts_what(schema: MetricSchema) -> str:
    """Return a metric's aggregation for people."""
    text = schema.aggregation.name + (f" in {schema.time_unit}s" if schema.time_unit else "")
    return text.replace("_", " ") + (", ends with each period" if schema.ends_with_period else "")


async def clocks(client: AsyncClient, schemas: Iterable[MetricSchema]) -> dict[str, ZoneTable]:
    """Return by code the clock changes of the metrics that aren't in UTC, to show times by.

    An older server doesn't return them; then times are shown in UTC.
    """
    elsewhere = [schema.code for schema in schemas if schema.time_zone != "UTC"]
    return await client.metrics.zones(elsewhere) if elsewhere else {}


class Parsed[T](click.ParamType[T]):
    """A value on the command line that a function reads. The function raises InvalidRequestError."""

    def __init__(self, name: str, read: Callable[[str], T]) -> None:
        self.name = name
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:
        """Read a text. A default is a value already."""
        try:
            return self._read(value) if isinstance(value, str) else cast("T", value)
        except InvalidRequestError as error:
            self.fail(error.message, param, ctx)


ACCOUNT = Parsed("account", parse.account)
YES = click.option("--yes", "-y", is_flag=True, help="Don't ask for confirmation.")
SCALED = click.option(
    "--scaled", is_flag=True, help="Show values with six decimals. [default: the metric's decimals]"
)
BY = click.option(
    "--by", multiple=True, metavar="KEY", help="Group by this dimension, with one row per value; repeatable."
)
