"""Single recoveries of a simulated cluster: what comes back, what the notes say, and what is refused."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema, Plan
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, TallymarkError
from tallymark_protocol.messages import ClusterChange, ClusterRecover, KeyRevoke, KeysResult
from tallymark_runtime.auth.access import KEYS, REQUIRED, SECRETS, Required, TokenSecrets
from tallymark_runtime.catalogs.erasures import ERASURES
from tallymark_runtime.cluster.records import CLUSTER, METRICS, Cluster, decode_value, metric_of
from tallymark_runtime.coordinator import KeyValue, Put
from tallymark_runtime.coordinator.state import CoordinatorState, Image
from tallymark_runtime.disk import MemoryDisk
from tallymark_runtime.recovery import erased
from tallymark_store.coordinator_copy.file import NAME

from ..calls.roles import Gateway, simulated_clocks
from ..calls.simulation import CallSimulation, Options
from ..profile import undisturbed
from ..world.loop import SECOND
from .outage import SETTINGS, Outage

WEBHOOK = b"webhooks/wh_1"
WITH_SECRET = msgspec.msgpack.encode({"url": "https://example.com", "secret": "whsec_not_for_disks"})


class Case(CallSimulation):
    """A cluster without faults, and its operator."""

    def __init__(self, stores: int) -> None:
        super().__init__(1, Options(faults=False, partitions=2, stores=stores))
        self.outage = Outage(self.cluster)

    def _store_settings(self) -> dict[str, Any]:
        return SETTINGS

    @property
    def client(self) -> AsyncClient:
        return self.cluster.auditor.client

    def do(self, work: Any) -> Any:
        task = self.cluster.auditor.loop.create_task(work)
        self._go(task.done, "answered")
        return task.result()

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now_ns + int(seconds * SECOND))
        self._raise_defect()

    def put(self, key: bytes, value: bytes) -> None:
        self.etcd.txn([], [Put(key, value)], [])
        self.wait(0.1)

    def keys(self, prefix: bytes) -> list[bytes]:
        return [item.key.removeprefix(prefix) for item in self.etcd.state.range(prefix).items]

    def uids(self) -> dict[bytes, int]:
        return {item.key: metric_of(item).uid for item in self.etcd.state.range(METRICS).items}

    def lose(self, snapshot: Image | None, *, has_copies: bool = True) -> None:
        self.outage.lose(snapshot)
        for store in () if has_copies else self.processes.values():
            store.disk.remove(NAME)

    def recover(self, but: tuple[str, ...] = (), **choices: Any) -> str:
        """Return the notes."""
        self.do(self.outage.begin(**choices))
        self.outage.start(but)
        self._go(lambda: self.outage.recovery.is_done and self.cluster.is_serving(), "recovered")
        return "\n".join(self.outage.recovery.notes)

    def refusal(self, but: tuple[str, ...] = (), **choices: Any) -> str:
        """Return why a recovery doesn't go on."""
        self.do(self.outage.begin(**choices))
        self.outage.start(but)
        self.wait(2)
        assert not any(store.is_serving for store in self.processes.values())
        return self.outage.step.waits

    def left(self, plan: str, feature: str, accounts: list[str]) -> set[int]:
        for account in accounts:
            self.do(self.client.subscribe(account, plan))
        return {self.do(self.client.entitlement(account, feature)).left for account in accounts}


@pytest.fixture
def case(request: pytest.FixtureRequest) -> Iterator[Case]:
    """Run a cluster with the metrics `calls` and `tokens`, the feature `api` and the plan `pro`."""
    with undisturbed(), simulated_clocks():
        case = Case(stores=getattr(request, "param", 1))
        try:
            case.cluster.start()
            case._go(case.cluster.is_serving, "started")
            for code in ("calls", "tokens"):
                case.do(case.client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM)))
            case.do(case.client.features.create(Feature("api", draws=[Draw("calls")])))
            case.do(case.client.plans.create(Plan("pro", {"api": Allowance(1_000)})))
            yield case
        finally:
            case.cluster.crash()
            vars(case).clear()  # `undisturbed` collects the processes, and pytest still has the case


async def make_team(client: AsyncClient) -> None:
    await client.features.create(Feature("ai", draws=[Draw("tokens")]))
    await client.plans.create(Plan("team", {"ai": Allowance(500)}))


