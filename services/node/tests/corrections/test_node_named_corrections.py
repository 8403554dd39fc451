"""Corrections of many events on a running server: the choices, overlaps, every aggregation, allowances and
adjustments.
"""

from __future__ import annotations

import asyncio
import csv
import io
import json
from contextlib import suppress
from itertools import permutations

import msgspec
import pytest

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AlreadyExistsError,
    Client,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    OperationType,
    Period,
    PeriodType,
    UniqueType,
    last_month,
)
from tallymark.history.corrections import copy_of
from tallymark_protocol.messages import Amendment, LoadsResult, VoidsOpen
from tallymark_protocol.periods.boundaries import ALL_TIME, DAY_NS
from tallymark_store.corrections import work
from tallymark_store.corrections.event_reader import EventReader

HOUR_NS = DAY_NS // 24


@pytest.fixture(scope="module")
def client(server):
    """Return a client of the module's server."""
    with Client([server]) as found:
        yield found


@pytest.fixture
def make(client, request):
    """Return a function that creates a metric of the test's own, and returns its code."""

    def make(agg=AggType.SUM, suffix="", **more):
        code = request.node.name.replace("[", "_").replace("]", "")[-50:].strip("_") + suffix
        more = {"period_type": PeriodType.CALENDAR, "filters": [DimensionFilter(key="region")]} | more
        client.metrics.create(MetricSchema(code=code, agg_type=agg, **more))
        return code

    return make


@pytest.fixture
def month(client, make):
    """Return last month."""
    return client.query("acme", make(suffix=".month"), last_month()).period


def total(client, code, account="acme", period=ALL_TIME):
    return client.query(account, code, period).total


def correct(client, code, name, period=ALL_TIME, **choice):
    return client.corrections.apply(client.corrections.preview(code, period, **choice), name)


def seal(client, code):
    client.metrics.update(msgspec.structs.replace(client.metrics.get(code), grace_seconds=0))


@pytest.mark.ci
def test_repeats_are_found_voided_and_put_back(client, make, month):
    """The preview changes nothing, and the correction covers no event that came after the preview."""
    code, at = make(), month.start_ns

    def send(prefix, numbers):
        client.ingest(
            [
                Event(account, code, n, at + n, {"region": "eu"}, id=f"{prefix}{n}")
                for account in ("acme", "globex")
                for n in numbers
            ]
        )

    send("first ", range(1, 11))
    send("again ", (3, 4))
    preview = client.corrections.preview(code, month, repeats=True)
    assert (preview.events, total(client, code)) == (4, 62)
    assert [(one.account, one.period, one.before, one.after, one.events) for one in preview.changes] == [
        (account, month, 62, 55, -2) for account in ("acme", "globex")
    ]
    assert {(event.id, first.id) for event, first in zip(preview.examples, preview.firsts, strict=True)} == {
        ("again 3", "first 3"),
        ("again 4", "first 4"),
    }
    send("late ", (5,))
    assert client.corrections.apply(preview, "twice", reason="a replayed queue", author="ada").is_new
    usage = client.query("acme", code, month)
    assert (usage.total, usage.value.min, usage.value.max, total(client, code, None)) == (60, 1, 10, 120)
    assert total(client, code, period=Period(at + 3, at + 5)) == 7
    assert len([*client.list_events("acme", 0, month.end_ns, metric_code=code)]) == 11
    assert {(one.event.id, one.reason) for one in client.list_voided("acme", code)} == {
        ("again 3", "a replayed queue"),
        ("again 4", "a replayed queue"),
    }
    (listed,) = client.corrections.list(code)
    assert (listed.name, listed.state, listed.events, listed.author, listed.period) == (
        "twice",
        "in_force",
        4,
        "ada",
        month,
    )
    assert [one.events for one in client.corrections.list(code, account="acme")] == [2]
    assert not client.corrections.apply(client.corrections.preview(code, month, repeats=True), "twice").is_new
    assert total(client, code) == 60
    with pytest.raises(AlreadyExistsError, match="another correction"):
        correct(client, code, "twice")
    assert client.corrections.revert(code, "twice").is_new
    assert not client.corrections.revert(code, "twice").is_new
    assert (total(client, code), client.corrections.get(code, "twice").state) == (67, "reverted")
    with pytest.raises(AlreadyExistsError, match="was reverted"):
        client.corrections.apply(preview, "twice")


