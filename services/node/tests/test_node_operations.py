"""Operations and the audit log on a running server, by the SDK, the command and HTTP."""

import asyncio
import json
import random
import threading

import pytest

from tallymark import (
    AggType,
    AlreadyExistsError,
    AsyncClient,
    Client,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    UnavailableError,
)
from tallymark_api import limits
from tallymark_ingest import audit_log
from tallymark_ingest.operations import calls, loads
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.messages import BackfillRequest, OperationStatus, OperationSubmit
from tallymark_protocol.periods import ALL_TIME
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.operation_records import RECORDS


@pytest.fixture
def client(server):
    with Client([server]) as connected:
        yield connected


@pytest.fixture
def code(client, request):
    """Return a new metric, in which the account of the same name has used 100, and has 90 in the staged load "right"."""
    name = request.node.name[5:40]
    client.metrics.create(MetricSchema(code=name, agg_type=AggType.SUM))
    client.ingest(
        [Event(name, name, 100, id="first"), Event(name, client.loads.create(name, "right").code, 90)]
    )
    return name


@pytest.fixture
def held(monkeypatch):
    """Return an event before which no operation switches a load."""
    released, switch = threading.Event(), loads.switch

    async def wait_and_switch(run, call):
        if not released.is_set():
            raise UnavailableError("the leader is away")
        await switch(run, call)

    monkeypatch.setattr(loads, "switch", wait_and_switch)
    monkeypatch.setattr(calls, "_WAIT_S", 0.02)
    monkeypatch.setattr("tallymark_ingest.operations.runner._REPORT_S", 0.02)
    yield released
    released.set()


def replace(client, code, **options):
    preview = client.corrections.preview(code, ALL_TIME, account=code, load="")
    return client.corrections.apply(preview, "wrong unit", with_load="right", reason="ticket 7", **options)


def bearer(key):
    return {"Authorization": f"Bearer {key.secret}"}


def test_a_timeout_ends_only_the_waiting(client, code, held, api):
    """Meanwhile the correction is incomplete, and no export has the total of 0."""
    with pytest.raises(UnavailableError, match="goes on by itself: the leader is away") as caught:
        replace(client, code, timeout=0.3)
    (running,) = client.operations.list(running=True)
    assert (running.name, running.state, running.waits_for) == (
        caught.value.details["operation"],
        "running",
        "the leader is away",
    )
    assert api("GET", "/v1/operations?running=true")[1]["operations"][0]["name"] == running.name
    assert [one.state for one in client.corrections.list(code)] == ["incomplete"]
    with pytest.raises(UnavailableError, match=f"{running.name} is changing these totals"):
        list(client.list_billed(code, "month", timeout=0.1))
    held.set()
    assert [row.value.total for row in client.list_billed(code, "month")] == [90]
    assert not replace(client, code).is_new
    assert [(one.name, one.state) for one in client.operations.list(account=code)] == [(running.name, "done")]


def test_a_list_for_invoices_fails_if_an_operation_came_in_between(client, code):
    rows = client._async.list_billed(code, "month").asend
    client._wait(rows(None))
    client.corrections.apply(client.corrections.preview(code, ALL_TIME), "all")
    with pytest.raises(UnavailableError) as caught:
        client._wait(rows(None))
    assert caught.value.code == ErrorCode.CHANGED


def test_the_command_says_what_it_waits_for(client, code, held, tally):
    words = (
        "void",
        code,
        code,
        "--period",
        "all",
        "--load",
        "",
        "--with-load",
        "right",
        "--name",
        "x",
        "--yes",
    )
    said = tally(*words, "--timeout", 0.3, status=3).stderr
    assert "finishes it also without this command\n" in said
    assert "waits: the leader is away" in said
    assert "the leader is away" in " ".join(tally("operations", "--running").stdout.split())
    held.set()
    tally(*words)
    (entry,) = json.loads(tally("operations", "--account", code, "--json").stdout)
    assert (entry["kind"], entry["state"], entry["subject"]) == ("correct", "done", "x, with the load right")


def test_an_operation_keeps_the_rights_of_a_revoked_key(server, client, code, held):
    key = client.keys.create(code, allow=["manage"], metric_codes=[code])
    with (
        Client([server], key=key.secret) as caller,
        pytest.raises(UnavailableError, match="goes on by itself"),
    ):
        replace(caller, code, timeout=0.1)
    client.keys.revoke(code)
    held.set()
    assert [row.value.total for row in client.list_billed(code, "month")] == [90]


