"""Authenticates callers and authorizes their calls, using the keys stored in the coordinator.

Every role that accepts calls watches the keys and checks each call against them, so a revoked key stops
working within a second, even on open connections. A role that is cut off from the coordinator can't see
revocations. After `STALE_S` it rejects calls that use a key, with a retriable error.

    access/key/<name>     `KeyRecord`
    access/secrets        `TokenSecrets`
    access/required       `Required`; until this record requires keys, a caller without a key may do
                          everything
    access/outdated       no value: a store has found that the coordinator has gone back to an earlier state

Outdated records may lack a revocation, or that keys are required. Until a recovery has replaced them,
only nodes and admin keys are served, and the call that begins a recovery.

A caller that presents a key is always limited to that key's rights, so keys can be tested before they are
required.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec
import numpy as np

from tallymark_protocol.chunks.layout import CONSTANT
from tallymark_protocol.chunks.payload import (
    C_ACCOUNT,
    C_ACCOUNT_ENCODING,
    C_EVENTS,
    COLUMNS,
    OK,
    Bytes,
    Columns,
    explain,
    metric_codes,
    parse_properties,
    validate_chunk,
)
from tallymark_protocol.chunks.single_events import positions_of, read_event
from tallymark_protocol.definitions.features import FORWARD_PREFIX, JOIN_PREFIX, moves_credits
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.definitions.voids import AMENDS
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    RemoteProtocolError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.limits import RESERVING_EVENTS_MAX, TOKEN_CALL_BYTES_MAX
from tallymark_protocol.messages import Call, ClusterRecover, FrameType, KeyPrefix, TakeWithdraw
from tallymark_protocol.metric_kinds import UNRATED_CODE, MetricKind, kind_of
from tallymark_protocol.permissions import (
    EVERYTHING,
    KEY_REQUIRED,
    ONLY_TOTALS,
    UNKNOWN_KEY,
    Permissions,
    Right,
    check_accounts,
    check_metrics,
    check_right,
    check_shown,
    rights_to_store,
)
from tallymark_protocol.values.identifiers import TAG_STR
from tallymark_protocol.values.keys import TOKEN_PREFIX, TokenClaims, claims_of, digest_of
from tallymark_protocol.wire.frames import Frame
from tallymark_runtime.admission.callers import ANONYMOUS_CALLERS, NODES, OPEN_CALLERS, CallerId, CallerKind
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator, KeyValue
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

ACCESS: Final = KeyPrefix.ACCESS.value
KEYS: Final = KeyPrefix.KEYS.value
SECRETS: Final = ACCESS + b"secrets"
REQUIRED: Final = ACCESS + b"required"
OUTDATED: Final = ACCESS + b"outdated"

_ONLY_NODES_SEND: Final = "only nodes of the cluster may send this"
_CORRECTING_MAX: Final = 64  # events of a chunk that are looked at one by one
# The beginnings of metrics whose events need another right than `ingest`.
_PREFIXES: Final = (
    MetricKind.GRANTS.value.encode(),
    MetricKind.PART.value.encode(),
    MetricKind.SENT.value.encode(),
    UNRATED_CODE.encode(),
)

ADMIN_KEY_NAME: Final = "(admin key)"  # of a key from the settings, which has no record
STALE_S: Final = 30.0  # without news of the coordinator, after which keys aren't trusted any more
PROBE_S: Final = 5.0  # between two questions to the coordinator, which prove that the watch would have news
CLUSTER_SECRET_BYTES_MIN: Final = 24


class KeyRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A key, without the key."""

    name: str
    digest: bytes
    rights: list[str]
    accounts: dict[int, str] = {}  # by number their names; empty: all accounts
    metrics: list[str] = []  # empty: all metrics
    created_ns: int = 0
    expires_ns: int = 0  # 0: never

    def is_valid(self, now_ns: int) -> bool:
        """Return whether the key hasn't expired."""
        return not self.expires_ns or now_ns < self.expires_ns

    def administers(self, now_ns: int) -> bool:
        """Return whether the key may create and revoke keys."""
        is_unbound = not self.accounts and not self.metrics
        return is_unbound and Right.ADMIN.value in self.rights and self.is_valid(now_ns)


class TokenSecrets(msgspec.Struct, frozen=True):
    """The secrets that sign customer tokens: the first signs, and all verify."""

    secrets: list[bytes]


class Required(msgspec.Struct, frozen=True):
    """Whether the cluster serves only callers with a key."""

    required: bool


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class Caller:
    """What a connection, or a request, has shown of itself."""

    is_node: bool = False  # whether it is a node of the cluster, by its secret or its certificate
    digest: bytes = b""  # of the key; empty without one
    claims: TokenClaims | None = None  # of a customer token
    problem: str = ""  # why what was shown is worth nothing; "" if it is worth something


