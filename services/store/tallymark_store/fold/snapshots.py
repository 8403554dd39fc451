"""Copies the whole state of a fold for a checkpoint, and restores a fold from such a copy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Alert, Cell, Counters, Member
from tallymark_protocol.definitions.metrics import shared_record
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.release import FIRST_MARKED_FORMAT
from tallymark_store.fold.alerts.alert_positions import AlertPositions
from tallymark_store.fold.alerts.alert_records import AlertRecords
from tallymark_store.fold.billing.bills import Bills
from tallymark_store.fold.billing.corrections import Corrections
from tallymark_store.fold.erased_accounts import NO_ENDS, AmountEnds, Erased
from tallymark_store.fold.files.alert_files import AlertFile, AlertFiles
from tallymark_store.fold.files.cell_files import SpilledFile, SpilledFiles
from tallymark_store.fold.files.dimension_files import DimensionFile
from tallymark_store.fold.fold import Fold, FoldContent
from tallymark_store.fold.metrics.dimensions import Dimensions
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.fold.rules import (
    FIRST,
    V3_ACCOUNT_NAMES,
    V4_FEATURES,
    V5_METRIC_PARTS,
    V10_CORRECTIONS,
    V11_AMOUNTS_OVER_TIME,
    V13_EXACT_CAPS,
    LogRules,
    decode_rules,
    encode_rules,
)
from tallymark_store.fold.state import NO_FLOORS, FoldState, SavedTables
from tallymark_store.fold.tables.growing_arrays import StoredTable

Ints = npt.NDArray[np.int64]

SNAPSHOT_VERSION = 1
SPILLED_VERSION = 2  # the version of a snapshot that also needs cell files or alert files
# Added to either version if the log has RULES records, so that older releases refuse the snapshot.
RULES_VERSIONS = 2
# Added to the snapshot's version once for each rules version in `_LATER` that the log has reached.
LATER_VERSIONS = 2
_LATER = (
    V3_ACCOUNT_NAMES,
    V4_FEATURES,
    V5_METRIC_PARTS,
    V10_CORRECTIONS,
    V11_AMOUNTS_OVER_TIME,
    V13_EXACT_CAPS,
    FIRST_MARKED_FORMAT,
)
_CELLS, _MEMBERS, _ALERTS = range(3)  # the order of the spilled counts in `fold_meta`


def _snapshot_version_increment(rules: LogRules) -> int:
    return LATER_VERSIONS * len([version for version in _LATER if rules.version >= version])


def encode_fold_meta(
    partition: int, applied: int, rules: LogRules, filed: tuple[int, int, int], *, is_whole: bool
) -> Ints:
    """Return a snapshot's `fold_meta` part: its version, partition, offset and spilled counts.

    `filed` has the numbers of cells, set entries and alert records that are only in files.
    """
    version = SNAPSHOT_VERSION if is_whole else SPILLED_VERSION
    if rules != FIRST:
        version += RULES_VERSIONS + _snapshot_version_increment(rules)
    return np.array([version, partition, applied, *filed], dtype=np.int64)


def snapshot_of(fold: Fold) -> dict[str, npt.NDArray[Any] | bytes]:
    """Copy the whole state at once, so that later folding doesn't change the copy."""
    cells, members, rows = fold.state.copy_used_rows()
    is_whole = (
        not fold.state.counters[Counters.FREE_CELLS]
        and not fold.state.spilled.files
        and not fold.alerts.files.end
    )
    spilled_cells, spilled_members = fold.state.counters[
        [Counters.SPILLED, Counters.SPILLED_MEMBERS]
    ].tolist()
    filed = spilled_cells, spilled_members, fold.alerts.files.end
    optional: dict[str, npt.NDArray[Any] | bytes] = {}
    if fold.rules != FIRST:
        optional["fold_rules"] = encode_rules(fold.rules)
        optional["alert_positions"] = msgspec.msgpack.encode(fold.alerts.positions.starts)
    if corrections := fold.corrections.encoded():
        optional["corrections"] = corrections
    if bills := fold.bills.encoded():
        optional["bills"] = bills
    if fold.alerts.first:
        optional["first_alert"] = msgspec.msgpack.encode(fold.alerts.first)
    if len(fold.state.floors):
        optional["cell_floors"] = msgspec.msgpack.encode((fold.state.floors.tolist(), fold.state.has_dropped))
    optional.update(fold.erased.parts())
    if fold.changes_from_ns < TIME_END_NS:
        optional["amounts"] = msgspec.msgpack.encode((fold.amounts_end.pairs(), fold.changes_from_ns))
    return {
        **optional,
        "fold_meta": encode_fold_meta(fold.partition, fold.applied, fold.rules, filed, is_whole=is_whole),
        "fold_schemas": msgspec.msgpack.encode(fold.schema_records),
        "cells": cells,
        "members": members,
        "threshold_rows": rows,
        "alerts": fold.state.alerts.array[: fold.state.counters[Counters.ALERTS]].copy(),
        **fold.dimensions.snapshot(),
    }


