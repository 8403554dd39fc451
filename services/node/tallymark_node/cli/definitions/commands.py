"""`tallymark init`, `apply`, `pull` and `rates`: keep a server's definitions in a file."""

from __future__ import annotations

import datetime as dt
import json
import os
import re
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from tallymark_node import output
from tallymark_node.cli.common import (
    STATUS_REFUSED,
    YES,
    Options,
    client_command,
    confirm,
    connected,
    failure,
    tell,
)
from tallymark_node.cli.results import report
from tallymark_node.output import many, printable
from tallymark_protocol.errors import InvalidRequestError, TallymarkError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from tallymark import AsyncClient
    from tallymark_node.cli.catalog.what_if import Preview
    from tallymark_node.cli.definitions.changes import Change
    from tallymark_node.cli.definitions.file import DefinitionsFile
    from tallymark_protocol.rules.leaks import Leak

TEMPLATES: Final = ("api", "ai", "credits", "seats")
_DEFAULT_FILE: Final = "tallymark.toml"
_FILE: Final = click.Path(dir_okay=False, path_type=Path)
_SIGNS: Final = {"create": "+", "update": "~", "delete": "-", "keep": "="}


@click.group(short_help="Keep metrics, features and plans in a file.")
def definitions() -> None:
    """Keep metrics, features, plans, senders and webhooks in the file tallymark.toml."""


@definitions.command(short_help="Write a commented tallymark.toml to start from.")
@click.argument("template", type=click.Choice(TEMPLATES), required=False)
@click.option("--file", "path", type=_FILE, default=_DEFAULT_FILE, show_default=True, help="File to write.")
@click.option("--schema", is_flag=True, help="Write only the JSON Schema, replacing an earlier one.")
@client_command
async def init(options: Options, template: str | None, path: Path, schema: bool) -> None:
    """Write a commented definitions file for an API (the default), an AI product, credits or seats.

    The AI product is sold in dollars: add its models with `tallymark rates`.

    The command also writes tallymark.schema.json, which editors use to complete and check the file. It never
    overwrites an existing definitions file.

    Short spelling: `tallymark init`.
    """
    from importlib import resources

    from tallymark_node.cli.definitions.file import SCHEMA_COMMENT

    if schema and template is not None:
        raise click.UsageError("--schema takes no template")
    if schema:
        _report_written(options, _write_schema(path, replaces=True))
        return
    text = (
        resources.files("tallymark_node.cli.definitions") / "templates" / f"{template or 'api'}.toml"
    ).read_text("utf-8")
    _write_new(path, SCHEMA_COMMENT + text, "edit it, or choose another name with --file")
    rates_step = f"; next: `tallymark rates MODEL... --markup 20 --file {path}`"
    _report_written(
        options, [path, *_write_schema(path)], rates_step if template == "ai" else _next_step(path)
    )


@definitions.command(short_help="Write the server's definitions to tallymark.toml.")
@click.argument(
    "path",
    metavar="[FILE]",
    type=click.Path(dir_okay=False, allow_dash=True, path_type=Path),
    default=_DEFAULT_FILE,
)
@click.option("--force", is_flag=True, help="Overwrite FILE, including its comments.")
@client_command
async def pull(options: Options, path: Path, force: bool) -> None:
    """Write the server's definitions to FILE: tallymark.toml by default, or - for standard output.

    The file has no secrets, only names for the environment variables that hold them.

    Short spelling: `tallymark pull`.
    """
    from tallymark_node.cli.definitions.file import text_of
    from tallymark_node.cli.definitions.server import read_present

    if options.as_json and str(path) == "-":
        raise click.UsageError("the file is TOML: omit --json, or name a file")
    async with connected(options) as client:
        text = text_of(await read_present(client))
    if str(path) == "-":
        click.echo(text, nl=False)
    else:
        _write_new(path, text, "give --force to overwrite it, or name another file", replaces=force)
        _report_written(options, [path, *_write_schema(path)])


