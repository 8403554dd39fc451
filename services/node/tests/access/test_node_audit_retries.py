"""Each change has exactly one audit log entry, whatever becomes of the first attempt at its call."""

import asyncio
import socket
import zlib

import msgspec
import pytest

from tallymark import (
    AggType,
    Allowance,
    Cap,
    Client,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    Plan,
    TallymarkError,
    UnavailableError,
    current_month,
    last_month,
)
from tallymark.connections.gateways import Gateways
from tallymark_ingest.audit import chunks as audited_chunks
from tallymark_ingest.audit.log import AuditLog
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import (
    CapSet,
    CapsResult,
    ClosingStep,
    CorrectionApply,
    CorrectionRevert,
    LoadApply,
    LoadRevert,
    MigrationStep,
)
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.network.peer import PeerClient
from tallymark_store.calls.audited_changes import AuditedChanges
from tallymark_store.calls.call_orders import LatestCalls
from tallymark_store.engine.control_records import ControlRecords

SETTINGS = {"webhook_allow_private": True}
DAILY = Cap("daily", 5, "day")


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as connected:
        yield connected


@pytest.fixture
def code(client, request):
    """Return the code of a new metric, feature and plan. Tests use it as an account's name, too."""
    name = f"m{zlib.crc32(request.node.name.encode())}"
    client.metrics.create(MetricSchema(code=name, agg_type=AggType.SUM))
    client.features.create(Feature(name, [Draw(name)]))
    client.plans.create(Plan(name, {name: Allowance(100)}))
    client.account_number(name, registers=True)
    return name


@pytest.fixture
def forgetful(monkeypatch):
    """Have leaders remember of earlier attempts only what their logs say, as after a restart."""
    monkeypatch.setattr(LatestCalls, "record_call", lambda _self, order, _subject, end: (order.sequence, end))
    monkeypatch.setattr(
        LatestCalls, "write_unless_superseded", lambda _self, _order, _subject, _what, write: write()
    )


def lose_answer(monkeypatch, meanwhile=None):
    """Have the gateway lose the leader's answer to the next change.

    `meanwhile` is called before the retry.
    """
    ask = PeerClient.call

    async def ask_and_lose(self, question, kind, **options):
        answer = await ask(self, question, kind, **options)
        if getattr(question, "audit", None) is None or getattr(answer, "unopened", None):
            return answer
        monkeypatch.setattr(PeerClient, "call", ask)
        if meanwhile is not None:
            await asyncio.to_thread(meanwhile)
        raise UnavailableError("the leader has died")

    monkeypatch.setattr(PeerClient, "call", ask_and_lose)


def repeat_steps(monkeypatch, kind):
    """Have operations make each step of a kind twice, and get only the second answer."""
    call = Gateways.call

    async def call_twice(self, message, *args, **options):
        if isinstance(message, kind):
            await call(self, message, *args, **options)
        return await call(self, message, *args, **options)

    monkeypatch.setattr(Gateways, "call", call_twice)


def kinds(client, account):
    return [one.kind for one in client.operations.list(account=account)][::-1]


def leader_changes(client, code):
    return {
        "billing_set": lambda: client.accounts.set_billing(code, day=5, time_zone="UTC"),
        "subscribe": lambda: client.subscribe(code, code),
        "cancel": lambda: client.cancel(code),
        "withdraw_change": lambda: client.withdraw_change(code),
        "cap_set": lambda: client.caps.set(code, code, DAILY),
        "cap_remove": lambda: client.caps.remove(code, code, "daily"),
    }


@pytest.mark.usefixtures("forgetful")
@pytest.mark.ci
def test_a_change_whose_answer_is_lost_has_one_entry_and_a_repeat_has_none(client, code, monkeypatch):
    changes = leader_changes(client, code)
    for change in changes.values():
        lose_answer(monkeypatch)
        change()
        change()
    assert kinds(client, code) == list(changes)


def test_a_gateway_stores_the_entries_for_a_leader_of_an_earlier_release(client, code, monkeypatch):
    async def ignore(*_):
        return None

    monkeypatch.setattr(AuditedChanges, "ensure_audit_metric", ignore)
    changes = leader_changes(client, code)
    for change in changes.values():
        change()
    assert kinds(client, code) == list(changes)


def test_a_retry_makes_the_change_of_which_the_log_has_only_the_entry(client, code, monkeypatch):
    append = ControlRecords.append_ledger_change

    def fail(*_):
        monkeypatch.setattr(ControlRecords, "append_ledger_change", append)
        raise UnavailableError("the leader has died")

    monkeypatch.setattr(ControlRecords, "append_ledger_change", fail)
    assert [one.amount for one in client.caps.set(code, code, DAILY)] == [5]
    assert kinds(client, code) == ["cap_set"]


