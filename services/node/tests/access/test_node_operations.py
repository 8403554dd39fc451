"""Operations and the audit log on a running server, by the SDK, the command and HTTP."""

import asyncio
import json
import random
import threading

import msgspec
import pytest

from tallymark import (
    AggType,
    AlreadyExistsError,
    AsyncClient,
    Client,
    Draw,
    Event,
    EventSource,
    Feature,
    InvalidRequestError,
    MetricSchema,
    NotAllowedError,
    NotFoundError,
    UnavailableError,
)
from tallymark.connections.gateways import Gateways
from tallymark_api import limits
from tallymark_ingest.audit import log as audit_log
from tallymark_ingest.operations import calls, loads
from tallymark_protocol import messages
from tallymark_protocol.errors import ErrorCode, error_from_wire
from tallymark_protocol.messages import BackfillRequest, OperationStatus, OperationSubmit
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.rules.audit import AUDIT_SCHEMA, NO_ACCOUNT
from tallymark_runtime.catalogs import operations
from tallymark_runtime.catalogs.operations import RECORDS
from tallymark_runtime.coordinator.remote import RemoteCoordinator


@pytest.fixture
def client(server):
    with Client([server]) as connected:
        yield connected


@pytest.fixture
def code(client, request):
    """Return a new metric, in which the account of the same name has used 100, and has 90 in the staged load
    "right".
    """
    name = request.node.name[5:40]
    client.metrics.create(MetricSchema(code=name, agg_type=AggType.SUM))
    client.ingest(
        [Event(name, name, 100, id="first"), Event(name, client.loads.create(name, "right").code, 90)]
    )
    return name


@pytest.fixture
def held(monkeypatch, patient_requests):
    """Return an event before which no operation switches a load.

    A caller hears of its operation only once that is held up, so that no timeout comes before.
    """
    released, switch, ask = threading.Event(), loads.switch, Gateways.call

    async def wait_and_switch(run, call):
        if not released.is_set():
            raise UnavailableError("the leader is away")
        await switch(run, call)

    async def ask_until_held(self, *asked, **options):
        while isinstance(answer := await ask(self, *asked, **options), OperationStatus):
            if answer.entry.waits_for or answer.entry.finished_ns:
                break
        return answer

    monkeypatch.setattr(loads, "switch", wait_and_switch)
    monkeypatch.setattr(Gateways, "call", ask_until_held)
    monkeypatch.setattr(calls, "_WAIT_S", 0.02)
    monkeypatch.setattr("tallymark_ingest.operations.runner._REPORT_S", 0.02)
    yield released
    released.set()


@pytest.fixture
def unretried(monkeypatch):
    """End a call that waits for an operation with its first refusal, which a client would retry until its
    timeout.
    """
    wait_for = calls.OperationCalls._wait_for

    async def refuse_for_good(self, is_concerned):
        try:
            await wait_for(self, is_concerned)
        except UnavailableError as error:
            raise error_from_wire(error.code, False, error.message, error.details) from error

    monkeypatch.setattr(calls.OperationCalls, "_wait_for", refuse_for_good)


def replace(client, code, **options):
    preview = client.corrections.preview(code, ALL_TIME, account=code, load="")
    return client.corrections.apply(preview, "wrong unit", with_load="right", reason="ticket 7", **options)


def run_named(client, name, request):
    """Submit an operation under a name, and wait for its end."""
    asked = OperationSubmit(name, request, 1_000)
    while not (entry := client._wait(client._async._call(asked, OperationStatus, 5)).entry).finished_ns:
        asked = msgspec.structs.replace(asked, name=entry.name)


def bearer(key):
    return {"Authorization": f"Bearer {key.secret}"}


@pytest.mark.ci
def test_a_timeout_ends_only_the_waiting(client, code, held, api):
    """Meanwhile the correction is incomplete, and no export has the total of 0."""
    with pytest.raises(UnavailableError, match="continues in the background: the leader is away") as caught:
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


def test_changes_that_are_no_operations_disturb_no_reader(node, client, code, monkeypatch):
    """However many there were since the last operation: a sender would never report again."""
    monkeypatch.setattr(operations, "KEPT_RECORDS", 1)
    monkeypatch.setattr(audit_log, "KEPT_RECORDS", 0)
    monkeypatch.setattr(audit_log, "_MOVED_AT_ONCE", 1)
    client.metrics.create(MetricSchema(code="unrelated"))
    while asyncio.run(_records_at(node)):
        pass
    monkeypatch.setattr(audit_log, "KEPT_RECORDS", 200)

    def check(**fields):
        asked = messages.OperationsCheck([code], **fields)
        return client._wait(client._async._call(asked, messages.OperationsRevision, 5)).revision

    revision = check(waits=False)
    client.metrics.delete("unrelated")
    assert check(since=revision) > revision


