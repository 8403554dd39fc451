"""Rights, the accounts and metrics that a key is bound to, and the checks of these. Pure.

`Permissions` describes what a caller may do. Each call declares what it needs (`messages.calls`).
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Self

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.loads import is_part, part_prefix
from tallymark_protocol.errors import NotAllowedError, TallymarkError
from tallymark_protocol.metric_kinds import AUDIT_CODE, UNRATED_CODE, MetricKind, kind_of
from tallymark_protocol.model import EventSource, MetricSchema

LOAD_OF_OTHERS: Final = "the key is bound to accounts, and a load concerns others as well"
OTHER_ACCOUNTS: Final = "the key is bound to other accounts"
KEY_REQUIRED: Final = "this cluster requires a key: pass `key`, or set TALLYMARK_KEY"
UNKNOWN_KEY: Final = "the key isn't known to this cluster, or was revoked"
ONLY_NODES: Final = "only nodes of the cluster may make this call"
ONLY_THE_CLUSTER: Final = "only the cluster itself may read and write the audit log's events"
ONLY_TOTALS: Final = "a customer token reads its account's totals, and nothing else"


class Right(enum.Enum):
    """What a key allows. The lists of rights in the API, the command and the screens follow from it."""

    description: str  # what the right is for, in a few words

    INGEST = "ingest", "send usage"
    READ = "read", "read usage"
    MANAGE = "manage", "definitions, corrections, webhooks"
    CREDIT = "credit", "grants, subscriptions"
    ADMIN = "admin", "keys, cluster"

    def __new__(cls, value: str, description: str = "") -> Self:
        """Make a member whose value is only the right's name."""
        right = object.__new__(cls)
        right._value_, right.description = value, description
        return right

    __hash__ = object.__hash__  # `Enum` hashes in Python, and every request looks several rights up


class Permissions(NamedTuple):
    """What a caller may do."""

    rights: frozenset[Right]
    accounts: dict[int, str] | None = None  # the only accounts, with their names; None: all
    metrics: frozenset[str] | None = None  # the only metrics; None: all
    is_customer: bool = False  # whether the caller has a customer token, which reads its account's totals
    sets_caps: bool = False  # whether that token may also set the customer's own caps


EVERYTHING: Final = Permissions(frozenset(Right))


def check_sets_caps(permissions: Permissions) -> None:
    """Refuse a caller that may not set the caps of accounts. Raises NotAllowedError."""
    if not permissions.is_customer:
        check_right(permissions, Right.CREDIT)
    elif not permissions.sets_caps:
        raise NotAllowedError("the customer token doesn't allow setting caps")


def check_subject(permissions: Permissions, code: str, account: int | None) -> None:
    """Refuse a caller the corrections of a metric for an account, or for all accounts (None).

    Raises NotAllowedError.
    """
    if account is None and permissions.accounts is not None:
        raise NotAllowedError("the key is bound to accounts: name one of them")
    check_accounts(permissions, [] if account is None else [account])
    check_metrics(permissions, [code])


def check_one_account(permissions: Permissions, account: int | None, code: str | None, asked: str) -> None:
    """Refuse a key that is bound to accounts the `asked` records of a load, or of other accounts.

    Raises NotAllowedError.
    """
    check_shown(code or "")
    if account is None:
        raise NotAllowedError(f"the key is bound to accounts: ask for the {asked} of one of them")
    check_accounts(permissions, [account])


def check_shown(code: str) -> None:
    """Refuse a caller that is bound to accounts the events of a load by themselves, which may not count.

    Raises NotAllowedError.
    """
    if is_part(code):
        raise NotAllowedError(LOAD_OF_OTHERS)


def check_right(permissions: Permissions, *needed: Right) -> None:
    """Refuse a caller that has none of the rights. Raises NotAllowedError."""
    if permissions.rights.isdisjoint(needed):
        names = " or ".join(f"`{right.value}`" for right in Right if right in needed)
        raise NotAllowedError(f"the key lacks the right {names}")


def rights_to_store(codes: Iterable[str]) -> set[Right]:
    """Return the rights to store events of some metrics. Raises as `right_to_store`."""
    return {right_to_store(code) for code in codes}


def right_to_store(code: str) -> Right:
    """Return the right to store a metric's events. Raises NotAllowedError for the audit log's metric.

    The right to send usage doesn't allow making grants, voiding usage, or writing to a sender's report log.
    """
    if code == AUDIT_CODE:
        raise NotAllowedError(ONLY_THE_CLUSTER)
    if is_part(code) or kind_of(code) is MetricKind.SENT or code == UNRATED_CODE:
        return Right.MANAGE
    return Right.CREDIT if kind_of(code) is MetricKind.GRANTS else Right.INGEST


