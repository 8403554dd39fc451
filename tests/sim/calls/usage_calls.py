"""Calls that store usage, take from a feature, grant some of it, and read both."""

from __future__ import annotations

from typing import Any

from tallymark import Allowance, AsyncClient, Draw, Event, Feature

from .account_model import ANY, Account
from .orders import PROMISED, WITHDRAWN

ALLOWANCE = 12  # of a feature, for each account
DONE = "done"  # the answer of calls that return nothing
ID_USED = "AlreadyExistsError"
INVALID = "InvalidRequestError"
NOT_FOUND = "NotFoundError"
_HIDDEN = {"feature", "has_identity", "_events"}


def feature_of(code: str, rates: dict[str, int]) -> Feature:
    """Return a feature of the calls' profile, by the rates of its metrics."""
    return Feature(code, [Draw(metric, rate) for metric, rate in rates.items()], Allowance(ALLOWANCE, None))


class Call:
    """A call on the account of a script: to the service, and to the model.

    Attributes:
        feature: on which the account's usage draws; its maker sets it.
        is_read: whether the call changes nothing.
        has_identity: whether another process can repeat the call, and it counts once.
        resumes: whether the same process goes on with the call by repeating it, so that its answer is about
            all attempts.
        has_own_attempts: whether each attempt is a call of its own, because repeating it does no harm.
        is_queued: whether the client's queue repeats an attempt that got no answer.
        is_brief: whether the call can't take effect long after its timeout.
        excuses: errors that say that nothing has happened, and need no further reason.
        yields: whether the call has no effect once a newer one that yields as well has had one.
    """

    is_read = False
    has_identity = True
    resumes = False
    has_own_attempts = False
    is_queued = False
    is_brief = False
    excuses: frozenset[str] = frozenset()
    yields = False

    def __init__(self, account: int | str) -> None:
        self.account = account
        self.feature = ""

    def __repr__(self) -> str:
        terms = [f"{key}={value!r}" for key, value in vars(self).items() if key not in _HIDDEN]
        return f"{type(self).__name__}({', '.join(terms)})"

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        """Make the call, and return the answer as `apply` does."""
        raise NotImplementedError

    def apply(self, account: Account) -> Any:
        """Change the model, and return the right answer. An error is the name of its class."""
        raise NotImplementedError

    def is_refusal(self, answer: Any) -> bool:
        """Return whether an answer says that the call has changed nothing."""
        return isinstance(answer, str)

    def repeated(self, answer: Any) -> Any:
        """Return what the answer to a repeated call says for certain: the first one may have been carried
        out.
        """
        return answer


class Ingest(Call):
    """Store events of one account: tuples of metric, value and id."""

    resumes = True

    def __init__(self, account: int | str, events: list[tuple[str, int, str | None]]) -> None:
        super().__init__(account)
        self.events = events
        self.has_identity = all(name is not None for _, _, name in events)
        self._events = [Event(account, metric, value, id=name) for metric, value, name in events]

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        receipt = await client.ingest(self._events, timeout=timeout)
        return receipt.n_stored, receipt.n_duplicates, receipt.n_conflicts

    def apply(self, account: Account) -> Any:
        stored = duplicates = conflicts = 0
        for metric, value, name in self.events:
            known = account.find(metric, name)
            if known is None:
                account.store(metric, value, name)
                stored += 1
            else:
                duplicates += known.value == value
                conflicts += known.value != value
        return stored, duplicates, conflicts


class Take(Call):
    """Take something of the feature, if there is enough left. `otherwise` is the answer where none comes."""

    def __init__(
        self, account: int | str, metric: str, value: int, name: str | None, otherwise: bool | None = None
    ) -> None:
        super().__init__(account)
        self.metric = metric
        self.value = value
        self.name = name
        self.otherwise = otherwise
        self.has_identity = name is not None

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        taken = await client.take(
            self.account, self.metric, self.value, id=self.name, timeout=timeout, otherwise=self.otherwise
        )
        if not taken.is_certain:
            return PROMISED if taken.allowed else WITHDRAWN
        return taken.allowed, taken.left

    def promised(self) -> Call:
        """Return what the client does later, after it has said yes without an answer."""
        return Ingest(self.account, [(self.metric, self.value, self.name)])

    def apply(self, account: Account) -> Any:
        known = account.find(self.metric, self.name)
        if known is not None:
            return (True, account.left) if known.value == self.value else INVALID
        if account.cost(self.metric, self.value) > account.left:
            return False, account.left
        account.store(self.metric, self.value, self.name)
        return True, account.left

    def is_refusal(self, answer: Any) -> bool:
        return isinstance(answer, str) or not answer[0]

    def repeated(self, answer: Any) -> Any:
        return answer if isinstance(answer, str) else (answer[0], ANY)  # what is left is told as of later


class MakeGrant(Call):
    """Grant an amount of the feature."""

    def __init__(self, account: int | str, amount: int, name: str) -> None:
        super().__init__(account)
        self.amount = amount
        self.name = name

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        return await client.grant(self.account, self.feature, self.amount, id=self.name, timeout=timeout)

    def apply(self, account: Account) -> Any:
        for known in account.grants:
            if known.name == self.name:
                return False if known.terms == self.amount else ID_USED
        account.grant(self.name, self.amount)
        return True

    def repeated(self, answer: Any) -> Any:
        return ANY


class ReadTotal(Call):
    """Read the total of a metric."""

    is_read = True

    def __init__(self, account: int | str, metric: str) -> None:
        super().__init__(account)
        self.metric = metric

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        usage = await client.query_realtime(self.account, self.metric, timeout=timeout)
        return usage.count, usage.sum

    def apply(self, account: Account) -> Any:
        return account.totals(self.metric)


class ReadEntitlement(Call):
    """Read what the account may still use."""

    is_read = True

    async def make(self, client: AsyncClient, timeout: float) -> Any:
        found = await client.entitlement(self.account, self.feature, timeout=timeout)
        return found.left, found.used, found.held, found.overage

    def apply(self, account: Account) -> Any:
        return account.entitlement()
