"""The archive's column of account names: looked up when a file is written, and again when the file is
replaced.
"""

from __future__ import annotations

import random

import numpy as np
import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.archive import parquet_files
from tallymark_store.archive.cut import write_offset_range
from tallymark_store.archive.manifest import file_name
from tallymark_store.archive.merge import merge_files
from tallymark_store.archive.metric_names import MetricNames
from tallymark_store.archive.name_column import AccountNameLookup
from tallymark_store.archive.parquet_files import offsets_metadata, open_file
from tallymark_store.archive.slices import plan_slice, write_slice
from tallymark_store.partition.account_names import AccountNames, NamesChange
from tallymark_store.queries.scan.archived_files import ArchiveFile

from ..archive_helpers import PARTITION, Log

NAMED = 1 << 63
ACME, ZOO, LONG = NAMED | 7, NAMED | 70, 2**64 - 1


def known(registered: dict[int, str], forgotten: tuple[int, ...] = ()) -> AccountNames:
    names = AccountNames()
    names.apply(NamesChange([(number, name.encode()) for number, name in registered.items()]), 0)
    names.apply(NamesChange(forgotten=[*forgotten]), 1)
    names.advance(2)
    return names


def columns_of(disk: MemoryDisk, file: ArchiveFile) -> set[tuple[int, str | None]]:
    table = open_file(disk, file.name).read()
    return set(
        zip(table.column("account").to_pylist(), table.column("account_name").to_pylist(), strict=True)
    )


@pytest.mark.parametrize("seed", range(5))
def test_rows_have_the_names_of_their_accounts(seed: int) -> None:
    """An account without a name, or with a forgotten one, has NULL."""
    rng = random.Random(seed)
    numbers = rng.sample(range(NAMED, NAMED + 300), 100)
    names = known({number: f"acc-ø-{number}" for number in numbers}, tuple(numbers[:20]))
    accounts = [rng.choice([rng.randrange(NAMED, NAMED + 301), 5, 0, 2**64 - 1]) for _ in range(500)]
    rows = np.sort(np.array(accounts, np.uint64))
    found = AccountNameLookup(names.table()).names_column(rows).to_pylist()
    assert found == [names.name_of(int(number)) or None for number in rows]
    assert AccountNameLookup(names.table()).names_column(rows[:0]).to_pylist() == []


def test_names_are_looked_up_again_when_files_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A merge drops a forgotten name and finds a new one, also in files from before the first name; a cut
    keeps them.
    """
    monkeypatch.setattr(parquet_files, "ROW_GROUP_ROWS", 3)
    log, disk = Log(), MemoryDisk()
    log.metric(6, "m")
    files = []
    registered = {ACME: "acme", ZOO: "zoo"}
    for texts in (None, AccountNameLookup(known(registered).table())):
        start = log.end
        for _ in range(2):
            log.batch([{"account": account, "code": "m", "value": 1} for account in (LONG, 42, ZOO, ACME)])
        planned = plan_slice(log.source, start, log.end)
        assert planned is not None
        file = write_slice(disk, PARTITION, MetricNames(log.schemas), planned, accounts=texts)
        assert file is not None
        files.append(file)
    old, new = files
    assert "account_name" not in open_file(disk, old.name).schema_arrow.names
    assert columns_of(disk, new) == {(42, None), (ACME, "acme"), (ZOO, "zoo"), (LONG, None)}

    metadata = offsets_metadata(PARTITION, new.start_offset, new.end_offset - 1)
    name = file_name(new.start_offset, new.end_offset - 1)
    part = write_offset_range(disk, new.name, new, new.end_offset - 1, name, metadata)
    assert part is not None
    assert columns_of(disk, part) == {(42, None), (ACME, "acme"), (ZOO, "zoo"), (LONG, None)}

    later = AccountNameLookup(known({**registered, LONG: "x" * 256}, (ACME,)).table())
    merged = merge_files(disk, PARTITION, files, accounts=later)
    assert merged.rows == 16
    assert columns_of(disk, merged) == {(42, None), (ACME, None), (ZOO, "zoo"), (LONG, "x" * 256)}