ANYBODY: Final = Caller()
_NODE: Final = Caller(is_node=True)


class KeyCatalog(Catalog):
    """The keys, by their digests. `start` it, `close` it.

    Attributes:
        is_required: whether the cluster serves only callers with a key.
        is_always_required: whether that holds whatever the records say, as under `tallymark serve`.
        is_outdated: whether the coordinator has gone back, and isn't recovered yet.
        secrets: sign customer tokens.
        by_digest: the keys.
        granted: by digest, what each key allows.
        heard_ns: when the catalog was last known to be current, on the clock's monotonic time.
        can_be_cut_off: whether keys can change without this process, for example while it is paused.
    """

    def __init__(self, coordinator: Coordinator, clock: Clock, *, is_always_required: bool = False) -> None:
        super().__init__(coordinator, ACCESS)
        self.is_always_required = is_always_required
        self.is_required = is_always_required
        self.is_outdated = False
        self.secrets: list[bytes] = []
        self.by_digest: dict[bytes, KeyRecord] = {}
        self.granted: dict[bytes, Permissions] = {}
        self.heard_ns = 0
        self.can_be_cut_off = not coordinator.is_in_process
        self._clock = clock
        self._prober: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Learn the keys, and follow them."""
        await super().start()
        self.heard_ns = self._clock.monotonic_ns()
        self._prober = asyncio.get_running_loop().create_task(self._probe())

    async def close(self) -> None:
        """Stop following."""
        await stop_tasks(self._prober)
        await super().close()

    async def _probe(self) -> None:
        """Ask the coordinator now and then: a watch without news looks like one that is cut off."""
        while True:
            await asyncio.sleep(PROBE_S)
            if not self.is_required:
                continue
            asked_ns = self._clock.monotonic_ns()
            with contextlib.suppress(TallymarkError):
                await self.catch_up()
                self.heard_ns = asked_ns

    def on_put(self, item: KeyValue) -> None:
        """Take a key, the secrets or the switch. A record that can't be read grants nothing."""
        try:
            if item.key == REQUIRED:
                # A switch from before the known revision is that of a coordinator that has gone back.
                stays_required = self.is_always_required or (
                    self.is_required and item.mod_revision <= self.revision
                )
                self.is_required = decode_value(Required, item).required or stays_required
                self.heard_ns = self._clock.monotonic_ns()
            elif item.key == OUTDATED:
                self.is_outdated = True
            elif item.key == SECRETS:
                self.secrets = decode_value(TokenSecrets, item).secrets
            elif item.key.startswith(KEYS):
                self._drop(item.key)
                self.take(decode_value(KeyRecord, item))
        except RemoteProtocolError as error:
            _log.error("ignoring an unreadable access control record: %s", error.message)
            self.is_required = self.is_required or item.key == REQUIRED

    def take(self, record: KeyRecord) -> None:
        """Know a key from now on."""
        self.by_digest[record.digest] = record
        self.granted[record.digest] = permissions_of(record)

    def on_delete(self, item: KeyValue) -> None:
        """Forget a record. The switch stays: only a loss or a recovery removes its record."""
        if item.key == OUTDATED:
            self.is_outdated = False
        elif item.key == SECRETS:
            self.secrets = []
        elif item.key.startswith(KEYS):
            self._drop(item.key)

    def _drop(self, key: bytes) -> None:
        name = key.removeprefix(KEYS).decode("utf-8", "replace")
        for digest in [digest for digest, record in self.by_digest.items() if record.name == name]:
            del self.by_digest[digest]
            del self.granted[digest]


