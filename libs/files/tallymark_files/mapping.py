"""Types that describe what a file's columns mean and how its cells are parsed."""

from __future__ import annotations

import difflib

import msgspec

from tallymark_protocol.errors import InvalidRequestError


class Measure(msgspec.Struct, frozen=True):
    """What a row counts for a metric."""

    metric: str  # its code; "" if a column has each row's
    value: str | None = None  # the column of values; None: each row counts 1
    only_in: str | None = None  # a column that says which rows count; None: all do
    only: tuple[str, ...] = ()  # what it says of them


class Condition(msgspec.Struct, frozen=True):
    """What a row's cell must match for the row to count, or must not match."""

    column: str
    pattern: str  # `*` stands for any characters, and `\*` for a star
    is_negated: bool = False

    def __str__(self) -> str:
        """Return the condition as a caller writes it."""
        return f"{self.column}{'!=' if self.is_negated else '='}{self.pattern}"


class Mapping(msgspec.Struct, frozen=True, kw_only=True):
    """A file's columns, by their meaning."""

    account: str | None  # None: all events have one account
    measures: tuple[Measure, ...]
    metric: str | None = None  # the column of metrics, for a measure without a code
    one_account: str = ""  # in place of a column
    time: str | None = None  # None: all events have one time
    clock: str | None = None  # the column of times of day, where `time` has dates alone
    id: str | None = None  # None: ids are made from what the events say
    other_ids: tuple[str, ...] = ()  # further columns of ids, which another load may have taken
    # Whether a row with an earlier row's id, value and properties is that row's event, whatever its time.
    merges_repeats: bool = False
    watched_ids: tuple[str, ...] = ()  # of a stream: columns of ids under which no row may repeat a value
    operation: str | None = None  # add or remove, for COUNT_UNIQUE metrics
    properties: tuple[tuple[str, str], ...] = ()  # (key, column)
    # Whether all events have them; if not, a metric's have its own dimensions.
    has_all_properties: bool = False
    zone: str | None = None  # of times without one; None: the metric's
    preset: str = ""  # the name of the export whose columns these are
    # Whether a row without a value is no usage. If not, it is refused.
    leaves_out_empty: bool = False
    where: tuple[Condition, ...] = ()  # which rows count

    def columns(self) -> set[str]:
        """Return the columns that are read."""
        named = [
            self.account,
            self.metric,
            self.time,
            self.clock,
            self.id,
            *self.other_ids,
            *self.watched_ids,
            self.operation,
            *(m.value for m in self.measures),
            *(m.only_in for m in self.measures),
            *(condition.column for condition in self.where),
        ]
        return {name for name in (*named, *(column for _, column in self.properties)) if name is not None}


class Manner(msgspec.Struct, frozen=True, kw_only=True):
    """How cells are parsed. An empty setting is detected."""

    date_order: str = ""  # dmy or mdy
    time_unit: str = ""  # of numbers: s, ms, us, ns, days; iso: numbers are no times
    decimal_sign: str = ""
    duration_format: str = ""  # of durations with two parts: hh:mm or mm:ss
    duration_unit: str = ""  # in which durations count; "": seconds, unless something suggests another unit
    zone: str | None = None  # of times without one; None: the mapping's, or the metric's
    rounds: bool = False  # whether values with more decimals than the metric has are rounded
    is_scaled: bool = False  # whether a metric without decimals takes values with six
    at_ns: int | None = None  # the time of all events, in place of a column
    is_clock: bool = False  # whether that time is a reading of the zone's clocks
    # what rows are that may be sums of others, or those of a customer: `sums.LEAVE_OUT` or `sums.COUNT`
    sums: str = ""
    source: str = ""  # makes the ids of these events differ from those of equal ones from elsewhere
    # the `source` under which programs have sent these events as CloudEvents, too; "lago": Lago's client
    cloud_source: str = ""


def find_column(names: list[str], wanted: str, option: str) -> str:
    """Return the column of a name, as the file spells it.

    Raises:
        InvalidRequestError: there is none, or several.
    """
    if wanted in names:
        if f"{wanted} (2)" in names:
            raise InvalidRequestError(f"{option}: the file has several columns named {wanted!r:.80}")
        return wanted
    alike = [name for name in names if plain(name) == plain(wanted)]
    if len(alike) == 1:
        return alike[0]
    near = difflib.get_close_matches(wanted, names, n=1)
    listed = ", ".join(names[:20]) + (", …" if len(names) > 20 else "")
    hint = f"did you mean {near[0]!r:.80}?" if near else f"there are: {listed}"
    raise InvalidRequestError(f"{option}: the file has no column {wanted!r:.80}; {hint}")


def plain(name: str) -> str:
    """Return a name's letters and digits in lower case: `lineItem/UsageAmount` is `lineitemusageamount`."""
    return "".join(filter(str.isalnum, name.lower()))
