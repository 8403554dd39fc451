"""Authorises requests. The API checks its callers itself, because the cluster trusts the API as a node.

The service calls `check_rights` before it reads a body, and `check` before a handler runs;
`tallymark.connections.delegation` checks the calls that the handler makes. Errors from the cluster pass
through `without_others` before they reach the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from tallymark_api.requests.route import ApiContext, Call, Need, Permit
from tallymark_documents.problems import Problem, ProblemError, problem_of
from tallymark_protocol.errors import NotAllowedError, TallymarkError
from tallymark_protocol.permissions import (
    EVERYTHING,
    Permissions,
    Right,
    check_accounts,
    check_metrics,
    check_right,
    check_shown,
    hide_others,
)


def check_rights(permissions: Permissions, permit: Permit) -> None:
    """Refuse a caller whose key covers no request of a route, whatever the body says.

    Raises NotAllowedError.
    """
    if permissions is EVERYTHING:
        return
    check_right(permissions, *permit.rights)
    if permissions.is_customer and not permit.for_customers:
        raise NotAllowedError("a customer token reads its account's totals, and nothing else")
    if permit.also is not None:
        permit.also(permissions)


async def read_and_check(context: ApiContext, call: Call, permit: Permit) -> Call:
    """Refuse a request that its caller's key doesn't cover.

    Return the request, with what the permit has read in its body.

    Raises:
        NotAllowedError: the message says what is missing.
    """
    if permit.reads is not None:
        reading = await permit.reads(context, call)
        await check(context, call.permissions, reading.needs)
        return msgspec.structs.replace(call, document=reading.document)
    if (permissions := call.permissions).accounts is not None or permissions.metrics is not None:
        await check(context, permissions, [Need(permit.rights, permit.accounts(call), permit.metrics(call))])
    elif permissions is not EVERYTHING:
        check_right(permissions, *permit.rights)
    return call


async def check(context: ApiContext, permissions: Permissions, needs: Sequence[Need]) -> None:
    """Refuse a request whose needs a key doesn't cover. Raises NotAllowedError."""
    if permissions is EVERYTHING:
        return
    for need in needs:
        check_right(permissions, *need.rights)
        codes = None if need.metrics is None else list(need.metrics)
        if permissions.metrics is not None:
            if codes is None:
                raise NotAllowedError("the key is bound to metrics, and this request concerns others as well")
            check_metrics(permissions, codes)
        if permissions.accounts is not None:
            await _check_accounts(context, permissions, need, codes or ())


async def _check_accounts(
    context: ApiContext, permissions: Permissions, need: Need, codes: Sequence[str]
) -> None:
    if Right.READ in need.rights:
        for code in codes:
            check_shown(code)
    if need.accounts is None:
        raise NotAllowedError("the key is bound to accounts, and this request concerns others as well")
    for account in need.accounts:  # the first strange name ends the request, before the others are asked for
        if isinstance(account, str) and account.isascii() and account.isdecimal():
            # The answer to a question would tell the caller whether the number is that of another customer's
            # name.
            account = int(account)
        number = await context.client.account_number(account) if isinstance(account, str) else account
        check_accounts(permissions, [number])


def without_others(
    error: TallymarkError | ProblemError,
    covered: frozenset[str],
    said: bytes,
    is_metric: Callable[[str], bool],
) -> Problem:
    """Return an error's problem, naming only covered metrics and those that the caller has `said` itself.

    The role makes its calls as a node, and nodes are told everything.
    """
    if isinstance(error, TallymarkError):
        hide_others(error, covered, said)
    found = problem_of(error)
    if isinstance(found.events, msgspec.UnsetType):
        return found
    # An event that is missing from another metric is missing from the covered metric whose events that one
    # counts.
    events = [
        event
        for event in found.events
        if event.metric is None
        or event.metric in covered
        or event.metric.encode() in said
        or not is_metric(event.metric)
    ]
    return msgspec.structs.replace(found, events=events)