class Access:
    """Decides about the callers of a role.

    Args:
        catalog: has the keys.
        clock: tells whether a key has expired.
        only_nodes: whether the role takes calls of nodes alone, once keys are required.
    """

    def __init__(
        self,
        catalog: KeyCatalog,
        clock: Clock,
        *,
        only_nodes: bool = False,
    ) -> None:
        self.catalog = catalog
        self._clock = clock
        self._admins: tuple[bytes, ...] = ()
        self._secrets: tuple[bytes, ...] = ()
        self._only_nodes = only_nodes

    def accept(self, admin_keys: Iterable[str], cluster_secrets: Iterable[str]) -> None:
        """Accept these from now on, and no earlier ones; connections of nodes stay.

        Args:
            admin_keys: each may do everything, without being stored.
            cluster_secrets: by one of which the nodes of the cluster know each other.
        """
        self._admins = tuple(map(digest_of, admin_keys))
        self._secrets = tuple(secret.encode() for secret in cluster_secrets)

    @property
    def has_admin_key(self) -> bool:
        """Whether there is a key that may do everything without being stored."""
        return bool(self._admins)

    def key_name(self, digest: bytes) -> str:
        """Return the name of a key for the audit log; "" for none."""
        if digest and _is_among(digest, self._admins):
            return ADMIN_KEY_NAME
        record = self.catalog.by_digest.get(digest)
        return "" if record is None else record.name

    # ------------------------------------------------------------ callers

    def identify(self, credential: str, *, has_certificate: bool = False) -> Caller:
        """Return the caller that shows a key, a customer token, or the cluster's secret or certificate."""
        if has_certificate:
            return _NODE
        if not credential:
            return ANYBODY
        if _is_among(credential.encode("utf-8", "replace"), self._secrets):
            return _NODE
        if credential.startswith(TOKEN_PREFIX):
            claims = claims_of(credential, self.catalog.secrets)
            if claims is None:
                return Caller(problem="the customer token is not valid")
            return Caller(digest=claims.issuer, claims=claims)
        return Caller(digest=digest_of(credential))

    def caller_id(self, caller: Caller | None) -> CallerId:
        """Return for whom a caller's use of the server counts.

        None stands for a client that hasn't spoken yet. Anybody can invent keys, so a key that isn't valid
        makes no caller of its own.
        """
        is_required = self.catalog.is_required
        if caller is not None:
            if caller.is_node or (self._only_nodes and not is_required):
                return NODES
            digest, claims = caller.digest, caller.claims
            if not self._only_nodes and (digest in self.catalog.by_digest or _is_among(digest, self._admins)):
                if claims is None:
                    return CallerId(CallerKind.KEY, digest)
                if self._clock.now_ns() < claims.expires_ns:
                    return CallerId(CallerKind.TOKEN, claims.account_id)
        return ANONYMOUS_CALLERS if is_required else OPEN_CALLERS

    def is_open_to(self, caller: Caller | None) -> bool:
        """Return whether a caller may do everything: a node, or an anonymous caller of an open cluster."""
        if caller is ANYBODY or caller is None:
            return not (self.catalog.is_required or self.catalog.is_outdated)
        return caller is _NODE

    def takes_bundles_of(self, caller: Caller | None) -> bool:
        """Return whether a caller may send what stores send each other."""
        return self.is_open_to(None) or (caller is not None and caller.is_node)

    def permissions(self, caller: Caller | None) -> Permissions:
        """Return what a caller may do now.

        Raises:
            NotAllowedError: nothing.
            UnavailableError: the role is cut off from the coordinator, or its records are outdated.
        """
        caller = caller or ANYBODY
        if self.catalog.is_outdated and not (
            caller.is_node or (caller.claims is None and _is_among(caller.digest, self._admins))
        ):
            raise UnavailableError(
                "access can't be verified because etcd has gone back to an earlier state: run "
                "`tallymark cluster recover --coordinator etcd://…`"
            )
        return self._recorded_permissions(caller)

    def _recorded_permissions(self, caller: Caller) -> Permissions:
        """Return what the records allow a caller, even if they are outdated."""
        if caller.is_node:
            return EVERYTHING
        required = self.catalog.is_required
        if self._only_nodes:
            if required:
                raise NotAllowedError(
                    "only nodes of the cluster may make calls here, with the cluster's secret or certificate"
                )
            return EVERYTHING
        if caller is ANYBODY:
            if required:
                raise NotAllowedError(KEY_REQUIRED)
            return EVERYTHING
        if caller.problem:
            raise NotAllowedError(caller.problem)
        if _is_among(caller.digest, self._admins):
            return self._narrowed(EVERYTHING, caller)
        if (
            required
            and self.catalog.can_be_cut_off
            and self._clock.monotonic_ns() - self.catalog.heard_ns > STALE_S * 1e9
        ):
            raise UnavailableError(
                "the key can't be verified because the coordinator is unreachable, or has lost its state "
                "(see `tallymark cluster recover`)"
            )
        record = self.catalog.by_digest.get(caller.digest)
        if record is None:
            raise NotAllowedError(UNKNOWN_KEY)
        if record.expires_ns and self._clock.now_ns() >= record.expires_ns:
            # A customer isn't told the name of the key that issued the token.
            name = f"key {record.name!r}" if caller.claims is None else "key that issued the customer token"
            raise NotAllowedError(f"the {name} has expired")
        return self._narrowed(self.catalog.granted[caller.digest], caller)

    def _narrowed(self, permissions: Permissions, caller: Caller) -> Permissions:
        """Return what a customer token leaves of its issuer's permissions."""
        claims = caller.claims
        if claims is None:
            return permissions
        if self._clock.now_ns() >= claims.expires_ns:
            raise NotAllowedError("the customer token has expired")
        if Right.READ not in permissions.rights:
            raise NotAllowedError("the key that issued the customer token may not read any more")
        if permissions.accounts is not None and claims.account_id not in permissions.accounts:
            raise NotAllowedError("the key that issued the customer token is bound to other accounts now")
        return Permissions(
            frozenset({Right.READ}),
            {claims.account_id: claims.account},
            permissions.metrics,
            is_customer=True,
            sets_caps=claims.sets_caps and Right.CREDIT in permissions.rights,
        )

    def check(self, caller: Caller | None, call: Call) -> None:
        """Refuse a call that its caller may not make. Raises as `permissions` does."""
        if caller is _NODE or self.is_open_to(caller):  # most calls are those of nodes
            return
        is_remedy = isinstance(call, ClusterRecover)
        check_call(
            self._recorded_permissions(caller or ANYBODY) if is_remedy else self.permissions(caller), call
        )

    def check_large_frame(self, caller: Caller | None, kind: int, length: int) -> None:
        """Refuse a large frame that its caller may not send, whatever its body says.

        Raises as `permissions` does, and InvalidRequestError for a token's call that is too large.
        """
        if kind == FrameType.REPLICATE and self.takes_bundles_of(caller):
            return
        permissions = self.permissions(caller)
        if permissions.is_customer:
            if kind != FrameType.CALL:
                raise NotAllowedError(ONLY_TOTALS)
            if length > TOKEN_CALL_BYTES_MAX:
                raise InvalidRequestError(
                    f"a call of {length} bytes: a customer token may send at most {TOKEN_CALL_BYTES_MAX}",
                    code=ErrorCode.TOO_LARGE,
                )
        elif kind in {FrameType.INGEST, FrameType.TAKE}:
            check_right(permissions, Right.INGEST, Right.CREDIT, Right.MANAGE)
        elif kind not in {FrameType.CALL, FrameType.LOOK_UP} and permissions is not EVERYTHING:
            raise NotAllowedError(_ONLY_NODES_SEND)

    def check_frame(self, caller: Caller | None, frame: Frame) -> None:
        """Refuse events that their sender may not store. Raises as `permissions` does."""
        check_events(self.permissions(caller), frame.type, frame.body)


