"""Histories of a restored log: positions and names of its alerts, and its sealed periods."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_protocol.model import AggType, AlertThreshold
from tallymark_runtime.disk import MemoryDisk
from tallymark_store.engine import histories
from tallymark_store.engine.histories import Histories
from tallymark_store.fold import Fold
from tallymark_store.fold.alerts.alert_positions import POSITIONS_PER_S, AlertPositions
from tallymark_store.fold.rules import FIRST, BeginHistory, EndRestore, decode_change, encode_change
from tallymark_store.fold.snapshots import restore_fold, snapshot_of

from ..fold_reference import alerts_of
from ..payload_builder import event
from ..store_driver import BASE, Driver, metric

EACH = metric(
    7, code="sum", agg_type=AggType.SUM, thresholds=[AlertThreshold(code="each", value=1, recurring=True)]
)
S = 10**9


def test_positions_leave_out_the_lost_part_of_a_history() -> None:
    """Every saved position of the lost part stands for the first record behind it, and alert ids have the
    history's name.
    """
    positions = AlertPositions()
    positions.begin(0xABC, 50 * S, 3)
    base = 50 * POSITIONS_PER_S
    assert [positions.position(number) for number in range(5)] == [0, 1, 2, base, base + 1]
    assert [positions.number(at) for at in (0, 2, 3, 4, base - 1, base, base + 1)] == [0, 2, 3, 3, 3, 3, 4]
    assert [positions.suffix(number) for number in (0, 2, 3)] == ["", "", "-abc"]
    assert (positions.history_end(1, 9), positions.history_end(3, 9)) == (3, 9)


def test_a_history_of_a_moment_is_left_behind_as_well() -> None:
    """A server that starts twice within a second gives the second alerts other positions than the lost first
    ones.
    """
    lost, found = AlertPositions(), AlertPositions()
    lost.begin(1, 50 * S, 3)
    found.begin(2, 50 * S + S // 100, 3)
    assert found.position(3) > lost.position(3 + 20_000)


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 3)), max_size=12))
def test_positions_rise_whatever_the_clock_says(steps: list[tuple[int, int]]) -> None:
    """A clock that stands still or goes back gives no position twice; each position finds its record
    again.
    """
    positions, count, given_out = AlertPositions(), 0, [-1]
    for name, (second, records) in enumerate(steps, start=1):
        positions.begin(name, second * S, count)
        assert positions.position(count) > given_out[-1] + 1, "the next position had been told as an offset"
        given_out += [positions.position(number) for number in range(count, count + records)]
        count += records
    assert given_out == sorted(set(given_out))
    assert [positions.number(at) for at in given_out[1:]] == list(range(count))
    assert AlertPositions(positions.starts).starts == positions.starts


def test_starts_that_go_back_are_refused() -> None:
    """A damaged checkpoint must not give positions twice."""
    with pytest.raises(ValueError, match="behind"):
        AlertPositions([(3, 2, 1)])


def written(driver: Driver, change: BeginHistory | EndRestore) -> None:
    """Write a RULES record as a leader, and fold it."""
    driver.change_rules(0, change, BASE)
    driver.sync()


def raised(fold: Fold) -> list[tuple[str, int]]:
    """Return the ids and positions of all alerts."""
    return [(alert.id, alert.position) for alert in alerts_of(fold, 0)]


def test_a_new_history_survives_checkpoints_and_restarts() -> None:
    """Alerts keep ids and positions on every replica; a checkpoint without the histories' starts is
    refused.
    """
    driver = Driver()
    driver.schema(0, EACH, BASE)
    driver.append(0, [event(1, "sum", value=1)], [(1, 1, BASE, 1, 1)], BASE)
    written(driver, BeginHistory(0xABC, BASE, 1))
    driver.append(0, [event(1, "sum", value=1)], [(1, 2, BASE, 1, 1)], BASE)
    driver.sync()
    partition = driver.partitions[0]
    expected, digest = raised(partition.fold), partition.digest()
    base = BASE // S * POSITIONS_PER_S
    assert expected == [("0-1-0-7", 0), ("0-3-0-7-abc", base)]
    for take_checkpoint in (False, True):
        if take_checkpoint:
            driver.checkpoint(0)
        driver.crash()
        assert raised(driver.partitions[0].fold) == expected
        assert driver.partitions[0].digest() == digest
    parts = snapshot_of(driver.partitions[0].fold)
    del parts["alert_positions"]
    with pytest.raises(RemoteProtocolError, match="snapshot"):
        restore_fold(0, parts)


def test_sealing_goes_by_the_restored_logs_end_until_the_restore_is_ended() -> None:
    """A restore of a restored log doesn't seal the periods that the first restore has kept open."""
    rules = FIRST.after(BeginHistory(1, 0, 5), 0, 0)
    assert rules.sealing_ns(70) == 70, "nobody has to end anything"
    rules = rules.after(BeginHistory(2, 0, 5, 40), 1, 0)
    assert (rules.sealing_ns(30), rules.sealing_ns(70)) == (30, 40)
    rules = rules.after(BeginHistory(3, 0, 5), 2, 0).after(BeginHistory(4, 0, 5, 60), 3, 0)
    assert rules.sealing_ns(70) == 40
    ended = rules.after(EndRestore(), 4, 0)
    assert (ended.sealing_ns(70), ended.history) == (70, 4)
    assert ended.after(EndRestore(), 5, 0) == ended
    for change in (BeginHistory(1, 0, 5), BeginHistory(2**63 - 1, 1, 5, 0), EndRestore()):
        assert decode_change(encode_change(change)) == change


