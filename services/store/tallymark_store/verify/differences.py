"""Reports the totals that differ between two states of a partition at the same offset."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from tallymark_core.layouts import Cell
from tallymark_store.fold import Fold
from tallymark_store.fold.digests import digest_of
from tallymark_store.fold.metrics.dimensions import WIDTH
from tallymark_store.fold.tables import cells as c
from tallymark_store.partition.partition import Partition
from tallymark_store.verify.findings import Report
from tallymark_store.verify.recount import Difference, all_cells, diff_totals, is_in_shard, running_totals

NAMED_MAX = 20  # the most differences of one kind that are listed
_TOTALS = "totals, sets, thresholds or alerts"
PASS_CELLS = 1_000_000  # cells compared per pass


def report_differences(running: Partition, recounted: Partition, folder: str, report: Report) -> None:
    """Add a finding for each difference between two states with the same offset and different digests.

    Args:
        running: the checkpoint's state.
        recounted: the state folded from the log's first record.
        folder: the checkpoint's path within the data directory.
        report: collects the findings.
    """
    number = running.partition
    before = report.count
    passes = max(1, -(-max(running.fold.state.cell_count, recounted.fold.state.cell_count) // PASS_CELLS))
    found: list[Difference] = []
    for shard in range(passes):
        sides = [running_totals(one.fold, (shard, passes)) for one in (running, recounted)]
        found += diff_totals(recounted.fold.schemas, *sides)
    for total in found[:NAMED_MAX]:
        report.add_finding(
            f"the running total of account {total.account}, metric {total.code!r}, in the period from "
            f"{total.start_ns} ns doesn't match its events",
            file=folder,
            partition=number,
            expected=total.recounted,
            found=total.running,
        )
    if len(found) > NAMED_MAX:
        report.add_finding(f"{len(found) - NAMED_MAX} further totals differ", file=folder, partition=number)
    _report_day_differences(running.fold, recounted.fold, passes, folder, number, report)
    one, other = _digests_by_component(running), _digests_by_component(recounted)
    for part in {**one, **other}:
        if one.get(part) != other.get(part) and not (part == _TOTALS and report.count > before):
            report.add_finding(
                f"the digest of {part} in the checkpoint doesn't match the recount",
                file=folder,
                partition=number,
                expected=other.get(part),
                found=one.get(part),
            )


def _digests_by_component(partition: Partition) -> dict[str, str]:
    """Return the digest of each component of a partition's state, by the component's name."""
    judged = partition.judged.digests(partition.fold, partition.index)
    return {part: f"{digest:032x}" for part, digest in {_TOTALS: digest_of(partition.fold), **judged}.items()}


def _report_day_differences(
    running: Fold, recounted: Fold, passes: int, folder: str, number: int, report: Report
) -> None:
    one: dict[_Key, list[int]] = {}
    other: dict[_Key, list[int]] = {}
    for part in range(passes):
        of_one, of_other = (
            _index_day_cells(running, (part, passes)),
            _index_day_cells(recounted, (part, passes)),
        )
        differing = [key for key in {**of_one, **of_other} if of_one.get(key) != of_other.get(key)]
        one |= {key: of_one[key] for key in differing if key in of_one}
        other |= {key: of_other[key] for key in differing if key in of_other}
    keys = sorted({**one, **other})
    for account, slot, start, combination in keys[:NAMED_MAX]:
        key = account, slot, start, combination
        report.add_finding(
            f"the total of account {account}, metric {recounted.schemas.record(slot).schema.code!r}, on the "
            f"day from {start} ns, dimensions {list(combination)}, doesn't match its events",
            file=folder,
            partition=number,
            expected=other.get(key, "none"),
            found=one.get(key, "none"),
        )
    if len(keys) > NAMED_MAX:
        report.add_finding(
            f"{len(keys) - NAMED_MAX} further daily totals differ", file=folder, partition=number
        )


_Key = tuple[int, int, int, tuple[str, ...]]


def _index_day_cells(fold: Fold, shard: tuple[int, int]) -> dict[_Key, list[int]]:
    """Return the day cells of one shard of the accounts, by account, slot, day and dimension values."""
    texts: dict[int, tuple[str, ...]] = {}
    found: dict[_Key, list[int]] = {}
    for row in _day_cells(fold, shard):
        combination = (row[Cell.KEY] >> 32) & 0xFFFFFFFF
        if combination not in texts:
            (values,) = fold.dimensions.groups(np.array([combination]), list(range(WIDTH)))
            texts[combination] = tuple((one.value, "-", "other")[one.kind] for one in values)
        key = row[Cell.ACCOUNT] % 2**64, row[Cell.KEY] & 0xFFFFFFFF, row[Cell.START], texts[combination]
        found[key] = row[Cell.COUNT : Cell.LINKS]
    return found


def _day_cells(fold: Fold, shard: tuple[int, int]) -> Iterator[list[int]]:
    for cells in all_cells(fold):
        chosen = (cells[:, Cell.KEY] >> 32) & 0xFFFFFFFF != c.PERIOD
        chosen &= is_in_shard(cells[:, Cell.ACCOUNT].view(np.uint64), shard)
        yield from cells[chosen].tolist()