@pytest.mark.ci
@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_an_event_is_out_while_a_correction_covers_it(client, make, month, order):
    """Three corrections overlap, and single voids come before and after them."""
    code = make()
    values = {"x1": 1, "x2": 2, "y4": 4, "y8": 8, "x16": 16, "x32": 32}
    client.ingest(
        [
            Event(
                "acme",
                code,
                value,
                month.start_ns + value,
                {"region": "eu" if value in {2, 4, 16} else "us"},
                id=name,
            )
            for name, value in values.items()
        ]
    )
    client.void("acme", code, id="x16")
    covered = {"a": {1, 2, 32}, "b": {2, 4}, "c": {1, 2, 4, 8, 32}}
    for name, choice in (("a", {"id_prefix": "x"}), ("b", {"where": {"region": "eu"}}), ("c", {})):
        assert correct(client, code, name, **choice).events == len(covered[name])
    assert client.void("acme", code, id="x32").is_new
    assert not client.void("acme", code, id="x32").is_new
    for name in order:
        client.corrections.revert(code, name)
        del covered[name]
        assert total(client, code) == sum({1, 2, 4, 8}.difference(*covered.values()))


def test_a_copy_of_a_corrected_event_is_refused(client, make):
    """A caller has found the event, and a correction takes the event out before the caller's copy comes."""
    code = make()
    client.ingest([Event("acme", code, 5, id="a"), Event("acme", code, 7, id="b")])
    client.void("acme", code, id="b")
    event, _ = client.list_events("acme", 0, 2**62, metric_code=code)
    voids = client._wait(client._async._call(VoidsOpen(code), LoadsResult, None)).loads[0].code
    correct(client, code, "all")
    assert client.ingest([copy_of(event, voids, "")]).n_rejected == 1
    assert total(client, code) == 0


@pytest.mark.ci
@pytest.mark.parametrize(
    ("agg", "totals"),
    [(AggType.MAX, (900, 7, 8)), (AggType.LATEST, (900, 5, 5)), (AggType.COUNT_UNIQUE, (3, 2, 3))],
    ids=["max", "latest", "set"],
)
def test_every_aggregation_is_counted_again(client, make, month, agg, totals):
    """A later event is merged into the result, also where it is timed before the voided one."""
    code, at = make(agg), month.start_ns
    client.ingest(
        [
            Event("acme", code, value, at + hour * HOUR_NS, {"region": "eu"}, id=str(value))
            for hour, value in ((1, 7), (30, 5), (31, 900))
        ]
    )
    found = [total(client, code, period=month)]
    assert client.void("acme", code, id="900", reason="a broken probe").is_new
    assert (client.void("acme", code, id="900").reason, client.void("acme", code, id="900").is_new) == (
        "a broken probe",
        False,
    )
    found.append(total(client, code, period=month))
    client.ingest([Event("acme", code, 8, at + 2 * HOUR_NS, {"region": "eu"})])
    assert (*found, total(client, code, period=month)) == totals
    for period in (Period(at, at + 2 * DAY_NS), Period(at + 1, at + 40 * HOUR_NS)):
        assert [row.value.total for row in client.breakdown("acme", code, period, group_by=["region"])] == [
            totals[2]
        ]
    correct(client, code, "all")
    assert (
        client.query("acme", code, month).count,
        client.top_accounts(code, month),
        client.breakdown("acme", code, month, group_by=["region"]),
    ) == (0, [], [])
    client.corrections.revert(code, "all")
    assert [row.value.total for row in client.top_accounts(code, month)] == [totals[2]]


