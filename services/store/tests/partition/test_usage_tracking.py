"""Features with usage tracking beside a plain model: months, overage and alerts, through checkpoints, crashes
and lost leaderships.

The log follows the rules before 12, as those of released stores do. `test_recounts.py` has the rules from 12
on.
"""

from __future__ import annotations

import random
from functools import partial

import google_crc32c
import msgspec
import numpy as np
import pytest
from tests.plugins.tiers import rest_for_release

from tallymark.answers.results import alert_of
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import (
    FeatureRecord,
    change_event,
    encode_feature,
    grant_event,
    grants_schema,
    overage_and_alert_schemas,
)
from tallymark_protocol.definitions.metrics import Part, make_record
from tallymark_protocol.definitions.voids import copy_properties
from tallymark_protocol.errors import Reason
from tallymark_protocol.messages import CorrectionTerms, EventChoice
from tallymark_protocol.model import AggType, Allowance, Draw, Event, Feature
from tallymark_protocol.periods.anchors import Anchor
from tallymark_protocol.periods.boundaries import ALL_TIME, day_of, from_ns, month_of
from tallymark_protocol.periods.names import current_billing_period, named_period, to_spec
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, transitions
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.fold.billing.correction_steps import Step, encode_correction, packed
from tallymark_store.fold.metrics.billing_days import BILLING
from tallymark_store.fold.reads.account_totals import period_stats
from tallymark_store.fold.rules import V12_PLANS_AND_BILLS
from tallymark_store.ledger import ledger_digest, ledger_parts, restored_ledger
from tallymark_store.ledger.decisions.alert_checks import due_alert_check
from tallymark_store.ledger.decisions.billing_changes import decide_billing_change
from tallymark_store.ledger.reads.monthly_usage import months_of_account, months_with_usage
from tallymark_store.ledger.records import encode_ledger_change
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.ledger.storage.pending_events import metric_keys, rows_to_write
from tallymark_store.ledger.storage.tables import read_int128
from tallymark_store.partition import judge
from tallymark_store.partition.pending_event_records import pending_event_record
from tallymark_store.wal import RecordKind

from .. import plans_model as model
from ..payload_builder import event, with_columns
from ..store_driver import BASE, DAY, Driver, metric, payload_of

HOUR = DAY // 24
AUCKLAND = transitions("Pacific/Auckland")
TOKENS, VOIDS = (
    metric(uid, code=code, agg_type=AggType.SUM)
    for uid, code in ((1, "tokens"), (2, "tallymark.part.tokens"))
)
RATE = 2
DEFAULTS = (None, Allowance(40, "day"), Allowance(100, "month", "soft", 30), Allowance(60, None))
ACCOUNTS = range(3)


def feature_of(default):
    return Feature(
        "api", [Draw("tokens", RATE)], default, alert_at_percent=[100, 50, 120], alert_below=[10, 45]
    )