def check_call(permissions: Permissions, call: Call) -> None:
    """Refuse a call that the permissions don't cover. Raises NotAllowedError."""
    call.check_allowed(permissions)
    if isinstance(call, TakeWithdraw) and permissions is not EVERYTHING:
        _check_chunk(permissions, call.chunk)


def check_events(permissions: Permissions, kind: int, body: bytes) -> None:
    """Refuse the body of a frame with events that the permissions don't cover. Raises NotAllowedError."""
    if permissions is EVERYTHING:
        return
    if kind not in {FrameType.INGEST, FrameType.TAKE, FrameType.LOOK_UP}:
        raise NotAllowedError(_ONLY_NODES_SEND)
    if kind == FrameType.LOOK_UP:
        _check_look_up(permissions, body)
        return
    if not allows_without_parsing(permissions, body):
        if not any(map(body.__contains__, _PREFIXES)):
            check_right(permissions, Right.INGEST)
        _check_chunk(permissions, body)


def allows_without_parsing(permissions: Permissions, chunk: bytes) -> bool:
    """Return whether the permissions allow a chunk whose events needn't be parsed for that.

    The chunk may lack its header.
    """
    is_unbound = permissions.accounts is None and permissions.metrics is None
    return is_unbound and Right.INGEST in permissions.rights and not any(map(chunk.__contains__, _PREFIXES))


def _is_among(given: bytes, known: Iterable[bytes]) -> bool:
    """Return whether bytes are among others, in a time that doesn't tell how many are right."""
    is_found = False
    for one in known:
        is_found |= hmac.compare_digest(given, one)
    return is_found


class Guard(NamedTuple):
    """The conditions on which a server answers its callers."""

    access: Access | None = None  # decides who may make which request; None: everybody may make all
    context: ssl.SSLContext | None = None  # encrypts the connections; None: they aren't
    admission: Admission | None = None  # of the process; None: the server has its own
    backup: BackupPort = NO_BACKUP  # of the process

    def stranger(self) -> CallerId:
        """Return for whom a new connection counts."""
        return OPEN_CALLERS if self.access is None else self.access.caller_id(None)