@definitions.command(short_help="Make the server's definitions equal to tallymark.toml.")
@click.argument("path", metavar="[FILE]", type=_FILE, default=_DEFAULT_FILE)
@click.option(
    "--check", is_flag=True, help="Change nothing, and exit with status 1 if there are changes to make."
)
@YES
@click.option(
    "--instead-of",
    "pairs",
    multiple=True,
    metavar="PLAN=OTHER",
    help="In the preview, try PLAN on the accounts of the plan OTHER; repeatable.",
)
@client_command
async def apply(options: Options, path: Path, check: bool, yes: bool, pairs: tuple[str, ...]) -> int:
    """Show what FILE (tallymark.toml by default) would change, ask, and make the changes.

    Unused metrics, features and plans that the file lacks are deleted. Anything with usage or subscribers
    stays, and so do senders and webhooks. The preview replays the last three months of a changed plan's
    accounts under that plan, except with --yes. A definition that allows a leak gets a warning.

    Short spelling: `tallymark apply`.
    """
    from tallymark_node.cli.definitions.preview import check_accepted
    from tallymark_node.cli.definitions.replays import replays_of
    from tallymark_node.cli.definitions.server import find_changes, read_secrets

    if check and yes:
        raise click.UsageError("--check changes nothing, and excludes --yes")
    if any("=" not in pair for pair in pairs):
        raise click.UsageError("--instead-of takes two plans, such as growth=pro")
    if pairs and yes:
        raise click.UsageError("--instead-of is for the preview, and excludes --yes")
    instead_of = dict(pair.split("=", 1) for pair in pairs)
    file = read_file(path)
    async with connected(options) as client:
        with file.located():
            changes, leaks = await find_changes(client, file.document)
            steps = [change for change in changes if change.action != "keep"]
            secrets = {} if check else read_secrets(steps, os.environ)
            await check_accepted(client, steps, secrets, tell)
        replays = {} if yes else await replays_of(client, changes, instead_of)
        if not options.as_json or (steps and not check and not yes):
            for line in _lines(changes, replays):
                (tell if options.as_json else output.line)(line)
        for leak in () if options.as_json else leaks:
            tell(_warning(leak))
        if steps and not check:
            if not yes:
                confirm(f"Make {many(len(steps), 'change')}?")
            await _make_all(client, file, steps, secrets)
    if options.as_json:
        fields = ("action", "section", "key", "differences", "notes")
        listed = [{field: getattr(change, field) for field in fields} for change in changes]
        replayed = [one.document for one in replays.values() if one.document is not None]
        output.document(
            {"changes": listed, "applied": bool(steps) and not check, "what_if": replayed, "leaks": leaks}
        )
    elif steps and check:
        output.line(f"{many(len(steps), 'change')} to make: run `tallymark apply {path}`")
    else:
        output.line(_outcome(file, steps))
    return STATUS_REFUSED if steps and check else 0