class Run:
    """A leader with a feature, and a model of each account."""

    def __init__(self, seed, default, *, tracks_usage=True, version=V12_PLANS_AND_BILLS - 1):
        self.rng, self.driver, self.now = random.Random(seed), Driver(seed=seed), BASE
        self.feature = (
            feature_of(default) if tracks_usage else Feature("api", [Draw("tokens", RATE)], default)
        )
        self.accounts = [model.Account(self.feature) for _ in ACCOUNTS]
        # events that can be voided, each with its offset, its append time and the model's note
        self.used = []
        self.sequence = 0
        tracking_metrics = [
            make_record(uid, schema)
            for uid, schema in enumerate(overage_and_alert_schemas(self.feature, None), 4)
        ]
        self.codes = {key: record.schema.code for key, record in enumerate(tracking_metrics)}
        voids = Part(VOIDS.uid, "", subtracts=True, spans=[0, TIME_END_NS])
        self.driver.raise_rules(0, BASE, version)
        for record in (
            VOIDS,
            msgspec.structs.replace(TOKENS, parts=[voids]),
            make_record(3, grants_schema(self.feature, None)),
            *tracking_metrics,
        ):
            self.driver.schema(0, record, BASE)
        self.put_feature(1, (4, 5) if tracks_usage else None)
        self.driver.sync()

    @property
    def partition(self):
        return self.driver.partitions[0]

    @property
    def ledger(self):
        return self.partition.judged.ledger

    @property
    def ended(self):
        return EndedMonths(self.ledger, self.partition.fold.month_records)

    def put_feature(self, version, uids):
        record = FeatureRecord(3, version, self.feature, [TOKENS.uid], UTC, tracking_uids=uids)
        self.driver.control(0, RecordKind.FEATURE, encode_feature(record), record, self.now)

    def store(self, *events, takes=False):
        """Append events; return the verdict of the first one."""
        rows = [
            event(
                one.account_id,
                one.metric_code,
                value=one.value,
                time=one.timestamp,
                properties=one.properties,
                id=None if one.id is None else encode_event_id(one.id),
            )
            for one in events
        ]
        self.sequence += 1
        payload = payload_of(rows, [(5, self.sequence, self.now, len(rows), self.sequence)])
        data, columns = with_columns(payload)
        partition, metrics = self.partition, self.partition.judged.schemas.metrics_of(data, columns)
        checksum, read = google_crc32c.value(payload), partial(self.driver.read, 0)
        prepared = judge.prepare(
            partition, partition.index, data, columns, checksum, metrics, self.now, read, takes=takes
        )
        self.driver.take(0, prepared)
        self.now = prepared.item.append_ns  # a record with grants is later than the record before
        return 0 if prepared.item.verdicts is None else prepared.item.verdicts[0]

    def write(self, change):
        self.driver.control(0, RecordKind.LEDGER, encode_ledger_change(change), change, self.now)

    def write_pending(self, most=1_000):
        pending_events = self.ledger.pending_events
        if pending_events:
            waiting = pending_events.waiting[:most]
            rows = rows_to_write(waiting)
            codes = {key: self.codes[key] for key in set(metric_keys(rows).tolist())}
            self.driver.take(
                0,
                pending_event_record(
                    self.partition, rows, codes, pending_events.written + len(waiting), self.now
                ),
            )

    def wait(self, length_ns):
        """Let time pass; the leader reviews each account at the instant at which it is due."""
        end_ns = self.now + length_ns
        while True:
            while review := due_alert_check(self.ledger, self.now):
                self.write(review)
            due = self.ledger.tables.side_row_field("due_ns")
            self.now = int(min([end_ns, *due[due > self.now]]))
            if not (due[due > 0] <= self.now).any():
                return

    def set_billing(self, account, day, zone):
        self.write(decide_billing_change(self.ledger, account, day, zone, None, self.now))
        self.now += 1_000

    def month(self, account, name):
        (row,) = months_of_account(self.ended, account, 0, named_period(name), self.now).rows
        return int128.from_bytes(row.included), int128.from_bytes(row.over)

    # ------------------------------------------------------------ random steps

    def use(self, account, *, takes):
        rng, known = self.rng, self.accounts[account]
        time_ns = self.now - rng.choice((0, 0, 0, 1, HOUR, DAY, 3 * DAY, 40 * DAY, 70 * DAY))
        sent = Event(account, "tokens", rng.choice((1, 3, 10, 30)), time_ns if time_ns < self.now else None)
        offset, fits = self.partition.log_end, RATE * sent.value <= known.available(self.now, time_ns)
        verdict = self.store(sent, takes=takes)
        assert verdict == (Reason.LIMIT_REACHED if takes and not fits else 0)
        if not verdict:
            known.use(self.now, time_ns, RATE * sent.value)
            self.used.append((account, sent.value, time_ns, offset, self.now, known.note()))

    def void(self):
        account, value, time_ns, offset, stored_ns, note = self.used.pop(
            self.rng.choice((-1, self.rng.randrange(len(self.used))))
        )
        assert not self.store(
            Event(
                account, VOIDS.schema.code, value, time_ns, copy_properties({}, 0, offset, stored_ns, "", [])
            )
        )
        self.accounts[account].void(self.now, time_ns, RATE * value, note)

    def grant(self, account):
        rng, name = self.rng, f"grant {self.sequence}"
        amount, every = rng.choice((0, 20, 50, 50, 200, 200, None)), rng.choice((None, None, "day", "month"))
        starts_ns = self.now + rng.choice((0, 0, 0, 2 * DAY, -45 * DAY))
        expires_ns = max(starts_ns, self.now) + rng.choice((HOUR, 3 * DAY, 50 * DAY))
        limit, most, overage_max = rng.choice(
            (("hard", None, 0), ("soft", 25, 25), ("soft", None, model.ENDLESS))
        )
        terms = {
            "every": every,
            "starts_at": starts_ns,
            "expires_at": expires_ns,
            "limit": limit,
            "max_overage": most,
        }
        assert not self.store(grant_event(account, "api", amount, id=name, **terms))
        made = model.Grant(
            model.ENDLESS if amount is None else amount, every, starts_ns, expires_ns, overage_max
        )
        self.accounts[account].grant(self.now, name, made)

    def change(self, account):
        name, amount = (
            self.rng.choice(list(self.accounts[account].grants)[-2:]),
            self.rng.choice((10, 100, 400)),
        )
        assert not self.store(change_event(account, "api", name, amount=amount, id=self.sequence))
        self.accounts[account].change(self.now, name, amount)

    def lose_leadership(self):
        """Judge records that never get committed: the ledger is as it was before them."""
        self.driver.sync()
        partition, before = self.partition, self.partition.digest()
        self.store(
            *(Event(account, "tokens", 500, self.now - late) for account in (0, 7) for late in (0, 100 * DAY))
        )
        self.set_billing(self.rng.choice(ACCOUNTS), 17, AUCKLAND)
        self.write_pending(2)
        assert partition.digest() == before
        partition.demote()
        assert ledger_digest(partition.judged.ledger, partition.log_end, self.now) == ledger_digest(
            partition.judged.ledger, partition.applied, self.now
        )
        assert partition.digest() == before
        self.driver.crash(lose_all=True)
        self.now -= 1_000

    def restart(self):
        """Start again from a new checkpoint; a store that can't read its checkpoint would fold the log
        instead.
        """
        self.driver.sync()
        self.driver.checkpoint(0)
        self.driver.crash()
        assert self.driver.found.manifests[0].offset == self.partition.log_end

    def step(self):
        rng, account = self.rng, self.rng.choice(ACCOUNTS)
        self.wait(rng.choice((1, 1, 1, HOUR, HOUR, DAY, 9 * DAY)))
        kind = rng.random()
        if kind < 0.62:
            self.use(account, takes=kind < 0.3)
        elif kind < 0.77 and self.used:
            self.void()
        elif kind < 0.83 and self.accounts[account].grants:
            self.change(account)
        elif kind < 0.95:
            self.grant(account)
        elif kind < 0.97:
            self.lose_leadership()
        else:
            self.restart()
        if rng.random() < 0.6:
            self.write_pending(rng.choice((1, 1_000)))

    def check(self):
        self.write_pending()
        self.driver.sync()
        assert not len(self.ledger.tables.pending_events)
        fold = self.partition.fold
        alerts = [alert_of(record) for record in fold.alerts.at(range(fold.alerts.count))]
        listed = months_with_usage(self.ended, 0, to_spec(ALL_TIME), self.now, 0).rows
        for account, known in enumerate(self.accounts):
            known.pass_time(self.now)
            assert [model.alert_of(alert) for alert in alerts if alert.account_id == account] == known.alerts
            months = {
                row.start_ns: (int128.from_bytes(row.included), int128.from_bytes(row.over))
                for row in listed
                if row.account_id == account
            }
            assert months == {start: (month.included, month.over) for start, month in known.months.items()}
            for start, (included, over) in months.items():
                end = month_of(start, UTC).end_ns
                assert included + over == sum(
                    RATE * one[1] for one in self.used if one[0] == account and start <= one[2] < end
                )
                stats, _, _ = period_stats(fold, account, fold.schemas.slot_of(self.codes[0]), start)
                assert over == (0 if stats is None else int128.from_bytes(stats.sum))
        self.driver.check_digests()


