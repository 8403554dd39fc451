"""The changes that callers ask for, and how a caller finds out which changes a server has.

The events of an account have the values 1, 4, 16 and so on. Each digit of the account's total to the base 4
therefore says how often one event counts, also after the log has dropped the event.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Literal, NamedTuple

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME, HOUR_NS

from ..world.clock import EPOCH_NS
from ..world.loop import SimulationError

USED, TAKEN = "used", "taken"  # the metrics
USED_NS = EPOCH_NS - 3 * HOUR_NS  # the time of the events of `USED`; senders report that hour
_EVENTS = {USED: 14, TAKEN: 8}  # of an account
_LIMIT = 4**7 + 4**5  # so that the order of an account's takes decides which takes are refused
_PADDING = {"padding": "x" * 900}  # fills the log's segments
_AUDITED = ("metric_create", "key_create", "key_revoke")

Outcome = Literal["refused", "confirmed", "backed_up"]


class Change(NamedTuple):
    """An event of a metric, or a change of a kind that the audit log lists."""

    kind: str
    subject: str  # the account, the new metric's code, or the key's name
    digit: int = 0

    def __repr__(self) -> str:
        return f"{self.kind}({self.subject}, {self.digit})"

    @property
    def is_event(self) -> bool:
        return self.kind in _EVENTS

    async def make(self, client: AsyncClient, timeout: float, *, has_id: bool) -> Outcome:
        """Ask a server for the change. Raises TallymarkError."""
        subject, value, name = self.subject, 4**self.digit, repr(self) if has_id else None
        if self.kind == TAKEN:
            taken = await client.take(subject, TAKEN, value, id=name, timeout=timeout)
            return "confirmed" if taken.allowed else "refused"
        if self.kind == USED:
            event = Event(subject, USED, value, timestamp=USED_NS, id=name, properties=_PADDING)
            await client.ingest([event], timeout=timeout)
        elif self.kind == "metric_create":
            await client.metrics.create(MetricSchema(code=subject, agg_type=AggType.SUM), timeout=timeout)
        elif self.kind == "key_create":
            await client.keys.create(subject, "read", timeout=timeout, _seed=subject.encode().ljust(32))
        elif not (await client.keys.revoke(subject, timeout=timeout)).lacks_backup:
            return "backed_up"
        return "confirmed"


async def define(client: AsyncClient) -> None:
    """Create the metrics, a feature with a hard limit, and a record with a secret."""
    for code in _EVENTS:
        await client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    await client.features.create(Feature("credits", [Draw(TAKEN)], Allowance(_LIMIT, None)))
    await client.keys.renew_tokens()


class Changes:
    """Draws the changes of a run, each once."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._accounts: list[tuple[str, str]] = []  # with their metrics
        self._unused: dict[str, list[Change]] = {USED: [], TAKEN: []}
        self._keys: list[str] = []
        self._count = 0

    def draw(self) -> Change:
        self._count += 1
        (kind,) = self._rng.choices((USED, TAKEN, *_AUDITED), (20, 8, 1, 2, 1.5 * bool(self._keys)))
        name = f"n{self._count}"
        if kind in _EVENTS:
            if not (unused := self._unused[kind]):
                self._accounts.append((name, kind))
                unused += [Change(kind, name, digit) for digit in range(_EVENTS[kind])]
                self._rng.shuffle(unused)
            return unused.pop()
        if kind == "key_create":
            self._keys.append(name)
        return Change(kind, self._keys.pop(0) if kind == "key_revoke" else name)

    async def read(self, client: AsyncClient, *, is_at_rest: bool) -> set[Change]:
        """Return the changes that a server has. Raises TallymarkError, and SimulationError for a misfit."""
        events = await asyncio.gather(*(_read_account(client, *account) for account in self._accounts))
        entries = Counter(
            [
                Change(entry.kind, subject)
                async for entry in client.operations.list()
                if entry.kind in _AUDITED and (subject := entry.subject or entry.metrics[0]).startswith("n")
            ]
        )
        if is_at_rest:
            await _check_entries(client, entries)
        return set(entries).union(*events)


async def _read_account(client: AsyncClient, account: str, metric: str) -> list[Change]:
    total = int((await client.query(account, metric, ALL_TIME)).total)
    found = [Change(metric, account, digit) for digit in range(_EVENTS[metric]) if total >> 2 * digit & 1]
    if total != sum(4**change.digit for change in found):
        raise SimulationError(
            f"BUCKET-7: an event of {account} counts twice: the total is {total:b} in binary"
        )
    if metric == TAKEN and total > _LIMIT:
        raise SimulationError(f"BUCKET-7: {account} has taken {total} of {_LIMIT}")
    return found


async def _check_entries(client: AsyncClient, entries: Counter[Change]) -> None:
    metrics, keys, revoked = ({one.subject for one in entries if one.kind == kind} for kind in _AUDITED)
    found = {one.code for one in await client.metrics.list() if one.code.startswith("n")}
    found |= {key.name for key in await client.keys.list()}
    if wrong := found ^ (metrics | keys - revoked) | {one.subject for one in entries if entries[one] > 1}:
        raise SimulationError(f"BUCKET-7: the audit log and the definitions disagree about {sorted(wrong)}")
