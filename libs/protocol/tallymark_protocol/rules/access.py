"""Authorization rules: rights, the accounts and metrics that a key is bound to, and the check of each call.

Pure. `Permissions` describes what a caller may do. `check` rejects a call that the permissions don't cover. A
call type that isn't listed here is rejected for every caller with a key, so a new message is denied by
default.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.loads import is_part, part_prefix
from tallymark_protocol.errors import NotAllowedError, TallymarkError
from tallymark_protocol.messages import (
    AccountErase,
    AccountForget,
    AccountJoin,
    AccountList,
    AccountNumbers,
    AccountSeparate,
    AdjustmentList,
    AdjustmentSettle,
    AlertsFetch,
    AuditList,
    BackfillRequest,
    BillingGet,
    BillingMonths,
    BillingSet,
    BillsReview,
    Call,
    CapList,
    CapSet,
    ClockAdvance,
    ClockWatch,
    CloseRequest,
    ClosingStep,
    ClusterDrain,
    ClusterEndRestore,
    ClusterRebalance,
    ClusterRecover,
    ClusterReplace,
    ClusterStatus,
    CorrectionApply,
    CorrectionCall,
    CorrectionList,
    CorrectionPreview,
    CorrectionRevert,
    CorrectRequest,
    CustomerList,
    Entitlement,
    EntitlementList,
    EraseRequest,
    ErasureGet,
    ErasureList,
    EventFind,
    EventVoid,
    FeatureCreate,
    FeatureDelete,
    FeatureList,
    FeatureMonths,
    FeatureMonthsList,
    FeatureUpdate,
    GetTopology,
    IngestCheck,
    JoinList,
    JoinRequest,
    JoinSettle,
    KeyCreate,
    KeyList,
    KeyRenewTokens,
    KeyRequire,
    KeyRevoke,
    KeyToken,
    LevelSet,
    LoadApply,
    LoadCreate,
    LoadDiscard,
    LoadList,
    LoadRevert,
    LoadsRequest,
    MetricBegins,
    MetricCreate,
    MetricDelete,
    MetricList,
    MetricUpdate,
    MigrateRequest,
    MigrationStep,
    ModelQuoteGet,
    OperationRequest,
    OperationsCheck,
    OperationSubmit,
    PlanCreate,
    PlanDelete,
    PlanList,
    PlanPreview,
    PlanUpdate,
    QueryAccounts,
    QueryAlerts,
    QueryBills,
    QueryEvents,
    QueryLatest,
    QueryRealtime,
    QueryStatement,
    QuerySums,
    QueryTop,
    QueryTotals,
    RefusalList,
    RetentionGet,
    RevertRequest,
    SenderCreate,
    SenderCustomers,
    SenderDelete,
    SenderList,
    SenderPause,
    SenderResume,
    SenderSettle,
    SeparateRequest,
    SettleRequest,
    ShareGet,
    SharesCheck,
    Subscribe,
    SubscriberCount,
    SubscriberList,
    SubscribeWithTerms,
    SubscriptionCancel,
    SubscriptionList,
    SubscriptionPause,
    SubscriptionResume,
    SubscriptionUpdate,
    SubscriptionWithdraw,
    SubscriptionWithdrawKind,
    TakeRefund,
    TakeWithdraw,
    VoidRequest,
    VoidsOpen,
    WebhookCreate,
    WebhookDeadLetters,
    WebhookDelete,
    WebhookList,
    WebhookRedeliver,
    WhatIfStep,
)
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.model import EventSource, Feature, MetricSchema
from tallymark_protocol.rules.audit import AUDIT_CODE, ONLY_THE_CLUSTER, check_unnamed
from tallymark_protocol.rules.corrections import subject_of


class Right(enum.Enum):
    """What a key allows."""

    INGEST = "ingest"
    READ = "read"
    MANAGE = "manage"  # metrics, corrections, names of accounts, webhooks, senders
    CREDIT = "credit"  # grants
    ADMIN = "admin"  # keys and the cluster

    __hash__ = object.__hash__  # `Enum` hashes in Python, and every request looks several rights up


class Permissions(NamedTuple):
    """What a caller may do."""

    rights: frozenset[Right]
    accounts: dict[int, str] | None = None  # the only accounts, with their names; None: all
    metrics: frozenset[str] | None = None  # the only metrics; None: all
    is_customer: bool = False  # whether the caller has a customer token, which reads its account's totals
    sets_caps: bool = False  # whether that token may also set the customer's own caps


EVERYTHING: Final = Permissions(frozenset(Right))

_LOAD_OF_OTHERS: Final = "the key is bound to accounts, and a load concerns others as well"
_OTHER_ACCOUNTS: Final = "the key is bound to other accounts"
_RIGHTS: Final[dict[type, frozenset[Right]]] = {
    # One of these rights is needed.
    AccountNumbers: frozenset(Right),
    AccountList: frozenset({Right.READ}),
    AccountForget: frozenset({Right.MANAGE}),
    AccountErase: frozenset({Right.MANAGE}),
    ErasureGet: frozenset({Right.MANAGE}),
    ErasureList: frozenset({Right.MANAGE}),
    AccountJoin: frozenset({Right.MANAGE}),
    AccountSeparate: frozenset({Right.MANAGE}),
    JoinSettle: frozenset({Right.MANAGE}),
    JoinList: frozenset({Right.READ, Right.MANAGE}),
    MetricCreate: frozenset({Right.MANAGE}),
    MetricUpdate: frozenset({Right.MANAGE}),
    MetricDelete: frozenset({Right.MANAGE}),
    MetricList: frozenset({Right.INGEST, Right.READ, Right.MANAGE, Right.ADMIN}),
    FeatureCreate: frozenset({Right.MANAGE}),
    FeatureUpdate: frozenset({Right.MANAGE}),
    FeatureDelete: frozenset({Right.MANAGE}),
    FeatureList: frozenset({Right.INGEST, Right.READ, Right.MANAGE}),
    PlanCreate: frozenset({Right.MANAGE}),
    PlanUpdate: frozenset({Right.MANAGE}),
    PlanPreview: frozenset({Right.MANAGE}),
    PlanDelete: frozenset({Right.MANAGE}),
    PlanList: frozenset({Right.READ, Right.MANAGE, Right.CREDIT}),
    SubscriberCount: frozenset({Right.READ, Right.MANAGE}),
    SubscriberList: frozenset({Right.READ}),
    MigrationStep: frozenset({Right.MANAGE}),  # and `credit`, unless it is a preview
    WhatIfStep: frozenset({Right.READ}),
    Subscribe: frozenset({Right.CREDIT}),
    SubscribeWithTerms: frozenset({Right.CREDIT}),
    SubscriptionUpdate: frozenset({Right.CREDIT}),
    SubscriptionPause: frozenset({Right.CREDIT}),
    SubscriptionResume: frozenset({Right.CREDIT}),
    SubscriptionWithdrawKind: frozenset({Right.CREDIT}),
    SubscriptionCancel: frozenset({Right.CREDIT}),
    SubscriptionWithdraw: frozenset({Right.CREDIT}),
    SubscriptionList: frozenset({Right.READ, Right.CREDIT}),
    CapList: frozenset({Right.READ}),
    CapSet: frozenset({Right.CREDIT, Right.READ}),  # see `check_sets_caps`
    EntitlementList: frozenset({Right.READ}),
    Entitlement: frozenset({Right.READ}),
    FeatureMonths: frozenset({Right.READ}),
    CustomerList: frozenset({Right.READ}),
    FeatureMonthsList: frozenset({Right.READ}),
    RefusalList: frozenset({Right.READ}),
    BillingGet: frozenset({Right.READ, Right.CREDIT}),
    BillingSet: frozenset({Right.CREDIT}),
    BillingMonths: frozenset({Right.READ}),
    ModelQuoteGet: frozenset({Right.INGEST}),
    ShareGet: frozenset({Right.INGEST}),
    SharesCheck: frozenset({Right.INGEST}),
    IngestCheck: frozenset({Right.INGEST}),
    TakeRefund: frozenset({Right.INGEST}),
    TakeWithdraw: frozenset({Right.INGEST}),  # and those to store its events
    QueryTotals: frozenset({Right.READ}),
    QueryRealtime: frozenset({Right.READ}),
    QueryTop: frozenset({Right.READ}),
    QuerySums: frozenset({Right.READ}),
    QueryAccounts: frozenset({Right.READ}),
    QueryEvents: frozenset({Right.READ, Right.MANAGE}),  # whoever corrects an event has to find it
    QueryAlerts: frozenset({Right.READ}),
    QueryLatest: frozenset({Right.READ}),
    QueryBills: frozenset({Right.READ}),
    BillsReview: frozenset({Right.READ, Right.MANAGE}),
    ClosingStep: frozenset({Right.MANAGE}),  # an operation makes the step for a key
    QueryStatement: frozenset({Right.READ, Right.MANAGE}),
    AlertsFetch: frozenset({Right.READ}),
    LoadCreate: frozenset({Right.MANAGE}),
    LoadApply: frozenset({Right.MANAGE}),
    LoadRevert: frozenset({Right.MANAGE}),
    LoadDiscard: frozenset({Right.MANAGE}),
    LoadList: frozenset({Right.READ, Right.MANAGE}),
    VoidsOpen: frozenset({Right.MANAGE}),
    CorrectionPreview: frozenset({Right.MANAGE}),
    CorrectionApply: frozenset({Right.MANAGE}),
    CorrectionRevert: frozenset({Right.MANAGE}),
    AdjustmentSettle: frozenset({Right.MANAGE}),
    CorrectionList: frozenset({Right.READ, Right.MANAGE}),
    AdjustmentList: frozenset({Right.READ, Right.MANAGE}),
    MetricBegins: frozenset({Right.MANAGE}),
    EventFind: frozenset({Right.READ, Right.MANAGE}),
    EventVoid: frozenset({Right.MANAGE}),
    LevelSet: frozenset({Right.INGEST}),  # and `read`
    OperationSubmit: frozenset({Right.MANAGE}),  # and those of its request
    OperationsCheck: frozenset({Right.READ, Right.MANAGE}),
    AuditList: frozenset({Right.MANAGE, Right.ADMIN}),
    RetentionGet: frozenset({Right.MANAGE, Right.ADMIN}),
    WebhookCreate: frozenset({Right.MANAGE}),
    WebhookList: frozenset({Right.MANAGE}),
    WebhookDelete: frozenset({Right.MANAGE}),
    WebhookDeadLetters: frozenset({Right.MANAGE}),
    WebhookRedeliver: frozenset({Right.MANAGE}),
    SenderCreate: frozenset({Right.MANAGE}),
    SenderList: frozenset({Right.MANAGE}),
    SenderPause: frozenset({Right.MANAGE}),
    SenderResume: frozenset({Right.MANAGE}),
    SenderDelete: frozenset({Right.MANAGE}),
    SenderSettle: frozenset({Right.MANAGE}),
    SenderCustomers: frozenset({Right.MANAGE}),
    KeyCreate: frozenset({Right.ADMIN}),
    KeyList: frozenset({Right.ADMIN}),
    KeyRevoke: frozenset({Right.ADMIN}),
    KeyRequire: frozenset({Right.ADMIN}),
    KeyRenewTokens: frozenset({Right.ADMIN}),
    KeyToken: frozenset({Right.READ}),
    ClusterStatus: frozenset({Right.ADMIN}),
    ClusterDrain: frozenset({Right.ADMIN}),
    ClusterRebalance: frozenset({Right.ADMIN}),
    ClusterReplace: frozenset({Right.ADMIN}),
    ClusterRecover: frozenset({Right.ADMIN}),
    ClusterEndRestore: frozenset({Right.ADMIN}),
    ClockAdvance: frozenset({Right.ADMIN}),
}
_OF_CUSTOMERS: Final = (
    QueryTotals,
    QueryRealtime,
    AccountNumbers,
    Entitlement,
    FeatureMonths,
    EntitlementList,
    SubscriptionList,
    CapList,
    CapSet,
    BillingGet,
    QueryBills,
)
_OF_PLANS: Final = (
    PlanList,
    Subscribe,
    SubscriptionCancel,
    SubscribeWithTerms,
    SubscriptionUpdate,
    SubscriptionPause,
    SubscriptionResume,
    SubscriptionWithdrawKind,
    SubscriptionWithdraw,
    SubscriptionList,
)  # they concern all metrics
_FOR_ALL: Final = (  # these calls concern all accounts and all metrics
    PlanCreate,
    PlanUpdate,
    PlanPreview,
    PlanDelete,
    SubscriberCount,
    SubscriberList,
    MigrationStep,
    WhatIfStep,
    AccountList,
    AccountErase,
    ErasureGet,
    ErasureList,
    AccountForget,
    AccountJoin,
    AccountSeparate,
    JoinSettle,
    RetentionGet,
    WebhookCreate,
    WebhookList,
    WebhookDelete,
    WebhookDeadLetters,
    WebhookRedeliver,
    SenderCreate,
    SenderList,
    SenderPause,
    SenderResume,
    SenderDelete,
    SenderSettle,
    SenderCustomers,
    KeyCreate,
    KeyList,
    KeyRevoke,
    KeyRequire,
    KeyRenewTokens,
    ClusterStatus,
    ClusterDrain,
    ClusterRebalance,
    ClusterReplace,
    ClusterRecover,
    ClusterEndRestore,
    ClockAdvance,
)
_FOR_ALL_ACCOUNTS: Final = (
    *_FOR_ALL,
    MetricCreate,
    MetricUpdate,
    MetricDelete,
    MetricBegins,
    LoadCreate,
    LoadApply,
    LoadRevert,
    LoadDiscard,
    LoadList,
    JoinList,
    FeatureCreate,
    FeatureUpdate,
    FeatureDelete,
    QueryTop,
    QuerySums,
    QueryAccounts,
    BillingMonths,
    FeatureMonthsList,
    CustomerList,
)


def check(permissions: Permissions, call: Call) -> None:
    """Refuse a call that a caller's permissions don't cover.

    Raises:
        NotAllowedError: the message says which right, account or metric is missing.
    """
    if permissions is EVERYTHING or isinstance(call, (GetTopology, ClockWatch)):
        return
    needed = _RIGHTS.get(type(call))
    if needed is None:
        raise NotAllowedError("only nodes of the cluster may make this call")
    if isinstance(call, QueryTotals) and call.by_part:
        needed |= {Right.MANAGE}  # a correction looks where the event has counted
    if isinstance(call, RefusalList) and call.metric_code:
        needed |= {Right.MANAGE}  # an explanation has the refusals
    if isinstance(call, (QueryAccounts, QueryTotals, QuerySums)) and is_part(call.metric_code):
        needed |= {Right.MANAGE}  # whoever makes a load sees what it has
    check_right(permissions, *needed)
    if isinstance(call, (AccountJoin, AccountSeparate, JoinSettle)):
        for right in (Right.READ, Right.CREDIT):  # the caller reads what is left of credits, and moves it
            check_right(permissions, right)
    if isinstance(call, CapSet):
        check_sets_caps(permissions)
    if isinstance(call, KeyToken) and call.sets_caps:
        check_right(permissions, Right.CREDIT)
    if isinstance(call, MigrationStep) and not call.is_preview:
        check_right(permissions, Right.CREDIT)
    if isinstance(call, LevelSet):
        check_right(permissions, Right.READ)  # the answer tells the amount that the account had
        check_right(permissions, _right_to_store(call.metric_code))
    if isinstance(call, QueryStatement):
        check(permissions, QueryTotals(call.account_id, call.metric_code, call.period, by_part=True))
    if isinstance(call, OperationSubmit):
        _check_request(permissions, call.request)
    if isinstance(call, (EventFind, EventVoid)):
        check_subject(permissions, call.event.metric_code, call.event.account_id)
    check_unnamed(call)
    if isinstance(call, AccountNumbers) and call.registers:
        check_right(permissions, Right.INGEST, Right.MANAGE, Right.CREDIT)
    if permissions.is_customer and not isinstance(call, _OF_CUSTOMERS):
        raise NotAllowedError("a customer token reads its account's totals, and nothing else")
    if isinstance(call, CorrectionCall):
        check_subject(permissions, *subject_of(call))
    if permissions.accounts is not None:
        if isinstance(call, EventFind | EventVoid):
            check_shown(call.event.metric_code)
        if isinstance(call, QueryTotals | QueryRealtime | QueryEvents | QueryAlerts | QueryLatest | LevelSet):
            check_shown(call.metric_code or "")
        for code in call.metrics or () if isinstance(call, QueryBills) else ():
            check_shown(code)
        if isinstance(call, CorrectionPreview) and call.terms.with_load:
            raise NotAllowedError(
                _LOAD_OF_OTHERS
            )  # whoever applies or reverts the correction switches the load
        if isinstance(call, _FOR_ALL_ACCOUNTS):
            raise NotAllowedError("the key is bound to accounts, and this call concerns others as well")
        _check_accounts(permissions, call)
    if permissions.metrics is not None:
        if isinstance(call, (*_FOR_ALL, *_OF_PLANS, BillingSet, ClosingStep)):
            raise NotAllowedError("the key is bound to metrics, and this call concerns others as well")
        _check_metrics(permissions, call)


def _check_request(permissions: Permissions, request: OperationRequest) -> None:
    """Refuse an operation whose main steps the permissions don't cover.

    Each step is checked again when it is made.
    """
    match request:
        case CorrectRequest():
            check(permissions, CorrectionApply(0, request.terms, 0))
        case RevertRequest():
            check_subject(permissions, request.metric_code, request.account_id)
        case VoidRequest():
            check(permissions, request.call)
        case JoinRequest() | SeparateRequest():
            check(permissions, AccountSeparate(request.account_id))
        case BackfillRequest():
            check(permissions, MetricBegins(request.metric_code))
            check_right(permissions, Right.READ)
        case LoadsRequest():
            for code in request.versions:
                check(permissions, LoadApply(code, request.name))
        case SettleRequest():
            for code in request.ids:
                check_subject(permissions, code, request.account_id)
        case CloseRequest():
            check(permissions, ClosingStep("begin", request.month, 0, request.account_id))
        case MigrateRequest():
            check(permissions, MigrationStep(0, request.plan, request.version))
        case EraseRequest():
            check(permissions, AccountErase(str(request.account_id)))


def check_sets_caps(permissions: Permissions) -> None:
    """Refuse a caller that may not set the caps of accounts. Raises NotAllowedError."""
    if not permissions.is_customer:
        check_right(permissions, Right.CREDIT)
    elif not permissions.sets_caps:
        raise NotAllowedError("the customer token doesn't allow setting caps")


def check_subject(permissions: Permissions, code: str, account: int | None) -> None:
    """Refuse a caller the corrections of a metric for an account, or for all accounts (None).

    Raises NotAllowedError.
    """
    if account is None and permissions.accounts is not None:
        raise NotAllowedError("the key is bound to accounts: name one of them")
    check_accounts(permissions, [] if account is None else [account])
    check_metrics(permissions, [code])


def check_shown(code: str) -> None:
    """Refuse a caller that is bound to accounts the events of a load by themselves, which may not count.

    Raises NotAllowedError.
    """
    if is_part(code):
        raise NotAllowedError(_LOAD_OF_OTHERS)


def check_right(permissions: Permissions, *needed: Right) -> None:
    """Refuse a caller that has none of the rights. Raises NotAllowedError."""
    if permissions.rights.isdisjoint(needed):
        names = " or ".join(f"`{right.value}`" for right in Right if right in needed)
        raise NotAllowedError(f"the key lacks the right {names}")


def rights_to_store(codes: Iterable[str]) -> set[Right]:
    """Return the rights to store events of some metrics: who sends usage may not grant any, take any back, or say that it was reported."""
    return {_right_to_store(code) for code in codes}


def _right_to_store(code: str) -> Right:
    if code == AUDIT_CODE:
        raise NotAllowedError(ONLY_THE_CLUSTER)
    if is_part(code) or kind_of(code) is MetricKind.SENT:
        return Right.MANAGE
    return Right.CREDIT if kind_of(code) is MetricKind.GRANTS else Right.INGEST


def check_accounts(permissions: Permissions, accounts: Iterable[int]) -> None:
    """Refuse accounts that a caller's permissions don't cover. Raises NotAllowedError."""
    if permissions.accounts is not None and not all(account in permissions.accounts for account in accounts):
        raise NotAllowedError(_OTHER_ACCOUNTS)


def account_names(permissions: Permissions) -> set[str]:
    """Return the names of the accounts that a key is bound to, and their numbers as text."""
    accounts = permissions.accounts or {}
    return {*accounts.values(), *map(str, accounts)}


def ingest_refusals(permissions: Permissions, subjects: Iterable[tuple[int | str, str]]) -> list[str]:
    """Return for each account and metric why a caller may not store their events; "" where the caller may."""
    names, refusals = account_names(permissions), []
    for account, code in subjects:
        try:
            check_right(permissions, _right_to_store(code))
            check_metrics(permissions, [code])
        except NotAllowedError as error:
            refusals.append(error.message)
        else:
            refusals.append("" if permissions.accounts is None or str(account) in names else _OTHER_ACCOUNTS)
    return refusals


def metrics_read_by(schema: MetricSchema) -> list[str]:
    """Return the codes of the metrics whose events a metric counts: its own, and perhaps its source's."""
    source = schema.source
    return [schema.code] if source is None or not source.metric else [schema.code, source.metric]