def restore_fold(
    partition: int,
    parts: dict[str, Any],
    *,
    hash_seed: int = 0,
    spilled: Sequence[SpilledFile] = (),
    alert_files: Sequence[AlertFile] = (),
    dimension_file: DimensionFile | None = None,
) -> Fold:
    """Restore the fold from a snapshot and the files that existed with it.

    Args:
        partition: the partition's number.
        parts: the result of `snapshot_of`. A table may also be a `StoredTable` that isn't read yet.
        hash_seed: as for a new fold.
        spilled: the files of cells, in the order of `SpilledFiles`.
        alert_files: the files of alert records, the oldest first.
        dimension_file: the file of dimension values, if there is one.

    Raises:
        RemoteProtocolError: the parts aren't a snapshot of this partition.
    """
    try:
        version, number, applied, *spilled_counts = np.asarray(parts["fold_meta"]).tolist()
        schema_records = msgspec.msgpack.decode(bytes(parts["fold_schemas"]), type=list[tuple[int, bytes]])
        tables = [
            _part_as_table(parts[name], width)
            for name, width in (
                ("cells", Cell.WORDS), ("members", Member.WORDS), ("threshold_rows", 2),
                ("alerts", Alert.WORDS),
            )
        ]  # fmt: skip
        rules, positions = FIRST, AlertPositions()
        if version > RULES_VERSIONS:
            version -= RULES_VERSIONS
            rules = decode_rules(bytes(parts["fold_rules"]))
            version -= _snapshot_version_increment(rules)
            starts = bytes(parts["alert_positions"])
            positions = AlertPositions(msgspec.msgpack.decode(starts, type=list[tuple[int, int, int]]))
        if version not in (SNAPSHOT_VERSION, SPILLED_VERSION):
            raise ValueError(f"the snapshot has version {version}")
        has_files = version == SPILLED_VERSION
        if has_files and spilled_counts[_CELLS] and not spilled:
            raise ValueError("the snapshot's files of cells are missing")
        first_alert = msgspec.msgpack.decode(bytes(parts.get("first_alert", b"\0")), type=int)
        filed_end = spilled_counts[_ALERTS] if has_files else 0
        if not 0 <= first_alert <= filed_end + tables[3].shape[0]:
            raise ValueError(f"the snapshot's first alert record is number {first_alert}")
        filed = AlertFiles(
            partition, alert_files, min(first_alert, alert_files[0].start if alert_files else filed_end)
        )
        if filed.end != filed_end:
            raise ValueError(f"the snapshot's files of alert records end at position {filed.end}")
        if number != partition:
            raise ValueError(f"the snapshot has version and partition {[version, number]}")
        corrections = Corrections.decoded(bytes(parts.get("corrections", b"")))
        bills = Bills.decoded(bytes(parts.get("bills", b"")))
        schemas = SchemaTable()
        for offset, encoded in schema_records:
            schemas.put(shared_record(encoded), offset)
        erased = Erased.of_parts(parts)
        amounts_end, changes_from_ns = _decode_amount_times(parts)
        floors, has_dropped = _decode_floors(parts, schemas.count)
        dimensions = Dimensions.restore(parts, seed=hash_seed, file=dimension_file)
        if not dimensions.is_consistent:
            raise ValueError("a combination refers to a missing value")
    except (KeyError, ValueError, TypeError, IndexError, msgspec.DecodeError) as error:
        raise RemoteProtocolError(f"malformed snapshot of partition {partition}: {error}") from error
    counts = (spilled_counts[_CELLS], spilled_counts[_MEMBERS]) if has_files else None
    saved = SavedTables(tables, counts, schemas.count, dimensions.combo_count, floors, has_dropped)
    state = FoldState(SpilledFiles(partition, spilled), seed=hash_seed, saved=saved)
    alerts = AlertRecords(state, schemas, filed, positions, first_alert)
    content = FoldContent(
        applied,
        rules,
        schemas,
        schema_records,
        dimensions,
        state,
        alerts,
        corrections,
        erased,
        amounts_end,
        changes_from_ns,
        bills,
    )
    return Fold(partition, content=content)


def _decode_amount_times(parts: dict[str, Any]) -> tuple[AmountEnds, int]:
    """Return `Fold.amounts_end`, and the time of the earliest change of an amount. Raises ValueError."""
    if "amounts" not in parts:
        return NO_ENDS, TIME_END_NS
    ends, from_ns = msgspec.msgpack.decode(bytes(parts["amounts"]), type=tuple[list[tuple[int, int]], int])
    if not 0 <= from_ns < TIME_END_NS:
        raise ValueError("the earliest change of an amount is outside the supported time range")
    return AmountEnds.of_pairs(ends), from_ns


def _decode_floors(parts: dict[str, Any], metrics: int) -> tuple[Ints, bool]:
    """Return `FoldState.floors` and `FoldState.has_dropped`. Raises ValueError."""
    if "cell_floors" not in parts:
        return NO_FLOORS, False
    rows, has_dropped = msgspec.msgpack.decode(
        bytes(parts["cell_floors"]), type=tuple[list[tuple[int, int, int]], bool]
    )
    if not 0 < len(rows) <= metrics or not all(0 <= floor <= TIME_END_NS for row in rows for floor in row):
        raise ValueError("the floors of cells are outside the supported time range, or name a missing metric")
    return np.array(rows, dtype=np.int64), has_dropped


def _part_as_table(part: Any, width: int) -> Ints | StoredTable:
    """Return a part of a snapshot as a table of `width` columns. Raises ValueError if it isn't one."""
    if not isinstance(part, np.ndarray) and hasattr(part, "read_to"):
        if part.dtype != np.int64 or part.shape[1:] != (width,):
            raise ValueError(f"a table has the type {part.dtype} and the shape {part.shape}")
        stored: StoredTable = part
        return stored
    return np.asarray(part).reshape(-1, width)
