"""Forwards a void, an amendment or a level to its account's leader, which makes the change in one step."""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_ingest.audit.log import AuditLog
from tallymark_ingest.audit.passed_changes import entry_for
from tallymark_ingest.cluster.node_releases import OlderReleaseError
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.ingestion.gateway import Gateway
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import (
    EventFind,
    EventVoid,
    LevelResult,
    LevelSet,
    StoreLevel,
    StoreVoid,
    VoidResult,
)
from tallymark_protocol.metric_kinds import AUDIT_CODE, is_internal
from tallymark_protocol.rules.corrections import check_reason
from tallymark_runtime.server.audited_changes import Actor
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.clock import Clock

_ATTEMPTS_MAX: Final = 4  # at an event whose metrics can't take copies yet


class SingleChanges:
    """Finds, voids and amends single events, and sets levels.

    Args:
        clock: stamps entries of the audit log.
        leaders: make the changes.
        core: of the gateway; it has the revision of the metrics.
        loads: knows the derived metrics, and lets a metric have voided events.
        log: the audit log.
    """

    def __init__(
        self, clock: Clock, leaders: Leaders, core: Gateway, loads: LoadAdmin, log: AuditLog
    ) -> None:
        self._clock = clock
        self._leaders = leaders
        self._core = core
        self._loads = loads
        self._log = log

    @handles
    async def _set_level(self, call: LevelSet) -> LevelResult:
        partition = self._leaders.partition_of(call.account_id)
        return await self._ask(StoreLevel(partition, call, self._core.metrics_revision), LevelResult)

    async def void(self, call: EventFind | EventVoid, actor: Actor) -> VoidResult:
        """Find, void or amend an event.

        The answer names only the derived metrics that the caller's key covers.
        """
        asked = StoreVoid(self._leaders.partition_of(call.event.account_id), call)
        check_metric_code(call.event.metric_code)
        if isinstance(call, EventVoid):
            asked = await self._prepared(asked, call, actor)
        found = await self._carry_out(asked)
        return found if actor.is_operation else covered_result(found, actor.permissions.metrics)

    async def void_unaudited(self, call: EventVoid) -> VoidResult | None:
        """Void an event without an entry in the audit log; return None if there is no such event.

        The result may name recounts.
        """
        account, code = call.event.account_id, call.event.metric_code
        check_metric_code(code)
        _check_changeable(code)
        partition = self._leaders.partition_of(account)
        try:
            return await self._carry_out(
                StoreVoid(partition, call, [*await self._loads.derived_metrics(code)])
            )
        except NotFoundError as error:
            if error.code == ErrorCode.UNKNOWN_METRIC:
                raise
            return None

    async def _carry_out(self, asked: StoreVoid) -> VoidResult:
        """Ask the leader, and open the metrics that it needs."""
        code = asked.call.event.metric_code
        for _ in range(_ATTEMPTS_MAX):
            found = await self._ask(asked, VoidResult)
            if not found.unopened:
                return found
            revision = await self._log.open() if AUDIT_CODE in found.unopened else 0
            if found.unopened != [AUDIT_CODE]:
                await self._loads.open_voids(code)
            await self._leaders.commit_metrics(max(revision, self._loads.revision))
        raise UnavailableError("the metrics of this event keep changing: call again")

    async def _prepared(self, asked: StoreVoid, call: EventVoid, actor: Actor) -> StoreVoid:
        code = call.event.metric_code
        check_reason(call.reason)
        _check_changeable(code)
        if call.amendment is not None and call.amendment.factor is not None:
            raise InvalidRequestError("a single event is amended to a value, and not by a factor")
        entry = entry_for(call, actor, self._clock.now_ns())
        return StoreVoid(asked.partition, call, list(await self._loads.derived_metrics(code)), entry)

    async def _ask[T](self, question: StoreVoid | StoreLevel, kind: type[T]) -> T:
        try:
            return await self._leaders.ask(question.partition, question, kind)
        except InvalidRequestError as error:
            if error.code != ErrorCode.MALFORMED:
                raise
            raise OlderReleaseError(
                f"the leader of partition {question.partition} runs a release that can't make this change: "
                "finish the upgrade"
            ) from error


def _check_changeable(code: str) -> None:
    if is_internal(code):
        raise InvalidRequestError(
            f"{code!r} is an internal metric: it has no loads, and its events can't be changed"
        )


def covered_result(found: VoidResult, covered: frozenset[str] | None) -> VoidResult:
    """Return a result for a caller: without recounts, and without the metrics that its key doesn't cover."""
    return msgspec.structs.replace(
        found,
        kept_by=[code for code in found.kept_by if covered is None or code in covered],
        recounts=[],
        needs_operation=bool(found.recounts),
    )