def test_a_name_stands_for_one_operation(client, code):
    def submit(metric):
        return client._wait(
            client._async._call(
                OperationSubmit("own-" + "0" * 16, BackfillRequest(metric), 1_000), OperationStatus, 5
            )
        )

    for _ in range(2):
        with pytest.raises(InvalidRequestError, match="counts the events of no other metric"):
            submit(code)
    with pytest.raises(AlreadyExistsError, match="another operation has the name"):
        submit("another")
    assert [one.state for one in client.operations.list() if one.name.startswith("own-")] == ["failed"]


def test_the_log_has_the_key_of_each_way(server, client, code, api, monkeypatch):
    """A key that is bound to an account sees that account's entries, and no other key's name."""
    monkeypatch.setattr(limits, "KEY_CLIENTS_MAX", 1)
    client.features.create(Feature("audited", [Draw(code)]))
    support = client.keys.create("support", allow=["manage", "credit", "read"])
    own = client.keys.create("own", allow=["manage"], accounts=[code])
    grant = {"account": code, "feature": "audited", "amount": "5", "id": "gift"}
    assert api("POST", "/v1/grants", grant, headers=bearer(support))[0] < 300
    event = {"account": code, "metric": code, "id": "first", "reason": "a test call"}
    assert api("POST", "/v1/events/amend", event | {"value": 7}, headers=bearer(own))[0] == 200
    assert api("POST", "/v1/webhooks", {"url": "https://example.com/hook"}, headers=bearer(support))[0] < 300
    with Client([server], key=support.secret) as caller:
        caller.accounts.set_billing(code, day=5, time_zone="UTC")
        caller.metrics.create(MetricSchema(code="by.support"))
    by_support = ["metric_create", "billing_set", "webhook_create", "grant"]
    assert [one.kind for one in client.operations.list(key="support")] == by_support
    seen = api("GET", "/v1/operations", headers=bearer(own))[1]["operations"]
    assert [(one["kind"], one["key"], one["reason"]) for one in seen] == [
        ("billing_set", "(another key)", ""),
        ("amend", "own", "a test call"),
        ("grant", "(another key)", ""),
    ]
    assert api("GET", "/v1/operations?account=rival", headers=bearer(own))[0] == 403


async def _records_at(node):
    coordinator = RemoteCoordinator(node.store_address, rng=random.Random(1))
    try:
        return len((await coordinator.range(RECORDS)).items)
    finally:
        await coordinator.close()


@pytest.mark.ci
def test_older_entries_leave_the_coordinator_and_stay_in_the_log(node, client, api, monkeypatch):
    monkeypatch.setattr(audit_log, "KEPT_RECORDS", 3)
    monkeypatch.setattr(audit_log, "_MOVED_AT_ONCE", 5)
    codes = [f"paged.{number:02}" for number in range(40)]
    for one in codes:
        client.metrics.create(MetricSchema(code=one))
    while asyncio.run(_records_at(node)) >= 8:
        pass
    found, cursor = [], ""
    while cursor is not None:
        page = api("GET", f"/v1/operations?limit=7&cursor={cursor}")[1]
        found, cursor = found + page["operations"], page["next"]
    assert [one["metrics"][0] for one in found[:40]] == codes[::-1]
    assert len({one["name"] for one in found}) == len(found)
    assert api("GET", "/v1/operations?cursor=x")[0] == 400


@pytest.mark.ci
def test_the_log_names_no_erased_customer(client, data_dir, monkeypatch):
    client.metrics.create(MetricSchema(code="personal", agg_type=AggType.SUM))
    client.ingest([Event("ada lovelace", "personal", 5, id=one) for one in "ab"])
    client.keys.create("lovelace's key", allow=["read"], accounts=["ada lovelace"])
    client.void("ada lovelace", "personal", id="a", reason="lovelace has called")
    preview = client.corrections.preview("personal", ALL_TIME, account="ada lovelace")
    client.corrections.apply(preview, "for lovelace", reason="lovelace has written")
    client.corrections.revert("personal", "for lovelace")
    assert "lovelace" in str(list(client.operations.list()))
    number = client.accounts.erase("ada lovelace", wait=60).account_id
    assert "lovelace" not in str(list(client.operations.list()))
    assert "erase" in [one.kind for one in client.operations.list(account=number)]


async def test_an_older_server_is_named_as_the_cause(server, monkeypatch):
    async with AsyncClient([server]) as client:

        async def refuse(*_, **__):
            raise InvalidRequestError("malformed call", code=ErrorCode.MALFORMED)

        monkeypatch.setattr(client._gateways, "call", refuse)
        for call in (client.backfill("m"), client.void(1, "m", id="a"), client.set_level(1, "m", 1)):
            with pytest.raises(InvalidRequestError, match="the server is too old"):
                await call
