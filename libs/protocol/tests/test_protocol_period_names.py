"""Periods by name: billing days of the caller's, windows, and ranges as a zone's clocks show them."""

import calendar
import datetime as dt
import enum

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from zone_clocks import local, seeded, table, zones_and_instants

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.boundaries import FIXED_PERIOD_NS, day_of, month_of, period_of, resolve
from tallymark_protocol.periods.instants import Period, to_ns
from tallymark_protocol.periods.names import (
    NEWER_KINDS,
    PeriodKind,
    PeriodSpec,
    current_billing_period,
    current_month,
    current_period,
    last_billing_period,
    local_period,
)
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable

DAY = dt.timedelta(days=1)


def meant(spec: PeriodSpec, zone: ZoneTable, now: str = "2026-12-20T12:00:00Z") -> tuple[str, str]:
    """The bounds of a period by name, for a metric whose own periods are days."""
    found = resolve(spec, to_ns(now), PeriodType.DAY, 1, zone)
    assert found.end is not None
    return f"{found.start:%Y-%m-%dT%H:%M}", f"{found.end:%Y-%m-%dT%H:%M}"


# --- billing days of the caller's
# ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("day", "zone", "now", "last", "start", "end"),
    [
        (15, "UTC", "2026-12-20T12:00:00Z", "2026-11-15T00:00", "2026-12-15T00:00", "2027-01-15T00:00"),
        (15, "UTC", "2026-12-15T00:00:00Z", "2026-11-15T00:00", "2026-12-15T00:00", "2027-01-15T00:00"),
        (15, "UTC", "2026-12-14T23:59:59Z", "2026-10-15T00:00", "2026-11-15T00:00", "2026-12-15T00:00"),
        # Berlin's clocks are ahead by one hour in winter and by two in summer.
        (
            15,
            "Europe/Berlin",
            "2026-04-01T00:00:00Z",
            "2026-02-14T23:00",
            "2026-03-14T23:00",
            "2026-04-14T22:00",
        ),
        (
            15,
            "Europe/Berlin",
            "2026-04-14T22:00:00Z",
            "2026-03-14T23:00",
            "2026-04-14T22:00",
            "2026-05-14T22:00",
        ),
        # A shorter month gives its last day, and the next month has the whole number again.
        (31, "UTC", "2026-02-27T12:00:00Z", "2025-12-31T00:00", "2026-01-31T00:00", "2026-02-28T00:00"),
        (31, "UTC", "2026-02-28T00:00:00Z", "2026-01-31T00:00", "2026-02-28T00:00", "2026-03-31T00:00"),
        (31, "UTC", "2026-04-30T12:00:00Z", "2026-03-31T00:00", "2026-04-30T00:00", "2026-05-31T00:00"),
        (30, "UTC", "2028-02-29T12:00:00Z", "2028-01-30T00:00", "2028-02-29T00:00", "2028-03-30T00:00"),
        (29, "UTC", "2026-03-01T12:00:00Z", "2026-01-29T00:00", "2026-02-28T00:00", "2026-03-29T00:00"),
        # 29 March has no 02:00 in Berlin, but a midnight; 1 October 2023 had none in Asuncion.
        (
            29,
            "Europe/Berlin",
            "2026-03-29T12:00:00Z",
            "2026-02-27T23:00",
            "2026-03-28T23:00",
            "2026-04-28T22:00",
        ),
        (
            1,
            "America/Asuncion",
            "2023-10-01T04:00:00Z",
            "2023-09-01T04:00",
            "2023-10-01T04:00",
            "2023-11-01T03:00",
        ),
    ],
)
def test_a_customers_own_billing_day(day, zone, now, last, start, end):
    """`current_billing_period(15)` goes from the 15th to the 15th, at the zone's midnights; it took no day at
    all.
    """
    assert meant(current_billing_period(day), table(zone), now) == (start, end)
    assert meant(last_billing_period(day), table(zone), now) == (last, start)