def test_a_call_that_comes_again_undoes_no_later_change_behind_the_log(server, client, code):
    with Client([server]) as first:
        call = CapSet(first.account_number(code), code, "daily", DAILY, order=first._async._next_order())
        first._wait(first._async._call(call, CapsResult, None))
        client.caps.set(code, code, Cap("daily", 7, "day"))
        again = first._wait(first._async._call(call, CapsResult, None))
    assert ([one.cap.amount for one in again.caps], again.is_new) == ([7], True)
    assert kinds(client, code) == ["cap_set", "cap_set"]


@pytest.mark.usefixtures("forgetful")
def test_a_retried_void_is_new_and_leaves_the_usage_that_has_come_with_its_id_since(
    client, code, monkeypatch
):
    client.ingest(Event(code, code, 3, id="job"))
    lose_answer(monkeypatch, lambda: client.ingest(Event(code, code, 4, id="job")))
    assert client.void(code, code, id="job").is_new
    assert (client.query(code, code, current_month()).total, kinds(client, code)) == (4, ["void"])


@pytest.mark.usefixtures("forgetful")
def test_a_retried_amendment_succeeds_though_its_event_is_voided_since(client, code, monkeypatch):
    client.ingest(Event(code, code, 3, id="job"))
    lose_answer(monkeypatch, lambda: client.void(code, code, id="job"))
    assert client.amend(code, code, id="job", value=2).is_new
    assert (client.query(code, code, current_month()).total, kinds(client, code)) == (0, ["amend", "void"])


@pytest.mark.parametrize("change", ["apply", "revert"])
def test_a_retry_succeeds_though_its_version_of_a_load_is_replaced_since(
    server, client, code, monkeypatch, change
):
    def stage(value):
        load = client.loads.create(code, "file", replace=True)
        client.ingest(Event(code, load.code, value))
        return load.code

    async def lose_and_replace(self, message, *args, **options):
        if isinstance(message, LoadApply | LoadRevert):
            monkeypatch.setattr(Gateways, "call", call)
            await call(self, message, *args, **options)
            await asyncio.to_thread(lambda: client.loads.apply(code, "file", stage(2)))
        return await call(self, message, *args, **options)

    first, call = stage(1), Gateways.call
    if change == "revert":
        client.loads.apply(code, "file")
    with Client([server]) as caller:
        monkeypatch.setattr(Gateways, "call", lose_and_replace)
        assert getattr(caller.loads, change)(code, "file").applied_code == first
    assert client.query(code, code, current_month()).total == 2


def test_a_migration_counts_the_accounts_of_steps_whose_answers_are_lost(client, code, monkeypatch):
    for account in range(3):
        client.subscribe(f"{code} {account}", code)
    client.plans.update(Plan(code, {code: Allowance(50)}))
    repeat_steps(monkeypatch, MigrationStep)
    assert [client.plans.migrate(code).scheduled for _ in range(2)] == [{1: 3}, {}]
    assert sum(one.kind == "migrate" for one in client.operations.list()) == 1


@pytest.mark.ci
def test_a_correction_counts_the_totals_of_steps_whose_answers_are_lost(client, code, monkeypatch):
    """The revert still has a metric backfilled again that lacks the events."""
    client.ingest([Event(f"{code} {account}", code, 5) for account in range(3)])
    repeat_steps(monkeypatch, CorrectionApply | CorrectionRevert)
    applied = client.corrections.apply(client.corrections.preview(code, ALL_TIME), "wrong")
    copy = MetricSchema(code=f"{code}.copy", agg_type=AggType.SUM, source=EventSource(metric=code))
    client.backfill(client.metrics.create(copy).code)
    reverted = client.corrections.revert(code, "wrong")
    assert [(one.is_new, one.events, one.change_count) for one in (applied, reverted)] == [(True, 3, 3)] * 2
    assert reverted.uncorrected == [copy.code]
    assert sum(row.value.total for row in client.list_billed(copy.code, "month")) == 15


@pytest.mark.ci
def test_a_closing_counts_the_bills_of_steps_whose_answers_are_lost(client, code, monkeypatch):
    """The empty bill of a joined account is stored, and isn't counted."""
    at = client.query(code, code, last_month()).period.start_ns
    client.ingest([Event(account, code, 5, at) for account in range(3)])
    client.accounts.join(0, into=1)
    client.close_bills("last-month", account=2)
    repeat_steps(monkeypatch, ClosingStep)
    closed = client.close_bills("last-month")
    assert (closed.closed, closed.closed_before) == (1, 1)
    assert sum(one.kind == "close" for one in client.operations.list()) == 2


