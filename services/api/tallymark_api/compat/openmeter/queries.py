"""`/api/v1/meters/{meter}/query`: returns usage by window, subject and group in OpenMeter's format.

An unsupported parameter is refused. If it were ignored, the response would include usage that the caller
meant to filter out.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec

from tallymark import OTHER, AggType, InvalidRequestError, MetricSchema, Period, Totals
from tallymark_api.compat.openmeter.meters import found_meter
from tallymark_api.requests.large_responses import with_rows
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_documents import values
from tallymark_protocol.limits import QUERY_ROWS_MAX
from tallymark_protocol.periods.boundaries import MINUTE_NS, day_of, hour_of, month_of
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable, transitions
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.account_names import account_to_read
from tallymark_protocol.values.csv_lines import csv_line
from tallymark_protocol.values.scale import in_units

SUBJECTS_MAX: Final = 1_000  # asked one by one
_ASKED_AT_ONCE: Final = 16
_WINDOWS: Final = {"MINUTE": "minute", "HOUR": "hour", "DAY": "day", "MONTH": "month"}
_AHEAD_NS: Final = 3_600 * 10**9  # events may be timed so far ahead
_FILTER: Final = re.compile(r"filterGroupBy\[(.+)\]")
_TEXT: Final = re.compile(r"""'((?:[^'\\]|\\.)*)'|"(?:[^"\\]|\\.)*\"""")  # as Python or JSON write it


class Condition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A filter on a group's values. Give one of the two fields."""

    one: str | None = msgspec.field(name="$eq", default=None)
    some: list[str] | None = msgspec.field(name="$in", default=None)


class Question(msgspec.Struct, frozen=True, rename="camel", kw_only=True, forbid_unknown_fields=True):
    """A query of a meter."""

    start: str | None = msgspec.field(name="from", default=None)
    end: str | None = msgspec.field(name="to", default=None)
    window_size: str | None = None
    window_time_zone: str = "UTC"
    subject: list[str] = []
    group_by: list[str] = []
    filter_group_by: dict[str, str | list[str]] = {}
    filter_customer_id: list[str] = []
    advanced_meter_group_by_filters: dict[str, Condition] = {}
    client_id: str | None = None  # by which a client of OpenMeter asks for the progress of its question


class Row(msgspec.Struct, frozen=True, rename="camel", kw_only=True):
    """A value of one window, subject and group."""

    value: msgspec.Raw
    window_start: str
    window_end: str
    subject: str | None
    group_by: dict[str, str | None]


class Result(msgspec.Struct, frozen=True, rename="camel", kw_only=True, omit_defaults=True):
    """The result of a query."""

    data: list[Row]
    start: str | None = msgspec.field(name="from", default=None)
    end: str | None = msgspec.field(name="to", default=None)
    window_size: str | None = None


def question_of(query: Iterable[tuple[str, str]]) -> Question:
    """Return the question that an address's parameters ask.

    Raises:
        InvalidRequestError: a parameter makes no sense.
    """
    document: dict[str, Any] = {"subject": [], "groupBy": [], "filterCustomerId": [], "filterGroupBy": {}}
    for name, text in query:
        key = _FILTER.fullmatch(name)
        if key is not None:
            document["filterGroupBy"].setdefault(key[1], []).append(text)
        elif isinstance(document.get(name), list):
            document[name].append(text)
        elif name == "filterGroupBy":
            document[name] |= _object_in(name, text)
        elif name == "advancedMeterGroupByFilters":
            document[name] = _object_in(name, text)
        elif name in document:
            raise InvalidRequestError(f"the parameter {name!r:.60} is given twice")
        else:
            document[name] = text
    return _converted(document)


def _object_in(name: str, text: str) -> dict[str, Any]:
    """Parse a parameter's object: JSON, or the Python literal that OpenMeter's Python client sends."""
    try:
        return msgspec.json.decode(_TEXT.sub(_in_json, text), type=dict[str, Any])
    except msgspec.DecodeError:
        raise InvalidRequestError(f"{name} has {text!r:.80}: write filterGroupBy[KEY]=VALUE") from None


def _in_json(found: re.Match[str]) -> str:
    return found[0] if found[1] is None else '"' + found[1].replace("\\'", "'").replace('"', '\\"') + '"'