def test_a_voided_removal_leaves_its_member_in_the_set(client, make, month):
    code, at = make(AggType.COUNT_UNIQUE, unique_type=UniqueType.STRING), month.start_ns
    client.ingest(
        [
            Event("acme", code, "ada", at, {}, OperationType.ADD),
            Event("acme", code, "ada", at + 1, {}, OperationType.REMOVE, id="left"),
        ]
    )
    client.void("acme", code, id="left")
    assert total(client, code, period=month) == 1
    with pytest.raises(InvalidRequestError, match="only the properties of events"):
        client.corrections.preview(code, month, value=3)
    correct(client, code, "moved", properties={"region": "eu"})
    assert [
        (row.group, row.value.total) for row in client.breakdown("acme", code, month, group_by=["region"])
    ] == [({"region": "eu"}, 1)]


def test_a_peak_is_amended_by_its_id(client, make, month):
    code = make(AggType.MAX)
    client.ingest([Event("acme", code, value, month.start_ns, id=str(value)) for value in (7, 900)])
    assert client.amend("acme", code, id="900", value=9).is_new
    assert not client.amend("acme", code, id="900", value=9).is_new
    assert total(client, code) == 9
    client.amend("acme", code, id="900", timestamp=month.end_ns)
    assert (total(client, code, period=month), total(client, code)) == (7, 9)
    client.void("acme", code, id="900")
    assert total(client, code) == 7


@pytest.mark.ci
@pytest.mark.parametrize("order", ["ab", "ba"])
def test_amendments_of_amendments_are_reverted_in_any_order(client, make, month, order):
    """Second metrics follow. The usage counts once at every step, and a single void holds for good."""
    code = make()
    peak = make(AggType.MAX, ".peak", source=EventSource(metric=code))
    client.ingest(
        [Event("acme", code, value, month.start_ns, id=str(value)) for value in (1000, 3000, 50_000)]
    )
    with pytest.raises(InvalidRequestError, match="never rounded"):
        client.corrections.preview(code, month, factor="1/7")
    effect = correct(client, code, "a", factor="1/1000")
    assert [(one.metric_code, one.after) for one in effect.changes] == [(code, 54), (peak, 50)]
    correct(client, code, "b", factor=2)
    client.void("acme", code, id="50000")
    assert (total(client, code), total(client, peak)) == (8, 6)
    client.corrections.revert(code, order[0])
    assert (total(client, code), total(client, peak)) == {"a": (8, 6), "b": (4, 3)}[order[0]]
    client.corrections.revert(code, order[1])
    assert (total(client, code), total(client, peak), client.query("acme", code, month).count) == (
        4000,
        3000,
        2,
    )


@pytest.mark.ci
def test_events_without_a_time_are_no_repeats(client, make):
    """The events of one call share their append time, and amended events keep that time."""
    code, always = make(), (0, 2**62)

    def repeats():
        return [one.id for one in client.corrections.preview(code, always, repeats=True).examples]

    client.ingest([Event("acme", code, 5, id=name) for name in ("a", "b", None, None)])
    assert repeats() == []
    for name in "ab":
        client.amend("acme", code, id=name, value=7)
    assert repeats() == []
    for name in ("doubled", "doubled again"):
        client.corrections.apply(client.corrections.preview(code, always, factor=2), name)
        assert repeats() == []
    time_ns = client.corrections.preview(code, always, id_prefix="a").examples[0].timestamp_ns
    client.ingest(Event("acme", code, 7 * 2 * 2, time_ns, id="exported and sent again"))
    assert repeats() == ["exported and sent again"]


@pytest.mark.ci
def test_repeats_among_backfilled_events_are_refused(client, make):
    """A backfilled event doesn't show whether its original was sent with a time."""
    code, always = make(), (0, 2**62)
    client.ingest([Event("acme", code, 5, id=name) for name in "ab"])
    derived = make(AggType.SUM, ".derived", source=EventSource(metric=code))
    client.backfill(derived)
    with pytest.raises(InvalidRequestError, match="repeats in the source metric"):
        client.corrections.preview(derived, always, repeats=True)
    assert client.corrections.preview(derived, always, repeats=True, load="").events == 0