@definitions.command(short_help="Write the prices of language models into tallymark.toml.")
@click.argument("models", metavar="[[NAME=]MODEL]...", nargs=-1)
@click.option("--feature", default="ai", show_default=True, help="Feature that counts the dollars.")
@click.option(
    "--markup",
    metavar="PERCENT",
    help="Add this much to the prices of all the feature's models. Default: the file's markup, or 0.",
)
@click.option(
    "--dimension",
    "dimensions",
    multiple=True,
    metavar="KEY",
    help="Let the new metrics be grouped by this property, such as member; repeatable.",
)
@click.option(
    "--budget",
    metavar="DOLLARS",
    help="Set the allowance of accounts without a subscription: in the default plan, or the feature.",
)
@click.option(
    "--provider",
    help="Provider whose prices hold, such as azure or openrouter. Default: by the model's name.",
)
@click.option("--latest", is_flag=True, help="Download the current table, in place of the installed one.")
@click.option("--table", "url", metavar="URL", help="Download the table from this URL.")
@click.option("--file", "path", type=_FILE, default=_DEFAULT_FILE, show_default=True, help="File to write.")
@client_command
async def rates(
    options: Options,
    models: tuple[str, ...],
    feature: str,
    markup: str | None,
    dimensions: tuple[str, ...],
    budget: str | None,
    provider: str | None,
    latest: bool,
    url: str | None,
    path: Path,
) -> None:
    """Write the prices of some models into the definitions file, as the rates of a feature in dollars.

    The prices are those of the table genai-prices. Name each model as your requests do; NAME=MODEL gives
    NAME, such as a deployment, the prices of MODEL. The file's other models, lines and comments stay.
    A new markup applies to all models, and needs none to be named.

    Short spelling: `tallymark rates`.
    """
    from genai_prices.update_prices import DEFAULT_UPDATE_URL

    from tallymark_ingest.models.price_table import price_table
    from tallymark_node.cli.definitions.model_prices import rates_of
    from tallymark_node.cli.definitions.model_rates import RatesFile
    from tallymark_node.cli.definitions.rate_lines import price_text
    from tallymark_protocol.rules.model_calls import CACHE_READ, CACHE_WRITE, INPUT, OUTPUT
    from tallymark_runtime.system.clock import RealClock

    percent = None if markup is None else Decimal(_plain_number("--markup", markup.removesuffix("%"), "-?"))
    if not models and (provider or latest or url):
        raise click.UsageError("name the models that get the prices of this provider or table")
    if percent is not None and percent <= -100:
        raise click.UsageError("--markup must be above -100")
    dollars = None if budget is None else _plain_number("--budget", budget.removeprefix("$"))
    file = RatesFile(str(path), _text_or_new(path), feature, percent)
    table, source = price_table(url or (DEFAULT_UPDATE_URL if latest else None))
    now = dt.datetime.fromtimestamp(RealClock().now_ns() // 10**9, dt.UTC)
    found = [rates_of(table, model, provider, file.markup, now) for model in models]
    file.change_markup(found, table, now)
    for one in found:
        file.put(one, table)
    _write_new(path, file.text(budget=dollars, dimensions=dimensions), "", replaces=True)
    written = [path, *_write_schema(path)]
    if options.as_json:
        listed = [{key: getattr(one, key) for key in ("name", "source", "rates", "notes")} for one in found]
        output.document(
            {"written": [*map(str, written)], "table": source, "models": listed, "notes": file.notes}
        )
        return
    if found:
        kinds = (INPUT, OUTPUT, CACHE_READ, CACHE_WRITE)
        output.line(f"per million tokens, from {source}, with a markup of {file.markup:f}%:")
        output.table(
            ("model", "listed as", "input", "output", "cache read", "cache write"),
            [
                (one.name, one.source, *(price_text(one.rates[kind][one.name]) for kind in kinds))
                for one in found
            ],
            numbers={2, 3, 4, 5},
        )
    for note in (*(f"{one.name}: {note}" for one in found for note in one.notes), *file.notes):
        output.safe_line(note)
    _report_written(options, written, _next_step(path))


def _text_or_new(path: Path) -> str:
    from tallymark_node.cli.definitions.file import SCHEMA_COMMENT

    return read_file(path).text if path.exists() else SCHEMA_COMMENT


def _plain_number(option: str, text: str, sign: str = "") -> str:
    if not re.fullmatch(rf"{sign}[0-9]{{1,10}}(\.[0-9]{{1,9}})?", text):
        raise click.UsageError(f"{option} takes a number such as 20 or 2.5, not {text!r:.40}")
    return text


def _next_step(path: Path) -> str:
    return f"; next: `tallymark dev --apply {path}`, or `tallymark apply` if a server is running"


async def apply_at_start(
    client: AsyncClient,
    file: DefinitionsFile,
    say: Callable[[str], object],
    before_changes: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Apply a file as a server starts. Nobody is asked, so nothing that the file lacks is deleted."""
    from tallymark_node.cli.definitions.preview import check_accepted
    from tallymark_node.cli.definitions.server import find_changes, read_secrets

    with file.located():
        changes, leaks = await find_changes(
            client, file.document, keep_because="it is unused; `tallymark apply` deletes it"
        )
        steps = [change for change in changes if change.action != "keep"]
        secrets = read_secrets(steps, os.environ)
        await check_accepted(client, steps, secrets, say)
    for line in (*_lines(changes, {}), *map(_warning, leaks)):
        say(line)
    if steps and before_changes is not None:
        await before_changes()
    await _make_all(client, file, steps, secrets)
    say(_outcome(file, steps))


def read_file(path: Path) -> DefinitionsFile:
    """Read a definitions file. Raises InvalidRequestError."""
    from tallymark_node.cli.definitions.file import FILE_BYTES_MAX, DefinitionsFile

    try:
        with path.open("rb") as stream:
            return DefinitionsFile(str(path), stream.read(FILE_BYTES_MAX + 1))
    except OSError as error:
        advice = "; write one with `tallymark init` or `tallymark pull`" * isinstance(
            error, FileNotFoundError
        )
        raise InvalidRequestError(f"can't read {path}: {error.strerror}{advice}") from None


async def _make_all(
    client: AsyncClient, file: DefinitionsFile, steps: Sequence[Change], secrets: Mapping[str, str]
) -> None:
    from tallymark_node.cli.definitions.entries import EntryError
    from tallymark_node.cli.definitions.server import make

    for done, change in enumerate(steps):
        try:
            if warning := await make(client, change, secrets):
                tell(f"warning: {printable(warning)}")
        except TallymarkError as error:
            text = str(error)
            if change.key in getattr(file.document, change.section):
                text = file.describe(EntryError((change.section, change.key), text))
            more = f"made {done} of {many(len(steps), 'change')}; apply the file again for the rest"
            raise failure(error, text=text, more=more) from error


def _lines(changes: Sequence[Change], replays: Mapping[str, Preview]) -> Iterator[str]:

    for change in changes:
        name = f"{_SIGNS[change.action]} {change.action} {change.section.removesuffix('s')} {change.key}"
        name += ", which the file lacks" * (change.action == "keep")
        yield printable(name + (f": {'; '.join(change.notes)}" if change.notes else ""))
        yield from (printable(f"    {difference}") for difference in change.differences)
        if change.section == "plans" and change.key in replays:
            yield from (printable(f"    {line}") for line in replays[change.key].lines)


def _warning(leak: Leak) -> str:
    return printable(f"warning: {leak.text}")


def _outcome(file: DefinitionsFile, steps: Sequence[Change]) -> str:
    return (
        f"made {many(len(steps), 'change')}"
        if steps
        else f"no changes: the server has everything in {file.name}"
    )


def _write_new(path: Path, text: str, advice: str, *, replaces: bool = False) -> None:

    try:
        with path.open("w" if replaces else "x", encoding="utf-8", newline="") as stream:
            stream.write(text)
    except FileExistsError:
        raise InvalidRequestError(f"{path} already exists: {advice}") from None


def _write_schema(beside: Path, *, replaces: bool = False) -> list[Path]:
    """Write the JSON Schema beside a definitions file, and return its path if it was written."""
    from tallymark_node.cli.definitions.file import SCHEMA_NAME
    from tallymark_node.cli.definitions.spelling import json_schema

    path = beside.parent / SCHEMA_NAME
    if path.exists() and not replaces:
        return []
    path.write_text(json.dumps(json_schema(), indent=2) + "\n", encoding="utf-8")
    return [path]


def _report_written(options: Options, paths: Sequence[Path], advice: str = "") -> None:

    names = [*map(str, paths)]
    report(options, {"written": names}, f"wrote {' and '.join(names)}{advice}")
