"""RULES records: newer rules begin at the same offset on every copy, and wait until every store knows
them.
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.model import AggType
from tallymark_store.fold import rules
from tallymark_store.fold.rules import FIRST, NEVER, VERSION, LogRules, RaiseVersion
from tallymark_store.replication.promises import NAME as REPLICAS
from tallymark_store.replication.replica import Replica
from tallymark_store.replication.wire import StoreStatus, decode
from tallymark_store.wal import RecordKind

from ..cluster_driver import Cluster
from ..payload_builder import event
from ..store_driver import BASE, Driver, metric

SUM = metric(7, code="sum", agg_type=AggType.SUM)


def test_a_version_of_the_rules_begins_behind_its_record() -> None:
    """A repeated record and a record of an older version change nothing."""
    raised = FIRST.after(RaiseVersion(2), 40, BASE)
    assert (FIRST.ordered_from, raised) == (NEVER, LogRules(2, 41, BASE))
    assert raised.after(RaiseVersion(2), 50, BASE + 1) == raised
    assert raised.after(RaiseVersion(1), 50, BASE + 1) == raised


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xff\x00",
        msgspec.msgpack.encode({"type": "version", "version": VERSION + 1}),
        msgspec.msgpack.encode({"type": "version", "version": 0}),
        msgspec.msgpack.encode({"type": "version", "version": 2, "also": 1}),
        msgspec.msgpack.encode({"type": "something new"}),
    ],
)
def test_a_rules_record_of_a_later_release_is_refused(payload: bytes) -> None:
    """A store that skipped the record would count by other rules than the other copies."""
    with pytest.raises(RemoteProtocolError, match="rules"):
        rules.decode_change(payload)


def test_the_rules_survive_checkpoints_and_restarts() -> None:
    """Judge and fold read them from the log or from a checkpoint."""
    driver = Driver()
    driver.schema(0, SUM, BASE)
    driver.append(0, [event(1, "sum", value=5)], [(1, 1, BASE, 1, 1)], BASE)
    offset = driver.raise_rules(0, BASE)
    driver.sync()
    expected = LogRules(VERSION, offset + 1, BASE, bills_ns=BASE, terms_ns=0, uncounted_from=offset + 1)
    digest = driver.partitions[0].digest()
    for take_checkpoint in (False, True):
        if take_checkpoint:
            driver.checkpoint(0)
        driver.crash()
        partition = driver.partitions[0]
        assert (partition.judged.rules, partition.fold.rules) == (expected, expected)
        assert partition.digest() == digest


def test_uncommitted_rules_end_with_the_leadership() -> None:
    """The record may be cut off the log, so the judge returns to the fold's rules."""
    driver = Driver()
    driver.schema(0, SUM, BASE)
    driver.sync()
    partition = driver.partitions[0]
    driver.raise_rules(0, BASE)
    assert (partition.judged.rules.version, partition.fold.rules.version) == (VERSION, 1)
    partition.demote()
    assert partition.judged.rules == FIRST


def tell_less(cluster: Cluster, name: str) -> None:
    """Have a store announce itself as an earlier release does. Call this right after its start."""
    fitness = cluster.nodes[name].store.replicating.fitness
    told = fitness.status
    fitness.status = lambda: StoreStatus(*msgspec.structs.astuple(told())[:2])  # type: ignore[method-assign]


async def test_newer_rules_wait_until_every_store_knows_them() -> None:
    """During an upgrade one store runs the earlier release.

    The rules of the log change once, after its upgrade.
    """
    cluster = Cluster()
    await cluster.create()
    older = "c"

    await cluster.start("a", "b", older)
    # No message has been sent in this turn of the loop, so no leader has heard of the store.
    tell_less(cluster, older)
    try:
        leader = await cluster.until(lambda: cluster.leader() if cluster.leader() != older else "")
        await cluster.append_anywhere([event(1, "sum", value=2)], (1, 1))
        assert cluster.nodes[leader].store.partitions[0].judged.rules == FIRST
        await cluster.nodes.pop(older).close()
        await cluster.start(older)
        await cluster.until(
            lambda: all(
                node.store.partitions[0].fold.rules.version == VERSION for node in cluster.nodes.values()
            )
        )
        await cluster.append_anywhere([event(1, "sum", value=3)], (1, 2))
        await cluster.check_digests()
        assert len({node.store.partitions[0].fold.rules for node in cluster.nodes.values()}) == 1
    finally:
        await cluster.close()