@pytest.mark.ci
def test_loads_are_corrected_and_replace_a_window(client, make, month):
    code, at = make(), month.start_ns
    client.ingest([Event("acme", code, 1, at)])
    for name, values in (("file", (1, 10)), ("right", (300,))):
        load = client.loads.create(code, name)
        client.ingest([Event("acme", load.code, value, at) for value in values])
    client.loads.apply(code, "file")
    assert correct(client, code, "twice", load="file", repeats=True).events == 1
    assert total(client, code) == 11
    client.loads.revert(code, "file")
    assert total(client, code) == 1
    client.corrections.apply(client.corrections.preview(code, month, load=""), "window", with_load="right")
    assert total(client, code) == 300
    client.corrections.revert(code, "window")
    assert total(client, code) == 1
    with pytest.raises(NotFoundError):
        client.corrections.preview(code, month, load="misspelt")


@pytest.mark.ci
def test_allowances_follow_and_no_alert_is_repeated(client, make):
    code = make(thresholds=[AlertThreshold(code="ten", value=10)], period_type=PeriodType.LIFETIME)
    client.features.create(
        Feature("monthly", [Draw(code)], default=Allowance(20, every="month", limit="soft"))
    )
    client.ingest([Event("acme", code, 1, id=f"{'ab'[n % 2]}{n}") for n in range(30)])

    def balance():
        found = client.entitlement("acme", "monthly")
        return found.left, total(client, "tallymark.overage.monthly")

    assert balance() == (0, 10)
    correct(client, code, "half", id_prefix="a")
    assert balance() == (5, 0)
    client.corrections.revert(code, "half")
    assert balance() == (0, 10)
    correct(client, code, "all")
    client.ingest([Event("acme", code, 12)])
    assert balance() == (8, 0)
    assert len(client.list_alerts("acme", metric_code=code)) == 1


def test_a_correction_whose_amended_events_are_refused_is_reverted(client, make, month, monkeypatch):
    """The first answer may be lost, and a repeat that succeeds would hide that."""
    code = make()
    client.ingest([Event("acme", code, value, month.start_ns, id=str(value)) for value in (1, 2)])
    terms = client.corrections.preview(code, month, factor=10).terms
    amended = work.replacement_event
    monkeypatch.setattr(
        work, "replacement_event", lambda *args: msgspec.structs.replace(amended(*args), timestamp=2**62)
    )
    with pytest.raises(
        InvalidRequestError,
        match=r"2 amended events were refused \(.*\)\. The correction 'tenfold' is reverted",
    ):
        client.corrections.apply(terms, "tenfold")
    with pytest.raises(AlreadyExistsError, match="reverted"):
        client.corrections.apply(terms, "tenfold")
    assert total(client, code) == 3


@pytest.mark.parametrize(
    ("owner", "name"), [(work, "recount_cells"), (EventReader, "voided_after_end")], ids=["early", "late"]
)
@pytest.mark.ci
def test_an_event_that_is_voided_during_its_correction_is_subtracted_once(
    client, server, make, monkeypatch, owner, name
):
    """The void comes before the scan for new voids that runs in steps, or after it."""
    code, original, due = make(), getattr(owner, name), ["x2"]
    client.ingest([Event("acme", code, value, id=f"x{value}") for value in (1, 2, 4)])
    client.ingest([Event("acme", code, 8, id="kept")])
    client.void("acme", code, id="x1")  # a metric's first void would restart the correction anyway

    def void():
        with Client([server]) as other:
            other.void("acme", code, id=due.pop())

    async def with_a_void(*args):
        found = await original(*args)
        if due:
            await asyncio.to_thread(void)
        return found

    monkeypatch.setattr(owner, name, with_a_void)
    correct(client, code, "all of x", id_prefix="x")
    assert (due, total(client, code)) == ([], 8)