def check_accounts(permissions: Permissions, accounts: Iterable[int]) -> None:
    """Refuse accounts that a caller's permissions don't cover. Raises NotAllowedError."""
    if permissions.accounts is not None and not all(account in permissions.accounts for account in accounts):
        raise NotAllowedError(OTHER_ACCOUNTS)


def account_names(permissions: Permissions) -> set[str]:
    """Return the names of the accounts that a key is bound to, and their numbers as text."""
    accounts = permissions.accounts or {}
    return {*accounts.values(), *map(str, accounts)}


def ingest_refusals(permissions: Permissions, subjects: Iterable[tuple[int | str, str]]) -> list[str]:
    """Return for each account and metric why a caller may not store their events; "" where the caller may."""
    names, refusals = account_names(permissions), []
    for account, code in subjects:
        try:
            check_right(permissions, right_to_store(code))
            check_metrics(permissions, [code])
        except NotAllowedError as error:
            refusals.append(error.message)
        else:
            refusals.append("" if permissions.accounts is None or str(account) in names else OTHER_ACCOUNTS)
    return refusals


def check_source(
    covered: frozenset[str] | None, source: EventSource | None, known: EventSource | None
) -> None:
    """Refuse a key that is bound to metrics a new source of a type, whose events other metrics may count.

    Args:
        covered: the only metrics that the key covers; None: all.
        source: of the metric as it is to be.
        known: of the metric as it is; None where there is none yet.

    Raises:
        NotAllowedError: the message says who can set the source.
    """
    if covered is not None and source is not None and source.type and source != known:
        raise NotAllowedError(
            "the key is bound to metrics, and other metrics may count events of the type "
            f"{source.type!r:.200}: "
            "a key for all metrics can set this source"
        )


def check_types(
    covered: frozenset[str] | None, types: Iterable[str], schemas: Iterable[MetricSchema]
) -> None:
    """Refuse a key that covers only some of the metrics that count the CloudEvents of a type.

    Raises:
        NotAllowedError: the message has the type.
    """
    if covered is not None:
        others = {schema.source.type for schema in schemas if schema.source and schema.code not in covered}
        for kind in types:
            if kind and kind in others:
                raise NotAllowedError(
                    f"CloudEvents of the type {kind!r:.200} are also counted by metrics that this key may "
                    "not write to"
                )


def covers_feature(permissions: Permissions, code: str) -> bool:
    """Return whether a caller may know of a feature."""
    return permissions.metrics is None or grants_metric(code) in permissions.metrics


def check_metrics(permissions: Permissions, codes: Iterable[str]) -> None:
    """Refuse metrics that a caller's permissions don't cover. Raises NotAllowedError."""
    if permissions.metrics is not None:
        for code in codes:
            if is_part(code):
                if not any(code.startswith(part_prefix(metric)) for metric in permissions.metrics):
                    raise NotAllowedError("the key is bound to other metrics than that of the load")
            elif code not in permissions.metrics:
                raise NotAllowedError(
                    f"the key is bound to other metrics than {code!r:.80}", details={"metrics": [code]}
                )


def near_hint(near: Sequence[str]) -> str:
    """Return the end of an error's message that suggests codes. The error has them in its detail `near`."""
    return f"; did you mean {' or '.join(map(repr, near))}?" if near else ""


def hide_others(error: TallymarkError, covered: frozenset[str] | None, said: bytes = b"") -> None:
    """Take the metrics and features out of an error that the caller's key doesn't cover.

    An error whose message quotes codes that its request may not have named lists them in its details:
    `metrics`, `features`, or `near` for those of `near_hint`.

    Args:
        error: on its way to the caller.
        covered: the only metrics that the key covers; None: all.
        said: the request, where the error may quote it: the caller's own words stay.
    """
    if covered is None:
        return
    details = error.details
    if near := details.get("near"):
        details["near"] = [code for code in near if code in covered]
        error.message = error.message.replace(near_hint(near), near_hint(details["near"]))
    for code in details.pop("metrics", ()):
        if code not in covered and code.encode() not in said:
            error.message = error.message.replace(repr(code), "another metric")
    for code in details.pop("features", ()):
        if grants_metric(code) not in covered:
            error.message = error.message.replace(f"the feature {code!r}", "another feature")