@pytest.mark.parametrize("has_copies", [True, pytest.param(False, marks=pytest.mark.ci)])
def test_no_version_of_a_plan_is_issued_twice(case: Case, has_copies: bool) -> None:
    """A script that repeats what came after the snapshot goes through, once.

    Without copies, the logs have the plans.
    """
    client, snapshot = case.client, case.outage.snapshot()
    case.do(client.plans.update(Plan("pro", {"api": Allowance(2_000)})))
    case.do(make_team(client))
    case.do(client.subscribe("acme", "pro"))
    case.do(client.subscribe("globex", "team"))
    case.do(client.grant("globex", "ai", 70, id="gift"))
    case.lose(snapshot, has_copies=has_copies)
    notes = case.recover()
    assert notes == "" if has_copies else "the plan 'pro' came back from the logs at version 2" in notes
    assert case.do(client.entitlement("acme", "api")).left == 2_000
    assert case.do(client.entitlement("globex", "ai")).left == 570
    updated = case.do(client.plans.update(Plan("pro", {"api": Allowance(5_000)})))
    assert updated.version == (3 if has_copies else 10_003)
    case.do(make_team(client))
    with pytest.raises(AlreadyExistsError):
        case.do(make_team(client))
    assert case.left("pro", "api", [f"p{number}" for number in range(4)]) == {5_000}
    assert case.left("team", "ai", [f"t{number}" for number in range(4)]) == {500}


@pytest.mark.ci
@pytest.mark.parametrize("has_copies", [True, False])
def test_filed_erasures_hold_after_a_recovery(
    case: Case, monkeypatch: pytest.MonkeyPatch, has_copies: bool
) -> None:
    """The copies need no repeat. A snapshot has a key of an erased account, so packed records repeat them."""
    monkeypatch.setattr(erased, "UNPACKED_MAX", 0)
    monkeypatch.setattr(Gateway, "erasures_kept", 0)
    for gateway in case.cluster.gateways:
        gateway.kill()
        gateway.start()
    client, accounts = case.client, range(1, 6)
    case.do(client.keys.create("shop", "read", accounts=[1]))
    snapshot = case.outage.snapshot()
    for account in accounts:
        case.do(client.accounts.erase(account))
    case._go(lambda: case.keys(ERASURES) == [b"filed"], "filed")
    before = case.do(client.accounts.erasures())
    case.wait(1)  # until the copy has the last deletion
    case.lose(snapshot, has_copies=has_copies)
    case.recover(keys="keep")
    assert {key.partition(b"/")[0] for key in case.keys(ERASURES)} == {b"filed"} | (
        set() if has_copies else {b"packed"}
    )
    assert case.keys(KEYS) == []
    case._go(lambda: case.keys(ERASURES) == [b"filed"], "filed again")
    after = case.do(client.accounts.erasures())
    assert [(one.account_id, one.requested_ns) for one in after] == [
        (one.account_id, one.requested_ns) for one in before
    ]
    assert [one.account_id for one in after] == list(accounts)
    assert (after == before) == has_copies


@pytest.mark.ci
def test_the_logs_bring_back_metrics_loads_default_plans_and_erasures(case: Case) -> None:
    """The notes say what the logs don't have."""
    client, snapshot = case.client, case.outage.snapshot()
    for code in ("seats", "unused"):
        case.do(client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM)))
    case.do(client.features.create(Feature("idle", draws=[Draw("unused")])))
    case.do(client.plans.create(Plan("free", {"api": Allowance(30)}, default=True)))
    case.do(client.ingest([Event("acme", "seats", 7), Event("acme", "tokens", 1), Event("gone", "calls", 1)]))
    staged = case.do(client.loads.create("seats", "may"))
    case.do(client.ingest(Event("acme", staged.code, 100)))
    case.do(client.loads.apply("seats", "may"))
    case.do(client.metrics.delete("tokens"))
    case.do(client.accounts.erase("gone", wait=30))
    uids, erasures = case.uids(), case.keys(ERASURES)
    case.lose(snapshot, has_copies=False)
    notes = case.recover()
    assert uids.items() - case.uids().items() <= {
        (key, uid) for key, uid in uids.items() if key.endswith((b"/unused", b".audit"))
    }
    assert METRICS + b"tokens" not in case.uids()
    assert case.keys(ERASURES) == erasures
    assert case.do(client.query_realtime("acme", "seats")).total == 107
    case.do(client.loads.revert("seats", "may"))
    assert case.do(client.query_realtime("acme", "seats")).total == 7
    assert case.do(client.plans.update(Plan("free", {"api": Allowance(40)}, default=True))).version == 10_002
    for words in (
        "joins and separations, Stripe customers",
        "'seats' came back",
        "'unused' had no events",
    ):
        assert words in notes


