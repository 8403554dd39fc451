"""Messages for operations: multi-step changes that a gateway completes without further calls."""

from __future__ import annotations

from typing import Literal, assert_never

from tallymark_protocol.messages.audit import AuditEntry
from tallymark_protocol.messages.backdating import BackdateRequest
from tallymark_protocol.messages.base import LongList, LongMap, Message, Text
from tallymark_protocol.messages.bills import ClosingStep
from tallymark_protocol.messages.calls import Accounts, Call, Metrics, Rule
from tallymark_protocol.messages.corrections import (
    CorrectionApply,
    CorrectionEffect,
    CorrectionTerms,
    Settlement,
)
from tallymark_protocol.messages.erasures import AccountErase
from tallymark_protocol.messages.features import FeatureUpdate
from tallymark_protocol.messages.joins import AccountSeparate
from tallymark_protocol.messages.metrics import LoadApply, MetricBegins
from tallymark_protocol.messages.plans import MigrationStep
from tallymark_protocol.messages.single_changes import EventVoid
from tallymark_protocol.permissions import Permissions, Right, check_metrics, check_right, check_subject


class CorrectRequest(Message, frozen=True, tag="correct"):
    """Put a correction in force, and apply its load. The result is a CorrectionResult."""

    terms: CorrectionTerms
    load_version: Text = ""  # "": the newest complete version


class RevertRequest(Message, frozen=True, tag="revert"):
    """End a correction, and revert its load. The result is a CorrectionResult."""

    metric_code: Text
    name: Text
    account_id: int | None = None


class VoidRequest(Message, frozen=True, tag="void"):
    """Void or amend an event for which a metric has to be counted again. The result is a VoidResult."""

    call: EventVoid


class JoinRequest(Message, frozen=True, tag="join"):
    """Join an account into another one, and move its credits. The result is a JoinInfo."""

    account_id: int
    into_id: int
    found: int = 0  # as in AccountJoin
    moves_credits: bool = True


class SeparateRequest(Message, frozen=True, tag="separate"):
    """End the join of an account, and move its credits back. The result is a JoinInfo."""

    account_id: int
    found: int = 0  # as in AccountJoin
    moves_credits: bool = True


class BackfillRequest(Message, frozen=True, tag="backfill"):
    """Have a metric count the earlier events of its source. The result is a BackfillResult."""

    metric_code: Text


class LoadsRequest(Message, frozen=True, tag="apply_loads"):
    """Apply the loads that one file has made for several metrics. There is no result."""

    name: Text
    versions: LongMap[Text, Text]  # by metric


class SettleRequest(Message, frozen=True, tag="settle"):
    """Settle adjustments. There is no result."""

    ids: LongMap[Text, LongList[Text]]  # by metric
    account_id: int | None  # whose adjustments these are; None: anybody's
    settlement: Settlement


class EraseRequest(Message, frozen=True, tag="erase"):
    """Finish an erasure. Only a gateway submits this request, for an AccountErase. There is no result."""

    account_id: int


class CloseRequest(Message, frozen=True, tag="close"):
    """Close the bills of a month that have ended. The result is a ClosingResult."""

    month: int
    account_id: int | None = None  # None: all accounts
    days: int = 0  # only bills that have ended so many days ago


class MigrateRequest(Message, frozen=True, tag="migrate"):
    """Move a plan's subscribers to a version.

    The fields are those of MigrationStep. The result is a MigrationResult.
    """

    plan: Text
    version: int
    from_version: int | None = None
    when: Literal["now", "month_end", "term_end"] | None = None


OperationRequest = (
    CorrectRequest
    | RevertRequest
    | VoidRequest
    | JoinRequest
    | SeparateRequest
    | BackfillRequest
    | LoadsRequest
    | SettleRequest
    | EraseRequest
    | CloseRequest
    | MigrateRequest
    | BackdateRequest
)


class OperationSubmit(Call, frozen=True, tag="operation_submit"):
    """Submit an operation, unless it exists, and wait some time for its end.

    The answer is an OperationStatus. A caller polls by repeating the call under the name that the answer has:
    an equal operation may have been running already.
    """

    name: Text
    request: OperationRequest
    wait_ms: int = 0

    # The scope is that of the request.
    rule = Rule(Right.MANAGE, accounts=Accounts.UNCHECKED, metrics=Metrics.UNCHECKED)

    def _check_further(self, permissions: Permissions) -> None:
        _check_request(permissions, self.request)


class OperationStatus(Message, frozen=True):
    """An operation."""

    entry: AuditEntry
    result: bytes = b""  # encoded, once the operation has succeeded
    names: dict[int, str] = {}  # of the entry's accounts, once the operation has succeeded
    lacks_backup: bool = False  # the change is in force, but the continuous backup didn't get it in time


class CorrectionResult(Message, frozen=True):
    """What a correction or its revert has changed.

    Only the gateway that ran the operation knows the changes of single totals.
    """

    terms: CorrectionTerms | None  # None: the caller reads them
    effects: list[CorrectionEffect]


class BackfillResult(Message, frozen=True):
    """What a metric has got of its source's earlier events."""

    load: str
    events: int
    accounts: int


class OperationsCheck(Call, frozen=True, tag="operations_check"):
    """Ask whether a read of some metrics may see a state between two steps of an operation.

    The answer is an OperationsRevision. A reader asks before it reads, and again afterwards with `since`. The
    error CHANGED then says that it has to read again.
    """

    metric_codes: LongList[Text]
    account_id: int | None = None  # None: all accounts
    since: int = -1  # the revision in the first answer
    waits: bool = True  # whether the first answer waits for the end of the operations concerned

    rule = Rule(Right.READ, Right.MANAGE, accounts=Accounts.ONE)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, self.metric_codes)


class OperationsRevision(Message, frozen=True):
    """Stands for the operations that have begun and ended so far."""

    revision: int


def _check_request(permissions: Permissions, request: OperationRequest) -> None:
    """Refuse an operation whose main steps the permissions don't cover.

    Each step is checked again when it is made.
    """
    match request:
        case CorrectRequest():
            CorrectionApply(0, request.terms, 0).check_allowed(permissions)
        case RevertRequest():
            check_subject(permissions, request.metric_code, request.account_id)
        case VoidRequest():
            request.call.check_allowed(permissions)
        case JoinRequest() | SeparateRequest():
            AccountSeparate(request.account_id).check_allowed(permissions)
        case BackfillRequest():
            MetricBegins(request.metric_code).check_allowed(permissions)
            check_right(permissions, Right.READ)
        case LoadsRequest():
            for code in request.versions:
                LoadApply(code, request.name).check_allowed(permissions)
        case SettleRequest():
            for code in request.ids:
                check_subject(permissions, code, request.account_id)
        case CloseRequest():
            ClosingStep("begin", request.month, 0, request.account_id).check_allowed(permissions)
        case MigrateRequest():
            MigrationStep(0, request.plan, request.version).check_allowed(permissions)
        case BackdateRequest():
            FeatureUpdate(request.feature).check_allowed(permissions)
        case EraseRequest():
            AccountErase(str(request.account_id)).check_allowed(permissions)
        case _:
            assert_never(request)