def check_source(
    covered: frozenset[str] | None, source: EventSource | None, known: EventSource | None
) -> None:
    """Refuse a key that is bound to metrics a new source of a type: events of the type may be usage that others count.

    Args:
        covered: the only metrics that the key covers; None: all.
        source: of the metric as it is to be.
        known: of the metric as it is; None where there is none yet.

    Raises:
        NotAllowedError: the message says who can set the source.
    """
    if covered is not None and source is not None and source.type and source != known:
        raise NotAllowedError(
            "the key is bound to metrics, and other metrics may count events of the type "
            f"{source.type!r:.200}: "
            "a key for all metrics can set this source"
        )


def check_types(
    covered: frozenset[str] | None, types: Iterable[str], schemas: Iterable[MetricSchema]
) -> None:
    """Refuse a key that doesn't cover all metrics that count the CloudEvents of some types: they would count in part.

    Raises:
        NotAllowedError: the message has the type.
    """
    if covered is not None:
        others = {schema.source.type for schema in schemas if schema.source and schema.code not in covered}
        for kind in types:
            if kind and kind in others:
                raise NotAllowedError(
                    f"CloudEvents of the type {kind!r:.200} are also counted by metrics that this key may "
                    "not write to"
                )


def feature_metrics(feature: Feature) -> list[str]:
    """Return the codes of the metrics that a feature concerns: those that draw on it, and that of its grants."""
    return [grants_metric(feature.code), *(draw.metric for draw in feature.draws)]


