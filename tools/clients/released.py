"""The documents that the clients have types for, and how released types depart from the generators' rules.

Programs depend on each name, type, tag and order here. A list of fields is one text of their names in JSON.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple


class GoType(NamedTuple):
    """A struct of the Go client. The documents within it need no entries."""

    document: str
    first: str = ""  # the fields that come first, in this order
    has_only_first: bool = False
    without: str = ""
    embeds: str = ""  # another struct, which has some of the document's fields
    names: Mapping[str, str] = {}
    types: Mapping[str, str] = {}
    tags: Mapping[str, str] = {}  # "-": the client's method sends the field
    comments: Mapping[str, str] = {}
    description: str = ""
    before: Sequence[tuple[str, str, str, str]] = ()  # other fields: name, type, tag and comment
    has_idempotency_key: bool = False


class TsType(NamedTuple):
    """An interface of the JavaScript client."""

    document: str
    without: str = ""
    extends: str = ""
    required: str = ""  # optional fields that the client's calls always get
    types: Mapping[str, str] = {}
    more: Sequence[str] = ()  # further lines
    description: str = ""
    is_generic: bool = False  # in the type of its amounts, because requests and responses have it

    @property
    def is_options(self) -> bool:
        """Whether the fields are a method's options, which are omitted rather than null."""
        return self.extends.endswith("Options")