async def test_an_earlier_release_cannot_open_a_store_with_newer_rules() -> None:
    """It would skip the RULES record and count by its own rules."""
    cluster = Cluster(("a",), replication_factor=1)
    try:
        await cluster.create()
        for _ in range(2):
            await cluster.start()
            await cluster.until(lambda: cluster.nodes["a"].store.partitions[0].fold.rules.version == VERSION)
            await cluster.nodes.pop("a").close()
            # The earlier release checks the beginning of this file first, and knows TMREPLC1 only.
            assert cluster.disks["a"].open(REPLICAS).read(0, 8).tobytes() == b"TMREPLC2"
    finally:
        await cluster.close()


class Mixed(Cluster):
    """A cluster in which some stores run the earlier release.

    They drop every bundle that has a RULES record.
    """

    def __init__(self, *args: Any, **changes: Any) -> None:
        super().__init__(*args, **changes)
        self.older: set[str] = set()
        self.dropped = 0

    def deliver(self, sender: str, receiver: str, data: bytes) -> None:
        records = [record for _, found in decode(data).messages for record in found]
        if receiver in self.older and any(record.meta.kind == RecordKind.RULES for record in records):
            self.dropped += 1
        else:
            super().deliver(sender, receiver, data)


@pytest.mark.ci
async def test_a_store_of_an_earlier_release_gets_no_newer_rules() -> None:
    """It would close the leader's connection at the record, and lose messages of its other partitions."""
    cluster = Mixed(replication_factor=2)

    def replica() -> Replica | None:
        return cluster.nodes[cluster.leader()].store.replicas[0] if cluster.leader() else None

    def heard_ns() -> int:
        """Return when the leader last heard of the older store, or 0."""
        found = replica()
        return found.followers["c"].heard_ns if found and "c" in found.followers else 0

    try:
        await cluster.create()
        await cluster.start("a", "b")
        await cluster.until(
            lambda: all(
                node.store.partitions[0].judged.rules.version == VERSION for node in cluster.nodes.values()
            )
        )
        cluster.older.add("c")
        await cluster.start("c")
        tell_less(cluster, "c")
        await cluster.assign(0, "a", "b", "c")
        first_ns = await cluster.until(heard_ns)
        dropped = cluster.dropped
        await cluster.append_anywhere([event(1, "sum", value=2)], (1, 1))
        # A leader repeats unacknowledged messages within this time.
        await cluster.until(lambda: heard_ns() > first_ns + 10**9)
        assert cluster.dropped == dropped
        await cluster.nodes.pop("c").close()
        cluster.older.clear()
        await cluster.start("c")
        await cluster.until(lambda: (found := replica()) and len(found.membership.members) == 3)
        await cluster.check_digests()
    finally:
        await cluster.close()


async def test_the_first_events_follow_the_newest_rules_though_a_copy_is_silent() -> None:
    """Events by the first rules use up no feature.

    A log with events waits until the silent store says what it knows.
    """
    cluster = Cluster(replication_factor=3)
    try:
        await cluster.create()
        cluster.isolate("c")
        await cluster.start()
        leader = await cluster.wait_leader()
        partition = cluster.nodes[leader].store.partitions[0]
        assert partition.judged.rules == FIRST
        await cluster.append_anywhere([event(1, "sum", value=2)], (1, 1))
        partition = cluster.nodes[cluster.leader()].store.partitions[0]
        assert partition.judged.rules.version == VERSION
        fitness = cluster.nodes[cluster.leader()].store.replicating.fitness
        assert (fitness.rules_version(0), fitness.rules_version(0, has_events=False)) == (0, VERSION)
        cluster.cut.clear()
        await cluster.check_digests()
    finally:
        await cluster.close()
