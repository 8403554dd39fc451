"""A server whose memory or disk runs out: what it says, what it refuses, and what goes on."""

import asyncio
import datetime as dt
import gc
import json
import urllib.error
import urllib.request

import pytest
from click.testing import CliRunner

from tallymark import (
    AggType,
    Allowance,
    AsyncClient,
    Cap,
    DimensionFilter,
    Draw,
    Event,
    Feature,
    InvalidRequestError,
    MetricSchema,
    PeriodType,
    Plan,
    Reason,
)
from tallymark_ingest.cluster import grpc_admin as cluster_grpc
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.messages import (
    AccountNumbers,
    AccountNumbersResult,
    ClusterInfo,
    ClusterStatus,
    Share,
    ShareGet,
    SharesCheck,
    SharesEnded,
    SharesInUse,
)
from tallymark_runtime.generated.tallymark.cluster.v1 import Store as GrpcStore
from tallymark_store import memory_budget
from tallymark_store.capacity import samples
from tallymark_store.engine import fold_scheduler
from tallymark_store.partition.dedup.id_index import DedupIndex

pytestmark = pytest.mark.ci

FULL = Reason.MEMORY_FULL
KNOWN, NEW = {"member": "ann", "model": "small"}, {"member": "new", "model": "small"}


class Site:
    """A server whose clock starts on 2041-05-01."""

    def __init__(self, folder):
        self.folder, self.reports = folder, []

    async def start(self, memory_bytes=2**30, test_clock="2041-05-01"):
        settings = Settings(
            port=0,
            api_port=0,
            data_dir=str(self.folder),
            partition_count=1,
            test_clock=test_clock,
            memory_bytes=memory_bytes,
        )
        self._running = dev.running(settings, self.reports.append)
        self.node = await self._running.__aenter__()
        self.client = await AsyncClient(self.node.address).connect()
        self.watch, self.partition = self.node._store.capacity, self.node._store.store.partitions[0]

    async def stop(self):
        await self.client.close()
        await self._running.__aexit__(None, None, None)

    async def fill(self, fraction):
        """Lower the limit until the state takes a fraction of it."""
        await self.node._store.store.wait_applied(self.partition)
        self.watch.limit_bytes = int(self.watch.capacity().memory.used_bytes / fraction)
        await self.watch.check()
        await self.wait_restricted()

    async def wait_restricted(self):
        async with asyncio.timeout(30):
            while self.watch.refused and not self.partition.restrictions.knows_accounts:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    async def reasons(self, *events):
        """Return why each event is refused; None for a stored one."""
        refused = {one.index: one.reason for one in (await self.client.ingest(list(events))).rejected}
        return [refused.get(index) for index in range(len(events))]

    async def http(self, path, body=None):
        def ask():
            data = None if body is None else json.dumps(body).encode()
            url = f"http://{self.node.api_address}{path}"
            try:
                answer = urllib.request.urlopen(
                    urllib.request.Request(url, data, {"Content-Type": "application/json"})
                )
            except urllib.error.HTTPError as error:
                answer = error
            with answer:
                return json.load(answer)

        return await asyncio.to_thread(ask)

    async def command(self, *words):
        return await asyncio.to_thread(CliRunner().invoke, cli, ["--server", self.node.address, *words])


@pytest.fixture
async def site(tmp_path):
    found = Site(tmp_path / "data")
    await found.start()
    client, monthly = found.client, {"period_type": PeriodType.CALENDAR}
    dimensions = [DimensionFilter(key="member"), DimensionFilter(key="model", values=["small", "large"])]
    await client.metrics.create(
        MetricSchema(code="tokens", agg_type=AggType.SUM, filters=dimensions, **monthly)
    )
    await client.metrics.create(MetricSchema(code="users", agg_type=AggType.COUNT_UNIQUE, **monthly))
    await client.metrics.create(MetricSchema(code="disk", agg_type=AggType.TIME_AVERAGE, **monthly))
    await client.features.create(Feature("ai", [Draw("tokens")], Allowance(1_000)))
    await client.plans.create(Plan("pro", {"ai": Allowance(5_000)}))
    await client.ingest([Event("acme", "tokens", 1, properties=KNOWN, id="first"), Event(7, "users", 1)])
    yield found
    await found.stop()