# In every struct, by field.
GO_NAMES: Final = {"metric": "MetricCode"}
GO_TYPES: Final = {"when": "When"} | dict.fromkeys(["at_once", "scheduled", "until"], "map[int]int64")
GO_INTS: Final = {  # other integers are int64
    *("version", "versions", "from_version", "limit", "alert_at_percent", "value_count", "windows"),
    *("months", "days", "trial_days", "valid_days", "billing_day", "expires_in", "retry_after"),
    *("failures", "price_percent"),
    *("accounts", "accounts_over", "accounts_over_by_month", "accounts_refused", "worse", "better"),
}
GO_ENUMS: Final = {  # a field that has the values, and the prefix of their constants
    "AfterTrial": ("SubscribeRequest.after_trial", "AfterTrial"),
    "BillState": ("BillDocument.state", "Bill"),
    "ChangeKind": ("WithdrawRequest.kind", "Change"),
    "CorrectionKind": ("CorrectionOut.kind", "Correction"),
    "CorrectionState": ("CorrectionOut.state", "Correction"),
    "FirstMonth": ("SubscribeRequest.first_month", "FirstMonth"),
    "Limit": ("PlanAllowanceDocument.limit", "Limit"),
    "OnUpgrade": ("PlanDocument.on_upgrade", "OnUpgrade"),
    "PlanKind": ("PlanDocument.kind", "Plan"),
    "SubscriptionState": ("SubscriptionDocument.state", "Subscription"),
    "Term": ("PlanDocument.term", "Term"),
}
_UNLIMITED: Final = 'Such as "50", or Unlimited.'
GO: Final = {
    "AdjustmentLine": GoType(
        "AdjustmentLine",
        "id feature included over_hard_limit groups plans correction is_revert unit",
        without="created_at settled_by reference",
        embeds="TotalChange",
    ),
    "Allowance": GoType(
        "PlanAllowanceDocument",
        types={"every": "Every"},
        tags={"every": "every"},
        comments={"amount": _UNLIMITED, "every": "Empty: EveryMonth."},
    ),
    "BalanceHistory": GoType("BalanceHistoryDocument"),
    "Bill": GoType("BillDocument"),
    "CancelRequest": GoType("CancelRequest", has_idempotency_key=True),
    "Cap": GoType("CapDocument", comments={"amount": _UNLIMITED}),
    "CapState": GoType("CapStateDocument", embeds="CapUsage"),
    "CapUsage": GoType("CapUsageDocument"),
    "ChangeSubscriptionRequest": GoType(
        "ChangeSubscriptionRequest",
        types={"first_month": "FirstMonth"},
        tags={"overrides": "overrides"},
        has_idempotency_key=True,
    ),
    "Closed": GoType("ClosedDocument"),
    "Correction": GoType("CorrectionOut"),
    "Decision": GoType(
        "TakeAnswer",
        "allowed left cap cap_left message retry_after",
        has_only_first=True,
        description="Whether a take or a reservation is allowed. A refusal is no error.",
    ),
    "DimensionFilter": GoType("Dimension"),
    "Effect": GoType("EffectOut", without="period joined"),
    "Entitlement": GoType(
        "EntitlementDocument",
        "account feature allowed left used held overage rolled_over resets_at as_of limit max_overage unit "
        "total_used amount",
    ),
    "Estimate": GoType("EstimateDocument", "per_day runs_out_at has_run_out"),
    "FeatureLine": GoType("FeatureLine", embeds="FeatureShare"),
    "FeatureShare": GoType("FeatureShare"),
    "Held": GoType("ReservationAnswer", embeds="Decision"),
    "MigrateRequest": GoType(
        "MigrationRequest", before=[("Plan", "string", "-", "")], has_idempotency_key=True
    ),
    "Migration": GoType("MigrationDocument", types={"accounts": "int64"}),
    "PauseRequest": GoType("PauseRequest", has_idempotency_key=True),
    "PaidCredits": GoType("PaidCreditsDocument"),
    "Plan": GoType("PlanDocument", "code features"),
    "Recharge": GoType("RechargeDocument"),
    "RechargeRule": GoType("RechargeRuleDocument"),
    "RechargeState": GoType("RechargeStateDocument"),
    "CreditMovement": GoType("CreditMovement"),
    "RollForward": GoType("RollForwardDocument"),
    "RollForwardDebt": GoType("RollForwardDebt"),
    "RollForwardFeature": GoType("RollForwardFeature"),
    "RollForwardLine": GoType("RollForwardLine"),
    "RemoveCapRequest": GoType("RemovedCap", tags={"by_customer": "by_customer"}),
    "SetCapRequest": GoType(
        "NewCap", types={"expires_at": "time.Time"}, tags={"expires_at": "-", "by_customer": "by_customer"}
    ),
    "SetRechargeRuleRequest": GoType("NewRechargeRule"),
    "Spend": GoType("SpendDocument"),
    "SpendRow": GoType("SpendRowDocument"),
    "StoredEvent": GoType(
        "EventOut",
        without="voided correction copy_of",
        names={"time": "Timestamp", "operation": "OperationType"},
        types={"operation": "OperationType"},
    ),
    "SubscribeRequest": GoType(
        "SubscribeRequest",
        types=dict.fromkeys(["trial_ends_at", "ends_at", "anchor"], "time.Time"),
        tags=dict.fromkeys(["trial_ends_at", "ends_at", "anchor"], "-") | {"overrides": "overrides"},
        has_idempotency_key=True,
    ),
    "Subscription": GoType("SubscriptionDocument"),
    "TakeRequest": GoType("TakingEvent", without="time", has_idempotency_key=True),
    # A slice would make programs fail to compile that compare two of these.
    "Taken": GoType("TakeAnswer", "over", without="warnings", embeds="Decision"),
    "TokenRequest": GoType("NewToken"),
    "TotalChange": GoType("ChangeOut"),
    "Voided": GoType("VoidedOut"),
    "Warning": GoType("WarningOut"),
    "WhatIf": GoType("WhatIfDocument"),
    "WhatIfRequest": GoType("WhatIfRequest", types={"months": "*int"}),
    "WithdrawRequest": GoType("WithdrawRequest", has_idempotency_key=True),
}

