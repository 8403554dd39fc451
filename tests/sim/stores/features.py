"""What accounts may use, while everything fails: grants among the events, and usage that draws on them.

The ledgers of copies are compared with each other, and with a recount of the log, as a part of their digests
(FOLD-1). At the end each account's grants are compared with a plain model of the committed events (GRANT-1),
by which each taking event must have been stored if there was enough left for it, and refused if not
(LIMIT-1).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from tallymark_protocol.definitions.features import (
    EVERY_DEFAULT,
    FeatureRecord,
    encode_feature,
    end_event,
    grants_metric,
    grants_schema,
    reserve_event,
)
from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.model import Allowance, Draw, Feature
from tallymark_protocol.periods.zones import UTC
from tallymark_runtime.cluster.records import feature_key, metric_key
from tallymark_runtime.coordinator import Put
from tallymark_store.ledger import Ledger

from ..world.loop import SimulationError
from .logbook import LIMIT_REACHED, LoggedEvent

DAY_NS = 86_400 * 10**9
FEATURE = Feature("api", draws=[Draw("m0"), Draw("m1", 2)], default=Allowance(30, "day"))
GRANTS = grants_metric(FEATURE.code)
TAKE, HOLD, END = (
    "take-",
    "hold-",
    "end-",
)  # begin the ids of events that take, and that make and end reservations
_TAKE_ID, _HOLD_ID, _END_ID = (b"\x01" + text.encode() for text in (TAKE, HOLD, END))


def create_feature(simulation: Any) -> None:
    """Create the feature in a `Simulation` whose metrics exist."""
    record = FeatureRecord(
        0, 1, FEATURE, [simulation.metrics.uid(draw.metric) for draw in FEATURE.draws], UTC
    )
    simulation.metrics_revision = simulation.etcd.txn(
        [],
        [
            Put(metric_key(GRANTS), encode_record(make_record(0, grants_schema(FEATURE, None)))),
            Put(feature_key(FEATURE.code), encode_feature(record)),
        ],
        [],
    ).revision


def every_of(value: int) -> str:
    """Return how often a grant of an amount is there anew; "" for once."""
    return "day" if value % 2 else ""


def amount_and_time(reservation: int) -> tuple[int, int]:
    """Return how much a reservation holds, and for how many seconds."""
    return 5 + reservation % 20, (1, 3, 600)[reservation % 3]


def properties_of(every: str, reservation: int) -> dict[str, str]:
    """Return the properties of the event that makes a grant, or makes or ends a reservation."""
    if reservation > 0:
        amount, seconds = amount_and_time(reservation)
        return reserve_event(0, FEATURE.code, amount, seconds, id=1).properties
    if reservation < 0:
        return end_event(0, FEATURE.code, f"{HOLD}{-reservation}", id=1).properties
    return {"every": every} if every else {}


class _Grant:
    """A grant, or the default allowance, of one account."""

    def __init__(self, amount: int, starts_ns: int, every: str, offset: int) -> None:
        self.amount, self.starts_ns, self.every, self.offset = amount, starts_ns, every, offset
        self.used = self.beyond = 0
        self.day = 0  # the number of the window

    def renew(self, now_ns: int) -> None:
        """Begin the window that has an instant."""
        day = (now_ns - self.starts_ns) // DAY_NS if self.every else 0
        if day != self.day:
            self.day, self.used, self.beyond = day, 0, 0

    @property
    def end_ns(self) -> int:
        """The end of the window."""
        return self.starts_ns + (self.day + 1) * DAY_NS if self.every else 2**63 - 1


def check_ledger(
    where: str,
    ledger: Ledger,
    events: Iterable[LoggedEvent],
    append_ns: Callable[[int], int],
    uid_at: dict[int, int],
    now_ns: int,
) -> None:
    """Check GRANT-1: each committed event has used up the right grants, once.

    Raises:
        SimulationError: an account has another balance.
    """
    if not ledger.features:
        return
    (record,) = ledger.features
    codes = {uid: draw.metric for uid, draw in zip(record.metrics, record.feature.draws, strict=True)}
    rates = {uid: draw.rate for uid, draw in zip(record.metrics, record.feature.draws, strict=True)}
    granted: dict[int, list[_Grant]] = {}
    held: dict[int, dict[int, tuple[int, int]]] = {}  # by account and number: amount, and expiry
    allowances: dict[int, _Grant] = {}
    for event in events:
        time_ns, uid = append_ns(event.offset), uid_at.get(event.offset, 0)
        if event.offset < ledger.first_feature_offset:
            continue
        grants = granted.setdefault(event.account, [])
        name, _, number = event.id.rpartition(b"-")
        reserved = held.setdefault(event.account, {})
        if name + b"-" == _END_ID:
            reserved.pop(int(number), None)
            continue
        amount = 0
        if name + b"-" == _HOLD_ID:
            amount, seconds = amount_and_time(int(number))
            uid = next(iter(rates))  # it takes from the feature as an event of a metric that draws on it
            if event.verdict != LIMIT_REACHED:
                reserved[int(number)] = (amount, time_ns + seconds * 10**9)
        elif uid == record.uid:
            grants.append(_Grant(event.value, time_ns, every_of(event.value), event.offset))
        is_refused = event.verdict == LIMIT_REACHED
        if is_refused and not amount:  # the model of verdicts knows uids of accepted events only
            uid = next((known for known, code in codes.items() if code == event.metric), 0)
        if uid not in rates:
            continue
        chosen = list(grants)
        if not any(grant.every for grant in grants):  # a grant that comes once adds to the default allowance
            chosen.append(allowances.setdefault(event.account, _Grant(30, 0, "day", -1)))
        for grant in chosen:
            grant.renew(time_ns)
        cost = amount or event.value * rates[uid]
        if amount or event.id.startswith(_TAKE_ID):
            others = sum(
                size for key, (size, until) in reserved.items() if until > time_ns and key != int(number)
            )
            left = max(sum(max(grant.amount - grant.used, 0) for grant in chosen) - others, 0)
            if is_refused == (cost <= left):
                raise SimulationError(
                    f"LIMIT-1: {where}: the event at {event.offset} takes {cost} of {left}, and was "
                    f"{'refused' if is_refused else 'stored'}"
                )
        if is_refused or amount:
            continue
        ordered = sorted(chosen, key=lambda grant: (grant.end_ns, grant.starts_ns, grant.offset))
        for grant in ordered:
            part = min(cost, max(grant.amount - grant.used, 0))
            grant.used += part
            cost -= part
        ordered[0].beyond += cost
    for account, grants in granted.items():
        wanted = [*grants, allowances[account]] if account in allowances else grants
        for grant in wanted:
            grant.renew(now_ns)
        found = {
            one.offset if one.every != EVERY_DEFAULT else -1: (one.used, one.beyond)
            for one in ledger.grant_balances(account, 0, now_ns)
        }
        for grant in wanted:
            if found.get(grant.offset) != (grant.used, grant.beyond):
                raise SimulationError(
                    f"GRANT-1: {where}: of account {account}'s grant at {grant.offset} are used "
                    f"{found.get(grant.offset)}, "
                    f"not {grant.used, grant.beyond}"
                )