class World:
    """A store's folder and logs, which outlive the process."""

    def __init__(self) -> None:
        self.driver = Driver(partition_count=2)
        self.driver.schema(0, EACH, BASE)
        self.driver.sync()
        self.disk = MemoryDisk()
        self.rng = random.Random(1)

    def start(self, *, is_host: bool = False) -> Histories:
        """Start a process."""
        logs = self.driver.wal.partitions
        return Histories(self.disk, logs, partition_count=2, rng=self.rng, is_host=is_host)

    def lead(
        self, found: Histories, number: int = 0, *, is_only: bool = True, base: int = 0, epoch: int = 9
    ) -> BeginHistory | None:
        """Begin a leadership, and write its records."""
        partition = self.driver.partitions[number]
        partition.epoch = epoch
        change = found.next(partition, is_only_member=is_only, epoch_base=base, now_ns=BASE + 5 * S)
        if change is not None:
            self.driver.change_rules(number, change, BASE)
            self.driver.sync()
        return change


def test_a_store_that_hosts_the_coordinator_begins_a_history_with_each_start() -> None:
    """Nothing outside its data directory would show that an earlier copy of the directory was put back."""
    world = World()
    found = world.start(is_host=True)
    first = world.lead(found)
    assert first is not None
    assert (first.began_ns, first.restored_ns) == (BASE + 5 * S, -1)
    assert world.lead(found) is None, "a further leadership of the same process"
    assert world.lead(found, 1) is None, "a log without records has raised nothing"
    second = world.lead(world.start(is_host=True))
    assert second is not None
    assert second.name != first.name
    assert world.lead(world.start(is_host=True), is_only=False) is None, "other copies would tell"
    assert world.lead(world.start()) is None, "the coordinator would tell"


def test_a_raised_epoch_base_begins_a_history_once() -> None:
    """After `cluster recover` the coordinator can't recognise older disks."""
    world = World()
    found = world.start()
    assert world.lead(found, is_only=False, base=8, epoch=7) is None, "its key is from before"
    assert world.lead(found, is_only=False, base=8, epoch=9) is not None
    assert world.lead(world.start(), is_only=False, base=8, epoch=10) is None
    assert world.lead(world.start(), is_only=False, base=11, epoch=12) is not None


@pytest.mark.parametrize("content", [b"", b'{"ends":{"0":%d,"1":0}}' % BASE])
def test_a_put_back_directory_has_one_history_whatever_crashes(content: bytes) -> None:
    """All partitions get one, empty partitions too; the log's end is that of the restore, not of a later
    start.
    """
    world = World()
    world.disk.create(histories.NAME).write_sync(0, [content])
    found = world.start(is_host=True)
    change = world.lead(found)
    assert change is not None
    assert change.restored_ns == BASE
    world.driver.append(0, [event(1, "sum", value=1)], [(1, 1, BASE, 1, 1)], BASE + 100 * S)
    world.driver.sync()
    found = world.start(is_host=True)  # the process ended before it led the other partition
    assert found.waiting == {0, 1}
    assert world.lead(found) is None
    assert world.lead(found, 1) == BeginHistory(change.name, BASE + 5 * S, 9, 0)


def test_an_unreadable_history_file_is_an_error() -> None:
    """A start without the file would go on in the old history."""
    world = World()
    world.disk.create(histories.NAME).write_sync(0, [b"{"])
    with pytest.raises(UnavailableError, match="RESTORED is invalid"):
        world.start()


def test_a_record_of_a_history_is_read_strictly() -> None:
    """A later release may write records with more fields."""
    for payload in ({"type": "history", "name": 1}, {"type": "end_restore", "also": 1}):
        with pytest.raises(RemoteProtocolError):
            decode_change(msgspec.msgpack.encode(payload))
