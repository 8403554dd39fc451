"""The rules for joined accounts, which determine the account that an event counts for. Pure.

Events stay stored under the account they were sent for. A **term** says that an account's events in a range
of event time count for another account. Each metric has its own range, because joining and separating never
change sealed periods. An account's terms never overlap, and an account has no term while other accounts count
for it. Each event therefore counts for exactly one account.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.features import JOIN_PREFIX
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import JoinCredit, JoinInfo
from tallymark_protocol.metric_kinds import PLANS_UID, MetricKind, is_internal, kind_of
from tallymark_protocol.periods.zones import TIME_END_NS

# Accounts that were ever joined: a question about all accounts reads each by itself.
JOINED_MAX: Final = 2_000
TERMS_MAX: Final = 32  # of an account
WITH_CREDITS_MAX: Final = 100  # joins of an account that list credits
CREDITS_MAX: Final = 1_000  # grants that move with a join

Bounds = dict[int, int]  # an event time by the uid of a metric; 0 for metrics that aren't listed


class Term(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The time in which an account's events count for another account."""

    into_id: int
    since: Bounds  # inclusive
    until: Bounds | None = None  # exclusive; None: the join is in force

    def range_of(self, uid: int) -> tuple[int, int]:
        """Return the term's range for a metric. The range may be empty."""
        return self.since.get(uid, 0), TIME_END_NS if self.until is None else self.until.get(uid, 0)


class JoinRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The joins of an account into others. The other fields than `terms` are those of `JoinInfo`."""

    account_id: int
    into_id: int
    changes: int
    changed_ns: int
    credits: list[JoinCredit]
    moved: dict[str, int] | None
    terms: list[Term]  # in the order of time

    @property
    def is_joined(self) -> bool:
        """Whether the last join is in force."""
        return self.changes % 2 == 1


def name_of(join: JoinInfo | JoinRecord, credit: JoinCredit) -> str:
    """Return the id of the grant that a join makes."""
    return f"{JOIN_PREFIX}{join.account_id}/{(join.changes + 1) // 2}/{credit.offset}"


def is_joinable(code: str) -> bool:
    """Return whether joins concern a metric: usage and overage, but no loads, grants, alerts or reports."""
    return not is_internal(code) or kind_of(code) is MetricKind.OVERAGE


# ---------------------------------------------------------------- changes


def check_join(records: Mapping[int, JoinRecord], account_id: int, into_id: int) -> None:
    """Refuse a join that would make a chain or a cycle, or pass a bound. Raises InvalidRequestError."""
    own, other = records.get(account_id), records.get(into_id)
    if account_id == into_id:
        raise InvalidRequestError("an account can't be joined into itself")
    if own is not None and own.is_joined:
        raise InvalidRequestError("the account is joined into another account already: separate it first")
    if other is not None and other.is_joined:
        raise InvalidRequestError(
            "the target account is itself joined into another account: join into that account, or separate "
            "the two first"
        )
    if any(record.is_joined and record.into_id == account_id for record in records.values()):
        raise InvalidRequestError(
            "other accounts are joined into the account: separate them first, and join each into the target "
            "account"
        )
    if own is not None and own.moved is None:
        raise InvalidRequestError(
            "the credits of the account's last join have yet to move back: separate the account again first"
        )
    if own is None and len(records) >= JOINED_MAX:
        raise InvalidRequestError(
            f"{JOINED_MAX} accounts were joined already, which is the limit for a cluster",
            code=ErrorCode.TOO_LARGE,
        )
    if own is not None and len(own.terms) >= TERMS_MAX:
        raise InvalidRequestError(
            f"sealed periods keep {TERMS_MAX} joins of the account already, which is the limit for an "
            "account",
            code=ErrorCode.TOO_LARGE,
        )


def joined(
    records: Mapping[int, JoinRecord],
    account_id: int,
    into_id: int,
    bounds: Bounds,
    *,
    grants: list[JoinCredit],
    now_ns: int,
) -> JoinRecord:
    """Return an account's record after a join that `check_join` allows, and that starts at `bounds`."""
    own = records.get(account_id)
    changes, terms = (0, []) if own is None else (own.changes, own.terms)
    # An event would count twice, or along a chain, where the new term overlapped one of these.
    earlier = [
        term
        for record in records.values()
        for term in record.terms
        if record.account_id in {account_id, into_id} or term.into_id == account_id
    ]
    term = Term(into_id, _behind(earlier, bounds))
    return JoinRecord(
        account_id, into_id, changes + 1, now_ns, grants, None if grants else {}, [*terms, term]
    )


def separated(own: JoinRecord, bounds: Bounds, now_ns: int, *, leaves_credits: bool) -> JoinRecord:
    """Return a joined account's record after a separation that concerns the time from `bounds` on."""
    *terms, last = own.terms
    until = _behind((), bounds)
    if any(end_ns > last.since.get(uid, 0) for uid, end_ns in until.items()):
        terms.append(Term(last.into_id, last.since, until))
    return msgspec.structs.replace(
        own,
        changes=own.changes + 1,
        changed_ns=now_ns,
        moved=None if own.credits and not leaves_credits else {},
        terms=terms,
    )


