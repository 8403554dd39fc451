"""The Python SDK for Tallymark: record usage, query totals, enforce limits and read bills.

Use `AsyncClient` in asyncio code, and `Client`, which has the same methods, in blocking code::

    async with AsyncClient(["localhost:7001"]) as client:
        receipt = await client.ingest([Event("acme", "api_calls")])
        usage = await client.query("acme", "api_calls", current_month())
"""

# Each subpackage imports only from the subpackages listed below it:
#
#     asgi.py, wsgi.py   middleware that meters the requests of a web application
#     internal.py    what Tallymark's own servers and command use beyond the public API
#     blocking/      the blocking client, derived from the asynchronous one
#     middleware.py  what both kinds of middleware decide
#     client.py      the asynchronous client: construction, connecting and closing
#     history/       stored events: bills, explanations, corrections, statements and backfills
#     models/        the hook that meters the clients of language models
#     limits/        subscriptions, grants, takes, reservations and entitlements
#     cluster/       administration: metrics, features, loads, keys, webhooks and so on
#     reading/       queries for usage, events and alerts
#     tracking/      events that are queued, and stored in the background
#     events/        the ingest path, from a call to its receipt
#     connections/   gateways, credentials, account names, and the base class of all calls
#     answers/       the result types that calls return
#     hosts.py       how the programs that host a client fork, exit and run threads

