"""KEY-1 under faults: no call gets an answer that its key does not cover.

Two roles serve callers, with the real server, keys and alerts service. An administrator creates, revokes and
binds keys anew, while links are cut, roles freeze and die, and the coordinator goes away. Callers keep their
connections, show keys and customer tokens, and ask for what they may read and for what they may not.

A role learns of a revocation from its watch. Cut off, it goes by old news for `STALE_NS` at most. So for each
answer there must be a moment within that time at which the key covered the call. Once everything is mended, a
second is all that it may take.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec

from tallymark_alerts.service import AlertsConfig, AlertsService
from tallymark_ingest.cluster.keys import KeyAdmin
from tallymark_protocol.errors import TallymarkError, WireError
from tallymark_protocol.messages import (
    PROTOCOL_VERSION,
    AlertsBatch,
    AlertsFetch,
    Call,
    FrameType,
    Hello,
    KeyCreate,
    KeyRevoke,
    Message,
    Period,
    QueryTotals,
    TokenResult,
)
from tallymark_protocol.permissions import EVERYTHING
from tallymark_protocol.values.keys import TokenClaims, digest_of, sign
from tallymark_protocol.wire.codec import decode, encode
from tallymark_protocol.wire.connection import Connection, Role, State
from tallymark_runtime.auth import access
from tallymark_runtime.auth.access import KEYS, REQUIRED, SECRETS, Access, Guard, KeyCatalog, KeyRecord
from tallymark_runtime.coordinator import Put
from tallymark_runtime.server.connection import ServerConnection
from tallymark_runtime.server.handlers import Handlers

from ..profile import BaseOptions, Profile, reported
from ..world.clock import EPOCH_NS, SimClock
from ..world.coordination import NAME as ETCD
from ..world.coordination import Etcd, SimCoordinator
from ..world.loop import MILLISECOND, SECOND, ProcessLoop, SimulationError, World
from ..world.network import Network
from ..world.trace import Trace

DISTURBED_NS = 30 * SECOND
STALE_NS = 3 * SECOND  # in place of the 30 s of `access.STALE_S`
LATE_NS = 1_100 * MILLISECOND  # for the coordinator's last answer before a cut, and for clocks that drift
PROMPT_NS = SECOND  # until a revocation holds, where nothing is in its way
ACCOUNTS = ("1", "2", "3")
METRICS = ("m0", "m1")
_SECRET = b"signs customer tokens"


class _Totals(AlertsService):
    """An alerts instance that answers calls for totals, too: at once, as a query node does from its own
    copy.
    """

    async def on_call(self, connection: ServerConnection, call: Call) -> Message:
        if isinstance(call, QueryTotals):
            return TokenResult("totals", 0)  # what the answer says does not matter
        return await super().on_call(connection, call)


class _Wire:
    """The server's end of a connection, as asyncio's transport."""

    def __init__(self, role: Served, caller: Caller) -> None:
        self._role = role
        self._caller = caller
        self._is_closing = False

    def write(self, data: Any) -> None:
        self._role.send(self._caller, self, bytes(data))

    def writelines(self, parts: Any) -> None:
        self.write(b"".join(parts))

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True

    abort = close

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str) -> None:
        """Return nothing: there is no socket, and no certificate."""

    def set_write_buffer_limits(self, **_: int) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


class Served:
    """A role that takes calls, over its lives."""

    def __init__(self, run: Keys, name: str) -> None:
        self.name = name
        self.loop: ProcessLoop | None = None
        self._run = run
        self._service: AlertsService | None = None
        self._connections = 0

    def start(self) -> None:
        """Start a life, unless the role lives."""
        if self.loop is not None:
            return
        run = self._run
        clock = SimClock(run.world, drift_ppm=run.rng.randint(-20_000, 20_000))
        self.loop = ProcessLoop(
            run.world,
            self.name,
            monotonic_ns=clock.monotonic_ns,
            due_ns=clock.due_ns,
            on_error=run.failed,
        )
        self.loop.create_task(self._main(self.loop, clock))

    async def _main(self, loop: ProcessLoop, clock: SimClock) -> None:
        run = self._run
        coordinator = SimCoordinator(run.etcd, self.name, loop)
        while True:
            catalog = KeyCatalog(coordinator, clock)
            try:
                await catalog.start()
                break
            except TallymarkError:
                await catalog.close()
                await asyncio.sleep(0.2)
        guard = Guard(Access(catalog, clock))
        config = AlertsConfig(node_id=self.name, partition_count=1)
        service = _Totals(config, coordinator, clock, random.Random(1), guard)

        async def next_batch(*, wait_s: float, **_: Any) -> AlertsBatch:
            await asyncio.sleep(wait_s)
            return AlertsBatch([], {0: 0})

        service.source.next_batch = next_batch  # type: ignore[method-assign]
        self._service = service

    def kill(self) -> None:
        """End the life at once."""
        if self.loop is not None:
            self.loop.kill()
            self._run.world.graveyard.append(self._service)
            self.loop = self._service = None

    def connect(self, caller: Caller) -> ServerConnection | None:
        """Return the server's end of a new connection; None while the role doesn't serve."""
        if self._service is None or self.loop is None:
            return None
        self._connections += 1
        connection = ServerConnection(self._service._server, self._connections, self.loop)
        connection.connection_made(_Wire(self, caller))  # type: ignore[arg-type]
        return connection

    def send(self, caller: Caller, wire: _Wire, data: bytes) -> None:
        """Send a caller bytes. They say what the role has decided at this moment."""
        self._run.network.send(
            self.name, caller.name, caller.come, wire, data, self._run.world.now_ns, is_datagram=False
        )


class Caller:
    """Shows a key, or a customer token that it has issued, and keeps the connection for as long as it
    works.
    """

    def __init__(self, run: Keys, name: str) -> None:
        self.name = name
        self.key = f"tm_{name}"
        self._run = run
        self._request = 0
        self._calls: dict[int, QueryTotals | AlertsFetch] = {}  # over this connection, by request id
        self._token_account = 0  # of the customer token that it shows; 0: it shows the key
        self._role: Served | None = None
        self._server: ServerConnection | None = None
        self._wire: Any = None
        self._client = Connection(Role.CLIENT)

    def ask(self) -> None:
        """Give up on the present call, and make another one."""
        run, rng = self._run, self._run.rng
        self._request += 1
        run.world.after(rng.choice((100, 700, 6_000)) * MILLISECOND, self._again, self._request)
        if self._server is None or self._client.state is not State.OPEN or rng.random() < 0.2:
            self._connect()
        else:
            self._send_call()

    def _again(self, request: int) -> None:
        if request == self._request:
            self.ask()

    def _connect(self) -> None:
        run, rng = self._run, self._run.rng
        self._role = rng.choice(run.roles)
        self._client = Connection(Role.CLIENT)
        self._server = self._role.connect(self)
        self._calls = {}
        self._wire = None if self._server is None else self._server._transport
        if self._wire is None:
            return
        self._token_account = rng.choice((0, 0, 1, 2))
        credential = self.key
        if self._token_account:
            claims = TokenClaims(self._token_account, EPOCH_NS * 2, digest_of(self.key))
            credential = sign(claims, _SECRET)
        hello = Hello(PROTOCOL_VERSION, PROTOCOL_VERSION, credential=credential)
        self._send(self._client.initiate(hello))

    def _send(self, data: bytes) -> None:
        role, server = self._role, self._server
        assert role is not None, "there is a connection"
        assert server is not None, "there is a connection"
        loop = role.loop

        def arrive() -> None:
            if loop is not None and role.loop is loop:
                loop.post(server.data_received, data)

        self._run.network.send(self.name, role.name, arrive, is_datagram=False)

    def _send_call(self) -> None:
        rng = self._run.rng
        accounts = sorted(rng.sample(range(1, 4), rng.choice((0, 1, 1, 2))))
        metrics = rng.sample(METRICS, rng.choice((0, 1)))
        call: QueryTotals | AlertsFetch
        if rng.random() < 0.5:
            call = AlertsFetch(accounts, metrics, wait_ms=rng.choice((0, 300, 2_000, 5_500)))
        else:
            call = QueryTotals((accounts or [1])[0], (metrics or ["m0"])[0], Period(0, 1))
        self._calls[self._request] = call
        body = encode(call)
        self._send(self._client.send(FrameType.CALL, body, request_id=self._request, timeout_ms=60_000))

    def come(self, wire: Any, data: bytes, decided_ns: int) -> None:
        """Take bytes of a role."""
        if wire is not self._wire:
            return  # they came over an earlier connection
        was_open = self._client.state is State.OPEN
        for frame in self._client.receive_data(data):
            if frame.type == FrameType.RESULT:
                self._run.answered(self, self._calls[frame.request_id], self._token_account, decided_ns)
            elif frame.type == FrameType.ERROR:
                self._run.refused(decode(WireError, frame.body))
        if not was_open and self._client.state is State.OPEN:
            self._send_call()


class Keys:
    """One run. Call `run` once."""

    def __init__(self, seed: int, options: BaseOptions) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.world = World()
        self.trace = Trace(self.world)
        self.network = Network(self.world, random.Random(seed + 1), self.trace)
        self.etcd = Etcd(self.world, self.network, random.Random(seed + 2), self.trace)
        self.etcd.on_key = self._key_changed
        self.roles = [Served(self, name) for name in ("r1", "r2")]
        self.callers = [Caller(self, f"c{number}") for number in range(3)]
        self.outcomes: Counter[str] = Counter()
        self._history: list[tuple[int, dict[str, KeyRecord]]] = [(0, {})]
        self._window_ns = STALE_NS + LATE_NS
        self.defect: BaseException | None = None

    def run(self) -> Counter[str]:
        """Run to the end; return how many calls were answered, and how many refused.

        Raises:
            Failure: a call got an answer that its key doesn't cover.
        """
        # Keys count as outdated sooner, so that a run is short.
        with reported(self), mock.patch.multiple(access, STALE_S=STALE_NS / 1e9, PROBE_S=0.5):
            self._run()
        return self.outcomes

    def _run(self) -> None:
        world, rng = self.world, self.rng
        puts = [(REQUIRED, access.Required(True)), (SECRETS, access.TokenSecrets([_SECRET]))]
        self.etcd.txn([], [Put(key, msgspec.msgpack.encode(value)) for key, value in puts], [])
        admin = ProcessLoop(
            world, "admin", monotonic_ns=lambda: world.now_ns, due_ns=lambda ns: ns, on_error=self.failed
        )
        keys = KeyAdmin(SimCoordinator(self.etcd, "admin", admin), SimClock(world), _no_names)
        admin.create_task(self._administer(keys))
        for part in (*self.roles, *self.callers):
            world.after(rng.randint(0, SECOND), part.start if isinstance(part, Served) else part.ask)
        for _ in range(12):
            world.at(rng.randint(SECOND, DISTURBED_NS), self._disturb)
        self._go(DISTURBED_NS)
        self._mend()
        self._go(world.now_ns + 2 * STALE_NS)
        self._window_ns = PROMPT_NS
        self._go(world.now_ns + 15 * SECOND)

    def _go(self, until_ns: int) -> None:
        self.world.run(until_ns)
        if self.defect is not None:
            raise self.defect

    def failed(self, what: str, error: BaseException | None) -> None:
        """Take notice of an exception that nobody has handled."""
        self._found(f"{what}: {error!r}")

    def _found(self, what: str) -> None:
        self.defect = self.defect or SimulationError(f"KEY-1: {what}\n{self.trace.text(60)}")
        self.world.is_halted = True

    # ------------------------------------------------------------ faults

    def _disturb(self) -> None:
        rng, world = self.rng, self.world
        role = rng.choice(self.roles)
        lasts_ns = rng.choice((rng.randint(100, 3_000), rng.randint(5_000, 12_000))) * MILLISECOND
        match rng.randrange(5):
            case 0:
                self.trace(role.name, "is killed")
                role.kill()
                world.after(lasts_ns // 8, role.start)
            case 1 if role.loop is not None:
                self.trace(role.name, "freezes for %d ms", lasts_ns // MILLISECOND)
                role.loop.freeze()
                world.after(lasts_ns, role.loop.thaw)
            case 2:
                self.trace(ETCD, "goes away for %d ms", lasts_ns // MILLISECOND)
                self.etcd.go_away()
                world.after(lasts_ns, self.etcd.come_back)
            case 3:
                self.etcd.compact()
            case _:
                pair = rng.choice([(ETCD, role.name), (role.name, ETCD)])
                self.trace("faults", "cuts %s -> %s for %d ms", *pair, lasts_ns // MILLISECOND)
                self.network.cut(*pair)
                world.after(lasts_ns, self.network.mend, *pair)

    def _mend(self) -> None:
        self.trace("faults", "end")
        self.network.mend_all()
        self.etcd.come_back()
        for role in self.roles:
            if role.loop is not None:
                role.loop.thaw()
            role.start()

    # ------------------------------------------------------------ keys

    async def _administer(self, keys: KeyAdmin) -> None:
        """Revoke a caller's key, and create it again with other rights, for ever."""
        rng = self.rng
        while True:
            caller = rng.choice(self.callers)
            name = f"key of {caller.name}"
            rights = rng.choice((["read"], ["read"], ["read", "ingest"], ["ingest"]))
            accounts = rng.sample(ACCOUNTS, rng.choice((0, 0, 1, 2)))
            metrics = rng.sample(METRICS, rng.choice((0, 0, 1)))
            create = KeyCreate(name, digest_of(caller.key), rights, accounts, metrics)
            for call in (KeyRevoke(name), create):
                try:
                    await Handlers(keys).answer(call, SimpleNamespace(permissions=EVERYTHING))
                except TallymarkError as error:
                    self.trace("admin", "is told: %s", error)
                await asyncio.sleep(rng.choice((0.0, 0.5, 3.0)) if call is create else rng.choice((0.0, 2.0)))

    def _key_changed(self, key: bytes, value: bytes | None) -> None:
        known = dict(self._history[-1][1])
        name = key.removeprefix(KEYS).decode()
        if not key.startswith(KEYS):
            return
        if value is None:
            known.pop(name, None)
            self.trace(ETCD, "%s is revoked", name)
        else:
            record = known[name] = msgspec.msgpack.decode(value, type=KeyRecord)
            self.trace(ETCD, "%s has %s for %s, %s", name, record.rights, [*record.accounts], record.metrics)
        self._history.append((self.world.now_ns, known))

    # ------------------------------------------------------------ checking

    def refused(self, error: WireError) -> None:
        """Count a refusal."""
        self.outcomes["refused" if error.code else "failed"] += 1

    def answered(
        self, caller: Caller, call: QueryTotals | AlertsFetch, token_account: int, decided_ns: int
    ) -> None:
        """Check that the key covered the call a short time before the answer at the latest."""
        self.outcomes["answered"] += 1
        since_ns = decided_ns - self._window_ns
        digest = digest_of(caller.key)
        for place in range(len(self._history) - 1, -1, -1):
            began_ns, known = self._history[place]
            if any(
                record.digest == digest and _covers(record, call, token_account) for record in known.values()
            ):
                return
            if began_ns <= since_ns:
                break  # older states were over by then
        shown = f"a token for account {token_account}" if token_account else "its key"
        self._found(f"{caller.name} showed {shown} and got an answer to {call}")


def _covers(record: KeyRecord, call: QueryTotals | AlertsFetch, token_account: int) -> bool:
    """Return whether a key covers a call, by the rules as the documentation has them."""
    if isinstance(call, QueryTotals):
        accounts, metrics = [call.account_id], [call.metric_code]
    else:
        accounts, metrics = call.account_ids, call.metric_codes
        if token_account:
            return False
    if token_account and accounts != [token_account]:
        return False
    is_for_accounts = not record.accounts or (bool(accounts) and set(accounts) <= set(record.accounts))
    is_for_metrics = not record.metrics or (bool(metrics) and set(metrics) <= set(record.metrics))
    return "read" in record.rights and is_for_accounts and is_for_metrics


async def _no_names(names: list[str]) -> list[int]:
    assert not names, "all accounts are numbers"
    return []


PROFILE = Profile("keys", Keys, BaseOptions)