def _converted(document: Any) -> Question:
    try:
        found = msgspec.convert(document, Question)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(
            f"the query is invalid: {error!s:.300}. The supported filters are `subject`, `filterGroupBy`, "
            "and advanced filters with $eq or $in"
        ) from None
    if found.window_size is not None and found.window_size not in _WINDOWS:
        raise InvalidRequestError(f"windowSize {found.window_size!r:.40} is none of {', '.join(_WINDOWS)}")
    if found.filter_customer_id:
        raise InvalidRequestError(
            "customers have no ids here: leave filterCustomerId out, and name the accounts as `subject`"
        )
    return found


def _filters(asked: Question) -> dict[str, list[str]]:
    """Return the values to count, by dimension."""
    found = {
        key: [value] if isinstance(value, str) else value for key, value in asked.filter_group_by.items()
    }
    for key, condition in asked.advanced_meter_group_by_filters.items():
        wanted = [] if condition.one is None else [[condition.one]]
        wanted += [] if condition.some is None else [condition.some]
        if key in found or len(wanted) != 1:
            raise InvalidRequestError(f"the group {key!r:.60} must have one filter, with $eq or $in")
        found[key] = wanted[0]
    return found


class _Asking:
    """Runs the Tallymark queries that make up a meter query."""

    def __init__(self, context: ApiContext, schema: MetricSchema, asked: Question, period: Period) -> None:
        self._client = context.client
        self._schema = schema
        self._asked = asked
        self._period = period
        self._groups = [key for key in asked.group_by if key != "subject"]
        self._filters = _filters(asked) or None
        self._slots = asyncio.Semaphore(_ASKED_AT_ONCE)
        self._count = 0  # rows so far

    async def rows(self) -> list[Row]:
        """Return the rows of the answer, in order of time."""
        asked = self._asked
        subjects: list[str | None] = [*dict.fromkeys(asked.subject)]
        if not subjects:
            subjects = [None]
            if "subject" in asked.group_by:
                subjects = [*await self._subjects()]
        found = await asyncio.gather(*(self._of(subject) for subject in subjects))
        return sorted((row for rows in found for row in rows), key=lambda row: row.window_start)

    async def _subjects(self) -> list[str]:
        best = await self._client.top_accounts(
            self._schema.code, self._period, limit=SUBJECTS_MAX + 1, filters=self._filters
        )
        if len(best) > SUBJECTS_MAX:
            raise InvalidRequestError(f"there are over {SUBJECTS_MAX} subjects: name those to group by")
        return [row.account for row in best]

    async def _of(self, subject: str | None) -> list[Row]:
        """Return the rows of a subject; None: of all together."""
        unit = None if self._asked.window_size is None else _WINDOWS[self._asked.window_size]
        zone = self._asked.window_time_zone
        account = None if subject is None else values.account(account_to_read(subject))
        async with self._slots:
            self._check_count()  # the subjects are asked one by one
            found = await self._client.breakdown(
                account,
                self._schema.code,
                self._period,
                group_by=self._groups,
                unit=unit,
                time_zone=None if unit is None or zone == self._schema.time_zone else zone,
                filters=self._filters,
            )
        rows = [
            Row(
                value=msgspec.Raw(f"{self._value(row.value, subject):f}".encode()),
                window_start=rfc3339((row.period or self._period).start_ns),
                window_end=rfc3339((row.period or self._period).end_ns),
                subject=subject,
                group_by={key: _group(row.group[key]) for key in self._groups},
            )
            for row in found
            if row.value.count
        ]
        self._count += len(rows)
        self._check_count()
        return rows

    def _check_count(self) -> None:
        if self._count > QUERY_ROWS_MAX:
            raise InvalidRequestError(f"the response would have more than {QUERY_ROWS_MAX} rows")

    def _value(self, totals: Totals, subject: str | None) -> Decimal:
        """Return the one number of a row. All subjects together count as one subject."""
        extremes = {AggType.MAX: totals.max, AggType.MIN: totals.min}
        if subject is None and (extreme := extremes.get(self._schema.agg_type)) is not None:
            return in_units(extreme, self._schema.decimals or 0)
        return Decimal(totals.total or 0)


def _group(value: Any) -> str | None:
    return "" if value is OTHER else value


def _asked(call: Call) -> Question:
    return question_of(call.params) if call.document is None else _converted(call.document)


def _named(call: Call) -> list[int | str]:
    """Return the accounts that a question names; without any, it is about all."""
    return [values.account(account_to_read(name)) for name in _asked(call).subject]


def _meter(call: Call) -> list[str]:
    return [call.path["meter"]]


_ASKING: Final = Permit((Right.READ,), lambda call: _named(call) or None, _meter, for_customers=True)
_LISTING: Final = Permit((Right.READ,), metrics=_meter)
_QUERY: Final = "/api/v1/meters/{meter}/query"
ROUTES = Routes()


