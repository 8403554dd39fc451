"""An account's own months: every instant lies in exactly one exported month."""

import calendar
import datetime as dt
import itertools
import random
import zoneinfo
from functools import partial
from importlib import resources

import pytest

from tallymark_protocol.periods.account_months import AccountMonths, Billing
from tallymark_protocol.periods.boundaries import DAY_NS, HOUR_NS, month_of
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.periods.names import named_period
from tallymark_protocol.periods.zones import UTC, transitions

# Half hours, both hemispheres, both ends of the clock, and days without midnight: Santiago's and Havana's.
ZONES = [
    "Pacific/Auckland",
    "Asia/Kolkata",
    "Australia/Lord_Howe",
    "America/Santiago",
    "America/Havana",
    "Pacific/Pago_Pago",
]
TABLES = {name: transitions(name) for name in ZONES}
LABELS = [f"{year}-{month:02}" for year in (2025, 2026, 2027) for month in range(1, 13)]
START_NS, END_NS = to_ns("2025-01-01T00:00:00Z"), to_ns("2028-01-01T00:00:00Z")


def exported(billings, label, zone=UTC):
    return AccountMonths(billings).named(named_period(label), END_NS, zone)


@pytest.mark.ci
@pytest.mark.parametrize("name", ZONES)
def test_months_begin_with_the_billing_day_and_end_in_their_export(name):
    """For all 31 days, by Python's own time zones."""
    with (
        resources.files("tzdata.zoneinfo").joinpath(name).open("rb") as file
    ):  # the machine may have other data
        clocks = zoneinfo.ZoneInfo.from_file(file)
    for day, label in itertools.product(range(1, 32), LABELS):
        (month,) = exported([Billing(0, day, TABLES[name])], label)
        first, before = month.end.astimezone(clocks), (month.end - dt.timedelta(seconds=1)).astimezone(clocks)
        assert first.day == min(day, calendar.monthrange(first.year, first.month)[1]) != before.day
        assert f"{before:%Y-%m}" == label


@pytest.mark.ci
@pytest.mark.parametrize("name", ZONES)
def test_successive_exports_have_neither_gap_nor_overlap(name):
    """Each month is exported once it is over everywhere, with the billings that were set by then; later ones change no export."""
    rng = random.Random(name)
    for day in range(1, 32):
        base = rng.choice([UTC, *TABLES.values()])
        # Half of the first billings come in the hours around the turn of a month.
        set_ns = START_NS + rng.choice(
            (90 * DAY_NS + rng.randint(-14, 14) * HOUR_NS, rng.randrange(40 * DAY_NS, 200 * DAY_NS))
        )
        history = [(set_ns, [Billing(set_ns, day, TABLES[name])])]
        while (set_ns := set_ns + rng.choice((3, 40, 300)) * DAY_NS + rng.randrange(DAY_NS)) < END_NS:
            known = history[-1][1]
            from_ns = AccountMonths(known).month_at(set_ns, partial(month_of, zone=base)).end_ns
            change = Billing(
                from_ns, rng.choice((known[-1].day, rng.randint(1, 31))), TABLES[rng.choice((name, *ZONES))]
            )
            history.append((set_ns, [*(one for one in known if one.from_ns < from_ns), change]))
        months = []
        for label in LABELS:
            over_ns = month_of(to_ns(f"{label}-15T00:00:00Z"), UTC).end_ns + 12 * HOUR_NS
            then = exported(
                next((known for at_ns, known in reversed(history) if at_ns <= over_ns), []), label, base
            )
            assert then == exported(history[-1][1], label, base)
            assert all(month.end_ns <= over_ns for month in then)
            months += then
        assert all(one.start_ns < one.end_ns == other.start_ns for one, other in itertools.pairwise(months))
        assert months[0].start_ns < START_NS + DAY_NS
        assert months[-1].end_ns > END_NS - 35 * DAY_NS


def test_a_change_of_the_zone_alone_makes_no_month_of_a_few_hours():
    billings = [Billing(0, 1, UTC), Billing(to_ns("2026-03-01T00:00:00Z"), 1, TABLES["Pacific/Pago_Pago"])]
    assert [month.end for month in exported(billings, "2026-03")] == [
        dt.datetime(2026, 4, 1, 11, tzinfo=dt.UTC)
    ]
    assert [month.end for month in exported(billings, "2026-02")] == [dt.datetime(2026, 3, 1, tzinfo=dt.UTC)]
