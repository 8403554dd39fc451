"""Parses durations: `00:12:34`, `1-02:03:05`, `1 day, 2:03:05`, `PT1H30M` and `1h30m`.

A duration with two parts, such as `12:34`, is minutes and seconds in a job's log, and hours and minutes in a
timesheet. No other cell shows which is meant, so the caller has to say it. `10m` may be ten million, so it
is a duration only if the caller gives a unit for durations.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final, NamedTuple

from tallymark_files.cells.columns import CellError

UNIT_SECONDS: Final = {"seconds": 1, "minutes": 60, "hours": 3_600, "days": 86_400}
HOURS_MINUTES: Final = "hh:mm"
MINUTES_SECONDS: Final = "mm:ss"
# For pyarrow: cells that may be durations.
DURATION_CELL: Final = r"^\s*(P[0-9T]|[0-9]+ days?|([0-9]+[-.])?[0-9]+:[0-5][0-9]|[0-9.]+([dhms]|[nuµμ]s))"

_COUNT: Final = "[0-9]{1,9}"
_SIXTY: Final = "[0-5][0-9]"
_FRACTION: Final = "[.,][0-9]+"
_CLOCK: Final = rf"(?P<minutes>{_SIXTY}):(?P<seconds>{_SIXTY}(?:{_FRACTION})?)"
_HOURS_OF_DAY: Final = "(?P<hours>[01]?[0-9]|2[0-3])"
_ISO_CLOCK: Final = (
    rf"(?:(?P<hours>{_COUNT})H)?(?:(?P<minutes>{_COUNT})M)?(?:(?P<seconds>{_COUNT}(?:{_FRACTION})?)S)?"
)
_CLEAR: Final = tuple(
    map(
        re.compile,
        (
            rf"(?P<hours>{_COUNT}):{_CLOCK}",
            rf"(?P<days>{_COUNT})[-.]{_HOURS_OF_DAY}:{_CLOCK}",  # Slurm, ps and .NET
            rf"(?P<days>{_COUNT}) days?(?:,? +(?P<hours>{_COUNT}):{_CLOCK})?",  # Python and PostgreSQL
            rf"(?P<minutes>{_COUNT}):(?P<seconds>{_SIXTY}{_FRACTION})",  # only seconds have a fraction
            # ISO 8601, without months and years, whose lengths vary.
            rf"P(?=.)(?:(?P<days>{_COUNT})D)?(?:T(?=.){_ISO_CLOCK})?",
        ),
    )
)
_TWO_PARTS: Final = re.compile(rf"({_COUNT}):({_SIXTY})")
# As Go and Kubernetes write them: each unit once at most, the largest first.
_SUFFIX_SECONDS: Final = {
    "d": "86400", "h": "3600", "m": "60", "s": "1", "ms": "1e-3", "[uµμ]s": "1e-6", "ns": "1e-9",
}  # fmt: skip
_AMOUNT: Final = rf"{_COUNT}(?:\.{_COUNT})?"
_SUFFIXED: Final = re.compile("(?=.)" + "".join(f"(?:({_AMOUNT}){suffix} ?)?" for suffix in _SUFFIX_SECONDS))
_MINUTES_OR_MILLIONS: Final = re.compile(f"{_AMOUNT}m")
# Words in the name of a column. Short ones are parts of other words too often: `admin`, `stage`.
_UNIT_WORDS: Final = re.compile(
    r"(?i:hour|stunde|minute)|(?<![a-z])(mins?|hrs?|days?|tage?)(?![a-z])|(Min|Hr|Day)s?(?![a-z])"
)
_METRIC_WORDS: Final = re.compile(r"hours|stunden|minute[sn]", re.IGNORECASE)


class Durations(NamedTuple):
    """What the caller says of a file's durations. An empty setting is not said."""

    form: str = ""  # of those with two parts: `HOURS_MINUTES` or `MINUTES_SECONDS`
    unit: str = ""  # in which they count: a key of `UNIT_SECONDS`

    def amount_of(self, text: str) -> Decimal | None:
        """Return a duration in the unit, by default in seconds; None if the text is no duration.

        Raises:
            CellError: the duration has two parts, and their meaning is not said; or it may be millions.
        """
        if not self.unit and may_be_millions(text):
            raise CellError(needs_unit(text, ""))
        seconds = _seconds_of(text.strip())
        if seconds is None and (parts := _TWO_PARTS.fullmatch(text.strip())):
            if not self.form:
                raise CellError(two_readings(text))
            seconds = Decimal(int(parts[1]) * 60 + int(parts[2])) * (60 if self.form == HOURS_MINUTES else 1)
        return None if seconds is None else seconds / UNIT_SECONDS[self.unit or "seconds"]


UNSAID: Final = Durations()


def _seconds_of(text: str) -> Decimal | None:
    """Return the seconds of a duration, unless it has two parts."""
    for pattern in _CLEAR:
        if match := pattern.fullmatch(text):
            parts = {unit: Decimal(part.replace(",", ".")) for unit, part in match.groupdict("0").items()}
            return sum((part * UNIT_SECONDS[unit] for unit, part in parts.items()), Decimal())
    if match := _SUFFIXED.fullmatch(text):
        amounts = zip(match.groups("0"), _SUFFIX_SECONDS.values(), strict=True)
        return sum((Decimal(one) * Decimal(unit) for one, unit in amounts if one != "0"), Decimal())
    return None


def may_be_millions(text: str) -> bool:
    """Return whether a text such as `10m` has only a suffix that needn't mean minutes."""
    return _MINUTES_OR_MILLIONS.fullmatch(text.strip()) is not None


def has_two_parts(text: str) -> bool:
    """Return whether a text is a duration such as `12:34`."""
    return _TWO_PARTS.fullmatch(text.strip()) is not None


def is_duration(text: str) -> bool:
    """Return whether a text is a duration, with one reading or two."""
    return has_two_parts(text) or _seconds_of(text.strip()) is not None


def two_readings(text: str) -> str:
    """Return why a duration with two parts can't be read."""
    return f"{text.strip()!r:.40} may be {HOURS_MINUTES} or {MINUTES_SECONDS}: say which (--duration-format)"


def unit_conflict(column: str, metric: str) -> str:
    """Return why the name of a column or a metric speaks against seconds; "" if neither does."""
    if _UNIT_WORDS.search(column.lower() if column.isupper() or column.istitle() else column):
        return f"the column's name, {column}, suggests another unit"
    return f"the metric's name, {metric}, suggests another unit" if _METRIC_WORDS.search(metric) else ""


def needs_unit(text: str, conflict: str) -> str:
    """Return why a duration can't be counted in seconds unasked."""
    if may_be_millions(text):
        return (
            f"{text.strip()!r:.40} may be minutes or millions: write a number in digits, or say whether "
            "durations count in seconds, minutes, hours or days (--duration-unit)"
        )
    return (
        f"{text.strip()!r:.40} would count in seconds, but {conflict}: say whether durations count in "
        "seconds, minutes, hours or days (--duration-unit)"
    )
