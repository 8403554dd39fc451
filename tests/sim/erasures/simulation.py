"""Erasures among late events, archiving, failovers and a restore, on the cluster of the calls' profile.

ERASE-1: the totals are those of an independent count of the events that receipts call stored, by period,
dimension and hour. ERASE-2: from the moment at which an erasure is called finished, no disk and no bucket has
a word of the account. ERASE-3: no event is stored that was sent after its account's erasure was answered.
ERASE-4: an erasure that was answered is found, and listed once, whether it has a record or is filed.
LOG-2: the copies of a partition have equal digests.
"""

from __future__ import annotations

import asyncio
import functools
import io
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, Final
from unittest import mock

import pyarrow.parquet as pq

from tallymark import AggType, AsyncClient, DimensionFilter, Event, MetricSchema, Reason
from tallymark_protocol.errors import NotFoundError, TallymarkError
from tallymark_protocol.values.account_names import first_number
from tallymark_runtime.catalogs.erasures import ERASURES, accounts_of, records_in
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_runtime.recovery import erased as recovered
from tallymark_store.archive import merge_policy, uploader
from tallymark_store.wal import WalConfig

from ..calls.backups import Operator, restored_cluster
from ..calls.cluster import Cluster
from ..calls.roles import Caller, Gateway
from ..calls.simulation import CallSimulation, Options
from ..profile import Profile
from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, SimulationError

HOUR: Final = 3_600 * SECOND
BEGIN: Final = EPOCH_NS // (24 * HOUR) * 24 * HOUR - 24 * HOUR
DAY: Final = (BEGIN, BEGIN + 24 * HOUR)
PLANS: Final = ("free", "paid")
METRIC: Final = MetricSchema(
    code="used",
    agg_type=AggType.SUM,
    filters=[DimensionFilter(key="plan", values=list(PLANS)), DimensionFilter(key="user")],
)
# Each id and property has its account's name in it.
ACCOUNTS: Final = tuple(f"<{number}>" for number in range(6))
DISTURBED_NS: Final = 6 * SECOND
# The documented time. A snapshot that was given up keeps the old files for half of it.
FILING_NS: Final = 3 * SECOND
ERASED_NS: Final = 60 * SECOND
PATIENCE_S: Final = 35.0  # of a call: it outlasts all faults