async def test_only_new_accounts_and_values_are_refused(site):
    """All other events of the same call are stored. With more memory, the refused events are stored once."""
    await site.client.subscribe(8, "pro")
    await site.fill(0.92)
    events = [
        Event("acme", "tokens", 1, properties=KNOWN),
        Event("newco", "tokens", 1, properties=KNOWN, id="a"),
        Event(9, "tokens", 1, properties=KNOWN, id="b"),
        Event("acme", "tokens", 1, properties=NEW, id="c"),
        Event(7, "tokens", 1, properties={"member": "ann", "model": "undeclared", "note": "any"}),
        Event(8, "users", 2, properties=NEW),
    ]
    assert await site.reasons(*events) == [None, FULL, FULL, FULL, None, None]
    assert [await site.reasons(event) for event in events[2:4]] == [[FULL]] * 2
    assert "raise memory_bytes" in (await site.client.ingest(events[2])).rejected[0].message
    assert (await site.client.ingest(Event("acme", "tokens", 1, properties=NEW, id="first"))).conflicts
    await site.fill(0.5)
    assert (await site.client.ingest(events[1:4])).n_stored == 3


async def test_existing_accounts_go_on(site):
    """They take, get grants, subscribe and are corrected, and their bills are closed, far beyond the
    limit.
    """
    client = site.client
    await site.fill(5)
    assert (await client.take("acme", "tokens", 10, properties=KNOWN)).allowed
    assert await client.grant(7, "ai", 50, id="gift")
    await client.subscribe(7, "pro")
    await client.set_level(7, "disk", 3)
    await client.void("acme", "tokens", id="first", reason="a wrong event")
    await client.advance_clock(to="2041-06-02")
    await client.close_bills("2041-05")
    bill = await client.bill("acme", "2041-05")
    assert (bill.state, [line.total for line in bill.usage if line.metric_code == "tokens"]) == (
        "closed",
        [10],
    )


@pytest.mark.parametrize(("account", "fraction"), [("newco", 0.92), (9, 0.92), ("newco", 1.12), (9, 1.12)])
async def test_no_call_makes_a_new_account_unless_it_pays_and_the_reserve_lasts(site, account, fraction):
    """Each names the cause."""
    client = site.client
    await site.fill(fraction)
    paying = [lambda: client.subscribe(account, "pro"), lambda: client.grant(account, "ai", 50, paid=True)]
    for call in (
        *(paying if fraction > 1.1 else ()),
        lambda: client.grant(account, "ai", 50, id="gift"),
        lambda: client.take(account, "tokens", 1, properties=KNOWN),
        lambda: client.reserve(account, "ai", 5).__aenter__(),
        lambda: client.set_level(account, "disk", 3),
        lambda: client.caps.set(account, "ai", Cap("daily", 5, "day")),
        lambda: client.accounts.set_billing(account, day=15, time_zone="UTC"),
    ):
        with pytest.raises(InvalidRequestError, match="memory is nearly full") as refused:
            await call()
        assert refused.value.details["reason"] == FULL


def long_members(account, count=2_000):
    return [
        Event(account, "tokens", 0, properties={"member": f"{account}/{n}".ljust(1_000)})
        for n in range(count)
    ]


@pytest.mark.parametrize("call", ["take_all", "ingest"])
async def test_a_few_accounts_cannot_use_up_the_room_for_values(site, call):
    """Their values are twice the limit, and arrive between two counts of the memory."""
    client, site.watch.limit_bytes = site.client, 8_000_000
    await site.watch.check()
    for number in range(100, 108):
        await getattr(client, call)(long_members(number))
    await site.node._store.store.wait_applied(site.partition)
    await site.watch.check()
    assert 0.8 < site.watch.capacity().memory.used_bytes / site.watch.limit_bytes < 0.9
    assert await site.reasons(*long_members(104)[1_900:]) == [FULL] * 100
    assert await site.reasons(Event(104, "tokens", properties=KNOWN)) == [None]
    for account in ("newco", "acme"):
        async with client.reserve(account, "ai", 5, properties={"member": account}) as block:
            block.use({"tokens": 5})
    assert (await client.entitlement("newco", "ai")).used == 5


