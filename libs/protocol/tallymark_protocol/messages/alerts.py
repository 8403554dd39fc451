"""Messages that read alerts and manage webhooks."""

from __future__ import annotations

from tallymark_protocol import limits
from tallymark_protocol.errors import NotAllowedError, WireError
from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages.base import Consistency, LongList, Message, ShortMap, Text
from tallymark_protocol.messages.calls import (
    Call,
    Change,
    KeyPrefix,
    ManyRows,
    Metrics,
    NodeCall,
    QueryCall,
    Rule,
)
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.names import range_warnings
from tallymark_protocol.permissions import (
    Permissions,
    Right,
    check_accounts,
    check_metrics,
    check_one_account,
)


class StoreAlerts(NodeCall, frozen=True, tag="store_alerts"):
    """Alert records of a partition from a position on, in log order, raised in [start_ns, end_ns).

    `account_ids` and `metric_codes` select several accounts and metrics. A code in `metric_codes` stands for
    every metric that ever had it, and need not exist.
    """

    partition: int
    account_id: int | None = None
    metric_code: str | None = None
    from_position: int = 0  # position in the partition's sequence of alert records
    limit: int = 1_000
    consistency: Consistency = Consistency.LEADER
    start_ns: int = 0  # bounds the append time of the crossing event
    end_ns: int = 2**63 - 1
    account_ids: list[int] = []  # empty: all
    metric_codes: list[str] = []  # empty: all
    newest: bool = False  # begin no earlier than `limit` records before the end


class AlertRecord(Message, frozen=True):
    """A threshold crossing."""

    id: str
    account_id: int
    metric_code: str
    threshold_code: str
    threshold_value: int
    period_start_ns: int
    period_end_ns: int
    value_at_cross: bytes  # 16 bytes
    first_multiple: bytes  # 16 bytes; 1 unless the threshold recurs
    last_multiple: bytes
    triggered_at_ns: int  # append time of the crossing event
    event_offset: int
    partition: int
    position: int  # rises by 1 per alert record, and by more where an earlier log was restored
    account: str = ""  # the account's name, if it has one
    # Only in a feature's alert: the amount that recurring grants include (-1: unlimited), and the amount that
    # is left. `value_at_cross` is then the amount used.
    balance: tuple[int, int] | None = None
    # Only in a cap's alert: the cap's code, and the value of its dimension. `balance` then describes the
    # cap's count.
    cap: str = ""
    cap_value: str | None = None
    cap_label: int = 0  # within a store, a number that stands for `cap` and `cap_value`
    runs_out_ns: int = 0  # of an alert on the pace: when the grants will be used up
    decimals: int | None = None  # of the amounts; None: unknown, as for a deleted metric
    unit: str = ""  # the name of the feature's unit

    @property
    def metric_uid(self) -> int:
        """The uid of the metric, which is a part of the id."""
        return int(self.id.split("-")[3])


class AlertsResult(Message, frozen=True):
    """A page of alert records; `next_position` is the position after it, also when the page is empty."""

    alerts: list[AlertRecord]
    next_position: int
    more: bool
    as_of: int = -1  # -1 from an older store
    lag: int = 0
    silence_ms: int = 0
    end: int = -1  # the position of the next record to be raised; -1 from an older store


class StoreTail(NodeCall, frozen=True, tag="store_tail"):
    """Ask a store for new alert records of partitions that it leads.

    It answers at the first record, or after the wait. It refuses at once a partition that it doesn't lead.
    """

    positions: dict[int, int]  # by partition the position to read from
    limit: int = 1_000  # records in all
    wait_ms: int = 0
    skips: bool = False  # whether the caller understands `TailPart.start`


class TailPart(Message, frozen=True):
    """New alert records of one partition, without a gap from `start` on."""

    partition: int
    alerts: list[AlertRecord]
    end: int  # behind the last record that the partition has without a gap from `start` on
    # The partition has, and will ever have, no record between the requested position and this one; -1: they
    # are equal.
    start: int = -1


class TailResult(Message, frozen=True):
    """The answer to StoreTail. A partition without new records is in neither field."""

    parts: list[TailPart]
    refused: dict[int, WireError] = {}


class QueryAlerts(Call, QueryCall, frozen=True, tag="query_alerts"):
    """Alert records raised in [start_ns, end_ns); `since` maps partition to the position to read from."""

    account_id: int | None = None
    metric_code: Text | None = None
    since: ShortMap[int, int] = {}
    limit: int = 1_000
    consistency: Consistency = Consistency.LEADER
    start_ns: int = 0  # bounds the append time of the crossing event
    end_ns: int = 2**63 - 1
    newest: bool = False  # the last `limit` records, not the first; an older node answers with `more`

    rule = Rule(Right.READ, metrics=Metrics.ONE)

    def has_many_rows(self) -> bool:
        """Return whether the page is long."""
        return self.limit > limits.FEW_ROWS

    def _check_accounts(self, permissions: Permissions) -> None:
        check_one_account(permissions, self.account_id, self.metric_code, "alerts")

    def warnings(self, _answer: object, /) -> Warnings:
        """Return the warnings about the call's ranges."""
        return range_warnings(Period(self.start_ns, self.end_ns))


