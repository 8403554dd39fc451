"""`tallymark bills show --by`: reads the splits of one account's feature lines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from tallymark import AsyncClient, Bill, InvalidRequestError, NotAllowedError
from tallymark_documents import values
from tallymark_documents.bills import BillDocument
from tallymark_documents.exports.splits import DAY, dimension_named, splits_of
from tallymark_node.cli.common import tell
from tallymark_protocol.totals.spend_rows import METRIC

# By the feature and the end of a line: its groups, each with what it has used.
SplitLines = dict[tuple[str, int], list[tuple[dict[str, str], int]]]


async def keys_of_metrics(client: AsyncClient, by: Sequence[str]) -> list[str]:
    """Return the keys that split the lines of metrics. The server refuses the unknown ones."""
    try:
        known = {item.key for one in await client.metrics.list() for item in one.filters} if by else set()
    except NotAllowedError:  # a customer token reads bills, and no definitions
        return [*by]
    return [dimension_named(key, known) or key for key in by if key in known or key not in {DAY, METRIC}]


async def split_lines(
    client: AsyncClient, period: str, bills: Sequence[Bill], by: Sequence[str]
) -> SplitLines:
    """Split the feature lines of an account's bills. A line whose spend is refused stays whole."""
    found: SplitLines = {}
    if not by or not any(bill.features for bill in bills):
        return found
    try:
        splits = await splits_of(client, by)
    except NotAllowedError as error:
        tell(f"features can't be split: {error}")
        return found
    for code, split in splits.items():
        lines = [line for bill in bills for line in bill.features if line.feature == code]
        if not lines or not any(map(split.has, by)):
            continue
        try:
            (spend,) = [one async for one in split.read(client, period, account_id=bills[0].account_id)]
        except (InvalidRequestError, NotAllowedError) as error:
            tell(f"{code} can't be split: {error}")
            continue
        # A deleted feature with this code may have had other decimals.
        rows = spend.rows if all(line.decimals == spend.decimals for line in lines) else []
        parts = split.parts([(line.period.end_ns, line.used) for line in lines], rows)
        for line, own in zip(lines, parts, strict=True):
            found[code, line.period.end_ns] = [
                (dict(zip(by, group, strict=True)), used) for group, used in own.items()
            ]
    return found


def with_splits(document: BillDocument, bill: Bill, splits: SplitLines) -> Any:
    """Return a bill for JSON, with `groups` in each feature line that is split."""
    shown = msgspec.to_builtins(document)
    for entry, line in zip(shown["features"], bill.features, strict=True):
        if groups := splits.get((line.feature, line.period.end_ns)):
            entry["groups"] = [
                {"group": group, "used": values.shown(used, line.decimals)} for group, used in groups
            ]
    return shown