@pytest.mark.ci
@pytest.mark.parametrize("seed", rest_for_release(range(80), 20))
def test_months_overage_and_alerts_are_those_of_the_model(seed):
    run = Run(seed, DEFAULTS[seed % len(DEFAULTS)])
    for _ in range(200):
        run.step()
    run.check()
    assert any(account.alerts for account in run.accounts)


def test_a_large_record_has_space_for_every_month_and_pending_event():
    run = Run(1, Allowance(4))
    run.store(
        *(Event(account, "tokens", 3, run.now - late) for late in (0, 80 * DAY) for account in range(1_500))
    )
    assert len(run.ledger.pending_events.waiting) == 1_500 * 5  # overage in two months, and three thresholds
    assert run.month(1_499, "current") == (4, 2)


@pytest.mark.parametrize("version", [V12_PLANS_AND_BILLS - 1, V12_PLANS_AND_BILLS])
def test_a_record_saves_each_row_once_for_a_rollback(version):
    """However many events change the row. The rollback still gives the rows as they were."""
    run = Run(1, Allowance(10**9), version=version)
    run.store(*(Event(account, "tokens", 1) for account in ACCOUNTS))
    tables, offset = run.ledger.tables, run.partition.log_end
    before, saved = (
        [rows.tobytes() for rows in (tables.grants, tables.months, tables.usages)],
        tables.change_bytes,
    )
    run.store(*[Event(account, "tokens", 1) for account in ACCOUNTS] * 1_000)
    assert 0 < tables.change_bytes - saved < 500 * len(ACCOUNTS)
    assert run.month(0, "current") == (RATE * 1_001, 0)
    tables.roll_back(offset)
    assert [rows.tobytes() for rows in (tables.grants, tables.months, tables.usages)] == before


