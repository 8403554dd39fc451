"""Time zones in which days and months are odd, instants close to their clock changes, and what their clocks
show.
"""

import datetime as dt
import zoneinfo
from functools import cache
from importlib import resources

from hypothesis import settings
from hypothesis import strategies as st

from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import ZoneTable, transitions

ZONES = [
    "UTC",
    "Africa/Casablanca",
    "Africa/Monrovia",
    "America/Asuncion",
    "America/Havana",
    "America/New_York",
    "America/Sao_Paulo",
    "America/St_Johns",
    "Asia/Beirut",
    "Asia/Kathmandu",
    "Asia/Kolkata",
    "Australia/Lord_Howe",
    "Europe/London",
    "Pacific/Apia",
    "Pacific/Kwajalein",
]
EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
FAR_S = 3_000_000_000  # 2065: every zone's transitions of both kinds, and some of the footer's

zone_names = st.sampled_from(ZONES)


def seeded(max_examples: int) -> settings:
    """The same examples in every run, and none kept on disk."""
    return settings(max_examples=max_examples, derandomize=True, deadline=None, database=None)


@cache
def table(name: str) -> ZoneTable:
    return transitions(name)


@cache
def clock(name: str) -> zoneinfo.ZoneInfo:
    with resources.files("tzdata.zoneinfo").joinpath(*name.split("/")).open("rb") as file:
        return zoneinfo.ZoneInfo.from_file(file, key=name)


def local(seconds: int, name: str) -> dt.datetime:
    """What a clock on the wall reads at a UTC second."""
    return (EPOCH + dt.timedelta(seconds=seconds)).astimezone(clock(name)).replace(tzinfo=None)


def utc(*parts: int) -> int:
    return int((dt.datetime(*parts, tzinfo=dt.UTC) - EPOCH).total_seconds()) * SECOND_NS


def instants(name: str) -> st.SearchStrategy[int]:
    """Nanoseconds anywhere, and close to the zone's transitions, where all the trouble is."""
    early = 86_400 * 400  # so that the period before, whatever its type, is one of 1970 too
    changes = [instant for instant in table(name).instants if early < instant < FAR_S] or [early]
    near = st.builds(
        lambda instant, away, ns: (instant + away) * SECOND_NS + ns,
        st.sampled_from(changes),
        st.one_of(st.integers(-90_000, 90_000), st.sampled_from([-3_600, -60, -1, 0, 1, 60, 3_600])),
        st.sampled_from([0, 0, 1, 999_999_999]),
    )
    return st.one_of(near, st.integers(early * SECOND_NS, FAR_S * SECOND_NS))


zones_and_instants = zone_names.flatmap(lambda name: st.tuples(st.just(name), instants(name)))
