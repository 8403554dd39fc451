"""The kinds of operation: how each request is validated, what it affects, and what runs its steps."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from tallymark_ingest.operations import (
    backdating,
    backfill,
    corrections,
    erasure,
    joins,
    loads,
    migration,
    month_close,
    settlements,
)
from tallymark_ingest.operations.run import Outcome, Run
from tallymark_protocol import limits
from tallymark_protocol.definitions import plans
from tallymark_protocol.definitions.features import check_feature, grants_metric
from tallymark_protocol.definitions.loads import check_load_name
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    BackdateRequest,
    BackfillRequest,
    CloseRequest,
    CorrectRequest,
    EraseRequest,
    JoinRequest,
    LoadsRequest,
    MigrateRequest,
    OperationRequest,
    RevertRequest,
    SeparateRequest,
    SettleRequest,
    VoidRequest,
)
from tallymark_protocol.periods.bill_periods import month_name, month_spec
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.rules.corrections import check_name, check_reason, check_settlement, check_terms
from tallymark_protocol.rules.rate_names import RateNames
from tallymark_protocol.values.identifiers import check_account_id
from tallymark_runtime.catalogs.operations import ALL_FEATURES

STEPS: Final[dict[type, Callable[[Run, Any], Awaitable[Outcome]]]] = {
    CorrectRequest: corrections.correct,
    RevertRequest: corrections.revert,
    VoidRequest: corrections.void,
    JoinRequest: joins.join,
    SeparateRequest: joins.separate,
    BackfillRequest: backfill.backfill,
    LoadsRequest: loads.apply_loads,
    SettleRequest: settlements.settle,
    EraseRequest: erasure.erase,
    CloseRequest: month_close.close,
    MigrateRequest: migration.migrate,
    BackdateRequest: backdating.backdate,
}


class Concerned(NamedTuple):
    """What an operation changes."""

    kind: str
    metrics: Sequence[str] = ()
    accounts: Sequence[int] = ()  # empty: all
    subject: str = ""
    reason: str = ""


def concerned_by(request: OperationRequest) -> Concerned:
    """Check a request, and return the metrics and accounts that it concerns. Raises InvalidRequestError."""
    kind = str(request.__struct_config__.tag)
    match request:
        case CorrectRequest(terms=terms):
            check_terms(terms, is_preview=False)
            found = Concerned(
                kind, [terms.metric_code], _listed(terms.choice.account_id), terms.name, terms.reason
            )
        case RevertRequest():
            check_name(request.name, "the name of a correction")
            found = Concerned(kind, [request.metric_code], _listed(request.account_id), request.name)
        case VoidRequest(call=call):
            check_reason(call.reason)
            kind = "void" if call.amendment is None else "amend"
            found = Concerned(
                kind, [call.event.metric_code], [call.event.account_id], "one event", call.reason
            )
        case JoinRequest():
            found = Concerned(kind, [ALL_FEATURES], [request.account_id, request.into_id])
        case SeparateRequest():
            found = Concerned(kind, [ALL_FEATURES], [request.account_id])
        case BackfillRequest():
            found = Concerned(kind, [request.metric_code])
        case LoadsRequest():
            check_load_name(request.name)
            found = Concerned(kind, list(request.versions), subject=request.name)
        case SettleRequest(settlement=settlement):
            check_settlement(settlement)
            subject = f"{settlement.way.replace('_', ' ')} {settlement.reference}"
            found = Concerned(kind, list(request.ids), _listed(request.account_id), subject)
        case MigrateRequest():
            plans.check_name(request.plan, "the plan code")
            found = Concerned(kind, [ALL_FEATURES], subject=f"{request.plan} to version {request.version}")
        case BackdateRequest(feature=feature):
            check_feature(feature)
            RateNames(feature).ceilings(request.only)
            only = f", only {', '.join(request.only):.100}" if request.only else ""
            found = Concerned(
                "preview_rates" if request.is_preview else kind,
                [grants_metric(feature.code), *(draw.metric for draw in feature.draws)],
                subject=f"{feature.code} since {rfc3339(to_ns(request.since_ns))}{only}",
            )
        case EraseRequest():
            found = Concerned(kind, accounts=[request.account_id])
        case CloseRequest():
            month_spec(request.month)
            if not 0 <= request.days <= limits.CLOSE_AFTER_DAYS_MAX:
                raise InvalidRequestError(
                    f"bills are closed 0 to {limits.CLOSE_AFTER_DAYS_MAX} days after their end"
                )
            found = Concerned(kind, accounts=_listed(request.account_id), subject=month_name(request.month))
    if not found.metrics and not isinstance(request, EraseRequest | CloseRequest):
        raise InvalidRequestError("the request names no metric")
    for code in found.metrics:
        check_metric_code(code)
    for account in found.accounts:
        check_account_id(account)
    return found


def _listed(account: int | None) -> list[int]:
    return [] if account is None else [account]