# Maps whose keys the JavaScript client converts between snake_case and camelCase, as if they were fields.
JS_RENAMED_KEYS: Final = {
    *(
        "behind",
        "credits",
        "kinds",
        "left_out",
        "metrics",
        "most",
        "plans",
        "rejected",
        "versions",
        "warnings",
    )
}
TYPESCRIPT_ENUMS: Final = {
    "ChangeKind": "WithdrawRequest.kind",
    "Every": "PlanAllowanceDocument.every",
    "Limit": "PlanAllowanceDocument.limit",
    "PlanKind": "PlanDocument.kind",
    "Term": "PlanDocument.term",
}
# Of documents without names.
TYPESCRIPT_WITHOUT: Final = {"AdjustmentLine": "created_at settled_by reference"}
TYPESCRIPT: Final = {
    "Alert": TsType("AlertOut"),
    "Allowance": TsType("PlanAllowanceDocument", is_generic=True),
    "BalanceEntry": TsType("BalanceEntry"),
    "BalanceHistory": TsType("BalanceHistoryDocument"),
    "BalanceSource": TsType("BalanceSource"),
    "Backdating": TsType("BackdatingDocument"),
    "LoweredRate": TsType("LoweredRateDocument"),
    "Bill": TsType("BillDocument"),
    "Cap": TsType("CapDocument", is_generic=True),
    "CapState": TsType("CapStateDocument", extends="CapUsage"),
    "CapUsage": TsType("CapUsageDocument"),
    "ChangeSubscriptionOptions": TsType(
        "ChangeSubscriptionRequest", "account plan", "WriteOptions", types={"when": "When"}
    ),
    "Closed": TsType("ClosedDocument"),
    "Correction": TsType("CorrectionOut"),
    "CorrectionEffect": TsType("EffectOut", "joined"),
    "Entitlement": TsType("EntitlementDocument"),
    "Estimate": TsType("EstimateDocument"),
    "Feature": TsType("FeatureDocument", types={"alert_below": "Amount[]"}),
    "FeatureShare": TsType("FeatureShare"),
    "GroupTotal": TsType("GroupTotal", types={"group": "Record<string, string | null | { other: true }>"}),
    "Metric": TsType("Metric"),
    "MigrateOptions": TsType("MigrationRequest", "", "WriteOptions", types={"when": '"now" | "month_end"'}),
    "Migration": TsType("MigrationDocument"),
    "PaidCredits": TsType("PaidCreditsDocument"),
    "Period": TsType("Interval"),
    "Plan": TsType("PlanDocument"),
    "PlanLine": TsType("PlanLine"),
    "Recharge": TsType("RechargeDocument"),
    "CreditMovement": TsType("CreditMovement"),
    "RollForward": TsType("RollForwardDocument"),
    "RollForwardDebt": TsType("RollForwardDebt"),
    "RollForwardFeature": TsType("RollForwardFeature"),
    "RollForwardLine": TsType("RollForwardLine"),
    "RechargeRule": TsType("RechargeRuleDocument"),
    "RechargeState": TsType("RechargeStateDocument"),
    "RechargeTerms": TsType("NewRechargeRule", "account feature"),
    "Spend": TsType("SpendDocument"),
    "SpendRow": TsType("SpendRowDocument"),
    "StoredEvent": TsType("EventOut"),
    "SubscribeOptions": TsType("SubscribeRequest", "account plan", "WriteOptions", types={"when": "When"}),
    "Subscription": TsType("SubscriptionDocument"),
    "Taken": TsType(
        "TakeAnswer",
        types={"reason": '"limit_reached" | "no_feature" | null'},
        more=[
            "/** Is set if the server hasn't answered, and `allowed` is the caller's `otherwise`. */",
            "isUnanswered?: true;",
        ],
        description="Whether the event is stored; for a local take, tracked.",
    ),
    "TotalChange": TsType("ChangeOut"),
    "Totals": TsType("UsageRow", "account group period", description="The totals of some events."),
    "Usage": TsType(
        "Usage", "decimals alert_flags rows", "Totals", "period last_event_at", description="One total."
    ),
    "Voided": TsType("VoidedOut"),
    "Warning": TsType("WarningOut"),
    "WhatIf": TsType("WhatIfDocument"),
    "WhatIfAccount": TsType("WhatIfAccountDocument"),
    "WhatIfOptions": TsType("WhatIfRequest", "plan", "CallOptions"),
    "WhatIfOutcome": TsType("WhatIfOutcomeDocument"),
    "WhatIfTotals": TsType("WhatIfTotalsDocument"),
}
