"""Telemetry of a store: outcomes of events, changes of leadership, and the state of its replicas."""

from __future__ import annotations

import logging
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tallymark_protocol.errors import ErrorCode, Reason, WireError
from tallymark_protocol.messages import Capacity, ResourceUse
from tallymark_runtime.monitoring.instruments import Histogram
from tallymark_runtime.monitoring.telemetry import Telemetry
from tallymark_runtime.system.clock import ManualClock
from tallymark_store.archive.partition_archive import Counters
from tallymark_store.engine.append_requests import count_judged_payload
from tallymark_store.engine.store_counters import StoreCounters
from tallymark_store.fold.rules import LogRules
from tallymark_store.readiness import readiness_problem
from tallymark_store.replication.effects import Role
from tallymark_store.telemetry import StoreTelemetry

S = 1_000_000_000
OK, DUPLICATE, REPEAT, UNKNOWN = (
    int(reason) for reason in (Reason.ACCEPTED, Reason.DUPLICATE, Reason.REPEAT, Reason.UNKNOWN_METRIC)
)


_CAPACITY = Capacity(
    ResourceUse(70, 100, {"grants": 70, "cells": 20}, 10, 2),
    ResourceUse(30, 100, {"log": 30}),
    warnings={"memory_growth": "soon"},
)


def _prepared(verdicts, stored, *, appended=True):
    """Return a judged payload with the fields that are counted."""
    column = None if verdicts is None else np.array(verdicts, dtype=np.uint8)
    return SimpleNamespace(item=SimpleNamespace(verdicts=column) if appended else None, stored=stored)


def _replica(role, leader="", why="", followers=None, *, has_caught_up=True):
    progress = {node: SimpleNamespace(match_end=end) for node, end in (followers or {}).items()}
    return SimpleNamespace(
        role=role, leader=leader, why=why, followers=progress, has_caught_up=has_caught_up, is_member=True
    )


def _partition(number, *, log_end=10, high_watermark=8, applied=6, epoch=0, error=None):
    sized = SimpleNamespace(memory_bytes=100)
    return SimpleNamespace(
        partition=number,
        index=SimpleNamespace(log_start=4),
        log_end=log_end,
        high_watermark=high_watermark,
        damaged_files={},
        applied=applied,
        epoch=epoch,
        error=error,
        judged=SimpleNamespace(
            rules=LogRules(restored_ns=number - 1),
            dedup=type("Dedup", (), {"memory_bytes": 50, "spilled_count": 9, "__len__": lambda self: 3})(),
            windows=sized,
        ),
        fold=SimpleNamespace(
            state=SimpleNamespace(
                cell_count=4, spilled_cell_count=3, spilled=SimpleNamespace(files=["one", "two"])
            ),
            alerts=SimpleNamespace(count=8, files=SimpleNamespace(end=7)),
            memory_bytes=lambda: 512,
        ),
    )


def _store(partitions, replicas):
    sync_ns = Histogram()
    sync_ns.observe(150_000)
    return SimpleNamespace(
        counters=StoreCounters(),
        committer=SimpleNamespace(pending=defaultdict(lambda: [None, None])),
        events_folded=6,
        backlog_bytes=77,
        tail=SimpleNamespace(waiting_count=2),
        wal=SimpleNamespace(
            sync_ns=sync_ns, synced_bytes=4096, buffer_bytes=10, total_bytes=2**26, full=False
        ),
        partitions={partition.partition: partition for partition in partitions},
        replicas=dict(enumerate(replicas)),
        replicating=SimpleNamespace(
            fitness=SimpleNamespace(clock_differences=lambda: {"s2": -11_500_000_000})
        ),
    )


def _figures(
    store,
    checkpointer=None,
    clock=None,
    *,
    lease_deadline_ns=0,
    unsent=None,
    snapshots=None,
    archiver=None,
    memory_bytes=-1,
):
    clock = clock or ManualClock()
    parts = SimpleNamespace(
        store=store,
        checkpointer=checkpointer
        or SimpleNamespace(count=0, finished_ns=0, took_ns=0, recycled_bytes=0, overdue_ns=int),
        snapshots=snapshots
        or SimpleNamespace(sending=SimpleNamespace(sent=0, sent_bytes=0), installed=0, received_bytes=0),
        archiver=archiver,
        verifier=SimpleNamespace(verified_bytes=0),
        capacity=SimpleNamespace(capacity=lambda: _CAPACITY),
        lease=SimpleNamespace(lease=int(lease_deadline_ns > 0), deadline_ns=lease_deadline_ns),
    )
    node = SimpleNamespace(parts=None if store is None else parts)
    peers = SimpleNamespace(dropped=5, unsent_bytes=lambda: unsent or {})
    telemetry = Telemetry(clock, node_id="n", version="v")
    telemetry.add("store", StoreTelemetry(node, peers, clock, memory_bytes=memory_bytes))
    found = {}
    for family in text_string_to_metric_families(telemetry.render().decode()):
        for sample in family.samples:
            found[sample.name, tuple(sorted(sample.labels.items()))] = sample.value
    assert found["tallymark_telemetry_failures_total", (("source", "store"),)] == 0
    return found


