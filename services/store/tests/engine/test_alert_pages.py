"""Pages of alert records by account, metric and time: no matching record is left out."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import make_record
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import AlertRecord, StoreAlerts
from tallymark_protocol.model import AggType, AlertThreshold, MetricSchema
from tallymark_store.fold import Fold
from tallymark_store.fold.alerts.alert_records import AlertRecords
from tallymark_store.queries import reads as reads_module
from tallymark_store.queries.reads import Reads
from tallymark_store.queries.scan.record_source import MemorySource

from ..fold_reference import alerts_of
from ..payload_builder import build_payload, event, with_columns

ACCOUNTS = [0, 1, 7, 2**63, 2**64 - 1]
CODES = ["a", "b"]
END = 2**63 - 1


def filled(rng: random.Random) -> tuple[Fold, list[AlertRecord]]:
    """Return a fold with alert records of several accounts and metrics.

    One metric was deleted and created again.
    """
    fold = Fold(0)
    each = [AlertThreshold(code="each", value=1, recurring=True)]
    uid = offset = 0
    append_ns = 100

    def create(code: str) -> None:
        nonlocal uid, offset
        uid += 1
        schema = MetricSchema(code=code, agg_type=AggType.COUNT, thresholds=each)
        fold.put_schema(make_record(uid, schema), offset)
        offset += 1

    for code in CODES:
        create(code)
    for round_number in range(30):
        if round_number == 15:
            create("a")
        events = [event(rng.choice(ACCOUNTS), rng.choice(CODES)) for _ in range(rng.randrange(1, 5))]
        data, columns = with_columns(build_payload(events))
        append_ns += rng.randrange(3)
        fold.apply(data, columns, None, offset, append_ns)
        fold.advance(offset + len(events))
        offset += len(events)
    return fold, alerts_of(fold, 0, limit=10_000)


def pages(reads: Reads, request: StoreAlerts) -> tuple[list[AlertRecord], int]:
    """Return the records of all pages from a request on, and the last page's next position."""
    found: list[AlertRecord] = []
    position = request.from_position
    while True:
        page = reads.alerts(_replace(request, from_position=position))
        assert len(page.alerts) <= request.limit
        assert page.next_position >= position
        assert not page.more or page.next_position > position, "a page goes on"
        found += page.alerts
        position = page.next_position
        if not page.more:
            return found, position


def _replace(request: StoreAlerts, **changes: Any) -> StoreAlerts:
    fields = {name: getattr(request, name) for name in request.__struct_fields__}
    return StoreAlerts(**(fields | changes))


@pytest.mark.ci
@pytest.mark.parametrize("scanned_max", [1, 7, 1 << 20])
def test_pages_hold_the_records_that_a_plain_filter_finds(
    monkeypatch: pytest.MonkeyPatch, scanned_max: int
) -> None:
    """The page may have any size, and a store may read few records for one page."""
    monkeypatch.setattr(reads_module, "ALERTS_SCANNED_MAX", scanned_max)
    rng = random.Random(scanned_max)
    fold, records = filled(rng)
    reads = Reads(fold, MemorySource(0))
    times = [record.triggered_at_ns for record in records]
    assert times == sorted(times)
    for _ in range(300):
        accounts = rng.sample([*ACCOUNTS, 5], rng.randrange(4))
        codes = rng.sample([*CODES, "never"], rng.randrange(3))
        start, end = sorted(rng.choices([0, *times, times[-1] + 1, END], k=2))
        position = rng.randrange(len(records) + 3)
        request = StoreAlerts(
            0,
            from_position=position,
            limit=rng.choice([1, 2, 1_000]),
            start_ns=start,
            end_ns=end,
            account_ids=accounts,
            metric_codes=codes,
        )
        found, last = pages(reads, request)
        assert found == [
            record
            for record in records[position:]
            if (not accounts or record.account_id in accounts)
            and (not codes or record.metric_code in codes)
            and start <= record.triggered_at_ns < end
        ]
        # Records after the range are for the caller's next request.
        later = [record.position for record in records if record.triggered_at_ns >= end] if end < END else []
        assert last == max(min(later, default=len(records)), position)


def test_subscribers_get_the_alerts_of_all_metrics_with_a_code() -> None:
    """The code's metric may have been deleted and created again.

    A query gets the alerts of the living metric only.
    """
    fold, records = filled(random.Random(1))
    reads = Reads(fold, MemorySource(0))
    uids = {record.id.rsplit("-", 1)[1] for record in pages(reads, StoreAlerts(0, metric_codes=["a"]))[0]}
    assert uids == {"1", "3"}
    current = pages(reads, StoreAlerts(0, metric_code="a"))[0]
    assert {record.id.rsplit("-", 1)[1] for record in current} == {"3"}
    assert current == [record for record in records if record.id.endswith("-3")]


def test_a_range_at_the_end_of_time_gives_the_next_position() -> None:
    """The alerts role asks for the end of the alert records in this way."""
    fold, records = filled(random.Random(2))
    page = Reads(fold, MemorySource(0)).alerts(StoreAlerts(0, limit=1, start_ns=END, end_ns=END))
    assert (page.alerts, page.next_position, page.more) == ([], len(records), False)


def test_alerts_outside_the_filter_make_no_python_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """A page of a long history is therefore quick."""
    fold, records = filled(random.Random(3))
    made = []
    make = AlertRecords._decode_alert

    def counting(self: AlertRecords, position: int, row: list[int], data: bytes) -> AlertRecord:
        made.append(position)
        return make(self, position, row, data)

    monkeypatch.setattr(AlertRecords, "_decode_alert", counting)
    wanted = [record for record in records if record.account_id == 7][:2]
    page = Reads(fold, MemorySource(0)).alerts(StoreAlerts(0, limit=2, account_ids=[7]))
    assert page.alerts == wanted
    assert made == [record.position for record in wanted]


@pytest.mark.parametrize(
    "request_",
    [
        StoreAlerts(0, start_ns=5, end_ns=4),
        StoreAlerts(0, account_ids=[-1]),
        StoreAlerts(0, account_ids=[2**64]),
        StoreAlerts(0, account_ids=list(range(limits.SUBSCRIPTION_ACCOUNTS_MAX + 1))),
        StoreAlerts(0, metric_codes=["m"] * (limits.SUBSCRIPTION_METRICS_MAX + 1)),
    ],
    ids=["range", "negative", "too high", "many accounts", "many codes"],
)
def test_invalid_queries_for_alerts_are_refused(request_: StoreAlerts) -> None:
    """The answer is an error, and not an empty page."""
    with pytest.raises(InvalidRequestError):
        Reads(Fold(0), MemorySource(0)).alerts(request_)


@pytest.mark.parametrize("more", [{}, {"account_ids": [1]}, {"metric_codes": ["never"]}, {"account_id": 1}])
def test_positions_beyond_all_alerts_are_refused(more: dict[str, Any]) -> None:
    """The check needs no filter. The last possible position is valid."""
    reads = Reads(Fold(0), MemorySource(0))
    for position in (-1, 2**63, 2**64 - 1):
        with pytest.raises(InvalidRequestError, match=f"no position {position}"):
            reads.alerts(StoreAlerts(0, from_position=position, limit=5, **more))
    page = reads.alerts(StoreAlerts(0, from_position=2**63 - 1, limit=5, **more))
    assert (page.alerts, page.next_position, page.more) == ([], 2**63 - 1, False)
