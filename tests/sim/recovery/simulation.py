"""The profile `recovery`: the histories of `bills`, while etcd is emptied or goes back to any earlier state.

Stores die during the recoveries, and etcd is lost again. No acknowledged change may be lost, so all rules of
`bills` hold for all accounts. Beside them:

RECOVER-1  a key whose creation was acknowledged exists, and a key whose revocation was acknowledged doesn't
RECOVER-2  the cluster keeps its id, and no uid and no version of a plan ever stands for two things
RECOVER-3  a store doesn't serve with a coordinator that lacks what it has copied
RECOVER-4  each sender is paused, and the notes name it
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import Any

import msgspec

from tallymark_alerts.senders.records import Sender
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.auth.access import KEYS
from tallymark_runtime.catalogs.plans import PLANS, PLANS_VERSION
from tallymark_runtime.cluster.records import CLUSTER, METRICS, SENDERS, decode_value, metric_of
from tallymark_runtime.coordinator import Put
from tallymark_runtime.coordinator.state import Image
from tallymark_runtime.recovery.kinds import AWAITED, DELAYED, NOT_COPIED, kind_of

from ..bills import simulation as bills
from ..bills.simulation import BillSimulation
from ..profile import Profile
from ..world.loop import SimulationError
from .outage import SETTINGS, Outage


class Options(bills.Options, kw_only=True):
    """The options of a run."""

    count: int = 3
    rounds: int = 5
    commitments: bool = False
    spend: bool = False
    balances: bool = False


class RecoverySimulation(BillSimulation):
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._outage = Outage(self.cluster)
        self._chance = self._new_rng()
        self._snapshots: list[Image] = []
        self._meanings: dict[Any, Any] = {}  # what each number has stood for
        self._keys: dict[
            str, bool
        ] = {}  # by name, whether a key exists; without those whose last call failed
        self._key_names = (f"key {number}" for number in itertools.count())
        self.etcd.on_key = self._on_key

    def _store_settings(self) -> dict[str, Any]:
        return SETTINGS

    def _on_key(self, *_: Any) -> None:
        if self._chance.random() < 0.02:
            self._snapshots.append(self._outage.snapshot())

    async def _round(self, number: int) -> None:
        async with asyncio.TaskGroup() as group:
            keys = group.create_task(self._change_keys())
            loss = group.create_task(self._lose_etcd())
            try:
                await super()._round(number)
                await loss
            except SimulationError as error:
                self.found("the round", error)
            keys.cancel()

    async def _change_keys(self) -> None:
        while True:
            name = next(self._key_names)
            with contextlib.suppress(TallymarkError):
                await self._client.keys.create(name, ["read"])
                self._keys[name] = True
                if self._chance.random() < 0.8:
                    del self._keys[name]
                    await self._client.keys.revoke(name)
                    self._keys[name] = False
            await asyncio.sleep(self._chance.choice((0.001, 0.01, 0.3)))

    async def _lose_etcd(self) -> None:
        chance, outage = self._chance, self._outage
        await asyncio.sleep(chance.random() * chance.choice((0.1, 0.5, 3)))
        self._note_numbers()
        while True:
            snapshot = chance.choice([None, chance.choice([*self._snapshots, outage.snapshot()])])
            self.trace("etcd", "goes back to %s", "nothing" if snapshot is None else snapshot.revision)
            self._counts["emptied" if snapshot is None else "put_back"] += 1
            outage.lose(snapshot, is_power_lost=chance.random() < 0.7)
            if (
                snapshot is None or outage.recovery is None or outage.recovery.is_done
            ) and chance.random() < 0.3:
                await self._start_too_early()
            await outage.begin()
            outage.start()
            if await self._disturb_recovery():
                break
        self._check_recovered()

    async def _start_too_early(self) -> None:
        """Start the stores without a recovery. A store that serves must not lack an acknowledged key."""
        for store in self.processes.values():
            self.restart(store)
        await asyncio.sleep(1)
        if sum(store.is_serving for store in self.processes.values()) * 2 > len(self.processes):
            self._check_keys("RECOVER-3")
        self._counts["early_starts"] += 1
        for store in self.processes.values():
            store.crash("the operator stops it", is_power_lost=False)

    async def _disturb_recovery(self) -> bool:
        """Return True when the recovery is done, or False if etcd is to be lost again."""
        chance, outage = self._chance, self._outage
        while not outage.recovery.is_done:
            await asyncio.sleep(0.002)
            if not outage.recovery.writer or outage.recovery.is_done or chance.random() > 0.15:
                continue
            if chance.random() < 0.3:
                self._counts["lost_again"] += 1
                return False
            self._counts["writers_killed"] += 1
            writer = self.processes[outage.recovery.writer]
            writer.crash("it writes the records back", is_power_lost=True)
            self.restart(writer)
        return True

    # ------------------------------------------------------------ checks

    def _check_recovered(self) -> None:
        self._check_keys("RECOVER-1")
        self._note_numbers()
        notes = " ".join(self._outage.recovery.notes)
        (item,) = self.etcd.state.range(SENDERS).items
        sender = decode_value(Sender, item)
        if not sender.paused or item.key.removeprefix(SENDERS).decode() not in notes:
            self._fail(f"RECOVER-4: {sender} with the notes {notes!r}")
        self.etcd.txn(
            [], [Put(item.key, msgspec.msgpack.encode(msgspec.structs.replace(sender, paused="")))], []
        )

    def _check_keys(self, rule: str) -> None:
        for name, exists in self._keys.items():
            if (self.etcd.state.get(KEYS + name.encode()) is not None) != exists:
                self._fail(f"{rule}: {name} {'is lost' if exists else 'is back, though it was revoked'}")

    def _note_numbers(self) -> None:
        for item in self._outage.snapshot().items:
            if not item.lease and kind_of(item.key) not in AWAITED + DELAYED + NOT_COPIED:
                self._fail(f"RECOVER-1: a recovery wouldn't know what to do with {item.key!r}")
            if item.key.startswith(METRICS):
                self._note(metric_of(item).uid, item.key)
            elif item.key == CLUSTER or (item.key.startswith(PLANS) and item.key != PLANS_VERSION):
                self._note(item.key, item.value)

    def _note(self, number: Any, meaning: Any) -> None:
        if self._meanings.setdefault(number, meaning) != meaning:
            self._fail(f"RECOVER-2: {number} was {self._meanings[number]}, and is {meaning}")

    def _fail(self, what: str) -> None:
        self.found("the recovery", SimulationError(what))


PROFILE = Profile("recovery", RecoverySimulation, Options)
