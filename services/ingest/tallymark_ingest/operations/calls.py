"""Handles the calls that submit and await an operation, and the check that hides its intermediate states."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import msgspec

from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.operations.kinds import concerned_by
from tallymark_ingest.operations.runner import Runner, blockers
from tallymark_protocol import limits
from tallymark_protocol.errors import (
    AlreadyExistsError,
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    UnavailableError,
    error_from_wire,
)
from tallymark_protocol.messages import (
    AuditEntry,
    BackdateRequest,
    BackfillRequest,
    Change,
    CorrectionsPage,
    CorrectRequest,
    EraseRequest,
    LoadsRequest,
    OperationRequest,
    OperationsCheck,
    OperationsRevision,
    OperationStatus,
    OperationSubmit,
    RevertRequest,
    SeparateRequest,
    VoidRequest,
)
from tallymark_protocol.metric_kinds import OF_FEATURES, kind_of
from tallymark_protocol.release import FIRST_VERSION
from tallymark_protocol.rules import audit
from tallymark_protocol.wire.codec import encode
from tallymark_runtime.catalogs.joins import join_key, join_records
from tallymark_runtime.catalogs.operations import (
    ALL_FEATURES,
    VERSION,
    WITH_HALF_STATES,
    OperationRecord,
    concerns,
    owner_key,
    put_record,
    record_key,
    rights_of,
)
from tallymark_runtime.cluster.late_changes import changed
from tallymark_runtime.cluster.records import decode_value, feature_key, feature_of
from tallymark_runtime.coordinator import Coordinator, Put, absent
from tallymark_runtime.server.audited_changes import Actor
from tallymark_runtime.server.frame_server import call_deadline
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.stores.requests import less_margin
from tallymark_runtime.system.clock import Clock

_NAME: Final = re.compile(r"[a-z_]{1,20}-[0-9a-f]{16}")
_WAIT_S: Final = 1.0  # for which a call is held at most
_ERASURES_MAX: Final = 100  # unfinished operations; `ErasureKeeper` finishes further erasures

Names = Callable[[Iterable[int]], Awaitable[dict[int, str]]]


class OperationCalls:
    """Answers `OperationSubmit` and `OperationsCheck`.

    Args:
        coordinator: has the records.
        clock: stamps submissions.
        runner: runs operations at this gateway.
        loads: knows the derived metrics.
        names_of: returns the names of accounts.
        check_loads: refuses a request whose loads can't be applied.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        runner: Runner,
        loads: LoadAdmin,
        names_of: Names,
        check_loads: Callable[[OperationRequest], Awaitable[None]],
    ) -> None:
        self._check_loads = check_loads
        self._coordinator = coordinator
        self._clock = clock
        self._runner = runner
        self._catalog = runner.catalog
        self._loads = loads
        self._names_of = names_of

    # ------------------------------------------------------------ submitting

    async def submit(self, call: OperationSubmit, actor: Actor) -> OperationStatus:
        """Submit an operation unless it exists, and wait a moment for its end.

        Raises:
            TallymarkError: the request is refused, or the operation has failed.
        """
        call.check_allowed(actor.permissions)
        request, name = call.request, call.name
        if not _NAME.fullmatch(name) or isinstance(request, EraseRequest):
            raise InvalidRequestError(
                "an operation's name must consist of its kind and 16 hexadecimal digits, and the kind can't "
                "be an erasure"
            )
        encoded = encode(request)
        if len(encoded) > limits.OPERATION_BYTES_MAX:
            raise InvalidRequestError(
                f"the request of an operation has at most {limits.OPERATION_BYTES_MAX} bytes",
                code=ErrorCode.TOO_LARGE,
            )
        digest = hashlib.blake2b(
            encode([actor.key, rights_of(actor.permissions)]) + encoded, digest_size=16
        ).digest()
        await self._catalog.wait_current()
        if name not in self._catalog.records:
            name = await self._running_as(digest) or await self._store(name, request, actor, digest)
        records = self._catalog.records
        await self._catalog.wait_until(
            lambda: name not in records or records[name].request is None, _wait_s(call.wait_ms / 1000)
        )
        if name not in records:
            raise UnavailableError(f"the record of the operation {name} can't be read")
        status = await self._status(records[name], digest)
        covered = [
            code
            for code in status.entry.metrics
            if actor.permissions.metrics is None or code in actor.permissions.metrics
        ]
        return msgspec.structs.replace(status, entry=msgspec.structs.replace(status.entry, metrics=covered))

    async def _running_as(self, digest: bytes) -> str:
        """Return the name of an unfinished operation with the same request and caller; "" for none."""
        for record in reversed(self._catalog.unfinished()):
            if record.digest == digest:
                # A backfill that has begun may have passed what the caller has voided since.
                if isinstance(record.request, BackfillRequest):
                    item = await self._coordinator.get(record_key(record.entry.name))
                    stored = None if item is None else decode_value(OperationRecord, item)
                    if stored is None or stored.request is None or stored.state:
                        return ""
                return record.entry.name
        return ""

    async def _store(self, name: str, request: OperationRequest, actor: Actor, digest: bytes) -> str:
        record = OperationRecord(
            await self._entry_of(name, request, actor), digest, request, rights_of(actor.permissions)
        )
        await self._check_loads(request)
        await check_nodes(
            self._coordinator, lambda node: node.knows_operations, "doesn't support operations", ALL_ROLES
        )
        if isinstance(request, BackdateRequest):
            lacks = "can't date rates back"
            await check_nodes(self._coordinator, lambda node: node.version != FIRST_VERSION, lacks, ALL_ROLES)
        put = put_record(record)
        others = [one for one in self._catalog.unfinished() if not isinstance(one.request, EraseRequest)]
        size = len(put.value) + sum(len(self._catalog.item_of(one).value) for one in others)
        if len(others) >= limits.OPERATIONS_MAX or size > limits.OPERATIONS_BYTES_MAX:
            raise BackpressureError(
                "too many operations are unfinished: `tallymark operations --running` says what they wait for"
            )
        self._runner.expect(name)
        await self._coordinator.txn([absent(put.key)], [put, Put(VERSION, b"")])
        await self._catalog.wait_current()
        return name

    async def _entry_of(self, name: str, request: OperationRequest, actor: Actor) -> AuditEntry:
        kind, metrics, accounts, subject, reason = concerned_by(request)
        if isinstance(request, CorrectRequest | RevertRequest | VoidRequest):
            metrics = [*metrics, *await self._loads.derived_metrics(metrics[0])]
        if isinstance(request, CorrectRequest) and request.terms.with_load:
            subject += f", with the load {request.terms.with_load}"
        if isinstance(request, SeparateRequest) and (
            item := await self._coordinator.get(join_key(accounts[0]))
        ):
            accounts = [*accounts, *(record.into_id for record in join_records([item]).values())]
        return actor.entry(name, Change(None, subject, metrics, accounts, kind, reason), self._clock.now_ns())

    async def erasure(self, name: str, account: int, actor: Actor) -> list[Put]:
        """Return the changes that submit an erasure's operation, for the transaction that requests it.

        Raises:
            UnavailableError: another operation on the account is unfinished. An erased account's correction
                could be neither ended nor undone.
        """
        await self._wait_for(lambda one: one.entry.kind in WITH_HALF_STATES and account in one.entry.accounts)
        entry = actor.entry(name, Change(accounts=[account], kind="erase"), self._clock.now_ns())
        if sum(isinstance(one.request, EraseRequest) for one in self._catalog.unfinished()) >= _ERASURES_MAX:
            return [put_record(OperationRecord(audit.finished(entry, entry.requested_ns)))]
        return [put_record(OperationRecord(entry, request=EraseRequest(account))), Put(VERSION, b"")]

    async def wait_for_loads(self, metric_code: str, name: str) -> None:
        """Wait until no operation is applying a load together with others. Raises UnavailableError."""
        await self._wait_for(
            lambda one: (
                isinstance(one.request, LoadsRequest)
                and one.request.name == name
                and metric_code in one.request.versions
            )
        )

    async def _wait_for(self, is_concerned: Callable[[OperationRecord], bool]) -> None:
        await self._catalog.wait_current()
        await self._catalog.wait_until(
            lambda: not any(map(is_concerned, self._catalog.unfinished())), _wait_s(_WAIT_S)
        )
        for record in filter(is_concerned, self._catalog.unfinished()):
            raise UnavailableError(
                f"the operation {record.entry.name} has to end first: `tallymark operations` shows it"
            )

    async def _status(self, record: OperationRecord, digest: bytes) -> OperationStatus:
        entry = record.entry
        if record.digest != digest:
            raise AlreadyExistsError(f"another operation has the name {entry.name}", code=ErrorCode.ID_USED)
        if entry.error is not None:
            details = {**(entry.error.details or {}), "operation": entry.name}
            raise error_from_wire(entry.error.code, False, entry.error.message, details)
        if record.request is not None:
            return OperationStatus(next((one for one in self.running() if one.name == entry.name), entry))
        names = await self._names_of(entry.accounts) if entry.kind in {"join", "separate"} else {}
        return OperationStatus(entry, self._runner.detailed.get(entry.name, record.result), names)

    def running(self) -> list[AuditEntry]:
        """Return the entries of the unfinished operations, with what those wait for that no gateway runs."""
        unfinished = self._catalog.unfinished()
        blocked, found = blockers(unfinished), []
        for record in unfinished:
            entry = record.entry
            if entry.name in blocked:
                entry = msgspec.structs.replace(
                    entry, waits_for=f"the operation {blocked[entry.name]} comes first"
                )
            elif self._catalog.item(owner_key(entry.name)) is None:
                entry = msgspec.structs.replace(
                    entry, waits_for="a gateway has yet to take the operation over"
                )
            found.append(entry)
        return found

    # ------------------------------------------------------------ readers

    @handles
    async def check(self, call: OperationsCheck) -> OperationsRevision:
        """Answer a reader.

        Raises:
            UnavailableError: an operation concerned still runs; with the code CHANGED, one has run since the
                reader began.
        """
        metrics = await self._read_for(call.metric_codes)
        accounts = [] if call.account_id is None else [call.account_id]

        def concerned(records: Iterable[OperationRecord]) -> list[OperationRecord]:
            return [one for one in records if _disturbs(one, metrics, accounts)]

        latest = await self._catalog.wait_current()
        if call.since < 0:
            if call.waits:
                await self._catalog.wait_until(
                    lambda: not concerned(self._catalog.unfinished()), _wait_s(_WAIT_S)
                )
                for record in concerned(self._catalog.unfinished()):
                    raise UnavailableError(
                        f"the operation {record.entry.name} is changing these totals: `tallymark operations` "
                        "shows it"
                    )
            return OperationsRevision(self._catalog.revision)
        entries = self._catalog.half_states(call.since, latest)
        if entries is None or any(concerns(entry, metrics, accounts) for entry in entries):
            raise changed("the totals", "were changed by an operation")
        return OperationsRevision(self._catalog.revision)

    async def _read_for(self, codes: Sequence[str]) -> list[str]:
        """Return the metrics whose changes show in a read.

        A feature's grant and tracking metrics stand for its usage.
        """
        found = list(codes)
        for feature in {kind_of(code).name_in(code): None for code in codes if kind_of(code) in OF_FEATURES}:
            if item := await self._coordinator.get(feature_key(feature)):
                found += [ALL_FEATURES, *(draw.metric for draw in feature_of(item).feature.draws)]
        return found

    async def with_unfinished(self, metric_code: str, page: CorrectionsPage) -> CorrectionsPage:
        """Return a page in which a correction is incomplete while its operation runs: the load may be due."""

        def names() -> set[str]:
            entries = (
                record for record in self._catalog.unfinished() if record.entry.metrics[:1] == [metric_code]
            )
            return {_correction_in(record.request) for record in entries}

        if names().isdisjoint(info.terms.name for info in page.corrections):
            return page
        await self._catalog.wait_current()
        due = names()
        infos = [
            msgspec.structs.replace(info, is_complete=False) if info.terms.name in due else info
            for info in page.corrections
        ]
        return msgspec.structs.replace(page, corrections=infos)


def _correction_in(request: OperationRequest | None) -> str:
    if isinstance(request, CorrectRequest):
        return request.terms.name
    return request.name if isinstance(request, RevertRequest) else ""


def _disturbs(record: OperationRecord, metrics: Sequence[str], accounts: Sequence[int]) -> bool:
    entry = record.entry
    return entry.kind in WITH_HALF_STATES and not record.is_repeat and concerns(entry, metrics, accounts)


def _wait_s(wanted_s: float) -> float:
    left_s = less_margin(call_deadline() - asyncio.get_running_loop().time())
    return max(min(wanted_s, _WAIT_S, left_s / 2), 0.0)
