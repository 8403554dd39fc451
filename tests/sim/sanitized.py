"""What the simulator needs to run with the sanitized native core.

The sanitizers end the process at the first access to memory that isn't an array's own. They watch arrays that
come from `malloc`, and the larger an array, the more such a watch costs. So buffers for cells on their way to
files are as large as a simulated partition needs, in place of the tens of megabytes that serve a million
cells.
"""

from __future__ import annotations

import contextlib
import runpy
from collections.abc import Iterator
from unittest import mock

from tallymark_store.checkpoints import spiller
from tallymark_store.fold import cold_groups, spilled_copies
from tallymark_store.fold.files import cell_files

from .profile import IS_SANITIZED, ROOT

RECORDS = 1 << 12  # of the largest buffer


def environment() -> dict[str, str]:
    """Return the environment of a process that loads the sanitized core."""
    builds = runpy.run_path(str(ROOT / "libs" / "core" / "special_builds.py"))
    return {**builds["sanitized_environment"](), IS_SANITIZED: "1"}


@contextlib.contextmanager
def small_buffers() -> Iterator[None]:
    """Shrink the buffers within the block."""
    with (
        mock.patch.object(spiller, "BATCH_RECORDS", RECORDS),
        mock.patch.multiple(cell_files, GROUP_RECORDS_MAX=RECORDS, _WRITTEN_RECORDS=RECORDS),
        mock.patch.object(cold_groups, "GROUP_RECORDS_MAX", RECORDS),
        mock.patch.object(spilled_copies, "_COPIED_RECORDS", 2 * RECORDS),
    ):
        yield
