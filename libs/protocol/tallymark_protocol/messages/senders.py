"""Messages to an instance of the alerts role that manage senders."""

from __future__ import annotations

from tallymark_protocol.messages.base import LongList, LongMap, Message, Text
from tallymark_protocol.messages.calls import Call, CallOrder, Change, KeyPrefix, Rule
from tallymark_protocol.permissions import Right


class SenderCreate(Call, frozen=True, tag="sender_create"):
    """Have a metric's usage reported to Stripe, or to an HTTPS address."""

    kind: Text  # "stripe" or "cloudevents"
    metric_code: Text
    url: Text = ""  # "": Stripe's address
    secret: Text = ""  # Stripe's key; for other addresses a bearer token, or ""
    event_name: Text = ""  # of Stripe's meter; the type of CloudEvents
    name: Text = ""  # a different name creates a separate sender, with its own report log
    account_ids: LongList[int] = []  # empty: all
    accounts: LongList[Text] = []  # the accounts as the caller named them
    start_ns: int = 0  # 0: from now on
    as_of: int = 0
    # Which second of an hour reports carry: "start" or "end". "": an existing sender keeps its setting, and a
    # new sender gets "end".
    report_time: Text = ""
    in_units: bool = False  # whether Stripe gets decimal values, rather than scaled integers
    # "list" or "next_invoice". None: an existing sender keeps its setting, and a new sender has none.
    late: Text | None = None
    is_from_file: bool = False  # as in WebhookCreate

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.SENDERS, self.kind, [self.metric_code], self.account_ids)


class SenderList(Call, frozen=True, tag="sender_list"):
    """Ask for all senders, the oldest first."""

    rule = Rule(Right.MANAGE)


class SenderUpdate(Call, frozen=True, tag="sender_update"):
    """Set what a sender does with usage that has missed its invoice."""

    sender_id: Text
    late: Text | None  # "list" or "next_invoice"; None: not stated
    as_of: int = 0

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.SENDERS, self.sender_id)


class SenderPause(Call, frozen=True, tag="sender_pause"):
    """Have a sender send nothing until it is resumed."""

    sender_id: Text
    as_of: int = 0

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.SENDERS, self.sender_id)


class SenderResume(Call, frozen=True, tag="sender_resume"):
    """Resume a paused sender, and retry refused accounts."""

    sender_id: Text
    start_ns: int = 0  # report no usage before that time; 0: as before
    as_of: int = 0
    order: CallOrder = CallOrder()

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.SENDERS, self.sender_id, order=self.order)


class SenderDelete(Call, frozen=True, tag="sender_delete"):
    """Delete a sender. Its report log is kept."""

    sender_id: Text
    as_of: int = 0

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change:
        return Change(KeyPrefix.SENDERS, self.sender_id)


class SenderSettle(Call, frozen=True, tag="sender_settle"):
    """Say what became of a report whose answer was lost for too long.

    The call can also say that the endpoint lacks a report that it had accepted.
    """

    sender_id: Text
    identifier: Text
    is_taken: bool

    rule = Rule(Right.MANAGE)


class SenderCustomers(Call, frozen=True, tag="sender_customers"):
    """Set the Stripe customers of accounts. No accounts: ask for the customers of all."""

    customers: LongMap[int, Text] = {}  # by account; "": none any more
    as_of: int = 0
    is_followed: bool = False  # whether the follower of Stripe sets them; otherwise somebody loads them

    rule = Rule(Right.MANAGE)

    def _change(self) -> Change | None:
        return Change(KeyPrefix.SENDER_CUSTOMERS, accounts=[*self.customers]) if self.customers else None


class SenderBacklog(Message, frozen=True):
    """Usage that wasn't sent."""

    amount: bytes = bytes(16)  # 128-bit
    accounts: int = 0
    examples: list[str] = []  # some of the accounts, perhaps with a cause
    largest: list[tuple[str, bytes]] = []  # some accounts with their 128-bit amounts, the largest first


class UnclearReport(Message, frozen=True):
    """A report that the endpoint may have taken or not."""

    identifier: str
    account: str
    start_ns: int  # the bounds of its usage
    end_ns: int
    amount: int
    planned_ns: int  # shortly before it was sent first


class SenderInfo(Message, frozen=True):
    """A sender, and how far it is behind as of `checked_ns`."""

    id: str
    kind: str
    url: str
    metric_code: str
    event_name: str
    name: str
    account_ids: list[int]
    accounts: list[str]
    start_ns: int
    created_at_ns: int
    ledger_code: str  # the code of the metric that holds the sender's report log
    decimals: int | None = None  # of the amounts below
    paused: str = ""  # why the sender is paused; "" if it isn't
    last_error: str = ""  # "" if the endpoint accepted the last report
    owner: str = ""  # the alerts instance that sends
    checked_ns: int = 0  # 0: not yet
    # All usage that is still to be sent, including `unknown`, `refused` and `shared`.
    behind: SenderBacklog = SenderBacklog()
    unknown: SenderBacklog = SenderBacklog()  # of accounts without a customer
    refused: SenderBacklog = SenderBacklog()  # of accounts that the endpoint refuses
    expired: SenderBacklog = SenderBacklog()  # too old to be sent
    unclear: list[UnclearReport] = []  # some of the reports whose outcome is unknown
    unclear_count: int = 0
    notes: list[str] = []  # warnings that don't stop the reports
    report_time: str = "end"  # which second of an hour its reports carry: "start" or "end"
    in_units: bool = False
    shared: SenderBacklog = SenderBacklog()  # a part of `behind`: of accounts that share their customer
    withheld: SenderBacklog = SenderBacklog()  # overage that isn't payable
    uninvoiced: SenderBacklog = SenderBacklog()  # reported, and on no invoice
    late: str | None = None  # "list" or "next_invoice"; None: not stated, which acts as "list"
    # Credits that wait, because they exceed their period's usage so far. The amount is negative.
    waiting_credit: SenderBacklog = SenderBacklog()
    unreported: SenderBacklog = (
        SenderBacklog()
    )  # `expired`, `unknown`, `refused` and `shared`, each unit once


class SendersResult(Message, frozen=True):
    """The answer to SenderList and to every change of senders: the senders concerned."""

    senders: list[SenderInfo]
    revision: int = 0  # of the coordinator, in the answer to a list


class CustomersResult(Message, frozen=True):
    """The answer to SenderCustomers."""

    count: int  # accounts with a customer
    customers: dict[int, str] = {}  # only if the call set none


SenderCall = (
    SenderCreate
    | SenderList
    | SenderUpdate
    | SenderPause
    | SenderResume
    | SenderDelete
    | SenderSettle
    | SenderCustomers
)
