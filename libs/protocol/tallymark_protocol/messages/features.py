"""Messages that manage features and query entitlements."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.definitions.features import DEFAULT_PRIORITY, grants_metric
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.messages.base import AccountsOfBatch, LongList, Message, Text
from tallymark_protocol.messages.calls import Accounts, Call, Change, KeyPrefix, Metrics, NodeCall, Rule
from tallymark_protocol.messages.metrics import Found
from tallymark_protocol.model import Feature
from tallymark_protocol.permissions import Permissions, Right, check_accounts, check_metrics, check_sets_caps


class StoreEntitlement(NodeCall, frozen=True, tag="store_entitlement"):
    """Ask a partition's leader what an account may use of a feature. The answer is an EntitlementResult."""

    partition: int
    account_id: int
    feature: str


class GrantBalance(Message, frozen=True):
    """What an account has of a grant, or of a feature's default allowance."""

    amount: int  # for each window; -1: unlimited
    used: bytes  # 16 bytes; in the window
    beyond: bytes  # 16 bytes; usage in the window for which no grant had anything left
    starts_ns: int
    expires_ns: int
    window_start_ns: int
    window_end_ns: int
    every: int  # 0: one-time; 1, 2, 3: resets each day, month, year; 4: the default allowance
    offset: int  # of the event that made the grant; -1 of a default allowance
    overage_max: int = 0  # 0: the limit is hard; -1: the limit is soft, and overage is unlimited
    is_of_plan: bool = False  # whether a subscription has made the grant; its offset is then below -1
    carried: int = 0  # the part of `amount` that has rolled over from earlier windows
    is_moved: bool = False  # whether the ledger knows that a join has moved the grant's credits
    # The offsets `[start, end)` of the grant's changes since that move. A gateway forwards these changes to
    # the grant that has received the credits.
    to_forward: tuple[int, int] = (0, 0)
    is_paid: bool = False
    label: str = ""
    payment: Payment | None = None
    priority: int = DEFAULT_PRIORITY


class PaceEstimate(Message, frozen=True):
    """An account's recent pace, and what follows from it (ADR 57)."""

    cost: int  # of the days on which the pace rests
    days: int
    runs_out_ns: int  # 0: the grants last, or have run out already
    month_total: int  # the usage at the end of the account's month, with overage
    month_end_ns: int
    has_run_out: bool  # nothing is left, or too little for the account's takes


class EntitlementResult(Message, frozen=True):
    """The answer to StoreEntitlement: the account's grants of the feature, past and future ones included."""

    grants: list[GrantBalance]
    now_ns: int
    partition: int
    held: int = 0  # the amount that reservations hold of the grants in force
    # `Cap.counts` of the caps on the whole account that are used up. It has "usage" too if takes fail because
    # the account is erased, or new to a full store.
    full_caps: list[str] = []
    outlasting: int = 0  # the further amount that reservations hold of windows or grants that have ended
    estimate: PaceEstimate | None = None
    name: str = ""  # of the feature
    is_switch: bool = False  # whether no metric draws on the feature
    debt: int = 0  # the account's open debt
    # The revision and the amount of each move of debt to or from the account, by the move's name (see
    # `DebtStep`). None: the feature has never carried debt.
    debt_moves: dict[str, tuple[int, int]] | None = None
    decimals: int | None = None  # of the feature's amounts; None: unknown
    # The running period's usage, and the part of it that is overage. None: the store runs an older release.
    period: tuple[int, int] | None = None
    is_erased: bool = False  # whether the account is


class _FeatureChange(Call, frozen=True):
    """Base of the calls that store a feature."""

    feature: Feature

    rule = Rule(Right.MANAGE)

    def _named_metrics(self) -> Sequence[str]:
        return [draw.metric for draw in self.feature.draws]

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [grants_metric(self.feature.code), *self._named_metrics()])

    def _change(self) -> Change:
        return Change(KeyPrefix.FEATURES, self.feature.code, [grants_metric(self.feature.code)])


class FeatureCreate(_FeatureChange, frozen=True, tag="feature_create"):
    """Create a feature."""


class FeatureUpdate(_FeatureChange, frozen=True, tag="feature_update"):
    """Change a feature: everything but its code and its time zone."""

    found: Found | None = None  # as in MetricUpdate
    knows_prices: bool = False  # as in FeatureList
    knows_books: bool = False
    knows_caps: bool = False
    knows_units: bool = False


class FeatureDelete(Call, frozen=True, tag="feature_delete"):
    """Delete a feature, and its grants with it."""

    code: Text
    found: Found | None = None  # as in MetricDelete
    knows_prices: bool = False  # as in FeatureList
    knows_books: bool = False
    knows_caps: bool = False
    knows_units: bool = False

    rule = Rule(Right.MANAGE)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [grants_metric(self.code)])

    def _change(self) -> Change:
        return Change(KeyPrefix.FEATURES, self.code, [grants_metric(self.code)])


