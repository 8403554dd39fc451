"""Applies the rules for total rows, subtotals and control totals to the batches of one reading of a file."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from collections.abc import Mapping as MappingOf

import numpy as np
import pyarrow as pa

from tallymark_files.cells.columns import Bools
from tallymark_files.formats import pivots
from tallymark_files.formats.tables import Rows
from tallymark_files.mapping import Mapping
from tallymark_files.rows.control_totals import ControlSums
from tallymark_files.rows.event_columns import RowValues
from tallymark_files.rows.skipped import SUMS, UNFIT
from tallymark_files.rows.subtotals import find_sums
from tallymark_files.rows.texts import Accounts
from tallymark_files.rows.total_rows import (
    COUNT,
    LEAVE_OUT,
    TOTAL,
    UNSURE,
    SummedPart,
    SumRows,
    is_only_total,
)
from tallymark_protocol.model import MetricSchema


class SumChecks:
    """Marks the rows that have the sum of others, in the arrays and counters of a batch.

    Args:
        mapping: the file's columns by meaning.
        said: what the caller says of rows that may be sums: `LEAVE_OUT` or `COUNT`; "": nothing.
        schemas: the metrics by code.
        sums: looks for rows whose account is the word for a sum.
    """

    def __init__(
        self, mapping: Mapping, said: str, schemas: MappingOf[str, MetricSchema], sums: SumRows
    ) -> None:
        self._mapping = mapping
        self._said = said
        self._schemas = schemas
        self._sums = sums
        self._control = ControlSums()
        self._kept_control = ControlSums()  # of the rows that the filter keeps

    def leave_out(
        self,
        rows: Rows,
        names: pa.Array | None,
        measured: list[RowValues],
        is_out: Bools,
        is_sum: Bools,
        problems: dict[int, str],
        left_out: Counter[str],
    ) -> None:
        """Leave out the rows that have the sum of others, and refuse those that may have it."""
        is_counted = ~is_out
        is_counted[list(problems)] = False
        parts = []
        for part in self._summed(measured):
            chosen = np.flatnonzero(is_counted[part.indexes])
            parts.append(SummedPart(part.metric, part.indexes[chosen], part.values[chosen], part.times))
        for index, kind in self._sums.kinds(names, parts, is_counted).items():
            if kind == UNSURE and names is not None:
                name = names[index].as_py().strip()
                problems[index] = f"{name!r:.60} may be an account, or the sum of others: say which (--sums)"
            is_out[index] = kind == LEAVE_OUT
            left_out[SUMS] += kind == LEAVE_OUT
        column = self._mapping.time
        if column is not None:
            for index in [index for index in problems if not is_out[index]]:
                if TOTAL.search(rows.columns[column][index].as_py() or ""):
                    is_out[index] = is_sum[index] = True
                    left_out[SUMS] += 1

    def leave_out_of_accounts(
        self,
        rows: Rows,
        accounts: Accounts,
        measured: list[RowValues],
        is_out: Bools,
        problems: dict[int, str],
        left_out: Counter[str],
    ) -> None:
        """Ask about rows with the sum of their account's others, or leave them out if the caller says so."""
        if self._said == COUNT:
            return
        is_counted = ~is_out
        is_counted[list(problems)] = False
        properties = [rows.columns[column] for _, column in self._mapping.properties]
        for index in find_sums(accounts, properties, [*self._summed(measured)], is_counted):
            if self._said == LEAVE_OUT:
                is_out[index] = True
                left_out[SUMS] += 1
            else:
                problems[index] = (
                    "it may be usage, or the sum of the account's other rows: say which (--sums)"
                )

    def _summed(self, measured: list[RowValues]) -> Iterator[RowValues]:
        """Yield the parts whose values add up."""
        for part in measured:
            if self._schemas[part.metric].aggregation.subtracts and isinstance(part.values, np.ndarray):
                yield part

    def check(
        self,
        measured: list[RowValues],
        names: pa.Array | None,
        is_good: Bools,
        is_kept: Bools,
        is_out: Bools,
        is_sum: Bools,
        left_out: Counter[str],
    ) -> None:
        """Tell rows that state another sum than that of the rows above them from the others with a sum.

        A sum may be that of all rows, or of those that the filter keeps. A customer whose name has the word
        for a sum is refused, as any other one without a time.

        The cells of a table with a column for each day have another order than their sums.
        """
        if any(measure.value == pivots.VALUE for measure in self._mapping.measures):
            return
        unfit = set()
        for part in self._summed(measured):
            found = self._control.unfit(part.metric, part.indexes, part.values, is_good, is_sum)
            if self._mapping.where:
                found &= self._kept_control.unfit(
                    part.metric, part.indexes, part.values, is_good & is_kept, is_sum
                )
            unfit |= found
        if unfit:
            customers = {index for index in unfit if names is not None and _is_customer(names[index].as_py())}
            is_out[list(customers)] = False
            left_out[SUMS] -= len(unfit)
            left_out[UNFIT] += len(unfit - customers)
            left_out += Counter()  # without those that are 0


def _is_customer(name: str | None) -> bool:
    return name is not None and bool(name.strip()) and not is_only_total(name.strip())
