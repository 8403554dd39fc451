"""Creates, parses and verifies statements: immutable documents with the totals of a sealed period.

A statement is canonical JSON text that includes its SHA-256 digest. Its holder can show what was invoiced,
and anyone can compare it with the server's totals.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final

import msgspec

from tallymark.answers.results import PeriodLike, months_of_argument
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import QueryStatement, StatementResult
from tallymark_protocol.periods.boundaries import Period
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.values.account_names import account_to_read

FORMAT: Final = 1
_DIGEST: Final = "sha256"
# An account's name can be forgotten, and a metric be given decimals later.
_NOT_COMPARED: Final = frozenset({_DIGEST, "account", "decimals"})


class Statement(msgspec.Struct, frozen=True):
    """An immutable document with the totals of a closed line or a sealed period.

    Amounts in the document are integers written as text: units times 10^`decimals`, which the document also
    contains.
    """

    document: dict[str, Any]  # the parsed content of `text`
    text: str  # the canonical JSON; store it unchanged

    @property
    def digest(self) -> str:
        """The hexadecimal SHA-256 of the document without its `sha256` field."""
        return str(self.document[_DIGEST])

    @property
    def total(self) -> int | None:
        """The total as an integer scaled by the document's `decimals`.

        None if it is undefined, such as the maximum of no events.
        """
        total = self.document["total"]
        return None if total is None else int(total)


async def make(
    client: AsyncClusterCalls,
    account: Account,
    metric_code: str,
    period: PeriodLike | str,
    *,
    timeout: float | None,
) -> Statement:
    """Return the statement of a sealed period; see `AsyncClient.statement`."""
    asked = QueryStatement(
        await client._registered_number(account_to_read(account), timeout),
        metric_code,
        months_of_argument(period),
    )
    found = await client._call_new(asked, StatementResult, timeout, "query")
    return _signed({**found.document, "account": str(account)})


def read(text: str | bytes) -> Statement:
    """Read a statement, and check that its text is as it was made.

    Raises:
        InvalidRequestError: the text is no statement, or was changed.
    """
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict) or document.get("tallymark_statement") != FORMAT:
        raise InvalidRequestError("the file is not a statement in a format that this release supports")
    made = _signed({key: value for key, value in document.items() if key != _DIGEST})
    if made.document[_DIGEST] != document.get(_DIGEST):
        raise InvalidRequestError("the statement was changed: its text doesn't match its SHA-256")
    return made


async def verify(client: AsyncClusterCalls, statement: Statement, *, timeout: float | None) -> list[str]:
    """Return the entries in which a statement differs from the totals; see `AsyncClient.verify_statement`."""
    found = statement.document
    period = Period(to_ns(found["from"]), to_ns(found["to"]))
    try:
        now = await make(client, int(found["account_id"]), found["metric"], period, timeout=timeout)
    except NotFoundError:
        return ["metric"]
    keys = dict.fromkeys([*now.document, "accounts"])
    return [key for key in keys if key not in _NOT_COMPARED and now.document.get(key) != found.get(key)]


def _signed(document: dict[str, Any]) -> Statement:
    digest = hashlib.sha256(canonical(document).encode()).hexdigest()
    whole = {**document, _DIGEST: digest}
    return Statement(whole, canonical(whole))


def canonical(document: dict[str, Any]) -> str:
    """Return the canonical text of a document."""
    return json.dumps(document, ensure_ascii=False, sort_keys=True, separators=(",", ":"))
