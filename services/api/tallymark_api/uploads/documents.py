"""The query parameters and response types of `/v1/files`."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

_EQUAL = Meta(
    description="Events that are identical to an earlier event of the file, and count separately. If they "
    "repeat other usage, give `id`, or exclude their rows with `where`."
)


class FileParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How to read the file. Omitted parameters are detected."""

    name: Annotated[
        str, Meta(description="The file's name, used to name a metric that the file creates.")
    ] = "usage"
    metric: Annotated[str | None, Meta(description="The metric of all rows.")] = None
    metric_column: Annotated[str | None, Meta(description="The column that names each row's metric.")] = None
    account: Annotated[
        str | None,
        Meta(
            description="The column of accounts; `*` if each column, or each key of an object, is an account."
        ),
    ] = None
    one_account: Annotated[
        str | None, Meta(description="The account of all events, for a file without accounts.")
    ] = None
    value: Annotated[str | None, Meta(description="The column of values; empty if each row counts 1.")] = None
    time: Annotated[str | None, Meta(description="The column of event times.")] = None
    at: Annotated[
        str | None, Meta(description="The time of all events, for a file without times: RFC 3339.")
    ] = None
    id: Annotated[str | None, Meta(description="The column of event ids.")] = None
    operation: Annotated[str | None, Meta(description="The column of operations: add or remove.")] = None
    properties: Annotated[str | None, Meta(description="Columns of properties: region,plan=tier.")] = None
    where: Annotated[
        list[str],
        Meta(
            description="Load only rows that meet `COLUMN=TEXT` or `COLUMN!=TEXT`, where `*` stands for "
            "any characters; repeatable. A row must meet all conditions, but those with `=` on one column "
            "are alternatives."
        ),
    ] = []
    zone: Annotated[
        str | None, Meta(description="The time zone of times that have none. Default: the metric's.")
    ] = None
    date_order: Annotated[
        Literal["dmy", "mdy"] | None, Meta(description="Whether 12/01/2026 is in January or December.")
    ] = None
    time_unit: Annotated[
        Literal["s", "ms", "us", "ns", "days", "iso"] | None, Meta(description="The unit of numeric times.")
    ] = None
    decimal_sign: Annotated[
        Literal[".", ","] | None, Meta(description="Whether 1.234 is 1234 or a little over 1.")
    ] = None
    duration_format: Annotated[
        Literal["hh:mm", "mm:ss"] | None,
        Meta(description="The meaning of durations with two parts, such as 12:34."),
    ] = None
    duration_unit: Annotated[
        Literal["seconds", "minutes", "hours", "days"] | None,
        Meta(description="The unit in which durations such as 01:30:00 count. Default: seconds."),
    ] = None
    round: Annotated[
        Literal["true", "false"],
        Meta(description="Whether to round values with more decimals than the metric has."),
    ] = "false"
    sums: Annotated[
        Literal["leave-out", "count"] | None,
        Meta(
            description="Whether rows whose account is called Total are sums of other rows, or usage. Default: detected from their values."
        ),
    ] = None
    source: Annotated[
        str,
        Meta(
            description="A name for the file, which distinguishes its events from identical events in other files."
        ),
    ] = ""
    cloud_source: Annotated[
        str,
        Meta(
            description="With `id`: the `source` under which programs also sent these events as CloudEvents, so that they count once; "
            "`lago` for Lago's client."
        ),
    ] = ""
    load: Annotated[
        str | None,
        Meta(description="Stage the events as a load with this name, which counts once it is applied."),
    ] = None
    replace: Annotated[
        Literal["true", "false"],
        Meta(
            description="With `load`: replace the load's content. The new version can be applied once the whole file is stored."
        ),
    ] = "false"
    version: Annotated[
        str,
        Meta(
            description="With `load`: add the events to this version, for example to add corrected rows to the version of their original file."
        ),
    ] = ""
    encoding: Annotated[str | None, Meta(description="The encoding of text, such as cp1252.")] = None
    delimiter: Annotated[str | None, Meta(description="The separator of columns.")] = None
    sheet: Annotated[str | None, Meta(description="The sheet of a workbook.")] = None
    rows: Annotated[
        str | None,
        Meta(description="The list in a JSON file whose entries are the rows, such as `days.groups`."),
    ] = None
    member: Annotated[str | None, Meta(description="The file in a zip archive.")] = None