class _Archives(dict):
    """Archives of which none is open, and the archive of partition 1 is refused."""

    def problem(self, number):
        return "it is damaged" if number == 1 else ""


def test_a_refused_archive_is_1_in_a_series_that_is_always_there():
    """Each replica has a series with 0 or 1, also before anything is archived.

    There is none where archiving is off.
    """
    store = _store([_partition(0), _partition(1)], [_replica(Role.LEADER), _replica(Role.LEADER)])
    archiver = SimpleNamespace(counters=Counters(), archives=_Archives(), uploader=None)
    found = _figures(store, archiver=archiver, memory_bytes=1 << 30)
    name = "tallymark_partition_archive_refused"
    assert [found[name, (("partition", label),)] for label in ("0", "1")] == [0, 1]
    assert found["tallymark_store_memory_budget_bytes", ()] == 1 << 30
    names = {key[0] for key in _figures(store)}
    assert not {name, "tallymark_store_memory_budget_bytes"} & names
    assert not [key for key in found if "archive_home" in key[0]]


def test_memory_and_disk_have_a_series_for_each_kind():
    """A resource that doesn't grow has no forecast."""
    found = _figures(_store([], []))
    assert found["tallymark_store_memory_bytes", (("kind", "cells"),)] == 20
    assert found["tallymark_store_disk_bytes", (("kind", "log"),)] == 30
    assert (
        found["tallymark_store_disk_free_bytes", ()] == found["tallymark_store_unspillable_bytes", ()] == 70
    )
    forecasts = {key[1]: value for key, value in found.items() if key[0] == "tallymark_store_full_in_seconds"}
    assert forecasts == {(("kind", "memory"),): 2 * 86_400}
    warned = [
        key[1] for key, value in found.items() if key[0] == "tallymark_store_capacity_warning" and value
    ]
    assert warned == [(("cause", "memory_growth"),)]


def test_the_remote_storage_of_an_archive_has_figures():
    """The figures are bytes that wait, bytes that are cached, and bytes that were sent and fetched."""
    archiver = SimpleNamespace(
        counters=Counters(),
        archives=_Archives(),
        files=SimpleNamespace(fetched_bytes=3, cache=SimpleNamespace(bytes=9)),
        uploader=SimpleNamespace(sent_bytes=5, waiting_bytes=2, failures=1),
    )
    found = _figures(_store([_partition(0)], [_replica(Role.LEADER)]), archiver=archiver)
    start = "tallymark_store_archive_home_"
    assert found[start + "bytes_total", (("change", "sent"),)] == 5
    assert found[start + "bytes_total", (("change", "fetched"),)] == 3
    names = ("waiting_bytes", "cached_bytes", "failures_total")
    assert [found[start + name, ()] for name in names] == [2, 9, 1]


# ------------------------------------------------------------ counters


def test_the_outcomes_add_up_to_all_events():
    """Each event counts once, under its outcome."""
    counters = StoreCounters()
    count_judged_payload(counters, _prepared(None, 5), 5)
    count_judged_payload(counters, _prepared([OK, DUPLICATE, OK, UNKNOWN, UNKNOWN, REPEAT], 2), 6)
    count_judged_payload(counters, _prepared([OK, OK], 2), 2)
    count_judged_payload(counters, _prepared([DUPLICATE], 0), 1)
    count_judged_payload(counters, _prepared(None, 0, appended=False), 4)
    assert counters.appends == 5
    assert counters.stored == 5 + 2 + 2
    assert counters.outcomes == {DUPLICATE: 2, UNKNOWN: 2, REPEAT: 1 + 4}
    assert counters.stored + sum(counters.outcomes.values()) == 18


