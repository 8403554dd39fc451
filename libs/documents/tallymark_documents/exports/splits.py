"""Splits the `used` of bills' feature lines by metric, day and dimension, for `bills show` and for exports.

Spend counts the events as they are now, and a closed line never changes. So the line decides the sum: what
its spend doesn't explain is the part `(all)`. March closes with $10, and $3 arrive late. March then has parts
of $13, and -$3 as `(all)`. The adjustment on April's bill has the $3, also as `(all)`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from fractions import Fraction
from typing import Any, Final, NamedTuple

from tallymark import AsyncClient, InvalidRequestError, Spend, SpendRow
from tallymark.answers.results import months_of_argument
from tallymark.reading.spend import spend_parts
from tallymark_documents.exports.adjustments import Selection
from tallymark_documents.exports.rows import FEATURE_COLUMNS, TOTAL, Line, Lines, Rows, amount_text
from tallymark_framing.turns import Turns
from tallymark_protocol.messages import QuerySpend
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.periods.zones import ZoneTable, transitions
from tallymark_protocol.totals.spend_rows import ACCOUNT, METRIC, UNSPLIT

DAY: Final = "day"
_PREFIX: Final = "properties."  # of a dimension whose own name is taken
_COLUMNS: Final = FEATURE_COLUMNS[: TOTAL + 1]

Parts = dict[tuple[str, ...], int]  # of a line's `used`, by the values of the keys


def dimension_named(key: str, dimensions: Collection[str]) -> str | None:
    """Return the dimension that a key names, with or without `properties.`; None if there is none."""
    return next((name for name in (key, key.removeprefix(_PREFIX)) if name in dimensions), None)


class Split(NamedTuple):
    """How one feature's lines are split."""

    feature: str
    by: Sequence[str]
    spend_keys: dict[str, str]  # what spend calls the keys, without `day` and those that the feature lacks
    zone: ZoneTable  # of the days

    def has(self, key: str) -> bool:
        """Return whether a key splits the feature."""
        return key == DAY or key in self.spend_keys

    def read(
        self,
        client: AsyncClient,
        period: Any,
        *,
        account_id: int | None = None,
        covered: list[str] | None = None,
    ) -> AsyncIterator[Spend]:
        """Yield the spend of a period's bills. Each account's rows are in one result."""
        asked = QuerySpend(
            self.feature,
            months_of_argument(period),
            account_id,
            group_by=[ACCOUNT, *self.spend_keys.values()],
            unit="day" if DAY in self.by else "month",
            is_billed=True,
            covered=covered,
        )
        return spend_parts(client, asked, None)

    def parts(self, lines: Sequence[tuple[int, int]], rows: Iterable[SpendRow]) -> list[Parts]:
        """Return the parts of each of one account's lines. A line is its end and its `used`, oldest first."""
        found: list[Parts] = [defaultdict(int) for _ in lines]
        for row in rows:
            if row.period is None and len(lines) > 1:
                continue
            # A joined account's days may lie before its payer's line.
            start_ns = 0 if row.period is None else row.period.start_ns
            index = sum(end_ns <= start_ns for end_ns, _ in lines[:-1])
            found[index][tuple(self._value(row, key) for key in self.by)] += row.used
        for parts, (_, used) in zip(found, lines, strict=True):
            if (rest := used - sum(parts.values())) or not parts:
                parts[(UNSPLIT,) * len(self.by)] += rest
        return found

    def _value(self, row: SpendRow, key: str) -> str:
        if key != DAY:
            return row.group[self.spend_keys[key]] if key in self.spend_keys else ""
        if row.period is None:
            return UNSPLIT
        start_s = row.period.start_ns // SECOND_NS
        return rfc3339((start_s + self.zone.offset_at(start_s)) * SECOND_NS)[:10]


async def splits_of(client: AsyncClient, by: Sequence[str]) -> dict[str, Split]:
    """Return the split of each feature that metrics draw on. Raises InvalidRequestError."""
    if len(set(by)) < len(by):
        raise InvalidRequestError("a dimension is given twice")
    filters = {one.code: one.filters for one in await client.metrics.list()}
    found = {}
    for feature in await client.features.list():
        dimensions = {one.key for draw in feature.draws for one in filters.get(draw.metric, ())}
        keys = {}
        for key in by:
            if key == METRIC:
                keys[key] = key
            elif key != DAY and (name := dimension_named(key, dimensions)):
                keys[key] = _PREFIX + name if name in {ACCOUNT, METRIC} else name
        if feature.draws:
            found[feature.code] = Split(feature.code, by, keys, transitions(feature.time_zone))
    return found