@pytest.fixture
def seal_in_between(server, monkeypatch):
    """Have the metric's past periods sealed between a correction's step and its amended events."""
    replace = work.CorrectionRun._store_replacements

    def seal_now(code):
        with Client([server]) as other:
            seal(other, code)

    async def seal_first(self, reader, step, events):
        if events:
            await asyncio.to_thread(seal_now, step.terms.metric_code)
            await self._reader_at_log_end()
        await replace(self, reader, step, events)

    monkeypatch.setattr(work.CorrectionRun, "_store_replacements", seal_first)


@pytest.mark.usefixtures("seal_in_between")
@pytest.mark.ci
def test_an_adjustment_stands_for_amended_events_that_a_seal_has_refused(client, make, month):
    """Later corrections and reverts go on from the amended values, and the account ends as if the seal had
    come first.
    """
    code = make()
    client.features.create(Feature("late", [Draw(code)]))
    client.grant("acme", "late", 1_000, starts_at=month.start_ns)
    client.ingest([Event("acme", code, value, month.start_ns, id=str(value)) for value in (1, 2, 40)])
    assert client.entitlement("acme", "late").left == 957
    terms = client.corrections.preview(code, month, id_prefix="4", factor=10).terms

    def billed():
        adjusted = sum(one.change.difference for one in client.adjustments.list(code))
        assert (total(client, code, period=month), client.entitlement("acme", "late").left) == (
            3,
            997 - adjusted,
        )
        return 3 + adjusted

    for _ in range(2):
        client.corrections.apply(terms, "tenfold")
        assert billed() == 403
    correct(client, code, "double", month, factor=2)
    assert billed() == 806
    correct(client, code, "void", month, id_prefix="4")
    assert billed() == 6
    for name, wanted in (("void", 806), ("double", 403), ("tenfold", 43)):
        client.corrections.revert(code, name)
        assert billed() == wanted


@pytest.mark.usefixtures("seal_in_between")
@pytest.mark.parametrize("case", ["time", "second"])
def test_no_adjustment_stands_for_another_time_or_an_open_second_metric(client, make, month, case):
    code = make()
    second = make(suffix=".second", source=EventSource(metric=code)) if case == "second" else None
    client.ingest(Event("acme", code, 5, month.start_ns, id="five"))
    (event,) = client.list_events("acme", month.start_ns, month.end_ns, metric_code=code)
    terms = client.corrections.preview(code, event, value=7).terms
    if case == "time":
        terms = msgspec.structs.replace(terms, amendment=Amendment(time_ns=month.start_ns + 1))
    with pytest.raises(InvalidRequestError, match=r"1 amended events were refused \(period sealed\)"):
        client.corrections.apply(terms, "late")
    client.corrections.revert(code, "late")
    assert [one.change.difference for one in client.adjustments.list(code)] == [5]
    assert second is None or total(client, second) == 5


