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

    name: str = "usage"  # The file's name, used to name a metric that the file creates.
    metric: str | None = None  # The metric of all rows.
    metric_column: str | None = None  # The column that names each row's metric.
    # The column of accounts; `*` if each column, or each key of an object, is an account.
    account: str | None = None
    one_account: str | None = None  # The account of all events, for a file without accounts.
    value: str | None = None  # The column of values; empty if each row counts 1.
    time: str | None = None  # The column of event times.
    at: str | None = None  # The time of all events, for a file without times: RFC 3339.
    id: str | None = None  # The column of event ids.
    operation: str | None = None  # The column of operations: add or remove.
    properties: str | None = None  # Columns of properties: region,plan=tier.
    # Load only rows that meet `COLUMN=TEXT` or `COLUMN!=TEXT`, where `*` stands for any characters;
    # repeatable. A row must meet all conditions, but those with `=` on one column are alternatives.
    where: list[str] = []
    zone: str | None = None  # The time zone of times that have none. Default: the metric's.
    date_order: Literal["dmy", "mdy"] | None = None  # Whether 12/01/2026 is in January or December.
    time_unit: Literal["s", "ms", "us", "ns", "days", "iso"] | None = None  # The unit of numeric times.
    decimal_sign: Literal[".", ","] | None = None  # Whether 1.234 is 1234 or a little over 1.
    # The meaning of durations with two parts, such as 12:34.
    duration_format: Literal["hh:mm", "mm:ss"] | None = None
    # The unit in which durations such as 01:30:00 count. Default: seconds.
    duration_unit: Literal["seconds", "minutes", "hours", "days"] | None = None
    # Whether to round values with more decimals than the metric has.
    round: Literal["true", "false"] = "false"
    # Whether rows whose account is called Total are sums of other rows, or usage. Default: detected from
    # their values.
    sums: Literal["leave-out", "count"] | None = None
    # A name for the file, which distinguishes its events from identical events in other files.
    source: str = ""
    # With `id`: the `source` under which programs also sent these events as CloudEvents, so that they count
    # once; `lago` for Lago's client.
    cloud_source: str = ""
    load: str | None = None  # Stage the events as a load with this name, which counts once it is applied.
    # With `load`: replace the load's content. The new version can be applied once the whole file is stored.
    replace: Literal["true", "false"] = "false"
    # With `load`: add the events to this version, for example to add corrected rows to the version of their
    # original file.
    version: str = ""
    encoding: str | None = None  # The encoding of text, such as cp1252.
    delimiter: str | None = None  # The separator of columns.
    sheet: str | None = None  # The sheet of a workbook.
    rows: str | None = None  # The list in a JSON file whose entries are the rows, such as `days.groups`.
    member: str | None = None  # The file in a zip archive.


class FileMonth(msgspec.Struct, frozen=True, omit_defaults=True):
    """A metric's events in one month."""

    month: str  # in the metric's zone, such as 2026-11; "" without times
    events: int
    total: str | None  # In units; null for metrics whose values don't add up.
    sealed_events: int = 0  # The events in sealed billing periods.


class FileMetric(msgspec.Struct, frozen=True):
    """What a file counts for a metric."""

    metric: str
    column: str | None  # The column of values; null: each row counts 1.
    is_new: bool  # Whether the load creates the metric.
    events: int
    months: list[FileMonth]


class FileRow(msgspec.Struct, frozen=True):
    """A row that can't be stored."""

    line: int
    detail: str


class FileLook(msgspec.Struct, frozen=True):
    """A preview of what loading a file would do."""

    preset: str | None  # the name of a known export
    account: str | None  # The column of accounts. The next fields name columns too.
    time: str | None
    id: str | None
    properties: dict[str, str]  # The column of each property.
    rows: int
    accounts: int
    metrics: list[FileMetric]
    left_out: dict[str, int]  # rows that are no usage, or that `where` excludes, by reason
    rejected: int
    rejections: list[FileRow]  # The first rejected rows.
    equal: Annotated[int, _EQUAL] = 0
    sealed: int = 0  # Rows in sealed billing periods. Loading refuses them, unless they are already stored.
    sealed_lines: list[int] = []  # The line numbers of the first sealed rows.
    warnings: list[str] = []  # Warnings about account names that look like other names, and about parameters.


class FileInLoad(msgspec.Struct, frozen=True):
    """Events of a file that are already in a load."""

    metric: str
    load: str
    events: int


class FileLoaded(msgspec.Struct, frozen=True):
    """The result of loading a file: every event is in the log."""

    rows: int
    stored: int  # The events that this request has stored.
    duplicates: int  # events that were there already
    left_out: int  # rows that are no usage, or that `where` excludes
    equal: Annotated[int, _EQUAL] = 0
    # Dimensions in which some duplicates differ, because an earlier file had one column more or fewer.
    without: list[str] = []
    # Newly stored events that may already exist with other properties or ids. Use a `load` for exports that
    # change.
    resembling: int = 0
    in_loads: list[FileInLoad] = []  # The duplicates that count in loads.
    # Skipped total rows that don't match the sum of the rows above them. The file may be incomplete.
    unfit_sums: int = 0
    versions: dict[str, str] = {}  # With `load`: for each metric, the version to apply.
    # Duplicates that have a different value, time or property in the file. The stored events count unchanged.
    differing: int = 0
    created: list[str] = []  # Metrics that were created for the file.
    # About account names that look like other names, parameters, and negative usage.
    warnings: list[str] = []
    # With `replace`: other metrics that have a load with this name, but no rows in the file. Revert those
    # loads if they came from the file that is replaced.
    other_loads: list[str] = []
