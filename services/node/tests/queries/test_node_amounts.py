"""Minima, averages, amounts over time and levels, through the SDK, HTTP and the command, beside everything
else that changes totals.
"""

import csv
import io
import json
import random
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import msgspec
import pyarrow.parquet as pq
import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    AsyncClient,
    Client,
    DimensionFilter,
    Event,
    EventSource,
    InvalidRequestError,
    MetricSchema,
    Period,
    PeriodType,
    Reason,
)
from tallymark_node.cli.checking.archived_usage import differences_from_archive
from tallymark_protocol.periods.boundaries import month_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import UTC
from tallymark_store.calls.partition_reads import PartitionReads
from tallymark_store.calls.single_changes import levels

pytestmark = pytest.mark.ci

SETTINGS = {"archive": "on", "archive_interval_seconds": 0.05}
HOUR = 3_600 * 10**9
DAY = 24 * HOUR
TODAY = time.time_ns() // DAY * DAY
START = TODAY - 10 * DAY  # of day 0


def day(number):
    return Period(START + number * DAY, START + (number + 1) * DAY)


def wait_for(condition):
    for _ in range(3_000):
        if found := condition():
            return found
        time.sleep(0.01)
    raise AssertionError("it didn't become so")


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        yield found


@pytest.fixture
def code(request):
    return f"m{zlib.crc32(request.node.name.encode())}"


@pytest.fixture
def create(client, code):
    """Return a function that creates the test's metric, by default in unit-hours and with days as periods."""

    def made(agg_type=AggType.TIME_SUM, **more):
        terms = {"time_unit": "hour"} if agg_type is AggType.TIME_SUM else {}
        terms |= {"period_type": PeriodType.DAY, "filters": [DimensionFilter(key="disk")], **more}
        return client.metrics.create(MetricSchema(code=code, agg_type=agg_type, **terms))

    return made


def seal_before(client, code, number):
    """Seal the days before one of them."""
    grace = (time.time_ns() - day(number).start_ns) // 10**9 - 60
    client.metrics.edit(code, lambda schema: msgspec.structs.replace(schema, grace_seconds=max(grace, 0)))


def totals(client, account, code, days=range(4), **more):
    return [client.query(account, code, day(number), **more).total for number in days]


# ---------------------------------------------------------------- schemas


@pytest.mark.parametrize(
    ("terms", "said"),
    [
        ({"agg_type": AggType.TIME_SUM}, "needs a time_unit"),
        ({"agg_type": AggType.TIME_SUM, "time_unit": "month"}, "one of second, minute"),
        ({"agg_type": AggType.TIME_AVERAGE, "time_unit": "hour"}, "time_unit is for"),
        ({"agg_type": AggType.SUM, "ends_with_period": True}, "ends_with_period is for"),
        ({"agg_type": AggType.TIME_AVERAGE, "period_type": PeriodType.LIFETIME}, "with a start"),
    ],
)
def test_terms_that_make_no_sense_are_refused(client, terms, said):
    with pytest.raises(InvalidRequestError, match=said):
        client.metrics.create(MetricSchema(code="wrong", **terms))


@pytest.mark.parametrize("change", [{"time_unit": "day"}, {"ends_with_period": True}])
def test_the_meaning_of_totals_stays(client, create, change):
    with pytest.raises(InvalidRequestError, match="can't change"):
        client.metrics.update(msgspec.structs.replace(create(), **change))


# ---------------------------------------------------------------- minima and averages


def test_an_average_is_divided_once(client, create, code, tally, api, tmp_path):
    create(AggType.AVERAGE, decimals=9)
    values = {"a": (1, 1, 2), "b": (1, 2), "c": (1,)}
    client.ingest([Event(name, code, value * 10**9, START) for name, own in values.items() for value in own])
    assert client.query("a", code, day(0)).total == Decimal("1.333333333333333")
    assert client.query("a", code, day(1)).total is None
    assert [row.account for row in client.top_accounts(code, day(0))] == ["b", "a", "c"]
    assert client.query(None, code, day(0)).total == Decimal("1.333333333333333")
    assert api("GET", f"/v1/usage?account=b&metric={code}&period=all")[1]["total"] == "1.5"
    assert "1.333333333333333" in tally("usage", "a", code, "--period", "all").output
    tally("export", "all", "-m", code, "-o", tmp_path / "all.parquet")
    assert Decimal("1.333333333333333") in pq.read_table(tmp_path / "all.parquet")["total"].to_pylist()