@pytest.mark.ci
def test_a_sealed_total_stays_and_its_adjustments_are_settled_once(client, make, month, tally):
    code = make(decimals=2)
    client.ingest([Event("acme", code, value, month.start_ns, id=str(value)) for value in (100, 250, 1000)])
    correct(client, code, "early", id_prefix="1000")
    seal(client, code)
    statement = client.statement("acme", code, month)
    with pytest.raises(InvalidRequestError, match="makes an adjustment"):
        client.void("acme", code, id="250")
    with pytest.raises(InvalidRequestError, match="only the value"):
        client.corrections.preview(code, month, properties={"region": "eu"})
    assert [one.is_sealed for one in correct(client, code, "late", id_prefix="250").changes] == [True]
    correct(client, code, "overlap", id_prefix="250")
    correct(client, code, "triple", factor=3)
    client.corrections.revert(code, "early")
    assert client.statement("acme", code, month).text == statement.text
    found = client.adjustments.list(code)
    assert [(one.correction, one.is_revert, one.change.before, one.change.difference) for one in found] == [
        ("late", False, 350, -250),
        ("triple", False, 100, 200),
        ("early", True, 300, 1000),
    ]
    for _ in range(2):
        assert client.adjustments.settle(code, found[0].id, credit_note="CN-7")[0].reference == "CN-7"
    with pytest.raises(AlreadyExistsError, match="by the credit note 'CN-7'"):
        client.adjustments.settle(code, [one.id for one in found], invoice="I-1")
    with pytest.raises(NotFoundError, match="no open adjustment"):
        client.adjustments.settle(code, account=found[0].change.account_id + 1_000, credit_note="CN-8")
    assert [
        one["difference"]
        for one in json.loads(tally("--json", "statement", "--difference", "-m", code).stdout)
    ] == ["2", "10"]

    def exported(run):
        rows = csv.DictReader(
            io.StringIO(tally("export", "current", "-m", code, "--adjustments", run).stdout)
        )
        return [(row["total"], row["events"], row["adjustment"]) for row in rows]

    assert exported("run 1") == exported("run 1") == [("2", "0", found[1].id), ("10", "1", found[2].id)]
    assert (exported("run 2"), client.adjustments.list(code)) == ([], [])
    client.corrections.revert(code, "triple")
    assert [row[:2] for row in exported("run 3")] == [("-2", "0")]


@pytest.mark.ci
def test_a_revert_means_one_correction(client, make, month):
    """Accounts of different partitions may use one name; a correction of all accounts shows one account no
    conditions.
    """
    code = make()
    client.ingest([Event(account, code, 10, month.start_ns, {"region": "eu"}) for account in range(20)])
    for account in range(20):
        with suppress(AlreadyExistsError):
            correct(client, code, "twice", account=account)
    first, second, *_ = [one.terms.choice.account_id for one in client.corrections.list(code)]
    with pytest.raises(InvalidRequestError, match="name the account"):
        client.corrections.revert(code, "twice")
    client.corrections.revert(code, "twice", account=first)
    assert [total(client, code, account) for account in (first, second)] == [10, 0]
    preview = client.corrections.preview(code, month, where={"region": "eu"})
    client.corrections.apply(preview, "all", reason="a mistake")
    seen = client.corrections.get(code, "all", account=first)
    assert (seen.reason, seen.terms.choice.where) == ("a mistake", [])
    with pytest.raises(InvalidRequestError, match="only be reverted for all"):
        client.corrections.revert(code, "all", account=first)


@pytest.mark.ci
def test_a_sealed_peak_is_adjusted(client, make, month):
    code = make(AggType.MAX)
    client.ingest([Event("acme", code, value, month.start_ns, id=str(value)) for value in (7, 80, 900)])
    seal(client, code)
    with pytest.raises(InvalidRequestError, match="makes an adjustment"):
        client.void("acme", code, id="900")
    correct(client, code, "small", id_prefix="80")
    correct(client, code, "peak", id_prefix="900")
    assert ([one.change.difference for one in client.adjustments.list(code)], total(client, code)) == (
        [-893],
        900,
    )


@pytest.mark.ci
def test_many_accounts_are_corrected_in_several_steps(client, make, month):
    code = make(AggType.MAX)
    client.ingest(
        [
            Event(account, code, value, month.start_ns, {"region": str(value)})
            for account in range(3_000)
            for value in (1, 50)
        ]
    )
    assert correct(client, code, "peaks", where={"region": ["50", "51"]}).change_count == 3_000
    assert total(client, code, None, month) == 3_000
    client.corrections.revert(code, "peaks")
    assert total(client, code, None, month) == 150_000