class SplitRows:
    """Makes the rows of an export of features that is split. Each unsplit row becomes rows with its sum.

    Args:
        client: of the cluster.
        period: of the bills.
        features: their codes.
        by: the keys that have columns.
        has_ids: whether the last column is for the ids of adjustments.
        covered: the metrics that the caller may read; None for all that the client may.

    Attributes:
        columns: without that for ids.
        states: of the bills so far.
    """

    def __init__(
        self,
        client: AsyncClient,
        period: Any,
        features: Sequence[str],
        by: Sequence[str],
        *,
        has_ids: bool = False,
        covered: list[str] | None = None,
    ) -> None:
        if taken := [key for key in by if key in FEATURE_COLUMNS]:
            raise InvalidRequestError(
                f"{taken[0]!r} is a column of exports: a dimension of that name is {_PREFIX}{taken[0]}"
            )
        self._client, self._period, self._by = client, period, by
        self._features, self._has_ids, self._covered = [*dict.fromkeys(features)], has_ids, covered
        self._whole = Rows(client, period, has_ids=True)  # only an adjustment has a last cell
        self.columns, self.states = [*_COLUMNS, *by], self._whole.states

    async def of_bills(self) -> Lines:
        """Yield the parts of the features' lines, and then the adjustments on closed bills."""
        lines: dict[str, dict[str, list[Line]]] = defaultdict(dict)  # by feature and account
        adjustments = []
        async for some in self._whole.of_features(self._features):
            for line in some:
                (account, _, feature), _, _, cells = line
                if cells[-1]:
                    adjustments.append(line)
                else:
                    lines[feature].setdefault(account, []).append(line)
        splits = [
            one for code, one in (await splits_of(self._client, self._by)).items() if code in self._features
        ]
        for key in self._by:
            if not any(split.has(key) for split in splits):
                raise InvalidRequestError(
                    f"no metric of {', '.join(self._features)} has the dimension {key!r:.80}"
                )
        turns = Turns()
        for split in splits:
            async for spend in split.read(self._client, self._period, covered=self._covered):
                for some in self._split_accounts(split, spend, lines[split.feature]):
                    yield some
                    await turns.step()
        for by_account in lines.values():  # those without spend
            yield [self._unsplit(line) for own in by_account.values() for line in own]
        yield [*map(self._unsplit, adjustments)]

    async def of_selected(self, select: Selection) -> Lines:
        """Yield some adjustments that are on no bill."""
        async for some in self._whole.of_selected([], self._features, select):
            yield [*map(self._unsplit, some)]

    def _split_accounts(
        self, split: Split, spend: Spend, lines: dict[str, list[Line]]
    ) -> Iterator[list[Line]]:
        """Yield the parts of each account that has spend, and remove its lines."""
        rows: dict[str, list[SpendRow]] = defaultdict(list)
        for row in spend.rows:
            rows[row.group[ACCOUNT]].append(row)
        for account in sorted(rows.keys() & lines.keys()):
            own = sorted(lines[account], key=lambda line: line[2])
            used = [Fraction(line[3][0]) * 10**spend.decimals for line in own]
            if any(
                one.denominator != 1 for one in used
            ):  # a deleted feature with this code had more decimals
                continue
            del lines[account]
            parts = split.parts(
                [(line[2], int(one)) for line, one in zip(own, used, strict=True)], rows[account]
            )
            yield [
                (
                    names,
                    start_ns,
                    end_ns,
                    [amount_text(amount, spend.decimals), *values, *[""] * self._has_ids],
                )
                for (names, start_ns, end_ns, _), of_line in zip(own, parts, strict=True)
                for values, amount in of_line.items()
            ]

    def _unsplit(self, line: Line) -> Line:
        names, start_ns, end_ns, cells = line
        return names, start_ns, end_ns, [cells[0], *[UNSPLIT] * len(self._by), *cells[-1:] * self._has_ids]