def store_files(cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each file of a cluster's stores."""
    for name, process in cluster.processes.items():
        for path, inode in process.disk._memory.names.items():
            yield f"{name}:{path}", inode.data.tobytes()


def files_with(word: bytes, files: Iterable[tuple[str, bytes]]) -> list[str]:
    """Return the names of the files that have a word, in their bytes or in decoded columns."""
    return [name for name, content in files if word in content + _decoded_texts(content)]


@functools.lru_cache(maxsize=256)  # each search goes through nearly the same files
def _decoded_texts(content: bytes) -> bytes:
    if not (content.startswith(b"PAR1") and content.endswith(b"PAR1")):
        return b""
    columns = pq.ParquetFile(io.BytesIO(content)).read(use_threads=False).columns
    chunks = [chunk for column in columns for chunk in column.chunks]
    return repr([getattr(chunk, "dictionary", chunk).to_pylist() for chunk in chunks]).encode()


def number_of(account: str) -> int:
    """Return the number of an account."""
    return first_number(_name(account).encode())


def _name(account: str) -> str:
    return f"name of customer {account}"


def _word(account: str) -> bytes:
    return f"customer {account}".encode()


class ErasureSimulation(CallSimulation):
    """One run. Call `run` once.

    Attributes:
        counted: the events that count, by id.
        retired: the accounts whose erasure was answered.
        refused: how many events came too late.
        filed: how many erasures have left the coordinator.
    """

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.counted: dict[str, Event] = {}
        self.retired: set[str] = set()
        self.refused = self.filed = 0
        rng = random.Random(f"filing {seed}")
        self._kept, self._unpacked_max = rng.choice((0, 0, 1, 500)), rng.choice((0, 1_000))
        self._sent: list[Event] = []
        self._voided: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._remote = MemoryTarget()
        for process in self.processes.values():
            process.remote = self._remote
            process.failing_remote = self.rng.choice((0.0, 0.1))
            process._archive_rng = self._new_rng()

    def figures(self) -> Counter[str]:
        """Return how many events came too late, and how many erasures were filed."""
        return Counter(too_late=self.refused, filed=self.filed)

    def _store_settings(self) -> dict[str, Any]:
        rng = random.Random(f"erasures {self.seed}")
        settings: dict[str, Any] = {
            "wal": WalConfig(segment_bytes=rng.choice((16, 64)) * 1024),
            "archive_events": rng.choice((20, 100)),
            "archive_interval_s": rng.choice((0.5, 300.0)),
        }
        if rng.random() < 0.7:
            settings |= {"archive": "on", "recycle": True}
            if rng.random() < 0.6:
                settings |= {"archive_url": "home", "archive_cache_bytes": rng.choice((0, 2**30))}
        return settings | ({"memory_bytes": 1} if rng.random() < 0.3 else {})

    def _run(self) -> None:
        with (
            mock.patch.multiple(merge_policy, FAN_IN=3, BASE_ROWS=10, ROWS_MAX=60),
            mock.patch.object(uploader, "POLL_S", 0.2),
            mock.patch.object(Gateway, "erasures_kept", self._kept),
            mock.patch.object(recovered, "UNPACKED_MAX", self._unpacked_max),
        ):
            self._erase_among_faults()

    def _erase_among_faults(self) -> None:
        world, rng, cluster = self.world, self.rng, self.cluster
        cluster.start()
        self._go(cluster.is_serving, "started")
        client = cluster.auditor.client
        self._do(cluster, self._prepare(client))
        erased = rng.sample(ACCOUNTS, rng.randint(1, 3))
        if not all(self._places_of(account) for account in erased):
            raise SimulationError("the search finds nothing of an account before its erasure")
        backed_up = dict(self.counted)
        operator = cluster.add_role(Operator, "operator")
        operator.start()
        self._go(lambda: operator.is_serving, "backed up")

        began_ns, end_ns = world.now_ns, world.now_ns + DISTURBED_NS
        for _ in range(30):
            world.at(rng.randint(began_ns, end_ns), self._spawn, self._send)
        for account in erased:
            at_ns = rng.randint(began_ns, end_ns - SECOND)
            world.at(at_ns, self._spawn, lambda client, account=account: self._erase(client, account))
        self._disturb_until(end_ns)
        if self._kept < len(erased):  # the last of them is being filed
            end_ns = world.now_ns + FILING_NS
            for _ in range(10):
                world.at(rng.randint(world.now_ns, end_ns), self._spawn, self._check_listed)
            self._disturb_until(end_ns)
        self._do(cluster, self._send(client, erased))
        self._check(cluster, erased)

        if operator.ended_ns:
            cluster.crash()
            self.counted, self._remote, self.operator = backed_up, MemoryTarget(), operator
            numbers = [number_of(account) for account in erased]
            self.cluster = restored_cluster(self, operator.target, cluster.partition_count, numbers)
            self.cluster.start()
            self._go(self.cluster.is_serving, "started")
            for account in erased:
                self._do(self.cluster, self._wait_finished(self.cluster.auditor.client, account))
            self._check(self.cluster, erased)

    def _disturb_until(self, end_ns: int) -> None:
        """Let faults happen until a time, then heal them, and wait for the callers."""
        world, rng, cluster, began_ns = self.world, self.rng, self.cluster, self.world.now_ns
        if self.options.faults:
            self.faults.plan(end_ns, rng.choice((300, 800)) * MILLISECOND, start_ns=began_ns)
            for gateway in rng.choices(cluster.gateways, k=rng.randint(0, 3)):
                at_ns = rng.randint(began_ns, end_ns)
                world.at(at_ns, gateway.kill)
                world.at(at_ns + rng.randint(1, 800) * MILLISECOND, gateway.start)
        world.run(end_ns + SECOND)
        self._raise_defect()
        self.faults.heal()
        if not world.run(world.now_ns + ERASED_NS, lambda: all(task.done() for task in self._tasks)):
            self._raise_defect()
            raise SimulationError(f"LIVE-1: not erased {ERASED_NS // SECOND} s after healing")
        self._raise_defect()
        for task in self._tasks:
            task.result()

    def _spawn(self, work: Callable[[AsyncClient], Coroutine[Any, Any, None]]) -> None:
        caller: Caller = self.rng.choice(self.cluster.callers)
        assert caller.loop is not None, "callers never die here"
        self._tasks.append(caller.loop.create_task(work(caller.client)))

    # ------------------------------------------------------------ what callers do

    async def _prepare(self, client: AsyncClient) -> None:
        await client.metrics.create(METRIC)
        for _ in range(8):
            await self._send(client, ACCOUNTS)
            await asyncio.sleep(0.3)
        for event in self.rng.sample(list(self.counted.values()), 4):
            assert isinstance(event.id, str)
            await client.void(
                event.account_id, METRIC.code, id=event.id, reason=f"asked by {event.account_id}"
            )
            self._voided.add(event.id)
            del self.counted[event.id]

    def _event(self, account: str) -> Event:
        rng, word = self.rng, _word(account).decode()
        user = rng.choice(("anybody", f"user {rng.randrange(3)} of {word}"))
        properties = {"plan": rng.choice((*PLANS, f"plan of {word}")), "user": user, "note": f"about {word}"}
        at_ns, event_id = BEGIN + rng.randrange(6 * HOUR), f"event {len(self._sent)} of {word}"
        self._sent.append(
            Event(_name(account), METRIC.code, rng.randint(1, 9), at_ns, properties, id=event_id)
        )
        return self._sent[-1]

    async def _send(self, client: AsyncClient, accounts: Any = ()) -> None:
        """Send new events, and some earlier ones again."""
        rng = self.rng
        again = rng.sample(self._sent, min(len(self._sent), rng.choice((0, 2))))
        accounts = [*accounts, *rng.choices(ACCOUNTS, k=rng.choice((1, 8)))]
        events = [*map(self._event, accounts), *again]
        retired = {_name(account) for account in self.retired}
        receipt = await client.ingest(events, timeout=PATIENCE_S)
        if receipt.conflicts or any(one.reason is not Reason.ACCOUNT_ERASED for one in receipt.rejected):
            raise SimulationError(f"ERASE-1: events were refused for another reason: {receipt}")
        refused = {one.index for one in receipt.rejected}
        self.refused += len(refused)
        for index, event in enumerate(events):
            if index in refused:
                continue
            if event.account_id in retired:
                raise SimulationError(f"ERASE-3: {event} was taken after its account's erasure")
            if event.id not in self._voided:
                self.counted[str(event.id)] = event

    async def _erase(self, client: AsyncClient, account: str) -> None:
        await client.accounts.erase(_name(account), timeout=PATIENCE_S)
        self.retired.add(account)
        await self._wait_finished(client, account)

    async def _wait_finished(self, client: AsyncClient, account: str) -> None:
        while True:
            try:
                found = await client.accounts.erasure(number_of(account))
            except NotFoundError as error:
                raise SimulationError(f"ERASE-4: the erasure of {account} is lost") from error
            except TallymarkError as error:
                if not error.retriable:
                    raise
            else:
                if found.is_finished:
                    break
                self.trace("erasures", "of %s is left: %s", account, found.left)
            await asyncio.sleep(0.2)
        self._check_gone(account)

    # ------------------------------------------------------------ checks

    def _places_of(self, account: str) -> list[str]:
        """Return the stores' files and the remote storage's objects that have a word of an account."""
        objects = [(f"home:{name}", bytes(data)) for name, data in self._remote.objects.items()]
        return files_with(_word(account), [*store_files(self.cluster), *objects])

    def _check_gone(self, account: str) -> None:
        if places := self._places_of(account):
            raise SimulationError(
                f"ERASE-2: the erasure of {account} is finished, and {places} have words of it"
            )

    async def _check_listed(self, client: AsyncClient) -> None:
        """Check the erasures once all are finished."""
        wanted = sorted(map(number_of, self.retired))
        listed = await client.accounts.erasures(timeout=PATIENCE_S)
        if sorted(one.account_id for one in listed if one.is_finished) != wanted:
            raise SimulationError(f"ERASE-4: {listed} are listed, and {wanted} are erased")
        for one in listed:
            if (again := await client.accounts.erase(one.account_id, timeout=PATIENCE_S)) != one:
                raise SimulationError(f"ERASE-4: a repeat of {one} is answered with {again}")

    def _check(self, cluster: Cluster, erased: list[str]) -> None:
        def recorded() -> int:
            return len(accounts_of(records_in(cluster.etcd.state.range(ERASURES).items)))

        self._go(lambda: not self.world.events % 20 and recorded() <= self._kept, "filed")
        self.filed += len(erased) - recorded()
        self._do(cluster, self._check_listed(cluster.auditor.client))
        self._go(lambda: not self.world.events % 20 and cluster.is_at_rest(), "at rest")
        for account in (*ACCOUNTS, None):
            self._do(cluster, self._check_totals(cluster.auditor.client, account))
        for account in erased:
            self._check_gone(account)
        self._check_digests()

    async def _check_totals(self, client: AsyncClient, account: str | None) -> None:
        ragged = (BEGIN + HOUR, BEGIN + 4 * HOUR)
        number = None if account is None else number_of(account)
        own = [one for one in self.counted.values() if account is None or one.account_id == _name(account)]
        wanted: Counter[Any] = Counter()
        for event in own:
            assert isinstance(event.timestamp, int)
            assert isinstance(event.value, int)
            plan = event.properties["plan"] if event.properties["plan"] in PLANS else ""
            wanted["day", plan] += event.value
            wanted["ragged", plan] += event.value * (ragged[0] <= event.timestamp < ragged[1])
            wanted["hour", event.timestamp // HOUR] += event.value
            wanted["users"] += event.value
        found: Counter[Any] = Counter()
        for kind, span in (("day", DAY), ("ragged", ragged)):
            for row in await client.breakdown(number, METRIC.code, span, group_by="plan"):
                plan = row.group["plan"]
                found[kind, plan if plan in PLANS else ""] += row.value.sum
        for hour, value in await client.series(number, METRIC.code, DAY, unit="hour"):
            found["hour", hour.start_ns // HOUR] += value.sum
        users = await client.breakdown(number, METRIC.code, DAY, group_by="user")
        found["users"] = sum(row.value.sum for row in users)
        by_user: Counter[str] = Counter()
        for event in own:
            by_user[event.properties["user"]] += int(event.value)
        # Of all accounts, a shared user's row is split where a partition had the user only in erased
        # accounts.
        sums = sorted(row.value.sum for row in users if row.value.sum)
        if found != wanted or (account is not None and sums != sorted(by_user.values())):
            raise SimulationError(
                f"ERASE-1: account {account} has {found} and {users}, not {wanted} and {by_user}"
            )


PROFILE = Profile("erasures", ErasureSimulation, Options)