@pytest.mark.ci
def test_a_void_follows_an_earlier_join_after_a_recovery(case: Case) -> None:
    client = case.client
    case.do(client.metrics.create(MetricSchema(code="jobs", agg_type=AggType.SUM)))
    case.do(client.features.create(Feature("packs", [Draw("jobs")])))
    for account in ("branch", "acme"):
        case.do(client.grant(account, "packs", 100))
    case.do(client.take("branch", "jobs", 30, id="job"))
    case.do(client.accounts.join("branch", into="acme"))
    case.do(client.accounts.separate("branch"))
    case.do(client.accounts.join("branch", into="acme"))
    case.lose(None)
    case.recover()
    case.do(case.client.void("branch", "jobs", id="job"))
    assert [case.do(case.client.entitlement(one, "packs")).left for one in ("branch", "acme")] == [0, 200]


def test_an_empty_etcd_gets_all_records_back_but_not_through_a_gateway(case: Case) -> None:
    """The store stops by itself, keeps its copy, and founds no new cluster."""
    (store,) = case.processes.values()
    case.do(case.client.ingest([Event("acme", "calls", 5), Event("branch", "calls", 2)]))
    case.do(case.client.accounts.join("branch", into="acme"))
    uids, cluster = case.uids(), case.etcd.state.get(CLUSTER).value
    for gateway in case.cluster.gateways:  # as `tallymark run` does
        gateway.server.cluster._lasting_id = msgspec.msgpack.decode(cluster, type=Cluster).lasting_id
    case.etcd.state = CoordinatorState(revision=10**6)
    case.etcd.watches.clear()
    case.wait(2.5)
    assert not store.is_serving
    assert case.etcd.state.get(CLUSTER) is None
    with pytest.raises(InvalidRequestError, match="cluster recover --coordinator"):
        case.do(case.client._call(ClusterRecover(), ClusterChange, None))
    case.lose(None)
    assert case.recover() == ""
    assert (case.uids(), case.etcd.state.get(CLUSTER).value) == (uids, cluster)
    assert len(case.do(case.client.accounts.joins())) == 1
    assert case.do(case.client.query_realtime("acme", "calls")).total == 7


@pytest.mark.ci
def test_a_store_notices_a_snapshot_whose_revision_has_caught_up(case: Case) -> None:
    case.do(case.client.keys.create("leaked", ["read"]))
    snapshot = case.outage.snapshot()
    case.do(case.client.keys.revoke("leaked"))
    case.lose(msgspec.structs.replace(snapshot, revision=10**6))
    case.outage.start()
    case.wait(2)
    assert not case.processes["s1"].is_serving
    case.lose(case.outage.snapshot())
    case.recover()
    assert case.keys(KEYS) == []


@pytest.mark.ci
def test_a_revocation_that_is_repeated_after_a_recovery_takes_effect(case: Case) -> None:
    """The call names a revision of the lost etcd, and must not take the key for a newer one."""
    case.do(case.client.keys.create("leaked", ["read"]))
    case.lose(case.outage.snapshot())
    as_of = case.etcd.state.revision
    case.recover()
    case.do(case.client._call(KeyRevoke("leaked", as_of), KeysResult, None))
    assert case.keys(KEYS) == []


@pytest.mark.ci
def test_the_folder_of_another_cluster_replaces_no_records(case: Case) -> None:
    other = msgspec.msgpack.encode(Cluster(2, cluster_id="restored from a backup"))
    case.lose(Image(5, 1, [KeyValue(CLUSTER, other, 5, 5, 1)]))
    case.outage.start()
    case.wait(1)
    assert (
        "cannot start: the store's data and the coordinator's state belong to different" in case.trace.text()
    )
    case.lose(case.outage.snapshot())
    assert "different clusters" in case.refusal()
    assert case.etcd.state.get(CLUSTER).value == other


@pytest.mark.ci
def test_an_epoch_of_the_new_base_stops_no_recovery_but_a_wrong_clock_does(case: Case) -> None:
    base = case.do(case.outage.begin())
    case.etcd.end_lease(case.processes["s1"].coordinator.leases[-1])
    case.wait(0.5)
    assert case.processes["s1"].store.partitions[0].epoch > base
    case.lose(case.outage.snapshot())
    case.outage.start()
    case._go(case.cluster.is_serving, "recovered")
    case.lose(None)
    case.cluster.auditor._clock.jump(-3_600 * SECOND)
    assert "the clock was wrong" in case.refusal()