@seeded(120)
@given(zones_and_instants, st.integers(1, 31))
def test_months_from_any_day_follow_each_other(case, day):
    """Now lies in the current one, which begins on the day or on the month's last one; the last one ends
    there.
    """
    name, now_ns = case
    zone = table(name)
    current = resolve(current_billing_period(day), now_ns, PeriodType.LIFETIME, 1, zone)
    last = resolve(last_billing_period(day), now_ns, PeriodType.LIFETIME, 1, zone)
    assert now_ns in current
    assert last.end_ns == current.start_ns
    assert 27 * 86_400 < (last.end_ns - last.start_ns) / 10**9 < 32.1 * 86_400
    if day <= 28:
        assert current == period_of(now_ns, PeriodType.CALENDAR, day, zone)
    elif name != "Pacific/Apia":  # which had no 30 December 2011
        shown = local(current.start_ns // 10**9, name)
        assert shown.day == min(day, calendar.monthrange(shown.year, shown.month)[1])


@pytest.mark.parametrize("day", [0, 32, -1, True, 15.0, "15"])
def test_there_is_no_such_billing_day(day):
    """A wrong day is refused where it is written."""
    for name in (current_billing_period, last_billing_period):
        with pytest.raises(InvalidRequestError, match="1 to 31"):
            name(day)


# --- windows
# -------------------------------------------------------------------------------------------------


@seeded(60)
@given(zones_and_instants)
def test_a_window_of_30_days_is_the_default_billing_period(case):
    """Whoever creates a metric without a period type and asks for 30 days gets the same number both ways."""
    name, now_ns = case
    asked = resolve(current_period(dt.timedelta(days=30)), now_ns, PeriodType.YEAR, 1, table(name))
    assert asked == resolve(current_period(), now_ns, PeriodType.FIXED_30_DAYS, 1, table(name))
    assert asked.end_ns - asked.start_ns == FIXED_PERIOD_NS


def test_windows_are_exactly_as_long_as_asked():
    """Also on the day on which clocks change, where a local day has 23 hours; and over the ends of months and
    years.
    """
    berlin = table("Europe/Berlin")
    now = "2026-03-29T12:00:00Z"
    assert meant(current_period(DAY), berlin, now) == ("2026-03-29T00:00", "2026-03-30T00:00")
    assert day_of(to_ns(now), berlin).end_ns - day_of(to_ns(now), berlin).start_ns == 23 * 3_600 * 10**9
    assert meant(current_period(dt.timedelta(hours=6)), berlin, now) == (
        "2026-03-29T12:00",
        "2026-03-29T18:00",
    )
    assert meant(current_period(7 * DAY), UTC, "2026-12-31T12:00:00Z") == (
        "2026-12-31T00:00",
        "2027-01-07T00:00",
    )
    endless = resolve(current_period(dt.timedelta.max), to_ns(now), PeriodType.DAY, 1, UTC)
    assert endless == Period(0, TIME_END_NS)


@pytest.mark.parametrize("length", [dt.timedelta(0), -DAY, 30, "30d", 30.0])
def test_a_length_that_is_none(length):
    """A number of days or seconds isn't guessed at."""
    with pytest.raises(InvalidRequestError, match="the length of a period"):
        current_period(length)


# --- as the clocks show it
# -----------------------------------------------------------------------------------


def test_dates_are_read_by_the_metrics_own_clock_changes():
    """December is what the metric's billing period of December is, whatever other tables of the zone say.

    Vancouver stays at UTC-7 from November 2026 on; older time zone data has it go back to UTC-8.
    """
    december = local_period("2026-12-01", dt.date(2027, 1, 1))
    for hours in (7, 8):
        zone = ZoneTable("America/Vancouver", [], [-hours * 3_600])
        assert meant(december, zone) == (f"2026-12-01T0{hours}:00", f"2027-01-01T0{hours}:00")
        assert meant(december, zone) == meant(current_month(), zone)


@seeded(120)
@given(zones_and_instants)
def test_a_month_by_its_dates_is_the_month(case):
    """In every zone, also where a midnight is missing, comes twice, or a whole day was skipped."""
    name, now_ns = case
    zone = table(name)
    month = month_of(now_ns, zone)
    shown = local((month.start_ns + month.end_ns) // 2 // 10**9, name)
    after = shown.replace(day=1) + 32 * DAY
    spec = local_period(f"{shown:%Y-%m}-01", f"{after:%Y-%m}-01")
    assert resolve(spec, now_ns, PeriodType.DAY, 1, zone) == month


@pytest.mark.parametrize(
    ("start", "zone", "found"),
    [
        ("2026-03-29T02:30", "Europe/Berlin", "2026-03-29T01:00:00Z"),  # skipped: the first instant behind it
        ("2026-03-29T02:30:00.5", "Europe/Berlin", "2026-03-29T01:00:00Z"),
        ("2026-10-25T02:30:00.5", "Europe/Berlin", "2026-10-25T00:30:00.5Z"),  # shown twice: the first
        ("2026-10-25T03:00", "Europe/Berlin", "2026-10-25T02:00:00Z"),
        ("2011-12-30", "Pacific/Apia", "2011-12-30T10:00:00Z"),  # a day that wasn't there
        ("1970-01-01", "Asia/Tokyo", "1970-01-01T00:00:00Z"),  # before 1970 there are no events
    ],
)
def test_times_that_clocks_skip_or_show_twice(start, zone, found):
    """Each has one meaning."""
    spec = local_period(start, "2200-01-01")
    assert resolve(spec, 0, PeriodType.DAY, 1, table(zone)).start_ns == to_ns(found)


@pytest.mark.parametrize(
    ("start", "end", "words"),
    [
        ("2026-12-02", "2026-12-01", "before"),
        ("yesterday", "2026-12-01", "isn't a date"),
        ("2026-12-01T00:00Z", "2026-12-02", "time zone of its own"),
        (dt.datetime(2026, 12, 1, tzinfo=dt.UTC), "2026-12-02", "time zone of its own"),
        (dt.date(1969, 12, 31), "2026-12-01", "outside"),
        ("2026-12-01", dt.date(2300, 1, 1), "outside"),
        (5, 6, "int"),
    ],
)
def test_dates_that_are_none(start, end, words):
    """Refused with the reason, where they are written."""
    with pytest.raises(InvalidRequestError, match=words):
        local_period(start, end)


# --- on the wire
# ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "spec",
    [
        PeriodSpec(PeriodKind.LOCAL_RANGE),
        PeriodSpec(PeriodKind.LOCAL_RANGE, start_clock_ns=5),
        PeriodSpec(PeriodKind.LOCAL_RANGE, 1, 2, start_clock_ns=1),
        PeriodSpec(PeriodKind.LOCAL_RANGE, start_clock_ns=-1, end_clock_ns=5),
        PeriodSpec(PeriodKind.LOCAL_RANGE, start_clock_ns=6 * 10**15, end_clock_ns=5),
        PeriodSpec(PeriodKind.LOCAL_RANGE, 1, 2, cycle_day=3),
        PeriodSpec(PeriodKind.LOCAL_RANGE, 1, 2**64),
        PeriodSpec(PeriodKind.CURRENT_CYCLE),
        PeriodSpec(PeriodKind.CURRENT_CYCLE, cycle_day=0),
        PeriodSpec(PeriodKind.LAST_CYCLE, cycle_day=32),
        PeriodSpec(PeriodKind.CURRENT_WINDOW),
        PeriodSpec(PeriodKind.CURRENT_WINDOW, window_ns=0),
        PeriodSpec(PeriodKind.CURRENT_WINDOW, window_ns=2**64),
        PeriodSpec(PeriodKind.CURRENT_BILLING_PERIOD, cycle_day=15),
        PeriodSpec(PeriodKind.RANGE, 1, 2, window_ns=5),
    ],
)
def test_a_peers_senseless_periods_are_refused(spec):
    """Whatever a peer combines, the server answers with an error, and no field is passed over."""
    with pytest.raises(InvalidRequestError):
        resolve(spec, 10**18, PeriodType.DAY, 1, table("Europe/Berlin"))


def test_a_bound_may_be_an_instant():
    """Where only one of two bounds was given with its offset."""
    spec = PeriodSpec(
        PeriodKind.LOCAL_RANGE,
        start_clock_ns=to_ns("2026-12-01T00:00:00Z"),
        end_ns=to_ns("2026-11-30T23:30:00Z"),
    )
    assert meant(spec, table("Europe/Berlin")) == ("2026-11-30T23:00", "2026-11-30T23:30")


class FirstKind(enum.StrEnum):
    """The kinds that the first version of the server knows."""

    RANGE = "range"
    CURRENT_MONTH = "current_month"
    LAST_MONTH = "last_month"
    CURRENT_PERIOD = "current_period"
    CURRENT_BILLING_PERIOD = "current_billing_period"
    LAST_BILLING_PERIOD = "last_billing_period"


class FirstSpec(msgspec.Struct, frozen=True, tag="named"):
    """A spec as the first version has it."""

    kind: FirstKind
    start_ns: int | None = None
    end_ns: int | None = None


def test_servers_and_sdks_of_the_first_version():
    """They understand each other as before, and a server refuses a newer kind instead of taking it for
    another.
    """
    for kind in PeriodKind:
        sent = msgspec.msgpack.encode(PeriodSpec(kind, 1, 2, cycle_day=3))
        if kind in NEWER_KINDS:
            with pytest.raises(msgspec.ValidationError, match="Invalid enum value"):
                msgspec.msgpack.decode(sent, type=FirstSpec)
        else:
            assert msgspec.msgpack.decode(sent, type=FirstSpec) == FirstSpec(FirstKind(kind), 1, 2)
            asked = msgspec.msgpack.encode(FirstSpec(FirstKind(kind), 1, 2))
            assert msgspec.msgpack.decode(asked, type=PeriodSpec) == PeriodSpec(kind, 1, 2)
