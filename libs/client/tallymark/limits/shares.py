"""Decides which takes a client's shares answer, when to ask for a share, and when to release one (ADR 39).

Pure. A **holding** is what the client knows of one account and metric. Callers use `find` and `spend`, and
the client's loop uses the rest, all under one lock. Times are of the client's monotonic clock.

A share is first usable, then **retired**: it answers nothing more, and waits until the events taken from it
are stored. Only then is it released, so the server always counts a served take either as usage or as
reserved.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from tallymark.answers.entitlements import Taken
from tallymark.connections.account_numbers import Account
from tallymark_protocol import limits
from tallymark_protocol.amounts import DECIMALS_KEY
from tallymark_protocol.messages import Share
from tallymark_protocol.periods.instants import SECOND_NS, from_ns

HOLDINGS_MAX: Final = 4_096  # the server decides the takes of further ones
IDLE_NS: Final = SECOND_NS  # without takes, after which shares go back
_SHARES_MAX: Final = 2  # usable ones of a holding: one in use, and its successor
_RETIRED_MAX: Final = 4 * HOLDINGS_MAX  # at which the client asks for no more
_ASKING_MAX: Final = 16  # requests under way: more would delay the takes that the server decides
_LASTING_NS: Final = 4 * SECOND_NS  # for which a share should suffice, at the observed rate
_GROWTH_MAX: Final = 16  # times what was taken since the last request: a short burst says little of the rate
_FAILED_NS: Final = 10 * SECOND_NS  # from a refused request to the next one

Subject = tuple[Account, str]  # an account and a metric


class HeldShare(msgspec.Struct, eq=False, gc=False):
    """A share that the server has reserved for this client."""

    account: Account
    id: str
    answer: Share
    resets_at: dt.datetime | None
    remaining: int  # of `answer.granted`
    renew_ns: int  # from when a take asks for a successor
    until_ns: int  # exclusive: it answers takes before
    # The server's time minus the client's, or a little less. So each event is timed within the share's usable
    # time.
    offset_ns: int
    position: int = 0  # how many events the client had queued after the last take from it


class Holding(msgspec.Struct, eq=False):
    """The shares and the demand of one account and metric."""

    subject: Subject
    since_ns: int  # of the last request, or of the first take
    taken_ns: int  # of the last take
    served_ns: int = 0  # when a share last came, or answered a take
    ask_ns: int = 0  # before which the client asks for no share
    takes: int = 0  # since `since_ns`, like the next two fields
    demand: int = 0  # the sum of the takes' values
    largest: int = 0
    count_only: bool = False
    is_asking: bool = False  # whether a request is due or under way
    shares: list[HeldShare] = []  # the usable ones, the oldest first


class Request(NamedTuple):
    """A request for a share."""

    holding: Holding
    wanted: int
    largest: int  # the largest take that the share should cover


class InUse(NamedTuple):
    """What the server checks of usable shares."""

    account: Account
    metric_code: str
    feature: str
    rate: int


class Shares:
    """The shares of one client.

    Args:
        takes_min: how many takes within a second make the client ask for a holding's first share. None: any
            two without a pause.

    Attributes:
        due: the holdings that need a share. `requests` empties it.
    """

    def __init__(self, takes_min: int | None = None) -> None:
        self._takes_min = takes_min
        self.due: list[Holding] = []
        self._asking = 0  # how many holdings have `is_asking`
        self._holdings: dict[Subject, Holding] = {}
        self._retired: dict[HeldShare, None] = {}

    # ------------------------------------------------------------ takes

    def find(self, subject: Subject, value: int, now_ns: int) -> HeldShare | None:
        """Note a take, and return a share that covers it; None if the server has to decide."""
        holding = self._holdings.get(subject)
        if holding is None:
            if len(self._holdings) >= HOLDINGS_MAX:
                return None
            holding = self._holdings[subject] = Holding(subject, now_ns, now_ns)
        cost = 1 if holding.count_only else value
        holding.taken_ns = now_ns
        holding.takes += 1
        holding.demand += cost
        if cost > holding.largest:
            holding.largest = cost
        shares = holding.shares
        for share in shares:
            if cost <= share.remaining and now_ns < share.until_ns:
                holding.served_ns = now_ns
                if share is not shares[0]:
                    self._retired[shares.pop(0)] = None
                if 2 * (share.remaining - cost) <= share.answer.granted or now_ns >= share.renew_ns:
                    self._want(holding, now_ns)
                return share
        if self._takes_min is not None and not shares and now_ns - holding.since_ns > SECOND_NS:
            holding.since_ns, holding.takes, holding.demand = now_ns, 1, cost
        # A share for a lone take would only add two records to the log.
        if holding.takes >= (self._takes_min or 2):
            self._want(holding, now_ns)
        return None

    def _want(self, holding: Holding, now_ns: int) -> None:
        if (
            not holding.is_asking
            and len(holding.shares) < _SHARES_MAX
            and now_ns >= holding.ask_ns
            and self._asking < _ASKING_MAX
            and len(self._retired) < _RETIRED_MAX
        ):
            holding.is_asking = True
            self._asking += 1
            self.due.append(holding)

    def spend(self, subject: Subject, share: HeldShare, value: int, position: int) -> Taken:
        """Take from the share that `find` returned, for the event queued as number `position` (from 1)."""
        share.remaining -= 1 if share.answer.count_only else value
        share.position = position
        last = self._holdings[subject].shares[-1]
        answer, left = last.answer, last.answer.left
        if left is not None:
            left += answer.rate * (share.remaining if share is last else share.remaining + last.remaining)
        taken = Taken(allowed=True, left=left, resets_at=last.resets_at, reason=None, over=answer.over)
        taken.__dict__[DECIMALS_KEY] = answer.decimals
        return taken

    # ------------------------------------------------------------ requests

    def requests(self, now_ns: int) -> list[Request]:
        """Return the requests to send. Each one needs a call of `receive`."""
        found = []
        for holding in self.due:
            at_rate = holding.demand * _LASTING_NS // max(now_ns - holding.since_ns, 1)
            wanted = max(min(at_rate, _GROWTH_MAX * holding.demand), 4 * holding.largest, limits.SHARE_MIN)
            found.append(Request(holding, min(wanted, limits.VALUE_MAX), holding.largest))
            holding.since_ns, holding.takes, holding.demand, holding.largest = now_ns, 0, 0, 0
        self.due = []
        return found

    def receive(
        self, request: Request, name: str, answer: Share | None, *, sent_ns: int, now_ns: int
    ) -> None:
        """Take the answer that came at `now_ns`; None if the server has refused the request."""
        holding = request.holding
        holding.is_asking = False
        self._asking -= 1
        if answer is None:
            holding.ask_ns = now_ns + _FAILED_NS
            return
        until_ns = sent_ns + answer.usable_ns
        if answer.granted < (1 if answer.count_only else max(request.largest, 1)):
            holding.ask_ns = until_ns
        holding.count_only = answer.count_only
        if not answer.granted:
            return
        share = HeldShare(
            account=holding.subject[0],
            id=name,
            answer=answer,
            resets_at=None if answer.resets_ns is None else from_ns(answer.resets_ns),
            remaining=answer.granted,
            renew_ns=until_ns - answer.usable_ns // 5,
            until_ns=until_ns,
            offset_ns=answer.now_ns - now_ns,
        )
        if now_ns < holding.ask_ns:  # it is too small, or was recalled on its way
            self._retired[share] = None
        else:
            holding.shares.append(share)
            holding.served_ns = now_ns

    # ------------------------------------------------------------ releases

    def sweep(self, now_ns: int) -> None:
        """Retire the shares that are spent, over or idle, and forget idle holdings."""
        for holding in list(self._holdings.values()):
            is_idle = now_ns - holding.served_ns >= IDLE_NS
            for share in list(holding.shares):
                if is_idle or not share.remaining or now_ns >= share.until_ns:
                    holding.shares.remove(share)
                    self._retired[share] = None
            if not holding.shares and not holding.is_asking and now_ns - holding.taken_ns >= IDLE_NS:
                del self._holdings[holding.subject]

    def recall(self, accounts: Iterable[Account] | None, now_ns: int) -> None:
        """Retire some accounts' shares (None: all), and have the server decide their takes for a while."""
        named = None if accounts is None else set(accounts)
        for holding in self._holdings.values():
            if named is None or holding.subject[0] in named:
                self._recall(holding, now_ns)

    def in_use(self) -> list[InUse]:
        """Return the usable shares, for a check by the server."""
        found = (
            InUse(*subject, share.answer.feature, share.answer.rate)
            for subject, holding in self._holdings.items()
            for share in holding.shares
        )
        return [*dict.fromkeys(found)]

    def end(self, ended: Iterable[InUse], now_ns: int) -> None:
        """Recall the shares that the server has found uncovered, with their successors."""
        for one in ended:
            if (holding := self._holdings.get((one.account, one.metric_code))) is not None:
                self._recall(holding, now_ns)

    def _recall(self, holding: Holding, now_ns: int) -> None:
        self._retired.update(dict.fromkeys(holding.shares))
        holding.shares = []
        holding.ask_ns = max(holding.ask_ns, now_ns + IDLE_NS)

    def releasable(self, finished: int) -> list[HeldShare]:
        """Return the retired shares whose events are among the first `finished` ones, which are stored."""
        return [share for share in self._retired if share.position <= finished]

    def forget(self, released: Iterable[HeldShare]) -> None:
        """Forget shares whose reservations have ended."""
        for share in released:
            del self._retired[share]
