"""The base class of calls, with which each call declares who may make it and its audit entry (ADR 58).

A call states its rights and its scope in `rule`. A rule that depends on the call's fields overrides a hook of
`Call`. The defaults refuse: a key that is bound to accounts or metrics, or a customer token, may make only
the calls that say so. A call's handler is bound in its service (`tallymark_runtime.server.handlers`).
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.errors import NotAllowedError
from tallymark_protocol.input_warnings import Warnings
from tallymark_protocol.messages.base import Message
from tallymark_protocol.metric_kinds import AUDIT_CODE, UNRATED_CODE
from tallymark_protocol.periods.names import range_warnings, resolved_by
from tallymark_protocol.permissions import (
    EVERYTHING,
    ONLY_NODES,
    ONLY_THE_CLUSTER,
    ONLY_TOTALS,
    Permissions,
    Right,
    check_accounts,
    check_metrics,
    check_right,
    check_shown,
)


class Accounts(enum.Enum):
    """The accounts that a call concerns. A key that is bound to accounts must cover them."""

    ALL = enum.auto()
    ONE = enum.auto()  # `account_id`; None stands for all
    ONE_WITHOUT_LOADS = enum.auto()  # as ONE, and `metric_code` must not be the internal metric of a load
    UNCHECKED = enum.auto()  # none, or other code checks them or filters the answer


class Metrics(enum.Enum):
    """The metrics that a call concerns. A key that is bound to metrics must cover them."""

    ALL = enum.auto()
    ONE = enum.auto()  # `metric_code`; None stands for all
    FEATURE = enum.auto()  # the metric that holds the grants of `feature`
    UNCHECKED = enum.auto()  # none, or other code checks them or filters the answer


class Rule:
    """Who may make a call.

    Args:
        right: a right that allows the call.
        alternatives: other rights, each of which allows the call as well.
        accounts: that the call concerns, unless the call overrides `_check_accounts`.
        metrics: that the call concerns, unless the call overrides `_check_metrics`.
        for_customers: whether a customer token may make the call.
    """

    __slots__ = ("accounts", "for_customers", "metrics", "rights")

    def __init__(
        self,
        right: Right,
        *alternatives: Right,
        accounts: Accounts = Accounts.ALL,
        metrics: Metrics = Metrics.ALL,
        for_customers: bool = False,
    ) -> None:
        self.rights = (right, *alternatives)
        self.accounts = accounts
        self.metrics = metrics
        self.for_customers = for_customers


class Callers(enum.Enum):
    """Who may make a call that no right applies to."""

    NODES = enum.auto()
    AUTHENTICATED = enum.auto()  # every valid key and customer token


class KeyPrefix(enum.Enum):
    """The prefixes of the coordinator keys whose changes are in the audit log."""

    METRICS = b"metrics/"
    FEATURES = b"features/"
    PLANS = b"plans/"
    LOADS = b"loads/"
    JOINS_VERSION = b"joins/version"
    ACCESS = b"access/"
    KEYS = b"access/key/"
    WEBHOOKS = b"webhooks/"
    WEBHOOK_PROGRESS = b"webhook_progress/"
    SENDERS = b"senders/"
    SENDER_CUSTOMERS = b"sender_customers/"
    STRIPE_PAUSED = b"stripe/paused"
    TEST_CLOCK = b"test_clock"


class CallOrder(Message, frozen=True):
    """The position of a call among its client's calls.

    A leader uses it to recognise a retry that a later call has overtaken.
    """

    client: int = 0  # random
    sequence: int = 0


class Change(NamedTuple):
    """What a call changes, for its entry in the audit log."""

    # The coordinator's keys that the call changes. The entry is stored with the call's first write to them.
    # None: a partition's leader makes the change.
    prefix: KeyPrefix | None = None
    subject: str = ""
    metrics: Sequence[str] = ()
    accounts: Sequence[int] = ()
    kind: str = ""  # "": the call's tag
    reason: str = ""
    order: CallOrder | None = None  # makes the entry's name the same for all retries of the call
    # A value from which the entry's name is derived if there is no `order`. If a leader makes the change, the
    # name is derived from both.
    identity: object = None


class Call(Message, frozen=True):
    """Base of the bodies of CALL frames. Defining a subclass without a `rule` raises TypeError."""

    rule: ClassVar[Rule | Callers]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not isinstance(getattr(cls, "rule", None), Rule | Callers):
            raise TypeError(f"{cls.__name__} must say who may make it: set `rule`")

    def check_allowed(self, permissions: Permissions) -> None:
        """Refuse the call unless a caller's permissions cover it.

        Raises:
            NotAllowedError: the message says which right, account or metric is missing.
        """
        rule = self.rule
        if permissions is EVERYTHING or rule is Callers.AUTHENTICATED:
            return
        if not isinstance(rule, Rule):
            raise NotAllowedError(ONLY_NODES)
        check_right(permissions, *rule.rights, *self._other_rights())
        self._check_further(permissions)
        self.check_unnamed()
        if permissions.is_customer and (not rule.for_customers or UNRATED_CODE in self._named_metrics()):
            raise NotAllowedError(ONLY_TOTALS)
        if permissions.accounts is not None:
            self._check_accounts(permissions)
        if permissions.metrics is not None:
            self._check_metrics(permissions)

    def check_unnamed(self) -> None:
        """Refuse a call that names the audit log's metric, also as a source or in a feature.

        Raises NotAllowedError.
        """
        if AUDIT_CODE in self._named_metrics():
            raise NotAllowedError(ONLY_THE_CLUSTER)

    def has_many_rows(self) -> bool:
        """Return whether the answer may have many rows. Such a call passes the guard for memory (ADR 76)."""
        return isinstance(self, ManyRows)

    def audited_change(self) -> Change | None:
        """Return what the call changes; None for a call that gets no entry in the audit log."""
        change = self._change()
        return change and change._replace(kind=change.kind or str(self.__struct_config__.tag))

    def warnings(self, answer: object, /) -> Warnings:
        """Return the warnings about the call's arguments, for a call that has succeeded with `answer`."""
        period = getattr(self, "period", None)
        return () if period is None else range_warnings(resolved_by(answer, period))

    # ------------------------------------------------------------ hooks

    def _other_rights(self) -> Sequence[Right]:
        """Return the rights that allow this particular call, besides those of its rule."""
        return ()

    def _check_further(self, permissions: Permissions) -> None:
        """Refuse a caller that lacks what the call needs in addition to a right of its rule."""

    def _named_metrics(self) -> Sequence[str]:
        """Return the codes of the metrics that the call names."""
        return [getattr(self, "metric_code", "")]

    def _check_accounts(self, permissions: Permissions) -> None:
        """Refuse a key that is bound to accounts, unless it covers those of the call."""
        call: Any = self
        scope = call.rule.accounts
        if scope is Accounts.UNCHECKED:
            return
        if scope is Accounts.ONE_WITHOUT_LOADS:
            check_shown(call.metric_code or "")
        if scope is Accounts.ALL or call.account_id is None:
            raise NotAllowedError("the key is bound to accounts, and this call concerns others as well")
        check_accounts(permissions, [call.account_id])

    def _check_metrics(self, permissions: Permissions) -> None:
        """Refuse a key that is bound to metrics, unless it covers those of the call."""
        call: Any = self
        scope = call.rule.metrics
        if scope is Metrics.UNCHECKED:
            return
        if scope is Metrics.ALL:
            raise NotAllowedError("the key is bound to metrics, and this call concerns others as well")
        code = grants_metric(call.feature) if scope is Metrics.FEATURE else call.metric_code
        if code is None:
            raise NotAllowedError("the key is bound to metrics: name one of them")
        check_metrics(permissions, [code])

    def _change(self) -> Change | None:
        """Return what the call changes, if the audit log lists it."""
        return None


class NodeCall(Call, frozen=True):
    """Base of the calls that only nodes of the cluster may make."""

    rule = Callers.NODES


class QueryCall:
    """Marks the calls that clients send to a query node."""

    __slots__ = ()


class ManyRows:
    """Marks the calls whose answers may have many rows, whatever their fields say."""

    __slots__ = ()


def calls_below(base: type[Call]) -> list[type[Call]]:
    """Return the calls that derive from a class. A class without a tag is only a base of calls."""
    below = (kind for child in base.__subclasses__() for kind in (child, *calls_below(child)))
    return [kind for kind in below if kind.__struct_config__.tag]
