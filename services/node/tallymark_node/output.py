"""Formats the command's output: tables for people, JSON for programs, and values, times and totals in both.

This module formats all text on standard output, and doesn't know where the data comes from. It imports rich
only to draw a table. Numbers are exact in both forms: grouped digits in tables, and plain integers in JSON. A
number that may exceed 2^53 also appears as a string. Values in units are shown as decimals; in JSON they are
strings, because programs would parse a JSON number as a float.
"""

from __future__ import annotations

import datetime as dt
import json
import sys
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TextIO

import msgspec

from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS

if TYPE_CHECKING:
    from rich.console import Console

    from tallymark_protocol.periods.zones import ZoneTable

NOTHING = "–"
_PLAIN_WIDTH = 200  # columns, if the output is not a terminal
_GAP = 3  # characters between two columns of a table


def console(*, stderr: bool = False) -> Console:
    """Return a console for standard output or error that prints text unchanged: no markup, no emoji."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() else _PLAIN_WIDTH
    return Console(file=stream, width=width, markup=False, emoji=False, highlight=False)


def document(value: Any, *, stderr: bool = False) -> None:
    """Print one JSON document on one line. The value may contain the Structs of `tallymark_documents`."""
    stream = sys.stderr if stderr else sys.stdout
    stream.write(_json(value, stream) + "\n")


def _json(value: Any, stream: TextIO) -> str:
    # If the output can't show every character, use JSON's own escapes; those set by `main` would make it
    # invalid.
    is_unicode = (stream.encoding or "").lower().startswith("utf")
    return json.dumps(value, ensure_ascii=not is_unicode, default=msgspec.to_builtins)


class LongList:
    """One JSON document on one line, written item by item, so that its length needs no memory.

    The document is a list. With a name it is an object that has the list under this name, followed by further
    fields. If the command fails in the middle, the document lacks its end, so no program takes it for
    complete.
    """

    def __init__(self, name: str = "") -> None:
        self._start = "[" if not name else "{" + json.dumps(name) + ": ["
        self._is_object = bool(name)
        self._is_begun = False

    def add(self, item: Any) -> None:
        """Write the next item."""
        sys.stdout.write((", " if self._is_begun else self._start) + _json(item, sys.stdout))
        self._is_begun = True

    def end(self, fields: dict[str, Any] | None = None) -> None:
        """Write the end of the list, and the further fields of its object."""
        text = "]" if self._is_begun else self._start + "]"
        if self._is_object:
            text += "".join(
                f", {json.dumps(name)}: {_json(value, sys.stdout)}" for name, value in (fields or {}).items()
            )
            text += "}"
        sys.stdout.write(text + "\n")


def say_more(sentence: str, *, as_json: bool) -> None:
    """Report that the output is incomplete: below a table, or for programs as a document on stderr."""
    if as_json:
        document({"more": True, "message": sentence}, stderr=True)
    else:
        line(sentence)


def line(text: str = "") -> None:
    """Print a line."""
    sys.stdout.write(text + "\n")


def safe_line(text: str) -> None:
    """Print a line that contains foreign text, escaped by `printable`."""
    line(printable(text))


def table(
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    title: str = "",
    numbers: Collection[int] = (),
    optional: Collection[int] = (),
    to: Console | None = None,
) -> None:
    """Draw a table.

    Args:
        columns: headings.
        rows: cells, as many as there are columns.
        title: a line above the table.
        numbers: positions of the columns that are aligned to the right.
        optional: positions of the columns that are left out if all their cells are empty.
        to: the console; standard output by default.
    """
    from rich import box
    from rich.table import Table
    from rich.text import Text

    target = console() if to is None else to
    lines = [[printable(cell) for cell in row] for row in rows]
    shown = [at for at in range(len(columns)) if at not in optional or any(cells[at] for cells in lines)]
    if len(shown) < len(columns):
        columns, lines = [columns[at] for at in shown], [[cells[at] for at in shown] for cells in lines]
        numbers = {shown.index(at) for at in numbers if at in shown}
    gaps = _GAP * (len(columns) - 1)
    widths = _widths([columns, *lines], numbers, target.width - gaps)
    drawn = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    for position, heading in enumerate(columns):
        drawn.add_column(
            Text(heading),
            justify="right" if position in numbers else "left",
            overflow="fold",
            width=widths[position],
        )
    for cells in lines:
        drawn.add_row(*map(Text, cells))
    if title:
        target.print(Text(printable(title), style="bold"))
    width = target.width
    target.width = max(width, sum(widths) + gaps)
    target.print(drawn, crop=False)
    target.width = width


def _widths(lines: Sequence[Sequence[str]], numbers: Collection[int], available: int) -> list[int]:
    """Return the widths of a table's columns, whose first line has the headings.

    Cells are folded at spaces. If that isn't enough, lines become too long, which is better than half a word,
    an id or a date. A number is never folded, because it would look like two numbers.
    """
    from rich.cells import cell_len

    widths, least = [], []
    for position, (heading, *cells) in enumerate(zip(*lines, strict=True)):
        words = cells if position in numbers else [word for cell in cells for word in cell.split()]
        widths.append(max(1, *map(cell_len, (heading, *cells))))
        least.append(max(map(cell_len, (" ", *heading.split(), *words))))
    for _ in range(sum(widths) - available):
        spare, position = max(
            (width - low, position) for position, (width, low) in enumerate(zip(widths, least, strict=True))
        )
        if not spare:
            break
        widths[position] -= 1
    return widths


def facts(pairs: Iterable[tuple[str, str]]) -> None:
    """Print names and values, a pair a line, with the values aligned."""
    shown = list(pairs)
    width = max((len(name) for name, _ in shown), default=0)
    for name, value in shown:
        line(f"{name:<{width}}  {printable(value)}")


def printable(text: str) -> str:
    """Return foreign text with control characters escaped, so that it can't control the terminal."""
    if text.isprintable():
        return text
    return "".join(
        character
        if character.isprintable()
        else character.encode("unicode_escape", "replace").decode("ascii")
        for character in text
    )