async def test_the_first_values_of_a_metric_are_rationed_while_the_fold_lags(site, monkeypatch):
    """The fold doesn't know the metric yet. Properties that are no dimensions need no room."""
    client, site.watch.limit_bytes = site.client, 4_000_000
    members = [DimensionFilter(key="member")]
    await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM, filters=members))
    await site.node._store.store.wait_applied(site.partition)
    await site.watch.check()
    monkeypatch.setattr(fold_scheduler.Folding, "_partitions_to_fold", lambda _: [])
    texts = [f"{n}".ljust(1_000) for n in range(5_000)]
    notes = [Event(8, "pages", 1, properties={"member": "ann", "note": text}) for text in texts]
    assert (await client.ingest(notes)).n_stored == len(notes)
    found = await client.ingest([Event(7, "pages", 1, properties={"member": text}) for text in texts])
    assert {one.reason for one in found.rejected} == {FULL}
    assert site.partition.fold.schemas.slot_of("pages") < 0
    await site.node._store.store.wait_applied(site.partition)
    assert 0.7 < site.watch.capacity().memory.used_bytes / site.watch.limit_bytes < 0.9


@pytest.mark.parametrize("is_logged", [False, True])
async def test_a_reservation_needs_room_for_the_first_values_of_a_metric(tmp_path, is_logged, monkeypatch):
    """The fold doesn't know the metric, and the log may not either. A share could add any value."""
    site = Site(tmp_path)
    await site.start(test_clock="")
    try:
        client, members = site.client, [DimensionFilter(key="member")]
        await client.metrics.create(MetricSchema(code="pages", agg_type=AggType.SUM, filters=members))
        await client.features.create(Feature("print", [Draw("pages")], Allowance(1_000)))
        await client.grant(7, "print", 50)
        await site.fill(0.92)
        monkeypatch.setattr(fold_scheduler.Folding, "_partitions_to_fold", lambda _: [])
        if is_logged:
            assert await site.reasons(Event(7, "pages", 0)) == [None]
        with pytest.raises(InvalidRequestError, match="memory is nearly full"):
            await client.hold(7, "print", 1, id="job", properties={"member": "ann"})
        asked = ShareGet(account_id=7, metric_code="pages", wanted=50, id="share")
        assert (await client._call(asked, Share, 5)).granted == 0
        assert await client.hold(7, "print", 1, id="job", properties={"note": "no dimension"})
    finally:
        await site.stop()


async def test_a_full_store_refuses_the_first_values_of_a_set(site):
    """The fold doesn't know the metric yet."""
    await site.client.metrics.create(MetricSchema(code="devices", agg_type=AggType.COUNT_UNIQUE))
    await site.client.ingest([Event(7, "users", value) for value in range(3_000)])
    await site.fill(1.1)
    assert await site.reasons(Event(7, "devices", 1)) == [FULL]


async def test_long_values_that_only_a_cap_counts_are_rationed(site):
    """Their property is no dimension. The counts that were begun go on."""
    client, site.watch.limit_bytes = site.client, 4_000_000
    await client.grant(7, "ai", 10_000)
    await client.caps.set(7, "ai", Cap("each", 2, "day", per="seat"))
    await site.watch.check()
    events = [Event(7, "tokens", 1, properties={"seat": f"{n}".ljust(1_000)}) for n in range(5_000)]
    assert {one.reason for one in await client.take_all(events)} == {None, FULL}
    await site.watch.check()
    assert await site.reasons(Event("newco", "tokens", properties=NEW)) == [None]
    await site.fill(0.92)
    found = await client.take_all([events[0], events[0], Event(7, "tokens", properties={"seat": "short"})])
    assert [one.reason for one in found] == [None, Reason.LIMIT_REACHED, None]


@pytest.mark.parametrize("call", ["take_all", "ingest"])
async def test_the_values_of_a_cap_use_their_room_once_while_the_fold_lags(site, call, monkeypatch):
    """They take 55 % of the limit, so another account's value fits."""
    client, site.watch.limit_bytes = site.client, 4_000_000
    await client.caps.set(7, "ai", Cap("each", 2, "day", per="seat"))
    await client.grant(7, "ai", 10_000)
    await site.watch.check()
    monkeypatch.setattr(fold_scheduler.Folding, "_partitions_to_fold", lambda _: [])
    events = [Event(7, "tokens", 1, properties={"seat": f"{n}".ljust(1_000)}) for n in range(2_000)]
    await getattr(client, call)(events)
    assert site.watch.capacity().memory.used_bytes > 2_000_000
    assert await site.reasons(Event(8, "tokens", properties=NEW)) == [None]
    assert site.partition.log_end - site.partition.applied > len(events)