class AlertsFetch(Call, frozen=True, tag="alerts_fetch"):
    """Ask for a subscriber's next alerts. The answer comes at the first alert, or after the wait.

    The caller keeps the cursor, so any instance can answer: it goes on from `since`.
    """

    account_ids: LongList[int] = []  # empty: all
    metric_codes: LongList[Text] = []  # empty: all
    # By partition; a missing one starts at its first alert; None: from now on.
    since: ShortMap[int, int] | None = None
    limit: int = 64
    wait_ms: int = 0

    rule = Rule(Right.READ)

    def _check_accounts(self, permissions: Permissions) -> None:
        if not self.account_ids:
            raise NotAllowedError("the key is bound to accounts: ask for their alerts")
        check_accounts(permissions, self.account_ids)

    def _check_metrics(self, permissions: Permissions) -> None:
        if not self.metric_codes:
            raise NotAllowedError("the key is bound to metrics: name them")
        check_metrics(permissions, self.metric_codes)


class AlertsBatch(Message, frozen=True):
    """The answer to AlertsFetch: matching alerts, in order within each partition.

    `next` is the `since` that goes on after them, and after alerts that don't match. It names every
    partition.
    """

    alerts: list[AlertRecord]
    next: dict[int, int]


# Calls that change webhooks, senders and keys have `as_of`: the coordinator's revision as of which their
# caller knows these, from the answer to a list. Whatever others have changed since stays: the error is
# CHANGED, or NOT_FOUND where a call deletes a recreated object. 0, as from older clients: that doesn't
# matter.


class WebhookCreate(Call, frozen=True, tag="webhook_create"):
    """Have matching alerts posted to a URL, from now on, or from the first one."""

    url: Text
    secret: Text = ""  # "whsec_" and base64 of 24 to 64 bytes; "": the service makes one
    account_ids: LongList[int] = []  # empty: all
    metric_codes: LongList[Text] = []  # empty: all
    description: Text = ""
    from_start: bool = False
    accounts: LongList[Text] = []  # the accounts as the caller named them
    is_from_file: bool = False  # whether a definitions file asks for it; in a separate copy it starts paused

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.WEBHOOKS, metrics=self.metric_codes, accounts=self.account_ids)


class WebhookList(Call, frozen=True, tag="webhook_list"):
    """Ask for all webhooks, the oldest first."""

    rule = Rule(Right.MANAGE)


class WebhookDelete(Call, frozen=True, tag="webhook_delete"):
    """Delete a webhook, its pending alerts and its dead letters."""

    webhook_id: Text
    as_of: int = 0

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.WEBHOOKS, self.webhook_id)


class WebhookDeadLetters(Call, ManyRows, frozen=True, tag="webhook_dead_letters"):
    """Ask for the alerts that could not be delivered to a webhook, the oldest first."""

    webhook_id: Text
    limit: int = 100

    rule = Rule(Right.MANAGE)


class WebhookRedeliver(Call, frozen=True, tag="webhook_redeliver"):
    """Try dead letters again as new deliveries."""

    webhook_id: Text
    alert_ids: LongList[Text] = []  # empty: all

    rule = Rule(Right.MANAGE)


class WebhookResume(Call, frozen=True, tag="webhook_resume"):
    """End a webhook's pause. In a separate copy, only alerts from now on are posted."""

    webhook_id: Text

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.WEBHOOK_PROGRESS, self.webhook_id)


class WebhookInfo(Message, frozen=True):
    """A webhook, and the state of its deliveries."""

    id: str
    url: str
    account_ids: list[int]
    metric_codes: list[str]
    description: str
    created_at_ns: int
    secret: str = ""  # only in the answer to WebhookCreate
    pending: int = 0  # failed deliveries that will be tried again
    dead: int = 0  # dead letters
    paused: str = ""  # why new alerts aren't tried; "" while they are
    last_error: str = ""  # of the last attempt; "" if it succeeded
    owner: str = ""  # the alerts instance that delivers
    accounts: list[str] = []  # as in WebhookCreate


class WebhooksResult(Message, frozen=True):
    """The answer to WebhookList and to every change of webhooks: the webhooks concerned."""

    webhooks: list[WebhookInfo]
    revision: int = 0  # of the coordinator, in the answer to a list


class DeadLetter(Message, frozen=True):
    """An alert that could not be delivered."""

    alert: AlertRecord
    attempts: int
    first_ns: int  # time of the first attempt
    last_ns: int
    error: str  # the error of the last attempt


class DeadLettersResult(Message, frozen=True):
    """Answer to WebhookDeadLetters."""

    letters: list[DeadLetter]
    count: int  # the number of all dead letters


class AlertsPage(Message, frozen=True):
    """The answer to QueryAlerts; `next` is the `since` that continues after the page."""

    alerts: list[AlertRecord]
    next: dict[int, int]
    more: bool
    as_of: dict[int, int] = {}
    lag: dict[int, int] = {}
    silence_ms: dict[int, int] = {}