def test_a_change_of_leadership_is_counted_and_logged(caplog):
    """A change counts once for its partition and kind, and one log line gives the reason."""
    counters = StoreCounters()
    with caplog.at_level(logging.INFO):
        counters.leadership_changed(1, "gained", epoch=7, reason="the key was free", log_end=9)
        counters.leadership_changed(1, "lost", epoch=7, reason="s2 has epoch 8", leader="s2")
        counters.leadership_changed(1, "gained", epoch=9, reason="the key was free")
    assert counters.leadership == {(1, "gained"): 2, (1, "lost"): 1}
    assert [record.getMessage() for record in caplog.records] == [
        "leads partition 1 in epoch 7: the key was free",
        "stopped leading partition 1 (epoch 7): s2 has epoch 8",
        "leads partition 1 in epoch 9: the key was free",
    ]
    first, second, _ = caplog.records
    assert (first.partition, first.epoch, first.change, first.log_end) == (1, 7, "gained", 9)
    assert (second.reason, second.leader) == ("s2 has epoch 8", "s2")


# ------------------------------------------------------------ partitions


def test_each_partition_has_its_positions_role_and_lag():
    """A leader has the lag of its followers, never below 0; a follower has its own positions; both have a
    role.
    """
    leader = _replica(Role.LEADER, followers={"s2": 7, "s3": 12})
    follower = _replica(Role.FOLLOWER, leader="s2", followers={"s9": 1})
    found = _figures(_store([_partition(0, epoch=5), _partition(1, log_end=4)], [leader, follower]))

    def told(name, **labels):
        return found.get((f"tallymark_partition_{name}", tuple(sorted(labels.items()))))

    assert [told(name, partition="0") for name in ("log_end", "high_watermark", "applied")] == [10, 8, 6]
    assert (told("epoch", partition="0"), told("epoch", partition="1")) == (5, 0)
    assert told("replica_lag", partition="0", follower="s2") == 3
    assert told("replica_lag", partition="0", follower="s3") == 0
    assert told("replica_lag", partition="1", follower="s9") is None
    roles = {role.value: told("role", partition="1", role=role.value) for role in Role}
    assert roles == {"follower": 1, "candidate": 0, "starting": 0, "leader": 0, "damaged": 0}
    assert told("waiting_answers", partition="0") == 2
    assert told("remembered_ids", partition="0") == 3
    assert told("remembered_ids_on_disk", partition="0") == 9
    assert told("cells_on_disk", partition="0") == 3
    assert told("cell_files", partition="0") == 2
    assert told("alerts_on_disk", partition="0") == 7
    assert told("remembered_bytes", partition="0") == 150
    assert told("alerts", partition="0") == 8
    assert (told("restored", partition="0"), told("restored", partition="1")) == (0, 1)
    assert (told("cells", partition="0"), told("totals_bytes", partition="0")) == (4, 512)
    # The series exist before the first change: a rate doesn't see the step that creates a series.
    assert told("leadership_changes_total", partition="1", change="lost") == 0


def test_the_log_and_the_checkpoints_have_figures():
    """The durations of syncs are a histogram in seconds. The age of the last checkpoint grows."""
    clock = ManualClock(monotonic_ns=100 * S)
    checkpointer = SimpleNamespace(
        count=3, finished_ns=40 * S, took_ns=S // 2, recycled_bytes=2**20, overdue_ns=lambda: 7 * S
    )
    found = _figures(_store([], []), checkpointer, clock)
    assert found["tallymark_store_sync_seconds_count", ()] == 1
    assert found["tallymark_store_sync_seconds_bucket", (("le", "0.0001"),)] == 0
    assert found["tallymark_store_sync_seconds_bucket", (("le", "0.0002"),)] == 1
    assert found["tallymark_store_sync_seconds_sum", ()] == pytest.approx(0.00015)
    assert found["tallymark_store_synced_bytes_total", ()] == 4096
    assert found["tallymark_store_unsynced_bytes", ()] == 10
    assert found["tallymark_store_log_bytes", ()] == 2**26
    assert found["tallymark_store_recycled_bytes_total", ()] == 2**20
    assert found["tallymark_store_log_full", ()] == 0
    assert found["tallymark_store_backlog_bytes", ()] == 77
    assert found["tallymark_store_held_tails", ()] == 2
    assert found["tallymark_store_checkpoints_total", ()] == 3
    assert found["tallymark_store_checkpoint_overdue_seconds", ()] == pytest.approx(7)
    assert found["tallymark_store_checkpoint_age_seconds", ()] == pytest.approx(60)
    assert found["tallymark_store_checkpoint_seconds", ()] == 0.5