@pytest.mark.ci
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
    assert "finishes it even if this command exits\n" in said
    assert "waiting: the leader is away" in said
    assert "is not cancelled" in said
    assert "the leader is away" in " ".join(tally("operations", "--running").stdout.split())
    held.set()
    tally(*words)
    (entry,) = json.loads(tally("operations", "--account", code, "--json").stdout)
    assert (entry["kind"], entry["state"], entry["subject"]) == ("correct", "done", "x, with the load right")


def test_an_unanswered_poll_names_the_accepted_operation(client, code, held, monkeypatch):
    call_new, is_answered = AsyncClient._call_new, iter([False, True, False])

    async def lose_some(self, call, *more):
        if isinstance(call, OperationSubmit) and not next(is_answered, True):
            raise UnavailableError("no answer", code=ErrorCode.TIMEOUT)
        return await call_new(self, call, *more)

    monkeypatch.setattr(AsyncClient, "_call_new", lose_some)
    with pytest.raises(UnavailableError, match=r"^no answer$"):
        replace(client, code)
    with pytest.raises(UnavailableError, match="continues in the background: no answer") as caught:
        replace(client, code)
    assert [one.name for one in client.operations.list(running=True)] == [caught.value.details["operation"]]
    held.set()
    assert [row.value.total for row in client.list_billed(code, "month")] == [90]


def test_an_operation_keeps_the_rights_of_a_revoked_key(server, client, code, held):
    key = client.keys.create(code, allow=["manage"], metric_codes=[code])
    with (
        Client([server], key=key.secret) as caller,
        pytest.raises(UnavailableError, match="continues in the background"),
    ):
        replace(caller, code, timeout=0.1)
    client.keys.revoke(code)
    held.set()
    assert [row.value.total for row in client.list_billed(code, "month")] == [90]


def test_a_correction_over_http_is_that_of_its_preview(client, code, api):
    """Also where later events couldn't be amended so, and not where the period has moved on."""
    path, choice = (
        f"/v1/metrics/{code}/corrections",
        {"account": code, "period": "month", "factor": "1/100", "load": ""},
    )
    preview = api("POST", f"{path}/preview", choice)[1]
    client.ingest(Event(code, code, 7))
    document = choice | {"name": "cents", "until": preview["until"], "previewed": preview["period"]}
    status, problem, _ = api("POST", path, document | {"period": "last-month"})
    assert (status, "has changed since the preview" in problem["detail"]) == (400, True)
    answers = [api("POST", path, document, headers={"Idempotency-Key": key})[1] for key in "ab"]
    assert [one["is_new"] for one in answers] == [True, False]
    assert client.query(code, code, ALL_TIME).total == 1 + 7


def test_a_name_stands_for_one_operation(client, code):
    name = "own-" + "0" * 16
    for _ in range(2):
        with pytest.raises(InvalidRequestError, match="is not a derived metric"):
            run_named(client, name, BackfillRequest(code))
    with pytest.raises(AlreadyExistsError, match="another operation has the name"):
        run_named(client, name, BackfillRequest("another"))
    assert [one.state for one in client.operations.list() if one.name.startswith("own-")] == ["failed"]


def test_the_log_has_the_key_of_each_way(server, client, code, api, monkeypatch):
    """A key that is bound to an account sees that account's entries, and no other key's name."""
    monkeypatch.setattr(limits, "KEY_CLIENTS_MAX", 1)
    client.features.create(Feature("audited", [Draw(code)]))
    support = client.keys.create("support", allow=["manage", "credit", "read", "ingest"])
    own = client.keys.create("own", allow=["manage"], accounts=[code])
    grant = {"account": code, "feature": "audited", "amount": "5", "id": "gift"}
    assert api("POST", "/v1/grants", grant, headers=bearer(support))[0] < 300
    event = {"account": code, "metric": code, "id": "first", "reason": "a test call"}
    assert api("POST", "/v1/events/amend", event | {"value": 7}, headers=bearer(own))[0] == 200
    assert api("POST", "/v1/webhooks", {"url": "https://example.com/hook"}, headers=bearer(support))[0] < 300
    with Client([server], key=support.secret) as caller:
        caller.accounts.set_billing(code, day=5, time_zone="UTC")
        caller.metrics.create(MetricSchema(code="by.support"))
    event = {"account": "other", "metric": "tallymark.grants.audited", "value": 5, "id": "sent"}
    assert api("POST", "/v1/events", event, headers=bearer(support))[0] < 300
    by_support = ["grant", "metric_create", "billing_set", "webhook_create", "grant"]
    assert [one.kind for one in client.operations.list(key="support")] == by_support
    seen = api("GET", "/v1/operations", headers=bearer(own))[1]["operations"]
    assert [(one["kind"], one["key"], one["reason"]) for one in seen] == [
        ("billing_set", "(another key)", ""),
        ("amend", "own", "a test call"),
        ("grant", "(another key)", ""),
    ]
    assert api("GET", "/v1/operations?account=rival", headers=bearer(own))[0] == 403