def test_a_long_list_of_saved_rows_gives_its_memory_back(monkeypatch):
    monkeypatch.setattr("tallymark_store.ledger.storage.tables._IDLE_CAPACITY_MAX", 2_048)
    run = Run(1, Allowance(10**9))
    for _ in range(2):
        run.store(*(Event(account, "tokens", 1) for account in range(5_000)))
        run.ledger.tables.commit(run.partition.log_end)
        assert max(map(len, run.ledger.tables._lists.values())) <= 2_048
    assert run.month(4_999, "current") == (RATE * 2, 0)


def test_a_cost_is_at_most_the_largest_value():
    run = Run(1, None)
    run.store(Event(1, "tokens", limits.VALUE_MAX), Event(1, "tokens", limits.VALUE_MAX))
    assert run.ledger.pending_events.waiting["value"].tolist() == [limits.VALUE_MAX] * 2
    assert run.month(1, "current") == (0, 2 * limits.VALUE_MAX)


def test_only_the_leader_stores_overage_and_alerts():
    run = Run(1, None)
    assert [run.store(Event(1, code)) for code in run.codes.values()] == [Reason.LEDGER_METRIC] * 2


def test_a_feature_gets_usage_tracking_with_its_grants_as_they_are():
    """Until then checkpoints have only parts that older releases read, and soft grants are refused."""
    run = Run(1, Allowance(100), tracks_usage=False)
    run.store(Event(1, "tokens", 30))
    assert run.store(grant_event(1, "api", 5, limit="soft", id="soft")) == Reason.INVALID_GRANT
    parts = ledger_parts(run.ledger, run.partition.log_end, run.now)
    assert list(parts) == ["ledger.features", "ledger.grants", "ledger.reservations"]
    assert restored_ledger(parts, 0).balance(1, 0, run.now, run.now).left == 40
    run.feature = feature_of(Allowance(100))
    run.put_feature(2, (4, 5))
    run.wait(1)
    run.store(Event(1, "tokens", 25))
    assert run.month(1, "current") == (40, 10)
    assert run.ledger.pending_events.waiting["value"].tolist() == [
        10,
        100,
        10,
    ]  # 50 % and 45 were passed before they were thresholds


# ---------------------------------------------------------------- billing days


def test_monthly_grants_move_with_the_billing_day():
    """An unused window ends where the account's first month begins, and one that was drawn on finishes
    first.
    """
    run = Run(1, Allowance(100))
    run.store(grant_event(1, "api", 50, every="month", id="plan"), Event(2, "tokens", 5))
    for account in (0, 1, 2):
        run.set_billing(account, 17, AUCKLAND)
    first = Anchor(0, 17, 0, AUCKLAND).period_at(run.now).end_ns

    def resets(account):
        return run.ledger.balance(account, 0, run.now, run.now).resets_ns

    assert [resets(account) for account in (0, 1, 2)] == [first, first, month_of(run.now, UTC).end_ns]
    run.store(Event(0, "tokens", 1), Event(1, "tokens", 30))
    assert (run.month(1, "current"), run.month(2, "last")) == ((50, 10), (10, 0))
    run.set_billing(1, 3, UTC)
    assert resets(1) == first
    run.now = first
    assert (resets(0), resets(1)) == (
        Anchor(0, 17, 0, AUCKLAND).period_at(first).end_ns,
        Anchor(0, 3, 0, UTC).period_at(first).end_ns,
    )
    run.store(Event(1, "tokens", 10), Event(1, "tokens", 4, first - 1))
    assert (run.month(1, "current"), run.month(1, "last")) == ((20, 0), (50, 18))
    run.now += 100 * DAY
    run.store(Event(2, "tokens", 1))
    assert resets(2) == Anchor(0, 17, 0, AUCKLAND).period_at(run.now).end_ns
    run.restart()
    assert len(months_with_usage(run.ended, 0, current_billing_period(), run.now, 0).rows) == 1
    run.driver.check_digests()