def _behind(terms: Iterable[Term], bounds: Bounds) -> Bounds:
    """Return bounds before which some ended terms lie.

    The clocks of partitions differ, and so may the bounds of two changes.
    """
    found = dict(bounds)
    for term in terms:
        for uid in bounds:
            start_ns, end_ns = term.range_of(uid)
            if start_ns < end_ns:
                found[uid] = max(found[uid], end_ns)
    return {uid: time_ns for uid, time_ns in found.items() if time_ns}


# ---------------------------------------------------------------- reading


class Contribution(NamedTuple):
    """The events of one account that count for an account in the buckets of a query."""

    account_id: int
    pieces: list[tuple[int, int]]  # of the buckets
    buckets: list[int]  # by piece, the number of its bucket


class Joins:
    """All joins at one moment.

    Attributes:
        version: changes with each join and separation; 0: no account was ever joined.
        accounts: the accounts that are or were on either side of a join.
    """

    def __init__(self, records: Iterable[JoinRecord] = (), version: int = 0) -> None:
        self.version = version
        self._own: dict[int, list[Term]] = {}
        # By the account that stays, then by the joined one.
        self._others: dict[int, dict[int, list[Term]]] = {}
        for record in sorted(records, key=lambda record: record.account_id):
            for term in record.terms:
                self._own.setdefault(record.account_id, []).append(term)
                self._others.setdefault(term.into_id, {}).setdefault(record.account_id, []).append(term)
        self.accounts = frozenset({*self._own, *self._others})

    def contributions(
        self, account_id: int, uid: int, buckets: list[tuple[int, int]]
    ) -> list[Contribution] | None:
        """Return whose events of a metric count for an account, its own first.

        Return None where joins change nothing in the buckets.
        """
        away = _spans(self._own.get(account_id, ()), uid)
        others = [
            Contribution(other, *clipped(buckets, _spans(terms, uid)))
            for other, terms in self._others.get(account_id, {}).items()
        ]
        if not any(contribution.pieces for contribution in others) and not clipped(buckets, away)[0]:
            return None
        own = Contribution(account_id, *clipped(buckets, [0, *away, TIME_END_NS]))
        return [contribution for contribution in (own, *others) if contribution.pieces]

    def payer(self, account_id: int, uid: int, time_ns: int) -> int:
        """Return for which account an event of a metric counts."""
        for term in self._own.get(account_id, ()):
            start_ns, end_ns = term.range_of(uid)
            if start_ns <= time_ns < end_ns:
                return term.into_id
        return account_id

    def plans_payer(self, account_id: int, time_ns: int) -> int:
        """Return which account pays for the plan lines of a bill whose last instant is `time_ns`."""
        for term in self._own.get(account_id, ()):
            end_ns = TIME_END_NS if term.until is None else _plans_bound(term.until)
            if _plans_bound(term.since) <= time_ns < end_ns:
                return term.into_id
        return account_id

    def payers(self, account_id: int) -> list[int]:
        """Return the other accounts for which an account's events count at some time."""
        return sorted({term.into_id for term in self._own.get(account_id, ())})

    def paid_ranges(self, account_id: int, uid: int) -> list[tuple[int, int, int]]:
        """Return the start, the end and the paying account of each of an account's terms for a metric."""
        return [(*term.range_of(uid), term.into_id) for term in self._own.get(account_id, ())]

    def joined_into(self, account_id: int) -> list[int]:
        """Return the other accounts whose events count for an account at some time."""
        return list(self._others.get(account_id, ()))

    def terms_of(self, account_id: int) -> list[Term]:
        """Return the terms that name an account."""
        others = self._others.get(account_id, {}).values()
        return [*self._own.get(account_id, ()), *(term for terms in others for term in terms)]

    def changed(self, uid: int, buckets: list[tuple[int, int]]) -> list[int]:
        """Return in order the accounts for which `contributions` has an answer."""
        whole = [(buckets[0][0], buckets[-1][1])]
        return [
            account
            for account in sorted(self.accounts)
            if self.contributions(account, uid, whole) is not None
        ]


def _plans_bound(bounds: Bounds) -> int:
    """Return the bound for plan lines.

    Where a record has none, the latest bound of a metric stands for it.
    """
    return bounds.get(PLANS_UID) or max(bounds.values(), default=0)


def _spans(terms: Iterable[Term], uid: int) -> list[int]:
    """Return the spans of an account's terms for a metric; ranges that touch become one."""
    spans: list[int] = []
    for start, end in (term.range_of(uid) for term in terms):
        if start < end:
            spans = [*spans[:-1], end] if spans[-1:] == [start] else [*spans, start, end]
    return spans