@pytest.mark.ci
def test_no_change_is_acknowledged_that_no_store_can_save(case: Case) -> None:
    case.processes["s1"].crash("it is stopped", is_power_lost=False)
    case.wait(2)
    with pytest.raises(TallymarkError, match="no store is running"):
        case.do(case.client.plans.update(Plan("pro", {"api": Allowance(2)}), timeout=1))
    assert case.keys(b"plans/pro/") == [b"000001"]


@pytest.mark.ci
@pytest.mark.parametrize(("choice", "keys"), [("revoke", []), ("keep", [b"old"])])
def test_keys_of_a_snapshot_come_back_only_if_the_operator_says_so(
    case: Case, choice: str, keys: list[bytes]
) -> None:
    case.do(case.client.keys.create("old", ["read"]))
    case.put(SECRETS, msgspec.msgpack.encode(TokenSecrets([b"x" * 32])))
    case.lose(case.outage.snapshot(), has_copies=False)
    assert "--keys revoke" in case.refusal()
    assert "old" in case.recover(keys=choice)
    assert (case.keys(KEYS), case.keys(SECRETS)) == (keys, [])
    assert choice == "keep" or decode_value(Required, case.etcd.state.get(REQUIRED)).required


@pytest.mark.ci
@pytest.mark.parametrize("case", [3], indirect=True)
def test_a_recovery_waits_for_every_store_and_needs_a_majority(case: Case) -> None:
    case.do(case.client.ingest(Event("acme", "calls", 5)))
    case.lose(None)
    assert "have yet to start: s2, s3" in case.refusal(but=("s2", "s3"))
    assert "cluster restore" in case.refusal(but=("s2", "s3"), without=("s2", "s3"))
    case.processes["s2"].disk = MemoryDisk()
    assert "without the data of s2, s3" in case.refusal(but=("s3",), without=("s3",))
    assert case.recover() == ""
    assert case.do(case.client.query_realtime("acme", "calls")).total == 5


@pytest.mark.ci
@pytest.mark.parametrize("case", [3], indirect=True)
def test_a_store_that_was_left_out_joins_later(case: Case) -> None:
    case._go(case.cluster.is_at_rest, "at rest")
    case.lose(None)
    assert "cluster replace s3" in case.recover(but=("s3",), without=("s3",))
    case.do(case.client.ingest(Event("acme", "calls", 5)))
    case.outage.start()
    case._go(case.cluster.is_at_rest, "at rest")


@pytest.mark.ci
def test_without_a_copy_an_empty_etcd_is_refused(case: Case) -> None:
    """A damaged file counts as none."""
    case.lose(None)
    case.processes["s1"].disk.open(NAME).write_sync(100, [b"rot"])
    case.refusal()
    assert "restore a snapshot of etcd and recover again" in case.trace.text()
    assert case.etcd.state.get(CLUSTER) is None


@pytest.mark.ci
@pytest.mark.parametrize(
    ("before", "after", "has_snapshot", "is_kept"),
    [
        (["a"], ["b", "a"], False, True),
        (["a"], ["b"], False, False),
        ([], [], True, True),
        ([], [], False, False),
    ],
)
def test_no_secret_is_on_a_disk_in_plain_text(
    case: Case, before: list[str], after: list[str], has_snapshot: bool, is_kept: bool
) -> None:
    """A secret comes back with the cluster secret, or from a snapshot.

    Otherwise the notes name its webhook.
    """
    case.outage.secrets = before
    case.put(WEBHOOK, WITH_SECRET)
    case.put(b"webhook_progress/wh_1", b"\x80")
    snapshot = case.outage.snapshot()
    case.do(make_team(case.client))
    file = case.processes["s1"].disk.open(NAME)
    assert b"whsec" not in file.read(0, file.size()).tobytes()
    case.lose(snapshot if has_snapshot else None)
    case.outage.secrets = after
    notes = case.recover(without_secrets=after == ["b"])
    assert ("the webhook wh_1 is lost" not in notes) == is_kept
    assert [item.value for item in case.etcd.state.range(WEBHOOK).items] == [WITH_SECRET] * is_kept
    assert len(case.keys(b"webhook_progress/")) == is_kept