@pytest.mark.parametrize(
    ("choice", "why"),
    [
        ({"factor": 0.5}, "a factor is exact"),
        ({"factor": "1e999999999"}, "a factor is exact"),
        ({"factor": "1/0"}, "a factor is exact"),
        ({"value": 1, "factor": 2}, "not both"),
        ({"value": "1"}, "a whole number"),
        ({"value": 2**63}, "outside of"),
        ({"properties": {}}, "an amendment needs a value"),
        ({"properties": {"": "x"}}, "can't be stored"),
        ({"where": {"region": 1}}, "must be strings"),
        ({"id_prefix": "\ud800"}, "must be strings"),
    ],
    ids=str,
)
def test_wrong_arguments_are_refused(client, choice, why):
    with suppress(AlreadyExistsError):
        client.metrics.create(MetricSchema(code="wrong", agg_type=AggType.SUM))
    client.ingest([Event("acme", "wrong", id="a")])
    with pytest.raises(InvalidRequestError, match=why):
        client.corrections.preview("wrong", ALL_TIME, **choice)


@pytest.mark.ci
def test_the_command_previews_corrects_and_reverts(client, make, month, tally):
    code = make()
    client.ingest([Event("acme", code, 5, month.start_ns, id=name) for name in "ab"])
    chosen = ("void", "acme", code, "--period", "last-month", "--repeats")
    assert "--name" in tally(*chosen, status=2).stderr
    assert "--yes" in tally(*chosen, "--name", "twice", status=2).stderr
    shown = tally(*chosen, "--dry-run").stdout
    assert ("1 event would be voided" in shown, "-5" in shown, total(client, code)) == (True, True, 10)
    assert "twice is in force" in tally(*chosen, "--name", "twice", "--reason", "a replay", "--yes").stdout
    assert "in force already" in tally(*chosen, "--name", "twice", "--yes").stdout
    assert "no event matches" in tally(*chosen, "--name", "other", "--yes", status=1).stdout
    assert (
        "'twice' (in force) covers 1 event: a replay"
        in tally("explain", "acme", code, "--period", "last-month").stdout
    )
    assert [
        json.loads(line).get("correction")
        for line in tally("--json", "events", "acme", "--metric", code).stdout.splitlines()
    ] == [None, "twice"]
    tally("recount", "acme", code, "--period", "last-month")
    tally("amend", "--all-accounts", code, "--period", "all", "--factor", "3", "--name", "triple", "-y")
    assert total(client, code) == 15
    tally("corrections", "revert", code, "twice")
    assert [
        (one["name"], one["state"]) for one in json.loads(tally("--json", "corrections", "list", code).stdout)
    ] == [("twice", "reverted"), ("triple", "in_force")]
    seal(client, code)
    assert "closed: an adjustment" in tally("void", "acme", code, "--id", "a", "--name", "one", "-y").stdout
    assert (
        "credit note CN-1"
        in tally("statement", "settle", code, "--account", "acme", "--credit-note", "CN-1").stdout
    )
    assert total(client, code) == 20


@pytest.mark.ci
def test_corrections_over_http(api):
    metric = {"code": "gb", "aggregation": "sum", "decimals": 2, "period": "calendar"}
    api("POST", "/v1/metrics", metric)
    start = api("GET", "/v1/usage?account=http&metric=gb&period=last")[1]["period"]["start"]

    def send(*ids):
        api(
            "POST",
            "/v1/events",
            [{"account": "http", "metric": "gb", "value": "1.25", "time": start, "id": one} for one in ids],
        )

    send("a", "b")
    path, choice = "/v1/metrics/gb/corrections", {"account": None, "period": "last", "repeats": True}
    status, preview, _ = api("POST", f"{path}/preview", choice)
    assert (status, preview["changes"][0]["difference"], preview["firsts"][0]["id"]) == (200, "-1.25", "a")
    send("c")
    assert (
        api("POST", path, choice | {"name": "a/b", "until": preview["until"]})[1]["changes"][0]["after"]
        == "2.5"
    )
    listed = api("GET", "/v1/events?account=http&metric=gb")[1]["events"]
    assert [(one.get("voided"), one.get("correction")) for one in listed] == [
        (None, None),
        (True, "a/b"),
        (None, None),
    ]
    assert [(one["name"], one["state"]) for one in api("GET", f"{path}?account=http")[1]["corrections"]] == [
        ("a/b", "in_force")
    ]
    api("PUT", "/v1/metrics/gb", metric | {"grace_seconds": 0})
    assert api("POST", f"{path}/a%2Fb/revert")[1]["changes"][0]["is_sealed"]
    (adjustment,) = api("GET", "/v1/metrics/gb/adjustments")[1]["adjustments"]
    assert (adjustment["difference"], adjustment["is_revert"]) == ("1.25", True)
    settle = "/v1/metrics/gb/adjustments/settle"
    assert (
        api("POST", settle, {"ids": [adjustment["id"]], "invoice": "I-1"})[1]["adjustments"][0]["settled_by"]
        == "invoice"
    )
    assert api("POST", settle, {"ids": [adjustment["id"]], "invoice": "I-2"})[0] == 409
    assert api("GET", "/v1/metrics/gb/adjustments")[1]["adjustments"] == []
    for wrong in ({"account": None}, {"period": "last"}, choice | {"value": []}, choice | {"value": True}):
        assert api("POST", f"{path}/preview", wrong)[0] == 400
    assert api("POST", f"{path}/missing/revert")[0] == 404