@ROUTES.add("POST", _QUERY, {200: None}, _ASKING, body=dict[str, Any], repeats=Repeats.HARMLESS)
@ROUTES.add("GET", _QUERY, {200: None}, _ASKING, takes_query=True)
async def query(context: ApiContext, call: Call) -> Answer:
    """Answer a question for a meter's usage."""
    asked, code, named = _asked(call), call.path["meter"], _named(call)
    schema, _ = await found_meter(context, code)
    if not named and schema.aggregation.needs_order and "subject" not in asked.group_by:
        raise InvalidRequestError(
            f"a {schema.agg_type.name} meter has a value for each subject, and none for all together: name a "
            "`subject`, or group by it"
        )
    period = await _period(context, code, asked, named)
    rows = await _Asking(context, schema, asked, period).rows()
    if "text/csv" in call.headers.get("Accept", ""):
        return Answer(200, _csv(rows, asked.group_by), media="text/csv; charset=utf-8")
    found = Result(data=[], start=asked.start, end=asked.end, window_size=asked.window_size)
    return Answer(200, await with_rows(found, "data", rows))


def _bounds(call: Call) -> Period:
    """Return the time that a list is about: that of `from` and `to`, which are its only parameters."""
    asked = question_of(call.params)
    if asked != Question(start=asked.start, end=asked.end):
        raise InvalidRequestError("the list has the parameters `from` and `to`, and no others")
    return Period(
        0 if asked.start is None else to_ns(asked.start),
        TIME_END_NS if asked.end is None else to_ns(asked.end),
    )


async def _period(context: ApiContext, code: str, asked: Question, named: Sequence[int | str]) -> Period:
    """Return the time that a question is about. Without bounds, it is about all usage."""
    unit = None if asked.window_size is None else _WINDOWS[asked.window_size]
    if asked.end is not None:
        end_ns = min(to_ns(asked.end), TIME_END_NS)
    else:
        end_ns = _window_end(context.now_ns() + _AHEAD_NS, unit, transitions(asked.window_time_zone))
    if asked.start is not None or unit is None:
        return Period(0 if asked.start is None else to_ns(asked.start), end_ns)
    # Else the windows since 1970 would be too many.
    months = [
        row.period.start_ns
        for account in (*named,) or (None,)
        for row in await context.client.breakdown(
            account, code, Period(0, end_ns), group_by=(), unit="month", time_zone=asked.window_time_zone
        )
        if row.period is not None and row.value.count
    ]
    return Period(min(months, default=end_ns), end_ns)


def _window_end(time_ns: int, unit: str | None, zone: ZoneTable) -> int:
    """Return the end of the window that holds an instant."""
    match unit:
        case "minute":
            return time_ns // MINUTE_NS * MINUTE_NS + MINUTE_NS
        case "hour":
            return hour_of(time_ns, zone).end_ns
        case "day":
            return day_of(time_ns, zone).end_ns
        case "month":
            return month_of(time_ns, zone).end_ns
    return time_ns


def _csv(rows: list[Row], groups: Sequence[str]) -> bytes:
    """Return rows as CSV, with OpenMeter's columns."""
    keys = [key for key in groups if key != "subject"]
    lines = [["window_start", "window_end", "subject", *keys, "value"]]
    lines += [
        [
            row.window_start,
            row.window_end,
            row.subject or "",
            *(row.group_by[key] or "" for key in keys),
            bytes(row.value).decode(),
        ]
        for row in rows
    ]
    return "".join(csv_line(line, [len(line) - 1]) + "\r\n" for line in lines).encode()


@ROUTES.add("GET", "/api/v1/meters/{meter}/subjects", {200: None}, _LISTING, takes_query=True)
async def subjects(context: ApiContext, call: Call) -> Answer:
    """Return the names of the accounts with usage of a meter."""
    period, code = _bounds(call), call.path["meter"]
    listed = context.client.list_totals(code, period)
    return Answer(200, sorted([row.account async for row in listed]))


@ROUTES.add("GET", "/api/v1/meters/{meter}/group-by/{group}/values", {200: None}, _LISTING, takes_query=True)
async def group_values(context: ApiContext, call: Call) -> Answer:
    """Return the values of a meter's group."""
    period, code, key = _bounds(call), call.path["meter"], call.path["group"]
    rows = await context.client.breakdown(None, code, period, group_by=key)
    return Answer(200, [row.group[key] for row in rows if isinstance(row.group[key], str)])