def test_a_repeated_grant_stores_the_entry_that_its_first_call_left_out(client, code, monkeypatch):
    async def die(*_):
        pass

    with monkeypatch.context() as patched:
        patched.setattr(AuditLog, "add", die)
        client.grant(code, code, 5, id="paid")
    assert [client.grant(code, code, 5, id="paid") for _ in range(2)] == [False, False]
    assert [one.subject for one in client.operations.list(account=code)] == ["paid: 5"]


def test_a_repeated_grant_finds_the_entry_of_an_earlier_release(client, code, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(audited_chunks, "name_of", lambda *_: "")
        client.grant(code, code, 5, id="paid")
    client.grant(code, code, 5, id="paid")
    assert kinds(client, code) == ["grant"]


@pytest.mark.ci
def test_each_change_of_the_coordinator_has_one_entry_if_its_call_arrives_twice(server, client, monkeypatch):
    call = Gateways.call

    async def call_twice(self, *args, **options):
        await call(self, *args, **options)
        try:
            return await call(self, *args, **options)
        except TallymarkError as error:
            error.details["repeated"] = True
            if error.code == ErrorCode.CHANGED:  # the caller reads again, and its next call arrives once
                monkeypatch.setattr(Gateways, "call", call)
            raise

    with (
        Client(
            [server], key=client.keys.create("twice", ["admin", "manage", "read", "ingest"]).secret
        ) as own,
        socket.create_server(("127.0.0.1", 0)) as receiver,
    ):
        made, url = [], f"http://127.0.0.1:{receiver.getsockname()[1]}/"

        def twice(kind, change, *args, **options):
            monkeypatch.setattr(Gateways, "call", call_twice)
            made.append(kind)
            return change(*args, **options)

        schema, feature = MetricSchema(code="twice"), Feature("twice", [Draw("twice")])
        twice("metric_create", own.metrics.create, schema)
        twice("metric_update", own.metrics.update, msgspec.structs.replace(schema, retain_raw_days=400))
        twice("feature_create", own.features.create, feature)
        twice("feature_update", own.features.update, Feature("twice", [Draw("twice", 2)]))
        twice("plan_create", own.plans.create, Plan("twice", {"twice": Allowance(1)}))
        twice("plan_update", own.plans.update, Plan("twice", {"twice": Allowance(2)}))
        twice("key_create", own.keys.create, "made twice", "read")
        twice("key_revoke", own.keys.revoke, "made twice")
        twice("key_require", own.keys.require, False)
        twice("key_renew_tokens", own.keys.renew_tokens)
        webhook = twice("webhook_create", own.webhooks.create, url, metric_codes="twice")
        twice("webhook_delete", own.webhooks.delete, webhook.id)
        sender = twice("sender_create", own.senders.create, "twice", url=url)
        twice("sender_pause", own.senders.pause, sender.id)
        twice("sender_resume", own.senders.resume, sender.id)
        twice("sender_customers", own.senders.set_customers, {7: "cus_7"})
        twice("sender_delete", own.senders.delete, sender.id)
        own.loads.create("twice", "file")
        twice("load_apply", own.loads.apply, "twice", "file")
        twice("load_revert", own.loads.revert, "twice", "file")
        twice("load_discard", own.loads.discard, "twice", "file")
        twice("plan_delete", own.plans.delete, "twice")
        twice("feature_delete", own.features.delete, "twice")
        twice("metric_delete", own.metrics.delete, "twice")
    assert [one.kind for one in client.operations.list(key="twice")][::-1] == made


@pytest.mark.ci
def test_the_changes_of_a_token_name_its_issuing_key(server, client, code, api):
    with Client([server], key=client.keys.create("issuer", ["read", "credit"]).secret) as issuer:
        token = issuer.keys.token(code, sets_caps=True)
    headers = {"Authorization": f"Bearer {token}"}
    with Client([server], key=token) as customer:
        customer.caps.set(code, code, DAILY)
    cap = {"account": code, "feature": code, "cap": {"code": "hourly", "amount": 1, "every": "hour"}}
    assert api("PUT", "/v1/caps", cap, headers=headers)[0] == 200
    assert (
        api("POST", "/v1/caps/remove", {"account": code, "feature": code, "code": "daily"}, headers=headers)[
            0
        ]
        == 200
    )
    assert [(one.kind, one.subject, one.key) for one in client.operations.list(account=code)] == [
        ("cap_remove", "daily, by the customer", "issuer"),
        ("cap_set", "hourly, by the customer", "issuer"),
        ("cap_set", "daily, by the customer", "issuer"),
    ]