class FileMonth(msgspec.Struct, frozen=True, omit_defaults=True):
    """A metric's events in one month."""

    month: str  # in the metric's zone, such as 2026-11; "" without times
    events: int
    total: str | None  # of the values, in units; null for metrics whose values don't add up
    sealed_events: int = 0  # of the events, those in sealed billing periods


class FileMetric(msgspec.Struct, frozen=True):
    """What a file counts for a metric."""

    metric: str
    column: str | None  # of values; null: each row counts 1
    is_new: bool  # whether the load creates it
    events: int
    months: list[FileMonth]


class FileRow(msgspec.Struct, frozen=True):
    """A row that can't be stored."""

    line: int
    detail: str


class FileLook(msgspec.Struct, frozen=True):
    """A preview of what loading a file would do."""

    preset: str | None  # the name of a known export
    account: str | None  # columns, by their meaning
    time: str | None
    id: str | None
    properties: dict[str, str]  # by key
    rows: int
    accounts: int
    metrics: list[FileMetric]
    left_out: dict[str, int]  # rows that are no usage, or that `where` excludes, by reason
    rejected: int
    rejections: list[FileRow]  # the first of them
    equal: Annotated[int, _EQUAL] = 0
    sealed: Annotated[
        int,
        Meta(
            description="Rows in sealed billing periods. Loading refuses them, unless they are already stored."
        ),
    ] = 0
    sealed_lines: Annotated[list[int], Meta(description="The line numbers of the first sealed rows.")] = []
    warnings: Annotated[
        list[str],
        Meta(description="Warnings about account names that look like other names, and about parameters."),
    ] = []


class FileInLoad(msgspec.Struct, frozen=True):
    """Events of a file that are already in a load."""

    metric: str
    load: str
    events: int


class FileLoaded(msgspec.Struct, frozen=True):
    """The result of loading a file: every event is in the log."""

    rows: int
    stored: int  # events, by this request
    duplicates: int  # events that were there already
    left_out: int  # rows that are no usage, or that `where` excludes
    equal: Annotated[int, _EQUAL] = 0
    without: Annotated[
        list[str],
        Meta(
            description="Dimensions in which some duplicates differ, because an earlier file had one column more or fewer."
        ),
    ] = []
    resembling: Annotated[
        int,
        Meta(
            description="Newly stored events that may already exist with other properties or ids. Use a `load` for exports that change."
        ),
    ] = 0
    in_loads: Annotated[list[FileInLoad], Meta(description="The duplicates that count in loads.")] = []
    unfit_sums: Annotated[
        int,
        Meta(
            description="Skipped total rows that don't match the sum of the rows above them. The file may be incomplete."
        ),
    ] = 0
    versions: Annotated[
        dict[str, str],
        Meta(description="With `load`: for each metric, the version to apply."),
    ] = {}
    differing: Annotated[
        int,
        Meta(
            description="Duplicates that have a different value, time or property in the file. The stored events count unchanged."
        ),
    ] = 0
    created: Annotated[list[str], Meta(description="Metrics that were created for the file.")] = []
    warnings: Annotated[
        list[str],
        Meta(description="Warnings about account names that look like other names, and about parameters."),
    ] = []
    other_loads: Annotated[
        list[str],
        Meta(
            description="With `replace`: other metrics that have a load with this name, but no rows in the file. Revert those loads if "
            "they came from the file that is replaced."
        ),
    ] = []