class FeatureList(Call, frozen=True, tag="feature_list"):
    """All features."""

    knows_prices: bool = False  # whether the caller can read rates that depend on a dimension
    knows_books: bool = False  # whether the caller can read alert thresholds and soft limits
    knows_caps: bool = False
    knows_units: bool = False

    rule = Rule(
        Right.INGEST, Right.READ, Right.MANAGE, accounts=Accounts.UNCHECKED, metrics=Metrics.UNCHECKED
    )


class FeaturesResult(Message, frozen=True):
    """The answer to every Feature call: the features concerned."""

    features: list[Feature]
    found: dict[str, Found] = {}  # their versions, by code
    decimals: dict[str, int] = {}  # of the amounts, by feature


class FeatureUnitsGet(Call, frozen=True, tag="feature_units_get"):
    """Ask how the amounts of some features are scaled. The answer is a FeatureUnits."""

    features: LongList[Text]
    with_names: bool = False  # whether the answer includes the units' names

    rule = Rule(*Right, accounts=Accounts.UNCHECKED, for_customers=True)

    def _check_further(self, permissions: Permissions) -> None:
        if permissions.is_customer:  # a customer writes amounts only when it sets its own caps
            check_sets_caps(permissions)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, map(grants_metric, self.features))


class FeatureUnit(Message, frozen=True):
    """How a feature's amounts are scaled and shown."""

    decimals: int  # the decimals of its metrics plus the decimals of its unit
    name: str = ""


class FeatureUnits(Message, frozen=True):
    """The answer to FeatureUnitsGet."""

    units: dict[str, FeatureUnit]  # by code, of the features that exist


class Entitlement(Call, frozen=True, tag="entitlement"):
    """Ask what an account may use of a feature. The answer is an EntitlementResult."""

    account_id: int
    feature: Text

    rule = Rule(Right.READ, accounts=Accounts.ONE, metrics=Metrics.FEATURE, for_customers=True)


class EntitlementEach(NodeCall, frozen=True, tag="entitlement_each"):
    """An Entitlement for each of some accounts of one partition. The answer is an EntitlementResults."""

    account_ids: AccountsOfBatch
    feature: str


class StoreEntitlementEach(NodeCall, frozen=True, tag="store_entitlement_each"):
    """Pass an EntitlementEach on to the leader of its partition."""

    partition: int
    account_ids: AccountsOfBatch
    feature: str


class EntitlementResults(Message, frozen=True):
    """The answer to EntitlementEach."""

    # None for an account whose answer would have to wait: ask for it with a single Entitlement.
    results: list[EntitlementResult | None]


class ShareGet(Call, frozen=True, tag="share_get"):
    """Reserve a part of what an account has left, from which the caller answers takes itself (ADR 39).

    The answer is a Share.
    """

    account_id: int
    metric_code: Text
    id: Text  # of the reservation
    wanted: int  # in the metric's values; for a COUNT metric in events
    covered: LongList[Text] | None = None  # the only metrics of the key for which a node asks; None: all

    rule = Rule(Right.INGEST, accounts=Accounts.ONE, metrics=Metrics.ONE)


class Share(Message, frozen=True):
    """The answer to ShareGet."""

    granted: int  # in the unit of `wanted`; 0: nothing is reserved, and the server decides each take
    feature: str  # "": the metric draws on no feature
    left: int | None  # of the feature, besides the share; None: unlimited
    over: int
    resets_ns: int | None
    usable_ns: int  # for how long the share is usable, counted from when the call was sent
    now_ns: int
    count_only: bool  # whether each event takes 1 of `granted`, whatever its value
    rate: int = 1  # how much of the feature is reserved for each 1 of `granted`
    decimals: int | None = None  # of the feature's amounts; None: unknown


class SharesInUse(Message, frozen=True):
    """A client's shares of one account and metric. The last two fields are those of their `Share`."""

    account_id: int
    metric_code: Text
    feature: Text
    rate: int


class SharesCheck(Call, frozen=True, tag="shares_check"):
    """Ask which shares their accounts' terms no longer cover. The answer is a SharesEnded."""

    shares: LongList[SharesInUse]

    rule = Rule(Right.INGEST)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_accounts(permissions, [share.account_id for share in self.shares])

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [share.metric_code for share in self.shares])


class StoreShares(NodeCall, frozen=True, tag="store_shares"):
    """Pass a SharesCheck on to the leader of some of its accounts."""

    partition: int
    shares: list[SharesInUse]


class SharesEnded(Message, frozen=True):
    """The answer to SharesCheck. A share isn't listed if its leader doesn't answer in time."""

    positions: list[int]  # in the call's list
