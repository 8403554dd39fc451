"""Prints a command's result: as a document with --json, otherwise as text for people."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from tallymark_node import output
from tallymark_node.cli.common import Options


def report(options: Options, result: object, text: str) -> None:
    """Print a result as JSON, or else the text."""
    if options.as_json:
        print_json(result)
    else:
        output.line(text)


def report_table(
    options: Options,
    result: object,
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    empty: str,
    numbers: Collection[int] = (),
    optional: Collection[int] = (),
) -> None:
    """Print a result as JSON, or else an `output.table`. Without rows, print the sentence `empty`."""
    if options.as_json:
        print_json(result)
    elif shown := list(rows):
        output.table(columns, shown, numbers=numbers, optional=optional)
    else:
        output.line(empty)


def print_json(result: object) -> None:
    """Print a document, or an object of the SDK that `json_output.of` converts."""
    from tallymark_node.cli import json_output

    output.document(json_output.of(result))