def test_an_erasure_waits_for_the_load_of_a_correction(client, code, held, unretried):
    """Else the account would lose both its events and the load's."""
    with pytest.raises(UnavailableError, match="continues in the background"):
        replace(client, code, timeout=0.05)
    with pytest.raises(UnavailableError, match="has to end first"):
        client.accounts.erase(code)
    held.set()
    replace(client, code)  # waits for the operation
    client.accounts.erase(code)
    assert [row.value.total for row in client.list_billed(code, "month")] == [90]


def test_no_load_is_discarded_between_two_metrics(client, code, held, unretried):
    request = messages.LoadsRequest("right", {code: client.loads.get(code, "right").code})
    with pytest.raises(UnavailableError, match="continues in the background"):
        client._wait(client._async.operations._run(request, 0.05))
    with pytest.raises(UnavailableError, match="has to end first"):
        client.loads.discard(code, "right")
    held.set()
    assert [row.value.total for row in client.list_billed(code, "month")] == [190]
    client.loads.revert(code, "right")
    with pytest.raises(InvalidRequestError, match="was reverted"):  # as a request that comes late
        client._wait(client._async.operations._run(request, None))


def test_no_key_reads_changes_or_forges_entries(server, client, code):
    client.void(code, code, id="first")
    (entry,) = client.operations.list(account=code)
    number, settlement = client.account_number(code), messages.Settlement("invoice", "forged")
    with Client([server], key=client.keys.create(code, allow=["manage", "read"]).secret) as caller:

        def call(message):
            return caller._wait(caller._async._call(message, object, 5))

        for message in (
            messages.MetricDelete(AUDIT_CODE),
            messages.MetricUpdate(msgspec.structs.replace(AUDIT_SCHEMA, retain_raw_days=1)),
            messages.MetricCreate(MetricSchema(code="copies", source=EventSource(metric=AUDIT_CODE))),
            messages.FeatureCreate(Feature("copies", [Draw(AUDIT_CODE)])),
            messages.EventFind(messages.EventName(number, AUDIT_CODE, place=(0, 0))),
            messages.QueryEvents(number, 0, 1, AUDIT_CODE),
        ):
            with pytest.raises(NotAllowedError, match="only the cluster itself"):
                call(message)
        with pytest.raises(InvalidRequestError, match="can't be erased"):
            caller.accounts.erase(NO_ACCOUNT)
        with pytest.raises(InvalidRequestError, match="names no metric"):
            run_named(caller, entry.name, messages.SettleRequest({}, number, settlement))
        with pytest.raises(NotFoundError, match="has no adjustment"):
            run_named(caller, entry.name, messages.SettleRequest({code: ["x"]}, number, settlement))
    assert [one.kind for one in client.operations.list(account=code)] == ["settle", "void"]


def test_a_level_needs_the_right_that_its_event_needs(server, client):
    client.metrics.create(MetricSchema(code="disk", agg_type=AggType.TIME_SUM, time_unit="hour"))
    version = client.loads.create("disk", "file").code
    with Client([server], key=client.keys.create("meter", allow=["ingest", "read"]).secret) as caller:
        assert caller.set_level(1, "disk", 7) == 7
        with pytest.raises(NotAllowedError, match="manage"):
            caller.set_level(1, version, 700)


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
    assert len({(one["name"], one["requested_at"]) for one in found}) == len(found)
    assert api("GET", "/v1/operations?cursor=x")[0] == 400


@pytest.mark.ci
def test_the_log_names_no_erased_customer(node, client, monkeypatch):
    """Neither in the coordinator's entries, nor in those that have become events, also of two accounts."""
    client.keys.create("lovelace's first key", allow=["read"], accounts=["ada lovelace", "lovelace ltd"])
    with monkeypatch.context() as patch:
        patch.setattr(audit_log, "KEPT_RECORDS", 0)
        patch.setattr(audit_log, "_MOVED_AT_ONCE", 1)
        client.metrics.create(MetricSchema(code="trimmed"))
        while asyncio.run(_records_at(node)):
            pass
    client.metrics.create(MetricSchema(code="personal", agg_type=AggType.SUM))
    client.ingest([Event("ada lovelace", "personal", 5, id=one) for one in "ab"])
    client.keys.create("lovelace's key", allow=["read"], accounts=["ada lovelace"])
    client.void("ada lovelace", "personal", id="a", reason="lovelace has called")
    preview = client.corrections.preview("personal", ALL_TIME, account="ada lovelace")
    client.corrections.apply(preview, "for lovelace", reason="lovelace has written")
    client.corrections.revert("personal", "for lovelace")
    assert "lovelace" in str(list(client.operations.list()))
    client.accounts.erase("lovelace ltd")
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
