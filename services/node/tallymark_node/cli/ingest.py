"""`tallymark ingest`: recognise a file of usage, show what loading it would do, ask, and load it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from tallymark_node.cli.common import INSTANT, Options, client_command, connected
from tallymark_node.cli.ingest_request import KINDS, Request, as_before, request_of
from tallymark_node.cli.ingest_run import IN_FLIGHT, IngestRun

if TYPE_CHECKING:
    from tallymark_files.streams.compression import SourceFile

REQUEST_EVENTS = 50_000


def _only_value(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> str | None:
    """Return the option's value. A load has one column of values, or the columns that a known export has."""
    if len(given) > 1:
        loads = ", then ".join(f"--metric {name} --value {name}" for name in given)
        raise click.BadParameter(f"a load takes one column of values: load the file once for each ({loads})")
    return given[0] if given else None


@click.command(short_help="Load a file of usage: CSV, JSON, Excel, Parquet.")
@click.argument("file")
@click.option("--yes", "-y", is_flag=True, help="Load without a question.")
@click.option("--dry-run", is_flag=True, help="Show what loading would do, and store nothing.")
@click.option("--metric", "code", metavar="METRIC", help="The metric of all rows.")
@click.option("--metric-column", metavar="COLUMN", help="The column that names each row's metric.")
@click.option(
    "--account",
    metavar="COLUMN",
    help="Accounts: names or numbers; '*' if each column, or each key of an object, is an account.",
)
@click.option(
    "--one-account", metavar="ACCOUNT", help="The account of all events, for a file without accounts."
)
@click.option(
    "--value",
    metavar="COLUMN",
    multiple=True,
    callback=_only_value,
    help="Values; '' if each row counts 1.",
)
@click.option("--time", metavar="COLUMN", help="Event times.")
@click.option("--at", type=INSTANT, metavar="WHEN", help="The time of all events, for a file without times.")
@click.option("--id", "id_column", metavar="COLUMN", help="Event ids, unique per account and metric.")
@click.option("--operation", metavar="COLUMN", help="Operations (add or remove), for count_unique metrics.")
@click.option(
    "--property",
    "-p",
    "properties",
    multiple=True,
    metavar="[KEY=]COLUMN",
    help="A property; may be repeated. [default: the metric's dimensions]",
)
@click.option("--zone", metavar="ZONE", help="The zone of times without one. [default: the metric's]")
@click.option(
    "--date-order", type=click.Choice(("dmy", "mdy")), help="Whether 12/01/2026 is in January or December."
)
@click.option(
    "--time-unit",
    type=click.Choice(("s", "ms", "us", "ns", "days", "iso")),
    help="The unit of numeric times; days: a spreadsheet's; iso: there are none. [default: by their size]",
)
@click.option(
    "--decimal-sign", type=click.Choice((".", ",")), help="Whether 1.234 is 1234 or a little over 1."
)
@click.option("--round", "rounds", is_flag=True, help="Round values with more decimals than the metric has.")
@click.option(
    "--scaled",
    "--scale",
    "scaled",
    is_flag=True,
    help="Store values times 1,000,000, for a metric without decimals.",
)
@click.option(
    "--sums",
    type=click.Choice(("leave-out", "count")),
    help="What rows are whose account is called Total: sums of others, or usage. [default: by their values]",
)
@click.option(
    "--source",
    default="",
    help="A name for this file, so that its events differ from equal ones of other files.",
)
@click.option(
    "--cloud-source",
    default="",
    metavar="SOURCE",
    help="With --id: programs have sent these events as CloudEvents of this source, too, and they count once; lago: by Lago's client.",
)
@click.option(
    "--load", "load_name", metavar="NAME", help="Keep the events apart as a load, which can be taken back."
)
@click.option("--replace", "replaces", is_flag=True, help="With --load: in place of what the load had.")
@click.option("--apply", "applies", is_flag=True, help="With --load: have it count once all rows are stored.")
@click.option("--load-mark", "load_mark", hidden=True, default="", help="Of the version that has the events.")
@click.option(
    "--format",
    "form",
    type=click.Choice(KINDS),
    help="The format of text. [default: by its first bytes]",
)
@click.option("--encoding", help="The encoding of text, such as cp1252.")
@click.option("--delimiter", help="The separator of columns.")
@click.option("--sheet", help="The sheet of a workbook.")
@click.option("--member", metavar="NAME", help="The file in a zip archive.")
@click.option(
    "--rejects",
    "rejects_path",
    metavar="FILE",
    help="The file for rejected rows; it is replaced. [default: a new file beside it: usage.rejects.csv for usage.csv, "
    "or usage.rejects-2.csv and so on]",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 100_000),
    default=REQUEST_EVENTS,
    show_default=True,
    metavar="N",
    help="Events per request.",
)
@click.option(
    "--in-flight",
    type=click.IntRange(1, 256),
    metavar="N",
    help=f"Simultaneous requests. [default: {IN_FLIGHT}; 1 for latest and count_unique, where the order of rows counts]",
)
@client_command
async def ingest(options: Options, file: str, **given: Any) -> int | None:
    """Load FILE: CSV, JSON, an Excel workbook or Parquet, packed or not; - for standard input.

    Without further options the command recognises the columns, shows what it would load, and asks. With --metric or
    --metric-column it loads at once; columns that no option names are recognised.

    It is safe to load a file again, after an interruption or after the file has grown: events that are stored already
    are recognised and not counted twice. An event is known by --id, or else by what it says: account, metric, time,
    value, properties, and its number among equal events of the file. So an equal event in two files counts once,
    unless --source tells the files apart. The server remembers an id for 35 days after it last came.

    Standard input may stay open for any time: rows are sent within a second of their arrival. If a CSV file may be
    cut off (from a pipe, or still being written), its last line needs a line end.

    Rows that can't be stored are written to a CSV file with their line and the reason (rejected_line,
    rejected_reason); the others are stored. Correct the rows in that file and load it: it keeps the options, and the load
    that its rows belong to. Exit status 0: all events are stored; 1: some rows were rejected.

    With --load the events don't count until `tallymark loads apply METRIC NAME`, and `tallymark loads revert` takes
    them back.
    """
    request = request_of(file, given)
    with _opened(file, request) as source:
        if not source.is_live:
            request = as_before(
                source, file, given, request, lambda words: ingest.make_context("ingest", words).params
            )
        async with connected(options) as client:
            return await IngestRun(options, client, source, request).run()


@contextmanager
def _opened(file: str, request: Request) -> Iterator[SourceFile]:
    """Open the file. A pipe that has to be read twice is copied first: its end may show what its columns or numbers mean."""
    from tallymark_files.formats.detection import can_stream
    from tallymark_files.streams.compression import copied
    from tallymark_node.input_files import Pipe, input_file, whole
    from tallymark_protocol.errors import InvalidRequestError

    try:
        source = input_file(file)
    except InvalidRequestError as error:
        raise click.BadParameter(error.message, param_hint="FILE") from None
    if not isinstance(source, Pipe):
        yield source
        return
    try:
        says_all = request.says_metric and not request.is_look and not request.is_sure
        if says_all and can_stream(source, request.form):
            yield source
        else:
            with copied(whole(source), file) as copy:
                yield copy
    finally:
        source.stop()