def covers_feature(permissions: Permissions, code: str) -> bool:
    """Return whether a caller may know of a feature."""
    return permissions.metrics is None or grants_metric(code) in permissions.metrics


def check_metrics(permissions: Permissions, codes: Iterable[str]) -> None:
    """Refuse metrics that a caller's permissions don't cover. Raises NotAllowedError."""
    if permissions.metrics is not None:
        for code in codes:
            if is_part(code):
                if not any(code.startswith(part_prefix(metric)) for metric in permissions.metrics):
                    raise NotAllowedError("the key is bound to other metrics than that of the load")
            elif code not in permissions.metrics:
                raise NotAllowedError(
                    f"the key is bound to other metrics than {code!r:.80}", details={"metrics": [code]}
                )


def near_hint(near: Sequence[str]) -> str:
    """Return the end of an error's message that suggests codes. The error has them in its detail `near`."""
    return f"; did you mean {' or '.join(map(repr, near))}?" if near else ""


def hide_others(error: TallymarkError, covered: frozenset[str] | None, said: bytes = b"") -> None:
    """Take the metrics and features out of an error that the caller's key doesn't cover.

    An error whose message quotes codes that its request may not have named lists them in its details:
    `metrics`, `features`, or `near` for those of `near_hint`.

    Args:
        error: on its way to the caller.
        covered: the only metrics that the key covers; None: all.
        said: the request, where the error may quote it: the caller's own words stay.
    """
    if covered is None:
        return
    details = error.details
    if near := details.get("near"):
        details["near"] = [code for code in near if code in covered]
        error.message = error.message.replace(near_hint(near), near_hint(details["near"]))
    for code in details.pop("metrics", ()):
        if code not in covered and code.encode() not in said:
            error.message = error.message.replace(repr(code), "another metric")
    for code in details.pop("features", ()):
        if grants_metric(code) not in covered:
            error.message = error.message.replace(f"the feature {code!r}", "another feature")


