"""The JSON document for a sender and its backlogs."""

from __future__ import annotations

import msgspec

from tallymark import Backlog, Sender
from tallymark_protocol.periods.instants import rfc3339, to_ns


class BacklogOut(msgspec.Struct, frozen=True):
    """Usage that wasn't reported or invoiced, in the metric's units."""

    amount: str
    accounts: int
    examples: list[str]


class UnclearOut(msgspec.Struct, frozen=True, kw_only=True):
    """A report that the destination may or may not have received."""

    identifier: str
    account: str
    start: str
    end: str
    amount: str


class SenderOut(msgspec.Struct, frozen=True, kw_only=True):
    """A sender, without its secret, and how far it was behind at `checked_at`."""

    id: str
    kind: str
    url: str
    metric: str
    event_name: str
    name: str
    accounts: list[str]
    start: str
    created_at: str
    in_units: bool
    report_time: str  # which second of an hour its reports carry: "end" or "start"
    paused: str  # Why nothing is sent; empty while the sender runs.
    last_error: str
    checked_at: str | None
    behind: BacklogOut
    without_customer: BacklogOut
    refused: BacklogOut
    too_old: BacklogOut
    shared_customer: BacklogOut
    withheld: BacklogOut  # overage under a hard limit or in a trial
    uninvoiced: BacklogOut  # reported, and on no invoice of Stripe
    uninvoiced_metric: str  # The metric that has that usage by account, time and reason.
    unclear: list[UnclearOut]
    unclear_count: int
    notes: list[str]  # warnings that don't stop the reports


def _backlog(found: Backlog) -> BacklogOut:
    return BacklogOut(f"{found.amount:f}", found.accounts, found.examples)


def sender_out(sender: Sender) -> SenderOut:
    """Return the document of a sender."""
    return SenderOut(
        id=sender.id,
        kind=sender.kind,
        url=sender.url,
        metric=sender.metric_code,
        event_name=sender.event_name,
        name=sender.name,
        accounts=sender.accounts,
        start=rfc3339(to_ns(sender.start)),
        created_at=rfc3339(to_ns(sender.created_at)),
        report_time=sender.report_time,
        in_units=sender.in_units,
        paused=sender.paused,
        last_error=sender.last_error,
        checked_at=None if sender.checked_at is None else rfc3339(to_ns(sender.checked_at)),
        behind=_backlog(sender.behind),
        without_customer=_backlog(sender.unknown),
        refused=_backlog(sender.refused),
        too_old=_backlog(sender.expired),
        shared_customer=_backlog(sender.shared),
        withheld=_backlog(sender.withheld),
        uninvoiced=_backlog(sender.uninvoiced),
        uninvoiced_metric=sender.uninvoiced_code,
        unclear=[
            UnclearOut(
                identifier=one.identifier,
                account=one.account,
                start=rfc3339(one.period.start_ns),
                end=rfc3339(one.period.end_ns),
                amount=f"{one.amount:f}",
            )
            for one in sender.unclear
        ],
        unclear_count=sender.unclear_count,
        notes=sender.notes,
    )