OPEN: Final = Guard()


def _check_look_up(permissions: Permissions, body: bytes) -> None:
    """Refuse a question for ids whose events the caller may neither read nor store nor correct."""
    if permissions.is_customer:
        raise NotAllowedError(ONLY_TOTALS)
    check_right(permissions, Right.INGEST, Right.READ, Right.MANAGE)
    data, columns = _located(body)
    codes = metric_codes(data, columns)
    if permissions.accounts is not None:
        for code in codes:
            check_shown(code)
    _check_covered(permissions, data, columns, codes)


def _located(body: bytes) -> tuple[Bytes, Columns]:
    """Return a chunk with the positions of its columns."""
    data = np.frombuffer(body, np.uint8)
    columns = np.zeros(COLUMNS, np.int64)
    status = validate_chunk(data, 0, len(data), columns)
    if status != OK:
        raise explain(status, "chunk")
    return data, columns


def _check_chunk(permissions: Permissions, body: bytes) -> None:
    """Refuse a chunk with an event of an account or a metric that the permissions don't cover."""
    data, columns = _located(body)
    codes = metric_codes(data, columns)
    rights = {Right.INGEST} if _only_reserves(data, columns, codes) else rights_to_store(codes)
    if rights == {Right.INGEST, Right.MANAGE} and _only_amends(data, columns, codes):
        rights = {Right.MANAGE}
    for right in rights:
        check_right(permissions, right)
    _check_covered(permissions, data, columns, codes)
    may_move = permissions.accounts is None and Right.CREDIT in permissions.rights
    if not may_move and (JOIN_PREFIX.encode() in body or FORWARD_PREFIX.encode() in body):
        for position in _grant_positions(data, columns, codes):
            event = read_event(data, columns, position)
            if moves_credits(event.id, parse_properties(event.properties)):
                raise NotAllowedError("the id is one by which joins move credits: choose another id")


def _check_covered(permissions: Permissions, data: Bytes, columns: Columns, codes: list[str]) -> None:
    check_metrics(permissions, codes)
    if permissions.accounts is not None:
        count = 1 if columns[C_ACCOUNT_ENCODING] == CONSTANT else int(columns[C_EVENTS])
        start = int(columns[C_ACCOUNT])
        accounts = data[start : start + 8 * count].view("<u8")
        check_accounts(permissions, np.unique(accounts).tolist())


def _grant_positions(data: Bytes, columns: Columns, codes: list[str]) -> list[int]:
    return [
        event
        for index, code in enumerate(codes)
        if kind_of(code) is MetricKind.GRANTS
        for event in positions_of(data, columns, index, None)
    ]


def _only_reserves(data: Bytes, columns: Columns, codes: list[str]) -> bool:
    """Return whether a chunk's grant events only make and end reservations, which needs no `credit`."""
    found = _grant_positions(data, columns, codes)
    if not 0 < len(found) <= RESERVING_EVENTS_MAX:
        return False
    events = [read_event(data, columns, event) for event in found]
    return all(
        event.value == 0 and not parse_properties(event.properties).keys().isdisjoint({"holds", "ends"})
        for event in events
    )


def _only_amends(data: Bytes, columns: Columns, codes: list[str]) -> bool:
    """Return whether each event of a chunk replaces one that the chunk voids, which needs no `ingest`."""
    if columns[C_EVENTS] > _CORRECTING_MAX:
        return False
    ids: tuple[set[str], set[str]] = set(), set()  # those of ordinary events, and of the others
    for index, code in enumerate(codes):
        for event in positions_of(data, columns, index, None):
            encoded = read_event(data, columns, event).id
            if not encoded.startswith(bytes([TAG_STR])):
                return False
            ids[is_part(code)].add(encoded[1:].decode("utf-8", "replace"))
    events, copies = ids
    return events <= {AMENDS + copy for copy in copies}


def permissions_of(record: KeyRecord) -> Permissions:
    """Return what a key allows."""
    return Permissions(
        frozenset(right for right in Right if right.value in record.rights),
        record.accounts or None,
        frozenset(record.metrics) or None,
    )


def check_cluster_secret(secret: str) -> None:
    """Refuse a secret that could be guessed. Raises InvalidRequestError."""
    if len(secret.encode()) < CLUSTER_SECRET_BYTES_MIN:
        raise InvalidRequestError(
            f"the cluster's secret needs at least {CLUSTER_SECRET_BYTES_MIN} characters",
            code=ErrorCode.INVALID_ARGUMENT,
        )