def test_the_lease_and_the_links_have_figures():
    """The remaining lease may be negative. Each connected store has the bytes that wait for it."""
    clock = ManualClock(monotonic_ns=100 * S)
    store = _store([], [])
    found = _figures(store, clock=clock, lease_deadline_ns=101 * S, unsent={"s2": 9, "s3": 0})
    assert found["tallymark_store_lease_seconds", ()] == pytest.approx(1)
    assert found["tallymark_store_link_drops_total", ()] == 5
    assert found["tallymark_store_clock_difference_seconds", (("peer", "s2"),)] == -11.5
    assert found["tallymark_store_link_unsent_bytes", (("peer", "s2"),)] == 9
    assert found["tallymark_store_link_unsent_bytes", (("peer", "s3"),)] == 0
    found = _figures(store, clock=clock, lease_deadline_ns=98 * S)
    assert found["tallymark_store_lease_seconds", ()] == pytest.approx(-2)
    assert _figures(store, clock=clock)["tallymark_store_lease_seconds", ()] == 0


def test_snapshots_are_counted():
    """Sent and received snapshots have counters of their own."""
    sending = SimpleNamespace(sent=2, sent_bytes=900)
    snapshots = SimpleNamespace(sending=sending, installed=1, received_bytes=300)
    found = _figures(_store([], []), snapshots=snapshots)
    assert found["tallymark_store_snapshots_total", (("change", "sent"),)] == 2
    assert found["tallymark_store_snapshots_total", (("change", "installed"),)] == 1
    assert found["tallymark_store_snapshot_bytes_total", (("change", "sent"),)] == 900
    assert found["tallymark_store_snapshot_bytes_total", (("change", "received"),)] == 300


def test_a_store_that_does_not_run_yet_has_no_figures():
    """The families are absent, and no failure is counted."""
    names = {name for name, _ in _figures(None)}
    assert not {name for name in names if name.startswith(("tallymark_store", "tallymark_partition"))}


# ------------------------------------------------------------ readiness


def _node(partitions, replicas):
    coordination = SimpleNamespace(own_assignments=lambda: range(len(replicas)))
    parts = SimpleNamespace(store=_store(partitions, replicas), coordination=coordination)
    return SimpleNamespace(parts=parts)


@pytest.mark.parametrize(
    ("replica", "error", "words"),
    [
        (_replica(Role.LEADER), None, ""),
        (_replica(Role.FOLLOWER, leader="s2"), None, ""),
        (
            _replica(Role.FOLLOWER, leader="s2", has_caught_up=False),
            None,
            "partition 0 is catching up with s2",
        ),
        (_replica(Role.FOLLOWER), None, "partition 0 has no leader that this replica follows (follower)"),
        (_replica(Role.CANDIDATE), None, "partition 0 has no leader that this replica follows (candidate)"),
        (_replica(Role.STARTING), None, "partition 0 has no leader that this replica follows (starting)"),
        (_replica(Role.DAMAGED, why="bad bytes"), None, "partition 0 is damaged (bad bytes)"),
        (
            _replica(Role.LEADER),
            WireError(int(ErrorCode.PARTITION_DAMAGED), False, "bad bytes"),
            "partition 0 is refused (bad bytes)",
        ),
    ],
)
def test_a_store_is_ready_when_all_its_replicas_lead_or_follow(replica, error, words):
    """In all other cases the problem names the partition and the reason."""
    assert readiness_problem(_node([_partition(0, error=error)], [replica])) == words


def test_a_partition_that_moves_between_a_servers_processes_leaves_it_ready():
    moving = [_replica(Role.FOLLOWER), _replica(Role.FOLLOWER, leader="s1", has_caught_up=False)]
    assert readiness_problem(_node([_partition(0), _partition(1)], moving), is_worker=True) == ""
    damaged = _node([_partition(0)], [_replica(Role.DAMAGED, why="bad bytes")])
    assert readiness_problem(damaged, is_worker=True) == "partition 0 is damaged (bad bytes)"


def test_many_problems_are_a_short_sentence():
    """The sentence names the first partitions and counts the others.

    A store that is starting has a problem, too.
    """
    node = _node([_partition(number) for number in range(6)], [_replica(Role.FOLLOWER)] * 6)
    problem = readiness_problem(node)
    assert problem.startswith("partition 0 has no leader")
    assert problem.endswith("and 3 more")
    assert readiness_problem(SimpleNamespace(parts=None)) == "is starting"