def _check_accounts(permissions: Permissions, call: Call) -> None:
    match call:
        case AccountNumbers():
            if not set(call.names) <= account_names(permissions):
                raise NotAllowedError(_OTHER_ACCOUNTS)
        case KeyToken():
            check_accounts(permissions, [call.account_id])
            assert permissions.accounts is not None, "`check` has looked"
            if call.account not in {"", str(call.account_id), permissions.accounts[call.account_id]}:
                raise NotAllowedError(_OTHER_ACCOUNTS)
        case QueryTotals() | QueryRealtime() | QueryEvents() | Entitlement() | CapList() | CapSet():
            check_accounts(permissions, [call.account_id])
        case FeatureMonths() | RefusalList() | BillingGet() | BillingSet() | LevelSet() | ShareGet():
            check_accounts(permissions, [call.account_id])
        case TakeRefund():
            check_accounts(permissions, [call.account_id])
        case SharesCheck():
            check_accounts(permissions, [one.account_id for one in call.shares])
        case (
            Subscribe()
            | SubscriptionUpdate()
            | SubscriptionPause()
            | SubscriptionResume()
            | SubscriptionCancel()
            | SubscriptionWithdraw()
            | SubscriptionList()
            | EntitlementList()
        ):
            check_accounts(permissions, [call.account_id])
        case OperationsCheck() | QueryBills() | BillsReview() | ClosingStep():
            if call.account_id is None:
                raise NotAllowedError("the key is bound to accounts, and this call concerns others as well")
            check_accounts(permissions, [call.account_id])
        case AuditList() if call.account_id is not None:
            check_accounts(permissions, [call.account_id])
        case QueryAlerts() | QueryLatest():
            if call.account_id is None:
                asked = "alerts" if isinstance(call, QueryAlerts) else "events"
                raise NotAllowedError(f"the key is bound to accounts: ask for the {asked} of one of them")
            check_accounts(permissions, [call.account_id])
        case AlertsFetch():
            if not call.account_ids:
                raise NotAllowedError("the key is bound to accounts: ask for their alerts")
            check_accounts(permissions, call.account_ids)