@pytest.mark.ci
@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.parametrize("is_voided", [False, True])
def test_a_void_ignores_the_events_of_a_reverted_amendment(client, make, month, is_voided, is_sealed):
    """The original event is voided by itself, or lies outside the filter. Neither may change a number."""
    code, feature = make(), f"prepaid-{is_voided}-{is_sealed}"
    client.features.create(Feature(feature, [Draw(code)]))
    client.grant("acme", feature, 100, starts_at=month.start_ns, id=feature)
    events = [("first", 7, "eu"), ("second", 20, "us")]
    assert client.ingest(
        [Event("acme", code, n, month.start_ns + n, {"region": region}, id=key) for key, n, region in events]
    ).ok
    correct(client, code, "moved", where={"region": "eu"}, properties={"region": "us"})
    client.corrections.revert(code, "moved")
    if is_voided:
        client.void("acme", code, id="first")
    if is_sealed:
        seal(client, code)

    def billed_and_left():
        adjusted = sum(one.change.difference for one in client.adjustments.list(code))
        return (total(client, code) or 0) + adjusted, client.entitlement("acme", feature).left

    correct(client, code, "outage", where={"region": "us"})
    assert billed_and_left() == ((0, 100) if is_voided else (7, 93))
    client.corrections.revert(code, "outage")
    assert billed_and_left() == ((20, 80) if is_voided else (27, 73))


@pytest.mark.ci
def test_a_void_selects_a_reverted_amendments_event_whose_sealed_value_still_counts(client, make, month):
    code = make()
    client.features.create(Feature("amended-twice", [Draw(code)]))
    client.grant("acme", "amended-twice", 100, starts_at=month.start_ns, id="amended-twice")
    assert client.ingest(Event("acme", code, 7, month.start_ns, {"region": "eu"})).ok
    correct(client, code, "moved", properties={"region": "us"})
    seal(client, code)
    correct(client, code, "doubled", factor=2)
    client.corrections.revert(code, "moved")

    def billed_and_left():
        adjusted = sum(one.change.difference for one in client.adjustments.list(code))
        return total(client, code) + adjusted, client.entitlement("acme", "amended-twice").left

    assert billed_and_left() == (14, 86)
    correct(client, code, "outage", where={"region": "us"})
    client.corrections.revert(code, "doubled")
    assert billed_and_left() == (0, 100)
    client.corrections.revert(code, "outage")
    assert billed_and_left() == (7, 93)


@pytest.mark.ci
def test_a_revert_reaches_a_derived_metric_whose_first_event_is_the_amended_one(client, make, month):
    code = make()
    assert client.ingest(Event("acme", code, 7, month.start_ns)).ok
    derived = make(suffix=".derived", source=EventSource(metric=code))
    correct(client, code, "doubled", factor=2)
    assert (total(client, code), total(client, derived)) == (14, 14)
    client.corrections.revert(code, "doubled")
    assert (total(client, code), total(client, derived) or 0) == (7, 0)
