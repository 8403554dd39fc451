"""`tallymark outbox`: look into an application's outbox, and send the events that it keeps.

It serves all three clients.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from tallymark_node import output
from tallymark_node.cli.common import STATUS_REFUSED, Failure, Options, client_command, connected
from tallymark_node.cli.results import report, report_table
from tallymark_node.output import many
from tallymark_protocol.errors import NotFoundError

_FOLDER: Final = click.Path(exists=True, file_okay=False, path_type=Path)
_ANY_CLUSTER: Final = "any cluster"


@click.group(short_help="Inspect an application's outbox, and resend refused events.")
def outbox() -> None:
    """Inspect the outbox of a Python, JavaScript or Go application, and resend the events that it keeps."""


@outbox.command()
@click.argument("folder", type=_FOLDER)
@client_command
async def show(options: Options, folder: Path) -> None:
    """Show what an outbox holds, and for which clusters. The command needs no server."""
    with _usable(folder):
        found = _contents(folder)
    columns = ("state", "for", "events", "bytes")
    documents = (dict(zip(columns, row, strict=True)) for row in found)
    rows = ((state, label, f"{count:,}" if count else "", f"{size:,}") for state, label, count, size in found)
    empty = f"{output.printable(str(folder))} has no waiting or kept events"
    report_table(options, documents, columns, rows, empty=empty, numbers={2, 3})


def _contents(folder: Path) -> list[tuple[str, str, int | None, int]]:
    """Return the state and label of each kind of file, with its count of refused events and its bytes."""
    from tallymark.tracking import file_names

    sizes, events = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    for path in folder.iterdir():
        kept, name = file_names.KEPT.fullmatch(path.name), path.name.removesuffix(file_names.DAMAGED)
        if kept or name.endswith((*file_names.SEGMENTS, ".node-outbox", ".go-outbox")):
            state = f"refused: {kept['cause']}" if kept else "waiting" if name == path.name else "damaged"
            row = state, file_names.label_in(name) or _ANY_CLUSTER
            with suppress(FileNotFoundError):  # a client has sent the file
                sizes[row] += path.stat().st_size
                events[row] += path.read_bytes().count(b"\n") if kept else 0
    return [(*row, events[row] or None, size) for row, size in sorted(sizes.items()) if size]


@outbox.command(short_help="Send the refused events that an outbox keeps.")
@click.argument("folder", type=_FOLDER)
@client_command
async def resend(options: Options, folder: Path) -> None:
    """Send the refused events that an outbox keeps, after you have created their metric or widened a key.

    The application may be running. Each event counts once. Events that are refused again stay in the folder,
    and the exit status is 1.
    """
    from tallymark.tracking import resending
    from tallymark_documents.kept_lines import entry_in

    async with connected(options) as client:
        schemas = {schema.code: schema for schema in await client.metrics.list()}
        with _usable(folder):
            found = await resending.resend(client, folder, partial(entry_in, schemas))
            others = [
                label
                for state, label, *_ in _contents(folder)
                if state == "waiting" and label.startswith("cluster-") and label not in found.labels
            ]
    if options.as_json:
        kept = [
            {"code": cause, "message": message, "events": count}
            for (cause, message), count in found.kept.items()
        ]
        output.document({"stored": found.stored, "kept": kept, "for_other_clusters": dict(found.of_others)})
    else:
        output.line(f"stored: {many(found.stored, 'event')}")
        for (_, message), count in found.kept.most_common():
            output.line(f"refused again: {many(count, 'event')}: {output.printable(message)}")
        unsent = [f"{many(count, 'event')} for {label}" for label, count in found.of_others.items()]
        for events in [*unsent, *(f"waiting events for {label}" for label in others)]:
            output.line(f"not sent: {events}; `tallymark outbox reassign` gives them to this cluster")
    if found.kept or found.of_others:
        click.get_current_context().exit(STATUS_REFUSED)


@outbox.command(short_help="Give an outbox's files for another cluster to this one.")
@click.argument("folder", type=_FOLDER)
@click.option(
    "--from",
    "label",
    required=True,
    metavar="LABEL",
    help="Whom the files are for, as `tallymark outbox show` says.",
)
@client_command
async def reassign(options: Options, folder: Path, label: str) -> None:
    """Give an outbox's files to this cluster, for example after their own cluster was lost without a backup.

    The application's clients then send the waiting events, and `tallymark outbox resend` sends the refused
    ones.
    """
    from tallymark.tracking import resending

    async with connected(options) as client:
        own = (await resending.labels_of(client))[0]
    with _usable(folder):
        count = _relabel(folder, label, own)
    if not count:
        raise NotFoundError(f"{folder} has no file for {label!r:.130}: see `tallymark outbox show`")
    report(options, {"files": count, "for": own}, f"files reassigned to {own}: {count:,}")


def _relabel(folder: Path, label: str, new_label: str) -> int:
    from tallymark.tracking import file_names

    paths = [path for path in folder.iterdir() if file_names.label_in(path.name) == label]
    for path in paths:
        with suppress(FileNotFoundError):
            path.rename(path.with_name(file_names.relabelled(path.name, new_label)))
    return len(paths)


@contextmanager
def _usable(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Failure(f"can't use the outbox {folder}: {error}", STATUS_REFUSED) from error