def _check_metrics(permissions: Permissions, call: Call) -> None:
    match call:
        case MetricCreate() | MetricUpdate():
            check_metrics(permissions, metrics_read_by(call.schema))
        case MetricDelete() | MetricBegins():
            check_metrics(permissions, [call.code])
        case LoadCreate() | LoadApply() | LoadRevert() | LoadDiscard() | LoadList() | VoidsOpen():
            check_metrics(permissions, [call.metric_code])
        case FeatureCreate() | FeatureUpdate():
            check_metrics(permissions, feature_metrics(call.feature))
        case FeatureDelete():
            check_metrics(permissions, [grants_metric(call.code)])
        case Entitlement() | FeatureMonths() | FeatureMonthsList() | CustomerList() | ModelQuoteGet():
            check_metrics(permissions, [grants_metric(call.feature)])
        case CapList() | CapSet() if call.feature or isinstance(call, CapSet):
            check_metrics(permissions, [grants_metric(call.feature)])
        case RefusalList():
            check_metrics(permissions, [call.metric_code or grants_metric(call.feature)])
        case QueryTotals() | QueryRealtime() | QueryTop() | QuerySums() | QueryAccounts() | BillingMonths():
            check_metrics(permissions, [call.metric_code])
        case QueryEvents() | QueryAlerts() | QueryLatest():
            if call.metric_code is None:
                raise NotAllowedError("the key is bound to metrics: name one of them")
            check_metrics(permissions, [call.metric_code])
        case LevelSet() | ShareGet() | TakeRefund():
            check_metrics(permissions, [call.metric_code])
        case SharesCheck():
            check_metrics(permissions, [one.metric_code for one in call.shares])
        case QueryBills():
            check_metrics(permissions, [*(call.metrics or ()), *map(grants_metric, call.features or ())])
        case OperationsCheck():
            check_metrics(permissions, call.metric_codes)
        case AlertsFetch():
            if not call.metric_codes:
                raise NotAllowedError("the key is bound to metrics: name them")
            check_metrics(permissions, call.metric_codes)