@pytest.mark.parametrize(
    ("kind", "before", "after", "of_month"),
    [(AggType.MIN, 1, 4, 1), (AggType.AVERAGE, 4, Decimal("5.5"), Decimal("4.6"))],
)
def test_minima_and_averages_are_corrected_and_adjusted(client, create, code, kind, before, after, of_month):
    """The adjustment is that of the month's line, which has both days."""
    schema, first = create(kind), (month_of(START - 62 * DAY, UTC).start_ns - START) // DAY
    client.ingest(
        [
            Event(1, code, value, START + (first + number) * DAY, id=f"{number} {value}")
            for number in (0, 1)
            for value in (1, 4, 7)
        ]
    )
    client.void(1, code, id="1 1")
    assert totals(client, 1, code, (first, first + 1)) == [before, after]
    seal_before(client, code, 1)
    client.corrections.apply(client.corrections.preview(code, day(first), id_prefix="0 1").terms, "fix")
    [adjustment] = client.adjustments.list(code)
    assert adjustment.change.difference == (after - of_month) * 10**schema.total_decimals
    assert client.statement(1, code, day(first)).total == before * 10**schema.total_decimals


def test_the_average_of_joined_accounts_is_that_of_all_their_events(client, create, code):
    create(AggType.AVERAGE)
    old, new = f"{code} old", f"{code} new"
    client.ingest(
        [
            Event(old, code, 1, START),
            Event(old, code, 2, START),
            Event(new, code, 6, START),
            Event(7, code, 11, START),
        ]
    )
    client.accounts.join(old, into=new)
    assert [(row.account, row.value.total) for row in client.top_accounts(code, day(0))] == [
        ("7", 11),
        (new, 3),
    ]
    assert totals(client, None, code, [0]) == [5]


def test_an_average_reaches_a_threshold_unrounded(client, create, code):
    create(AggType.AVERAGE, thresholds=[AlertThreshold(code="slow", value=2)])
    client.ingest([Event(1, code, 1, START), Event(1, code, 2, START)])
    assert not client.list_alerts(metric_code=code)
    client.ingest(Event(1, code, 3, START))
    assert [alert.value_at_cross for alert in client.list_alerts(metric_code=code)] == [2]


# ---------------------------------------------------------------- changes that hold


def test_an_amount_goes_on_without_an_event(client, create, code, tally, api):
    create(decimals=1)
    client.ingest(
        [Event("acme", code, 1_200, START + 12 * HOUR), Event("acme", code, -205, START + 30 * HOUR)]
    )
    assert totals(client, "acme", code) == [1_440, 2_511, 2_388, 2_388]
    found = client.query("acme", code, day(1))
    assert (found.amount, found.average, found.count) == (Decimal("99.5"), Decimal("104.625"), 1)
    assert client.query_realtime("acme", code).amount == Decimal("99.5")
    assert client.query("acme", code, day(12)).total == 0
    bounds = rfc3339(day(2).start_ns), rfc3339(day(2).end_ns)
    _, answer, _ = api("GET", f"/v1/usage?metric={code}&from={bounds[0]}&to={bounds[1]}")
    assert answer["rows"] == [
        {"account": "acme", "total": "2388", "count": 0, "amount": "99.5", "average": "99.5"}
    ]
    shown = json.loads(tally("usage", "acme", code, "--from", bounds[0], "--to", bounds[1], "--json").output)
    assert (shown["total"], shown["amount"], shown["average"]) == ("2388", "99.5", "99.5")
    [line] = csv.DictReader(io.StringIO(tally("export", "last", "-m", code).stdout))
    assert (line["account"], line["total"], line["events"]) == ("acme", "2388", "0")
    assert "they are the same" in tally("recount", "acme", code).output