# --- values -------------------------------------------------------------------------------------------------


def decimal(value: int, decimals: int) -> str:
    """Return a value in units, without trailing zeros."""
    from tallymark_protocol.values.scale import in_units

    return f"{in_units(value, decimals):f}"


def number(value: int | str | None, decimals: int = 0) -> str:
    """Return a value for people, in units: digits in groups of three; text unchanged; a dash for None."""
    if value is None:
        return NOTHING
    if isinstance(value, str):
        return value
    if not decimals:
        return f"{value:,}"
    whole, point, fraction = decimal(value, decimals).partition(".")
    sign = "-" if whole.startswith("-") else ""
    return f"{sign}{int(whole.lstrip('-')):,}{point}{fraction}"


def many(count: int, noun: str) -> str:
    """Return a number with its noun: `1 event`, `1,200 events`."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def plain(value: int | str | None, decimals: int = 0) -> int | str | None:
    """Return a value for JSON: a number, or with decimals the value in units as text."""
    return decimal(value, decimals) if decimals and isinstance(value, int) else value


def exact(**values: int | str | None) -> dict[str, Any]:
    """Return values for JSON, each also as text: `total` and `total_text`.

    JavaScript, jq and others read JSON's numbers as doubles, and silently round them beyond 2^53.
    """
    shown: dict[str, Any] = {}
    for name, value in values.items():
        shown[name] = value
        shown[f"{name}_text"] = None if value is None else str(value)
    return shown


def total(aggregation: Aggregation, stats: Any) -> int | None:
    """Return an aggregation's total as a whole number; None if it is undefined without events."""
    return aggregation.total(
        stats.count, stats.sum, stats.max, stats.last_value, stats.unique, stats.min, stats.held
    )


def total_decimals(aggregation: Aggregation, decimals: int) -> int:
    """Return the decimals of `total`, given those of the metric's values."""
    return decimals + aggregation.more_decimals if aggregation.has_units else 0


# --- times --------------------------------------------------------------------------------------------------


def moment(time: int | dt.datetime | None, zone: ZoneTable | None = None) -> str:
    """Return an instant as a zone's clocks show it: `2026-01-31 10:00`, with seconds and fractions if any.

    Without a zone it is in UTC. `zone` is the metric's own table, because this machine's time zone data may
    have other clock changes than the metric's days and periods.
    """
    if time is None:
        return NOTHING
    seconds, fraction = divmod(to_ns(time) if isinstance(time, dt.datetime) else time, 10**9)
    local = _local(seconds, zone)
    text = f"{local:%Y-%m-%d %H:%M}"
    if local.second or fraction:
        text += f":{local:%S}"
    return text + (f".{fraction:09d}".rstrip("0") if fraction else "")


def utc_offset(time_ns: int, zone: ZoneTable | None = None) -> str:
    """Return how far a zone's clocks are ahead of UTC at an instant: `+02:00`."""
    return _local(time_ns // 10**9, zone).isoformat()[19:]


def iso(time_ns: int | None) -> str | None:
    """Return an instant for JSON: RFC 3339 in UTC, with up to nine decimals."""
    return None if time_ns is None else rfc3339(time_ns)


def span(start_ns: int, end_ns: int, zone: ZoneTable | None = None) -> str:
    """Return a half-open interval for people, with its zone. November is `2026-11-01 to 2026-11-30 (UTC)`."""
    if start_ns <= 0 and end_ns >= TIME_END_NS:
        return "all time"
    start, end = span_ends(start_ns, end_ns, zone)
    return f"{start if start == end and start_ns < end_ns else f'{start} to {end}'} ({zone_name(zone)})"


def span_ends(start_ns: int, end_ns: int, zone: ZoneTable | None = None) -> tuple[str, str]:
    """Return the first and the last day of a half-open interval. An end within a day is an exact instant."""
    start, end = moment(start_ns, zone), moment(end_ns, zone)
    if end_ns >= TIME_END_NS:
        end = "the end of time"
    elif start_ns < end_ns and _is_midnight(end_ns, zone):
        end = day(end_ns - 1, zone)
    else:
        return start, end
    return day(start_ns, zone) if _is_midnight(start_ns, zone) else start, end


def day(time_ns: int, zone: ZoneTable | None = None) -> str:
    """Return the date of an instant in a zone."""
    return f"{_local(time_ns // 10**9, zone):%Y-%m-%d}"


def _is_midnight(time_ns: int, zone: ZoneTable | None) -> bool:
    """Return whether a day begins at an instant. Where clocks skip 00:00, a day begins at 01:00."""
    return day(time_ns - 1, zone) < day(time_ns, zone)


def _local(seconds: int, zone: ZoneTable | None) -> dt.datetime:
    offset = dt.timedelta(seconds=0 if zone is None else zone.offset_at(seconds))
    return dt.datetime(1970, 1, 1, tzinfo=dt.timezone(offset)) + dt.timedelta(seconds=seconds) + offset


def zone_name(zone: ZoneTable | None) -> str:
    """Return the name of the zone in which times are shown."""
    return "UTC" if zone is None else zone.name
