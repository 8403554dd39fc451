"""The rows of a roll-forward's exports: by account and currency, or by movement of a grant."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

from tallymark import AsyncClient, RollForwardFeature
from tallymark.answers.roll_forward import feature_of
from tallymark.history.balances import roll_forward_pages
from tallymark_documents import values
from tallymark_documents.exports.rows import ACCOUNT_COLUMNS, GRANT_COLUMNS, ROLLED_AMOUNTS, Line, Lines
from tallymark_protocol.errors import InvalidRequestError

By = Literal["account", "grant"]
COLUMNS: Final[dict[By, tuple[str, ...]]] = {"account": ACCOUNT_COLUMNS, "grant": GRANT_COLUMNS}


async def roll_forward_lines(client: AsyncClient, month: str, feature: str | None, by: By) -> Lines:
    """Yield the lines of a roll-forward, with the `COLUMNS`. Raises InvalidRequestError if it is unknown."""
    async for page in roll_forward_pages(client, month, feature, None, by_account=True):
        for part in page.features:
            if part.unknown:
                raise InvalidRequestError(f"the roll-forward of {part.code!r} can't be told: {part.unknown}")
            found = feature_of([part], page.month)
            yield list(_account_lines(found) if by == "account" else _grant_lines(found))


def _line(feature: RollForwardFeature, account: str | None, number: int | None, cells: list[str]) -> Line:
    period, state = feature.period, "final" if feature.is_final else "open"
    return [account or "", str(number), feature.feature], period.start_ns, period.end_ns, [*cells, state]


def _account_lines(feature: RollForwardFeature) -> Iterator[Line]:
    for line in feature.lines:
        amounts = [f"{getattr(line, name):f}" for name in ROLLED_AMOUNTS]
        cells = [*amounts, "", "", line.currency or "", line.bought_by or ""]
        yield _line(feature, line.account, line.account_id, cells)
    for debt in feature.debts:
        cells = [*[""] * len(ROLLED_AMOUNTS), f"{debt.open:f}", f"{debt.written_off:f}", "", ""]
        yield _line(feature, debt.account, debt.account_id, cells)


def _grant_lines(feature: RollForwardFeature) -> Iterator[Line]:
    for line in feature.lines:
        for one in line.movements:
            time = values.shown_instant(one.time) or ""
            texts = one.month or "", time, one.label or "", one.stripe_id or ""
            by_hand = "yes" if one.is_by_hand else ""
            cells = [f"{one.amount:f}", line.currency or "", one.kind, *texts, by_hand, line.bought_by or ""]
            yield _line(feature, line.account, line.account_id, cells)