@pytest.mark.parametrize("days", [0, 3, 33])
def test_each_month_of_a_first_billing_has_a_whole_allowance(days):
    """Also where the plan was granted first, and the billing day holds from some days ago on."""
    run = Run(1, None)
    run.store(grant_event(1, "api", 100, every="month", starts_at=run.now - 50 * DAY, id="plan"))
    day = from_ns(run.now - 2 * DAY).day
    run.write(decide_billing_change(run.ledger, 1, day, UTC, run.now - days * DAY if days else None, run.now))
    run.now += HOUR
    start_ns = run.ledger.month_of(1, 0, run.now).start_ns
    run.store(Event(1, "tokens", 40, start_ns - 1), Event(1, "tokens", 60, start_ns))
    assert (run.month(1, "last"), run.month(1, "current")) == ((80, 0), (100, 20))


def test_late_takes_leave_the_present_window_to_the_others_of_their_call():
    run = Run(1, Allowance(100, "day"))
    run.store(
        Event(1, "tokens", 45, run.now - DAY), Event(1, "tokens", 45), Event(1, "tokens", 10), takes=True
    )
    assert [run.ledger.balance(1, 0, run.now, time_ns).left for time_ns in (run.now - DAY, run.now)] == [
        10,
        10,
    ]


@pytest.mark.parametrize("ages", [(3, 1), (1, 3)])
def test_late_takes_of_one_call_share_an_expired_grant(ages):
    """One take reaches the expired grant alone, the other take also a running grant."""
    run = Run(1, None)
    run.store(grant_event(1, "api", 100, expires_at=run.now + 3 * DAY + HOUR, id="expires"))
    run.store(grant_event(1, "api", 10, starts_at=run.now + 2 * DAY, id="runs"))
    run.wait(4 * DAY)
    run.store(*(Event(1, "tokens", 45, run.now - age * DAY) for age in ages), takes=True)
    assert run.ledger.balance(1, 0, run.now, run.now - DAY).left == 20


def test_a_daily_allowance_goes_by_the_accounts_zone():
    run = Run(1, Allowance(10, "day"))
    run.set_billing(1, 1, AUCKLAND)
    run.store(Event(1, "tokens", 5))
    assert run.ledger.balance(1, 0, run.now, run.now)[:2] == (0, day_of(run.now, AUCKLAND).end_ns)


def test_a_million_billing_days_take_less_than_100_bytes_each():
    rows = np.zeros(1_000_000, BILLING)
    rows["account"], rows["day"] = np.arange(len(rows)), np.arange(len(rows)) % 31 + 1
    billings = restored_ledger(
        {"ledger.billings": rows, "ledger.zones": msgspec.msgpack.encode([(0, AUCKLAND)])}, 1
    ).billings
    assert billings.memory_bytes <= 100 * len(rows)
    assert [one.day for one in billings.months_of(999_999).billings] == [999_999 % 31 + 1]


@pytest.mark.parametrize("days", [0, 3], ids=["remembered", "forgotten"])
def test_a_reverted_correction_charges_what_the_correction_gave_back(days):
    """30 events cost 60 of a daily 40.

    The month has the same overage again, also where the grant has forgotten the day.
    """
    run = Run(1, Allowance(40, "day", "soft"))
    run.now = run.ledger.month_of(1, 0, run.now).end_ns + HOUR
    first, at = run.partition.log_end, run.now
    run.store(*[Event(1, "tokens", 1)] * 30)
    uses = packed([(1, 3, True, first + number, at, at, RATE) for number in range(30)])
    run.now += days * DAY
    run.store(Event(1, "tokens", 0))

    def month_after(**fields):
        step = Step(TOKENS.uid, CorrectionTerms("tokens", EventChoice(0, 1), name="all"), **fields)
        run.driver.control(0, RecordKind.CORRECTION, encode_correction(step), step, run.now)
        (month,) = run.ledger.tables.months[:1]
        return read_int128(month["included"]), read_int128(month["over"])

    assert month_after() == (40, 20)
    assert month_after(given_back=uses) == (0, 0)
    assert month_after(used_again=uses, refunded=run.partition.judged.refunds) == (40, 20)
