"""The query parameters of `/v1/files`, and the documents of its answers."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta


class FileParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How to read the file. A parameter that isn't given is found out."""

    name: Annotated[str, Meta(description="The file's name, for a metric that it creates.")] = "usage"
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
    zone: Annotated[str | None, Meta(description="The zone of times without one. Default: the metric's.")] = (
        None
    )
    date_order: Annotated[
        Literal["dmy", "mdy"] | None, Meta(description="Whether 12/01/2026 is in January or December.")
    ] = None
    time_unit: Annotated[
        Literal["s", "ms", "us", "ns", "days", "iso"] | None, Meta(description="The unit of numeric times.")
    ] = None
    decimal_sign: Annotated[
        Literal[".", ","] | None, Meta(description="Whether 1.234 is 1234 or a little over 1.")
    ] = None
    round: Annotated[
        Literal["true", "false"],
        Meta(description="Whether to round values with more decimals than the metric has."),
    ] = "false"
    sums: Annotated[
        Literal["leave-out", "count"] | None,
        Meta(
            description="What rows are whose account is called Total: sums of others, or usage. Default: by their values."
        ),
    ] = None
    source: Annotated[
        str,
        Meta(description="A name for the file, so that its events differ from equal ones of other files."),
    ] = ""
    cloud_source: Annotated[
        str,
        Meta(
            description="With `id`: the `source` under which programs have sent these events as CloudEvents, too, so that they count "
            "once; `lago` for Lago's client."
        ),
    ] = ""
    load: Annotated[
        str | None,
        Meta(description="Keep the events apart as a load of this name, which counts once it is applied."),
    ] = None
    replace: Annotated[
        Literal["true", "false"],
        Meta(
            description="With `load`: in place of what the load had. The new version can be applied once the file is stored to its end."
        ),
    ] = "false"
    version: Annotated[
        str,
        Meta(
            description="With `load`: add the events to this version, such as corrected rows to that of the file that had them."
        ),
    ] = ""
    encoding: Annotated[str | None, Meta(description="The encoding of text, such as cp1252.")] = None
    delimiter: Annotated[str | None, Meta(description="The separator of columns.")] = None
    sheet: Annotated[str | None, Meta(description="The sheet of a workbook.")] = None
    member: Annotated[str | None, Meta(description="The file in a zip archive.")] = None


class FileMonth(msgspec.Struct, frozen=True, omit_defaults=True):
    """A metric's events of a month."""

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
    """What loading a file would do."""

    preset: str | None  # the name of a known export
    account: str | None  # columns, by their meaning
    time: str | None
    id: str | None
    properties: dict[str, str]  # by key
    rows: int
    accounts: int
    metrics: list[FileMetric]
    left_out: dict[str, int]  # rows that are no usage, by reason
    rejected: int
    rejections: list[FileRow]  # the first of them
    equal: int = 0  # events that say the same as an earlier one of the file, and count as further ones
    sealed: Annotated[
        int,
        Meta(
            description="Rows in sealed billing periods. A load refuses them, unless they are stored already."
        ),
    ] = 0
    sealed_lines: Annotated[list[int], Meta(description="The lines of the first of these rows.")] = []
    warnings: Annotated[
        list[str], Meta(description="About names of accounts that can be taken for other names.")
    ] = []


class FileInLoad(msgspec.Struct, frozen=True):
    """Events of a file that a load has already."""

    metric: str
    load: str
    events: int


class FileLoaded(msgspec.Struct, frozen=True):
    """Every event of the file is in the log."""

    rows: int
    stored: int  # events, by this request
    duplicates: int  # events that were there already
    left_out: int  # rows that are no usage
    equal: int = 0  # events that say the same as an earlier one of the file, and count as further ones
    without: Annotated[
        list[str],
        Meta(
            description="Dimensions by which some duplicates differ: an earlier file had a column more or less."
        ),
    ] = []
    resembling: Annotated[
        int,
        Meta(
            description="Stored events that may be there already, with other properties or ids. Load exports that change into a `load`."
        ),
    ] = 0
    in_loads: Annotated[
        list[FileInLoad], Meta(description="Of the duplicates, those that count in loads.")
    ] = []
    unfit_sums: Annotated[
        int,
        Meta(
            description="Of the left out rows, those that state another sum than the rows above them have: the file may lack some."
        ),
    ] = 0
    versions: Annotated[
        dict[str, str],
        Meta(description="With `load`: by metric the version that has the events, to apply it."),
    ] = {}
    differing: Annotated[
        int,
        Meta(
            description="Of the duplicates, those that the file has with another value, time or property: they count as they are stored."
        ),
    ] = 0
    created: Annotated[
        list[str], Meta(description="Metrics that the file needed, and that nobody had created.")
    ] = []
    warnings: Annotated[
        list[str], Meta(description="About names of accounts that can be taken for other names.")
    ] = []
    other_loads: Annotated[
        list[str],
        Meta(
            description="With `replace`: further metrics with a load of this name, for which the file has no rows. Revert those loads if "
            "the former file had some."
        ),
    ] = []
