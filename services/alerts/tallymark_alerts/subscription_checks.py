"""Validates subscribers' requests and webhooks' filters. Pure."""

from __future__ import annotations

import re
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.messages import AlertsFetch

_METRIC_CODE: Final = re.compile(limits.METRIC_CODE_PATTERN)


def check_fetch(call: AlertsFetch, partition_count: int) -> None:
    """Check a subscriber's request.

    Its accounts and metrics need not exist: a program may subscribe before the first event, or after a
    metric's end.

    Raises:
        InvalidRequestError: an argument is invalid; the message says which.
    """
    if not 1 <= call.limit <= limits.PAGE_EVENTS_MAX:
        raise InvalidRequestError(f"limit must be 1 to {limits.PAGE_EVENTS_MAX}, not {call.limit}")
    if not 0 <= call.wait_ms <= limits.ALERTS_WAIT_MS_MAX:
        raise InvalidRequestError(f"wait_ms must be 0 to {limits.ALERTS_WAIT_MS_MAX}, not {call.wait_ms}")
    check_filter(call.account_ids, call.metric_codes)
    for partition, position in (call.since or {}).items():
        if not 0 <= partition < partition_count:
            raise InvalidRequestError(
                f"since: there is no partition {partition}; the cluster has {partition_count}",
                details={"partition": str(partition)},
            )
        if not 0 <= position < 2**63:
            raise InvalidRequestError(f"since: there is no position {position} in partition {partition}")


def check_filter(account_ids: list[int], metric_codes: list[str]) -> None:
    """Check a filter by accounts and metrics.

    Raises:
        InvalidRequestError: the filter has too many entries, or an invalid one.
    """
    if len(account_ids) > limits.SUBSCRIPTION_ACCOUNTS_MAX:
        raise InvalidRequestError(
            f"a filter names at most {limits.SUBSCRIPTION_ACCOUNTS_MAX} accounts, not {len(account_ids)}",
            code=ErrorCode.TOO_LARGE,
        )
    if len(metric_codes) > limits.SUBSCRIPTION_METRICS_MAX:
        raise InvalidRequestError(
            f"a filter names at most {limits.SUBSCRIPTION_METRICS_MAX} metrics, not {len(metric_codes)}",
            code=ErrorCode.TOO_LARGE,
        )
    for account in account_ids:
        if not 0 <= account <= limits.ACCOUNT_ID_MAX:
            raise InvalidRequestError(
                f"account_ids: {account} is not an account id, which is a whole number from 0 to 2^64-1"
            )
    for code in metric_codes:
        if _METRIC_CODE.fullmatch(code) is None:
            raise InvalidRequestError(f"metric_codes: \"{code:.80}\" can't be a metric's code")