async def test_a_full_store_refuses_the_reservation_and_never_its_settlement(site):
    """The new values have their rate and their cap."""
    client, rated = site.client, Draw("tokens", by="member", rates={"ann": 1}, otherwise=3)
    await client.features.update(Feature("ai", [rated], Allowance(1_000)))
    await client.caps.set("acme", "ai", Cap("each", 40, "day", per="member"))
    for account in ("acme", 9):
        await client.hold(account, "ai", 30, id="job", properties=NEW)
    await site.fill(5)
    assert await client.hold("acme", "ai", 30, id="job", properties=NEW), "a retry"
    with pytest.raises(InvalidRequestError, match="memory is nearly full"):
        await client.hold("acme", "ai", 1, id="other", properties=NEW)
    assert await site.reasons(Event("acme", "tokens", 1, properties=NEW)) == [FULL]
    for account, used in (("acme", 31), (9, 30)):
        await client.settle(account, "ai", "job", {"tokens": 10}, properties=NEW)
        found = await client.entitlement(account, "ai")
        assert (found.used, found.held) == (used, 0)
    assert (await client.take("acme", "tokens", 4, properties=NEW)).cap_left == 10


async def test_settlements_add_a_bounded_amount_to_a_full_store(site):
    """Their values weren't in the reservation, or the ledger has no reservation, as after its expiry."""
    client = site.client
    await client.ingest(long_members(8))
    await site.fill(0.92)
    await client.settle("acme", "ai", "expired", {"tokens": 9}, properties=NEW)
    async with client.reserve("acme", "ai", 100) as block:
        for event in long_members("acme", 100):
            block.use({"tokens": 1}, event.properties)
    assert (await client.entitlement("acme", "ai")).used == 110
    with pytest.raises(InvalidRequestError, match="memory is nearly full"):
        await client.hold("acme", "ai", 1, id="next")
    with pytest.raises(InvalidRequestError, match="memory is nearly full"):
        await client.settle("acme", "ai", "next", {"tokens": 1}, properties={"member": "bob"})
    assert await client.hold(7, "ai", 1, id="next", properties=KNOWN)
    await site.fill(0.5)
    assert await client.hold("acme", "ai", 1, id="next")


async def test_a_full_store_counts_local_takes_and_ends_their_share(tmp_path):
    """The takes were served before the store saw their values."""
    site = Site(tmp_path)
    await site.start(test_clock="")
    try:
        client, members = site.client, [DimensionFilter(key="member")]
        await client.metrics.create(MetricSchema(code="tokens", agg_type=AggType.SUM, filters=members))
        await client.features.create(Feature("ai", [Draw("tokens")], Allowance(1_000)))
        await client.ingest([Event(account, "tokens", 0) for account in (7, 8)])
        await site.watch.check()

        async def share(account, name):
            return (
                await client._call(
                    ShareGet(account_id=account, metric_code="tokens", wanted=50, id=name), Share, 5
                )
            ).granted

        assert [await share(7, "first"), await share(9, "first")] == [50, 50]
        await site.fill(0.92)
        assert await site.reasons(*(Event(one, "tokens", 5, properties=NEW) for one in (8, 7))) == [
            FULL,
            None,
        ]
        assert [await share(7, "second"), await share(8, "first")] == [0, 0]
        held = [SharesInUse(account_id=one, metric_code="tokens", feature="ai", rate=1) for one in (7, 9)]
        assert (await client._call(SharesCheck(held), SharesEnded, 5)).positions == [0]
    finally:
        await site.stop()


async def test_sets_that_fill_the_memory_take_no_new_values(site):
    """Their known values are stored, as is all other usage."""
    await site.client.ingest([Event(7, "users", value) for value in range(3_000)])
    await site.fill(1.1)
    events = [Event(7, "users", 5), Event(7, "users", 5_000), Event(7, "tokens", 1, properties=KNOWN)]
    assert await site.reasons(*events) == [None, FULL, None]


