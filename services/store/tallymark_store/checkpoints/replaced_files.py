"""Keeps the files that a repair replaces, until an erasure removes them.

They are in the store's folder `replaced`, as `p-<partition>-<offset>-<number>-<name>`. Such a file has no
data of the accounts that were erased below the offset. It may have data of any account that is erased later.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from typing import Final

from tallymark_runtime.disk import Disk, DiskError, FileMissingError
from tallymark_store.partition.folder import folder

FOLDER: Final = "replaced"
_NAME: Final = re.compile(r"(p-\d+)-(\d{20})-")
_PIECE_BYTES: Final = 1024 * 1024


def keep_copy(store: Disk, number: int, source: Disk, name: str, erased_below: int) -> None:
    """Durably copy a partition's file, if it exists. Pieces that can't be read become zeros.

    Raises DiskError.
    """
    kept = store.at(FOLDER)
    names = (f"{folder(number)}-{erased_below:020d}-{count}-{name}" for count in itertools.count())
    taken = set(kept.list())
    with (
        contextlib.suppress(FileMissingError),
        contextlib.closing(source.open(name)) as file,
        contextlib.closing(kept.create(next(one for one in names if one not in taken))) as copy,
    ):
        copy.truncate(file.size())
        for position in range(0, file.size(), _PIECE_BYTES):
            try:
                copy.write(position, [file.read(position, _PIECE_BYTES)])
            except DiskError as error:
                if not error.is_bad_sector:
                    raise
        copy.sync()
    kept.sync_dir()


def with_erased_data(store: Disk, number: int, offset: int) -> list[str]:
    """Return the kept files that may have data of an account that a partition has erased at `offset`.

    With the offset -1, return all of the partition's files. Raises DiskError.
    """
    found = ((name, _NAME.match(name)) for name in store.at(FOLDER).list())
    return [
        name
        for name, parts in found
        if parts and parts[1] == folder(number) and not 0 <= offset < int(parts[2])
    ]