from tallymark import _former_paths
from tallymark.answers.backdating import Backdating, LoweredRate
from tallymark.answers.balances import BalanceEntry, BalanceHistory, BalanceSource, PaidCredits
from tallymark.answers.bills import AdjustmentLine, Bill, Closed, UsageLine
from tallymark.answers.caps import CapState, CapUsage
from tallymark.answers.corrections import Adjustment, Correction, CorrectionEffect, TotalChange
from tallymark.answers.customers import Customer, Customers
from tallymark.answers.entitlements import Entitlement, Estimate, GrantState, NearestCap, Taken
from tallymark.answers.failures import IngestError
from tallymark.answers.feature_lines import FeatureLine, PlanLine
from tallymark.answers.feature_usage import Billing, FeatureUsage, Refusal, RefusalDay, Refusals
from tallymark.answers.receipt import Original, Receipt, Rejection
from tallymark.answers.recharges import Recharge, RechargeRule, RechargeState
from tallymark.answers.results import (
    OTHER,
    AccountTotal,
    Alert,
    Alerts,
    BreakdownRow,
    LatestEvent,
    Refused,
    Rows,
    StoredEvent,
    StoredEvents,
    Totals,
    Usage,
)
from tallymark.answers.roll_forward import (
    CreditMovement,
    RollForward,
    RollForwardDebt,
    RollForwardFeature,
    RollForwardLine,
)
from tallymark.answers.spend import Spend, SpendRow
from tallymark.answers.subscriptions import AllowanceChange, Migration, ScheduledChange, Subscription
from tallymark.answers.what_if import (
    WhatIf,
    WhatIfAccount,
    WhatIfCap,
    WhatIfFeature,
    WhatIfMonth,
    WhatIfOutcome,
    WhatIfTotals,
    WhatIfUnknown,
)
from tallymark.blocking import (
    Accounts,
    BlockingAlerts,
    BlockingAlertSubscription,
    BlockingKeys,
    BlockingLoads,
    Client,
    Features,
    Metrics,
    Senders,
    Stripe,
    Webhooks,
)
from tallymark.blocking.namespaces import Adjustments, Caps, Corrections, Operations, Plans, Recharges
from tallymark.client import AsyncClient
from tallymark.cluster.accounts import AsyncAccounts, NamedAccount
from tallymark.cluster.caps import AsyncCaps
from tallymark.cluster.erasures import Erasure
from tallymark.cluster.features import AsyncFeatures
from tallymark.cluster.joins import Join
from tallymark.cluster.keys import AsyncKeys, Key, Keys, Renewed
from tallymark.cluster.load_repeats import LoadRepeats
from tallymark.cluster.loads import AsyncLoads, Load, LoadVersion
from tallymark.cluster.metrics import AsyncMetrics, Backfilled
from tallymark.cluster.operations import AsyncOperations, Operation
from tallymark.cluster.plans import AsyncPlans
from tallymark.cluster.senders import AsyncSenders, Backlog, Sender, Unclear
from tallymark.cluster.stripe import AsyncStripe
from tallymark.cluster.webhooks import AsyncWebhooks, DeadLetter, DeadLetters, Webhook
from tallymark.connections.amounts import AmountWarning
from tallymark.history.adjustments import AsyncAdjustments, SettledAdjustments
from tallymark.history.corrections import Voided
from tallymark.history.explanations import Explanation, Line
from tallymark.history.named_corrections import AsyncCorrections
from tallymark.history.statements import Statement
from tallymark.limits.recharges import AsyncRecharges
from tallymark.limits.reservations import AsyncReservation
from tallymark.models.payers import billed_to
from tallymark.reading.alerts import AlertSubscription, AsyncAlerts
from tallymark.tracking.queues import OutboxFullError
from tallymark.tracking.refusals import RefusedEvent
from tallymark_protocol.arithmetic.quotients import Held
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.errors import (
    AlreadyExistsError,
    BackpressureError,
    InvalidRequestError,
    LimitReachedError,
    NotAllowedError,
    NotFoundError,
    OutcomeUnknownError,
    Reason,
    ServerError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.input_warnings import InputWarning
from tallymark_protocol.model import (
    AggType,
    AlertThreshold,
    Allowance,
    Cap,
    DeliveryMode,
    DimensionFilter,
    Draw,
    Event,
    EventSource,
    Feature,
    MetricSchema,
    OperationType,
    PeriodType,
    Plan,
    PropertySets,
    Rollover,
    UniqueType,
    Unit,
)
from tallymark_protocol.periods.boundaries import (
    Period,
    current_billing_period,
    current_month,
    current_period,
    last_billing_period,
    last_month,
    local_period,
)
from tallymark_protocol.values.scale import scale, unscale

__all__ = [
    "OTHER",
    "AccountTotal",
    "Accounts",
    "Adjustment",
    "AdjustmentLine",
    "Adjustments",
    "AggType",
    "Alert",
    "AlertSubscription",
    "AlertThreshold",
    "Alerts",
    "Allowance",
    "AllowanceChange",
    "AlreadyExistsError",
    "AmountWarning",
    "AsyncAccounts",
    "AsyncAdjustments",
    "AsyncAlerts",
    "AsyncCaps",
    "AsyncClient",
    "AsyncCorrections",
    "AsyncFeatures",
    "AsyncKeys",
    "AsyncLoads",
    "AsyncMetrics",
    "AsyncOperations",
    "AsyncPlans",
    "AsyncRecharges",
    "AsyncReservation",
    "AsyncSenders",
    "AsyncStripe",
    "AsyncWebhooks",
    "Backdating",
    "Backfilled",
    "Backlog",
    "BackpressureError",
    "BalanceEntry",
    "BalanceHistory",
    "BalanceSource",
    "Bill",
    "Billing",
    "BlockingAlertSubscription",
    "BlockingAlerts",
    "BlockingKeys",
    "BlockingLoads",
    "BreakdownRow",
    "Cap",
    "CapState",
    "CapUsage",
    "Caps",
    "Client",
    "Closed",
    "Correction",
    "CorrectionEffect",
    "Corrections",
    "CreditMovement",
    "Customer",
    "Customers",
    "DeadLetter",
    "DeadLetters",
    "DeliveryMode",
    "DimensionFilter",
    "Draw",
    "Entitlement",
    "Erasure",
    "Estimate",
    "Event",
    "EventSource",
    "Explanation",
    "Feature",
    "FeatureLine",
    "FeatureUsage",
    "Features",
    "GrantState",
    "Held",
    "IngestError",
    "InputWarning",
    "InvalidRequestError",
    "Join",
    "Key",
    "Keys",
    "LatestEvent",
    "LimitReachedError",
    "Line",
    "Load",
    "LoadRepeats",
    "LoadState",
    "LoadVersion",
    "LoweredRate",
    "MetricSchema",
    "Metrics",
    "Migration",
    "NamedAccount",
    "NearestCap",
    "NotAllowedError",
    "NotFoundError",
    "Operation",
    "OperationType",
    "Operations",
    "Original",
    "OutboxFullError",
    "OutcomeUnknownError",
    "PaidCredits",
    "Period",
    "PeriodType",
    "Plan",
    "PlanLine",
    "Plans",
    "PropertySets",
    "Reason",
    "Receipt",
    "Recharge",
    "RechargeRule",
    "RechargeState",
    "Recharges",
    "Refusal",
    "RefusalDay",
    "Refusals",
    "Refused",
    "RefusedEvent",
    "Rejection",
    "Renewed",
    "RollForward",
    "RollForwardDebt",
    "RollForwardFeature",
    "RollForwardLine",
    "Rollover",
    "Rows",
    "ScheduledChange",
    "Sender",
    "Senders",
    "ServerError",
    "SettledAdjustments",
    "Spend",
    "SpendRow",
    "Statement",
    "StoredEvent",
    "StoredEvents",
    "Stripe",
    "Subscription",
    "Taken",
    "TallymarkError",
    "TotalChange",
    "Totals",
    "UnavailableError",
    "Unclear",
    "UniqueType",
    "Unit",
    "Usage",
    "UsageLine",
    "Voided",
    "Webhook",
    "Webhooks",
    "WhatIf",
    "WhatIfAccount",
    "WhatIfCap",
    "WhatIfFeature",
    "WhatIfMonth",
    "WhatIfOutcome",
    "WhatIfTotals",
    "WhatIfUnknown",
    "billed_to",
    "current_billing_period",
    "current_month",
    "current_period",
    "last_billing_period",
    "last_month",
    "local_period",
    "scale",
    "unscale",
]

_former_paths.keep()