@pytest.mark.long
async def test_the_account_that_fills_the_memory_gets_no_new_combinations(site):
    """It would else use up the reserve of the paying accounts."""
    pair = [DimensionFilter(key="from"), DimensionFilter(key="to")]
    await site.client.metrics.create(MetricSchema(code="calls", filters=pair))
    values = [(7, n) for n in range(2_000)] + [(8, 1), (8, 2)]
    await site.client.ingest(
        [Event(one, "calls", properties={"from": f"{n}", "to": f"{n}"}) for one, n in values]
    )
    await site.fill(1.05)
    new = [
        Event(7, "calls", properties={"from": "3", "to": "4"}),
        Event(8, "calls", properties={"from": "1", "to": "2"}),
    ]
    assert await site.reasons(*new) == [FULL, None]


@pytest.mark.long
async def test_new_combinations_of_free_values_are_refused_last(site):
    """Only they can multiply without a new value. No account holds so much that it is rationed earlier."""
    pair = [DimensionFilter(key="from"), DimensionFilter(key="to")]
    await site.client.metrics.create(MetricSchema(code="calls", filters=pair))
    await site.client.ingest(
        [Event(7 + n // 10, "calls", properties={"from": f"{n}", "to": f"{n}"}) for n in range(2_000)]
    )
    await site.fill(1.1)
    assert await site.reasons(Event(7, "calls", properties={"from": "1", "to": "2"})) == [None]
    await site.fill(1.3)
    sets = [{"from": "1", "to": "2"}, {"from": "1", "to": "3"}, {"from": "1"}, {}]
    assert await site.reasons(*(Event(7, "calls", properties=one) for one in sets)) == [
        None,
        FULL,
        None,
        None,
    ]


async def test_an_account_whose_cells_are_all_in_files_exists(site):
    """Its only event is months old."""
    await site.client.advance_clock(to="2041-09-02")
    await site.client.ingest(Event("acme", "tokens", 1))
    await site.node._store.spilling.spill(site.partition, 1.0)
    assert site.partition.fold.state.spilled_cell_count
    await site.fill(0.92)
    assert await site.reasons(Event(7, "users", 1), Event(6, "users", 1)) == [None, FULL]


async def test_clients_keep_what_is_refused(site, tmp_path):
    """HTTP calls the refusal curable, an outbox keeps the events, and released SDKs get a reason that they
    know.
    """
    await site.fill(0.92)
    sent = [{"account": account, "metric": "users", "value": 1} for account in ("newco", "acme", 9)]
    problem = await site.http("/v1/events", sent)
    assert (problem["stored"], [(one["code"], one["curable"]) for one in problem["events"]]) == (
        1,
        [("memory_full", True)] * 2,
    )
    refused, outbox = [], tmp_path / "outbox"
    async with AsyncClient(site.node.address, outbox=outbox, on_refused=refused.append) as client:
        for account in ("newco", "acme", 9):
            client.track(Event(account, "tokens", 5, properties=KNOWN))
    assert [(one.reason, one.is_kept) for one in refused] == [(FULL, True)] * 2
    names = await site.client._call(AccountNumbers(["newco"], registers=True), AccountNumbersResult, 5)
    (part,) = (await site.client.ingest(Event(9, "users", 1)))._parts
    assert names.refused[0] == part.chunk.outcomes[0][0].reason == Reason.TOO_MANY_ACCOUNTS
    await site.fill(0.5)
    assert (await site.command("outbox", "resend", str(outbox))).exit_code == 0
    assert [(await site.client.entitlement(one, "ai")).left for one in ("newco", "acme", 9)] == [
        995,
        994,
        995,
    ]


@pytest.mark.long
async def test_a_load_with_refused_rows_is_not_applied(site, tmp_path):
    """A load with known accounts and values is."""
    await site.client.advance_clock(to="2041-05-02")
    await site.fill(0.92)
    for member, status in (("new", 1), ("ann", 0)):
        file = tmp_path / f"{member}.csv"
        rows = [f"acme,tokens,10,2041-05-01T00:30:00Z,{one},small\n" for one in ("ann", member)]
        file.write_text("account,metric,value,time,member,model\n" + "".join(rows))
        done = await site.command("ingest", str(file), "--load", member, "--apply", "--yes")
        assert done.exit_code == status, done.output
    assert (await site.client.entitlement("acme", "ai")).left == 979


async def test_the_status_forecasts_over_restarts(site):
    """The command, the HTTP API and the server's output say the same."""
    assert "no forecast yet" in (await site.command("status")).output
    for day in range(2, 7):
        await site.client.ingest(
            [Event(7, "tokens", 1, properties={"member": f"{day}-{n}"}) for n in range(2_000)]
        )
        await site.client.advance_clock(to=dt.datetime(2041, 5, day, 1, tzinfo=dt.UTC))
    await site.stop()
    await site.start()
    await site.fill(0.5)
    shown = await site.command("status", "--json")
    ((name, found),) = json.loads(shown.stdout)["capacity"].items()
    assert (shown.exit_code, list(found["warnings"])) == (1, ["memory_growth"])
    assert 3 <= found["memory"]["days_left"] <= 6
    assert (found["disk"]["daily_growth_bytes"], found["disk"]["days_left"]) == (None, None), "a test clock"
    warning = found["warnings"]["memory_growth"]
    assert "mostly dimension values" in warning
    assert json.loads(shown.stdout)["problems"] == [f"the store {name}: {warning}"]
    assert (await site.http("/v1/cluster"))["stores"][0]["capacity"]["warnings"] == found["warnings"]
    assert site.reports.count(f"warning: {warning}") == 1
    (store,) = (await site.client._call(ClusterStatus(), ClusterInfo, 5)).stores
    sent = bytes(cluster_grpc._store(store))
    assert GrpcStore.parse(sent).capacity.memory.days_left == found["memory"]["days_left"]


async def test_the_indexes_of_a_month_s_files_are_no_growth(site, monkeypatch):
    """They leave memory a week after their month."""
    day = 2
    monkeypatch.setattr(DedupIndex, "file_memory_bytes", property(lambda _: day * 50_000))
    while day < 7:
        await site.client.advance_clock(to=dt.datetime(2041, 5, day, 1, tzinfo=dt.UTC))
        day += 1
    await site.fill(0.5)
    (found,) = json.loads((await site.command("status", "--json")).stdout)["capacity"].values()
    assert found["memory"]["kinds"]["file_indexes"] >= 350_000
    assert (found["memory"]["daily_growth_bytes"], found["warnings"]) == (0, {})


async def test_an_upgrade_refuses_nothing_that_fitted(site, monkeypatch):
    """The state exceeds the setting.

    Earlier releases wrote no samples; with them, the store has fitted before and refuses.
    """
    monkeypatch.setattr(memory_budget, "UNSPILLABLE_LEAST_BYTES", 0)
    await site.client.ingest([Event(number, "tokens", 1) for number in range(100, 3_000)])
    await site.stop()
    await site.start(memory_bytes=400_000)
    await site.watch.check()
    await site.wait_restricted()
    assert await site.reasons(Event("newco", "users", 1), Event(9, "users", 1)) == [FULL, FULL]
    await site.stop()
    (site.folder / "store" / samples.NAME).unlink()
    await site.start(memory_bytes=400_000)
    await site.watch.check()
    assert await site.reasons(Event("newco", "users", 1), Event(9, "users", 1)) == [None, None]
    assert list(site.watch.capacity().warnings) == ["memory_setting"]


@pytest.mark.long
async def test_an_upgrade_refuses_nothing_when_the_sets_fill_as_in_every_month(site):
    """The state fits at the upgrade, and is larger at each month's end.

    Sets count after a month in which everything has fitted.
    """
    await site.stop()
    (site.folder / "store" / samples.NAME).unlink()
    await site.start()
    await site.client.ingest([Event(7, "users", value) for value in range(3_000)])
    for month in (6, 7):
        await site.fill(0.95)
        assert await site.reasons(Event(month * 100, "users", 1)) == [None]
        await site.client.advance_clock(to=f"2041-{month:02}-01")
    await site.fill(0.5)
    await site.client.advance_clock(days=36)
    await site.fill(0.95)
    assert await site.reasons(Event(9, "users", 1)) == [FULL]


async def test_reading_bills_leaves_nothing_for_the_garbage_collector(site):
    """A server's full collections are rare, so pages in reference cycles would add up to its whole memory."""
    await site.client.advance_clock(hours=7)
    await site.client.subscribe("acme", "pro")
    await site.client.ingest(Event("acme", "tokens", 1, properties=KNOWN))
    await site.client.advance_clock(months=2)
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        assert (await site.client.close_bills("2041-06")).closed
        gc.collect()
        modules = {type(one).__module__ for one in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    assert not {one for one in modules if one.startswith("tallymark_store.queries")}