def test_a_change_that_is_timed_ahead_waits_for_its_time(client, create, code):
    create(period_type=PeriodType.LIFETIME)
    client.ingest([Event(1, code, 5), Event(1, code, -5, time.time_ns() + HOUR // 2)])
    running = client.query_realtime(1, code)
    assert (running.amount, running.count) == (5, 2)
    assert 0 <= running.total < 1


@pytest.mark.parametrize(
    ("unit", "total"),
    [("day", Decimal("0.958333")), ("calendar_day", 1), ("calendar_month", Decimal("0.030956"))],
)
def test_a_short_day_is_one_calendar_day(client, create, code, unit, total):
    create(time_unit=unit, time_zone="Europe/Berlin")
    client.ingest(Event(1, code, 1, 0))
    assert client.query(1, code, ("2025-03-30T00:00:00+01:00", "2025-03-31T00:00:00+02:00")).total == total


def test_a_late_change_counts_from_the_first_open_instant(client, create, code):
    create()
    early = Event(1, code, 3, START, id="joins")
    client.ingest(early)
    seal_before(client, code, 2)
    late = Event(1, code, -1, START + HOUR, id="leaves")
    assert client.ingest([late, late, early]).n_stored == 1
    again = client.ingest([late, early, msgspec.structs.replace(late, value=-2)])
    assert (len(again.duplicates), len(again.conflicts)) == (2, 1)
    assert totals(client, 1, code) == [72, 72, 48, 48]
    assert [event.timestamp_ns for event in client.list_events(1, 0, TODAY, metric_code=code)] == [
        START,
        day(2).start_ns,
    ]
    with pytest.raises(InvalidRequestError, match="send the opposite change"):
        client.void(1, code, id="joins")
    with pytest.raises(InvalidRequestError, match="send the opposite change"):
        client.amend(1, code, id="leaves", timestamp=START)
    with pytest.raises(InvalidRequestError, match="send the opposite change"):
        client.corrections.preview(code, day(0))
    client.void(1, code, id="leaves")
    assert totals(client, 1, code) == [72] * 4


def test_amounts_that_end_with_their_period_are_sealed_and_adjusted(client, create, code):
    create(ends_with_period=True)
    client.ingest([Event(1, code, 3, START + 12 * HOUR, id="wrong"), Event(1, code, 1, START + DAY)])
    seal_before(client, code, 2)
    assert [one.reason for one in client.ingest(Event(1, code, -1, START)).rejected] == [Reason.PERIOD_SEALED]
    client.corrections.apply(client.corrections.preview(code, day(0), value=2).terms, "fix")
    assert totals(client, 1, code) == [36, 24, 0, 0]
    assert [(one.change.before, one.change.after) for one in client.adjustments.list(code)] == [
        (36_000_000, 24_000_000)
    ]


@pytest.mark.parametrize("account", [1, None])
def test_a_correction_changes_every_later_period(client, create, code, account):
    create()
    accounts = [1] if account else [1, 2]
    client.ingest(
        [
            Event(one, code, value, START + at * DAY, {"disk": "a"})
            for one in accounts
            for at, value in ((0, 1), (7, 1_000))
        ]
    )
    preview = client.corrections.preview(code, day(7), account=account, factor="1/500")
    own = [one for one in preview.changes if one.account_id == 1]
    assert [(one.before, one.after) for one in own[:3]] == [(24_024_000_000, 72_000_000)] * 3
    assert own[3].period == day(10)
    client.corrections.apply(preview.terms, "fix")
    assert totals(client, 1, code, (6, 7, 9), filters={"disk": "a"}) == [24, 72, 72]
    assert client.query_realtime(1, code).amount == 3
    client.corrections.revert(code, "fix")
    assert client.query_realtime(1, code).amount == 1_001


def test_a_reverted_load_leaves_no_amount_behind(client, create, code, data_dir, tally):
    create()
    load = client.loads.create(code, "stock")
    client.ingest(
        [Event(1, load.code, 10, START), Event(1, code, 1, START), Event(1, code, 7, START, id="wrong")]
    )
    client.loads.apply(code, "stock")
    client.void(1, code, id="wrong")
    running = client.query_realtime(1, code)
    assert (running.amount, running.loads) == (11, ["stock"])
    assert [(line.kind, line.value.total) for line in client.explain(1, code, day(1)).lines] == [
        ("events", 192),
        ("voided", 168),
        ("load", 240),
    ]
    assert "loads_not_recounted" not in tally("recount", 1, code, "--json").output
    seal_before(client, code, 2)
    statement = client.statement(1, code, day(1))
    client.loads.revert(code, "stock")
    assert totals(client, 1, code) == totals(client, None, code) == [264, 264, 24, 24]
    assert client.query_realtime(1, code).amount == 1
    assert (statement.total, statement.document["decimals"]) == (264_000_000, 6)
    assert client.verify_statement(statement) == []
    folder = data_dir / "store" / "archive"
    wait_for(
        lambda: (
            any(folder.rglob("MANIFEST.json")) and not differences_from_archive(statement.document, folder)
        )
    )
    assert differences_from_archive(statement.document | {"total": "264000001"}, folder) == ["total"]


@pytest.mark.parametrize(("kind", "hours"), [(AggType.TIME_SUM, 24), (AggType.TIME_AVERAGE, 1)])
def test_a_joined_accounts_amount_moves_with_the_join(client, create, code, kind, hours):
    create(kind)
    old, new = f"{code} old", f"{code} new"
    client.ingest(
        [Event(old, code, 5, START), Event(old, code, -1, START + 3 * DAY), Event(new, code, 2, START)]
    )
    seal_before(client, code, 2)
    client.accounts.join(old, into=new)
    assert totals(client, old, code) == [5 * hours, 5 * hours, 0, 0]
    assert totals(client, new, code) == [2 * hours, 2 * hours, 7 * hours, 6 * hours]
    assert totals(client, None, code) == [7 * hours, 7 * hours, 7 * hours, 6 * hours]
    both = Period(day(1).start_ns, day(2).end_ns)
    listed = {row.account: (row.value.average, row.value.amount) for row in client.list_totals(code, both)}
    assert listed == {old: (Decimal("2.5"), 0), new: (Decimal("4.5"), 7)}
    assert client.query_realtime(new, code).amount == 6
    assert client.explain(new, code, both).value.average == Decimal("4.5")
    assert [row.account for row in client.top_accounts(code, day(3))] == [new]


def test_an_erased_accounts_amount_ends(client, create, code, monkeypatch):
    create()
    gone, stays = f"{code} gone", f"{code} stays"
    client.ingest([Event(gone, code, 5, START), Event(stays, code, 2, START)])
    number = client.account_number(gone)
    client.accounts.erase(gone)
    monkeypatch.setattr(PartitionReads, "now_ns", lambda *_: TODAY + 5 * DAY)
    assert totals(client, number, code, (9, 13)) == [120, 0]
    assert totals(client, None, code, (9, 13)) == [168, 48]
    assert [row.account for row in client.list_totals(code, day(13))] == [stays]
    assert client.query_realtime(number, code).amount == 0


def test_the_same_changes_make_a_second_metric(client, create, code):
    create()
    second = MetricSchema(
        code=f"{code}.average", agg_type=AggType.TIME_AVERAGE, source=EventSource(metric=code)
    )
    client.ingest(Event(1, code, 4, START))
    client.metrics.create(second)
    client.backfill(second.code)
    client.ingest([Event(1, code, 2, START + 12 * HOUR), Event(1, code, 9, START, id="wrong")])
    client.void(1, code, id="wrong")
    assert totals(client, 1, second.code, range(2)) == [5, 6]


def test_a_file_of_changes_is_loaded(client, create, code, tally, tmp_path):
    create()
    rows = [f"acme,{code},{value},{rfc3339(START + hours * HOUR)}" for value, hours in ((10, 0), (-4, 12))]
    (tmp_path / "disks.csv").write_text("\n".join(["account,metric,value,time", *rows]))
    tally("ingest", tmp_path / "disks.csv", "--yes")
    assert totals(client, "acme", code, range(2)) == [192, 144]


def test_a_files_sum_of_changes_is_no_account(client, create, code, tally, tmp_path):
    create()
    rows = [
        f"{account},{rfc3339(START)},{value}"
        for account, value in (("acme", 10), ("beta", 20), ("gamma", 7), ("Total", 37))
    ]
    (tmp_path / "disks.csv").write_text("\n".join(["customer,date,gb", *rows]))
    arguments = "ingest", tmp_path / "disks.csv", "--metric", code, "--value", "gb"
    preview = tally(*arguments, "--dry-run").output
    assert "is a change that is added to the amount" in preview
    assert "a change of 37" in preview
    tally(*arguments, "--yes")
    assert client.query(None, code, day(0)).amount == 37


def test_the_source_of_an_amount_keeps_taking_late_changes(client, create, code):
    create(AggType.SUM)
    client.metrics.create(
        MetricSchema(code=f"{code}.held", agg_type=AggType.TIME_AVERAGE, source=EventSource(metric=code))
    )
    with pytest.raises(InvalidRequestError, match="stay in effect forever"):
        seal_before(client, code, 2)


# ---------------------------------------------------------------- time alone


def test_time_alone_reaches_thresholds(client, create, code):
    thresholds = [AlertThreshold(code="budget", value=1_500), AlertThreshold(code="never", value=2**62)]
    create(time_unit="second", period_type=PeriodType.LIFETIME, thresholds=thresholds)
    client.ingest([Event(1, code, 1_000), Event(2, code, 10**9, timestamp=time.time_ns() + HOUR // 2)])
    [alert] = wait_for(lambda: client.list_alerts(metric_code=code))
    assert (alert.account_id, alert.threshold_code) == (1, "budget")
    assert 1_500 <= alert.value_at_cross <= client.query_realtime(1, code).total
    assert client.query_realtime(1, code).alert_flags == 1


def test_a_period_with_changes_says_which_thresholds_it_has_reached(client, create, code):
    create(AggType.TIME_AVERAGE, thresholds=[AlertThreshold(code="ten", value=10)])
    client.ingest([Event(1, code, 35, START), Event(1, code, 1, START + (9 * 24 + 1) * HOUR)])
    wait_for(lambda: client.list_alerts(metric_code=code))
    assert client.query(1, code, day(9)).alert_flags == 1


def test_an_amount_from_an_earlier_period_reaches_a_threshold(client, create, code):
    create(AggType.TIME_AVERAGE, thresholds=[AlertThreshold(code="ten", value=10, recurring=True)])
    client.ingest([Event(1, code, 35, START), Event(2, code, 9, START)])
    alerts = wait_for(lambda: len(found := client.list_alerts(metric_code=code)) >= 2 and found)
    assert [(one.account_id, one.period, one.last_multiple) for one in alerts[:2]] == [
        (1, day(9), 3),
        (1, day(10), 3),
    ]
    assert client.query(1, code, day(9)).alert_flags == 1


# ---------------------------------------------------------------- levels


@pytest.mark.parametrize("ends", [False, True])
def test_levels_hold_until_the_next_one_in_any_order(client, create, code, ends):
    create(AggType.TIME_AVERAGE, ends_with_period=ends)
    rng, levels = random.Random(3), {}
    for _ in range(40):
        key, level = (rng.choice(("a", None)), rng.randrange(48)), rng.randrange(4)
        levels[key] = level
        for _ in range(rng.randint(1, 2)):
            client.set_level(
                1, code, level, timestamp=START + key[1] * HOUR, properties={"disk": key[0]} if key[0] else {}
            )
    wanted = []
    for hour in range(48):
        first = hour // 24 * 24 if ends else 0
        known = [
            [levels[disk, at] for at in range(first, hour + 1) if (disk, at) in levels]
            for disk in ("a", None)
        ]
        wanted.append(sum(own[-1] for own in known if own))
    assert [
        found.total for _, found in client.series(1, code, Period(START, START + 2 * DAY), unit="hour")
    ] == wanted


def test_levels_whose_ids_have_the_same_digest_stay_apart(client, create, code, monkeypatch):
    monkeypatch.setattr(levels, "_amount_hash", lambda *_: "0" * 16)
    create()
    for disk, level, number in (("a", 5, 2), ("b", 1, 0), ("a", 3, 1)):
        client.set_level(1, code, level, timestamp=day(number).start_ns, properties={"disk": disk})
    assert [totals(client, 1, code, filters={"disk": disk}) for disk in "ab"] == [[0, 72, 120, 120], [24] * 4]


def test_levels_that_are_set_at_the_same_time_never_add_up(client, create, code):
    create(AggType.TIME_AVERAGE)
    with ThreadPoolExecutor(6) as pool:
        list(
            pool.map(
                lambda hour: client.set_level(1, code, 100 + hour, timestamp=START + hour * HOUR),
                [5, 0, 3, 1, 4, 2] * 2,
            )
        )
    found = client.series(1, code, Period(START, START + 6 * HOUR), unit="hour")
    assert [value.total for _, value in found] == [100, 101, 102, 103, 104, 105]


def test_a_level_without_a_time_is_timed_by_the_leader(server, create, code, monkeypatch):
    """The client's estimate of the server's time is ahead by the time that connecting took."""
    create()
    with Client([server]) as client:
        monkeypatch.setattr(AsyncClient, "_server_ns", lambda _: time.time_ns() + 60 * 10**9)
        client.set_level(1, code, 5)
        assert client.query_realtime(1, code).amount == 5
        client.ingest([Event(1, code, 2)])
        assert client.set_level(1, code, 10) == 3
        assert client.query_realtime(1, code).amount == 10


def test_a_level_is_corrected_by_a_level(client, create, code):
    create()
    client.set_level(1, code, 5, timestamp=START)
    [event] = client.list_events(1, 0, TODAY, metric_code=code)
    with pytest.raises(InvalidRequestError, match="belongs to a level"):
        client.void(1, code, id=event.id)
    with pytest.raises(InvalidRequestError, match="belongs to a level"):
        client.amend(1, code, id=event.id, value=7)
    client.corrections.apply(client.corrections.preview(code, day(0)).terms, "all of the day")
    assert client.set_level(1, code, 5, timestamp=START) == 5
    assert client.query_realtime(1, code).amount == 5


def test_later_changes_count_on_top_of_a_late_level(client, create, code):
    create(AggType.TIME_AVERAGE)
    client.ingest([Event(1, code, 5, START + DAY), Event(1, code, 7, START + 2 * DAY, id="wrong")])
    client.void(1, code, id="wrong")
    client.set_level(1, code, 3, timestamp=START + 3 * DAY)
    client.set_level(1, code, 10, timestamp=START)
    assert totals(client, 1, code) == [10, 15, 15, 3]


def test_a_level_counts_changes_that_are_timed_ahead_of_the_store(client, create, code):
    create()
    soon = time.time_ns() + HOUR // 2
    changes = [
        client.set_level(1, code, level, timestamp=at)
        for level, at in ((5, soon), (8, soon + 1), (2, None), (1, None))
    ]
    assert changes == [5, 3, 2, -1]
    assert client.query(1, code, (START, soon + 2)).sum == 8


@pytest.mark.parametrize("is_reverted", [False, True])
def test_a_level_knows_a_load_that_a_seal_has_cut(client, create, code, tally, is_reverted):
    create()
    client.ingest([Event(1, client.loads.create(code, "stock").code, 10, START), Event(1, code, 1, START)])
    if is_reverted:
        client.loads.apply(code, "stock")
    seal_before(client, code, 2)
    (client.loads.revert if is_reverted else client.loads.apply)(code, "stock")
    client.set_level(1, code, 5)
    assert client.query_realtime(1, code).amount == 5
    for period in ("current", "all"):
        assert "they are the same" in tally("recount", 1, code, "--period", period).output


def test_levels_are_set_by_http_and_the_command(client, create, code, api, tally):
    create(decimals=1, filters=[DimensionFilter(key="disk", values=["ssd"])])
    level = {
        "account": "acme",
        "metric": code,
        "value": "120.5",
        "time": rfc3339(START),
        "properties": {"disk": "ssd"},
    }
    assert [api("POST", "/v1/levels", level)[1] for _ in range(2)] == [{"change": "120.5"}, {"change": "0"}]
    assert (
        "-20.5"
        in tally("level", "acme", code, "100", "-p", "disk=ssd", "--time", rfc3339(START + DAY)).output
    )
    assert totals(client, "acme", code, range(2)) == [2_892, 2_400]
    status, problem, _ = api("POST", "/v1/levels", level | {"properties": {"disk": "tape"}})
    assert (status, "doesn't declare 'tape'" in problem["detail"]) == (400, True)
    assert (
        "not a dimension" in api("POST", "/v1/levels", level | {"properties": {"dsik": "ssd"}})[1]["detail"]
    )
    seal_before(client, code, 2)
    assert "sealed period" in api("POST", "/v1/levels", level)[1]["detail"]


def test_other_metrics_have_no_levels(client, create, code):
    create(AggType.SUM)
    with pytest.raises(InvalidRequestError, match="only TIME_SUM and TIME_AVERAGE"):
        client.set_level(1, code, 5)
