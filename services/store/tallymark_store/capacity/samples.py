"""A store's daily samples of its memory and disk, and the file that keeps them across restarts.

The file describes the machine, not the data, so no backup or snapshot includes it. If it is lost, forecasts
resume after a few days.
"""

from __future__ import annotations

import contextlib
from typing import Final

import google_crc32c
import msgspec

from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_runtime.disk import Disk, FileMissingError

NAME: Final = "CAPACITY"
NEW_NAME: Final = f"{NAME}.new"
_SAMPLES_MAX: Final = 160
_FILE_BYTES_MAX: Final = 64 * 1024


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """The first measurement of a day."""

    time_ns: int
    memory_bytes: int  # unspillable memory
    monthly_bytes: int  # the part of it that is `MemoryUse.monthly_bytes`
    disk_bytes: int  # excludes the log, unless the log is never dropped


class Samples(msgspec.Struct, frozen=True):
    """The content of the CAPACITY file."""

    days: tuple[Sample, ...] = ()  # the oldest first
    has_fitted: bool = False  # whether unspillable state was ever below 80 % of `memory_bytes`; see `rules`
    sets_day: int = 0  # the day (since 1970) from which sets count towards the memory limit; see `rules`

    def is_due(self, now_ns: int) -> bool:
        """Return whether today has no sample yet."""
        return not self.days or self.days[-1].time_ns // DAY_NS != now_ns // DAY_NS

    def plus(self, sample: Sample) -> Samples:
        """Return these samples with a new sample appended.

        Samples of the same or a later day, which can come from a wrong clock, are dropped.
        """
        earlier = [one for one in self.days if one.time_ns // DAY_NS < sample.time_ns // DAY_NS]
        return msgspec.structs.replace(self, days=(*earlier, sample)[-_SAMPLES_MAX:])


def load_samples(disk: Disk) -> Samples:
    """Read the CAPACITY file; if it is missing or damaged, return no samples. Raises DiskError."""
    try:
        with contextlib.closing(disk.open(NAME)) as file:
            data = file.read(0, _FILE_BYTES_MAX).tobytes()
        if data[:4] == _checksum(data[4:]):
            return msgspec.msgpack.decode(data[4:], type=Samples)
    except FileMissingError, msgspec.DecodeError:
        pass
    return Samples()


def save_samples(disk: Disk, samples: Samples) -> None:
    """Replace the CAPACITY file atomically. Raises DiskError."""
    body = msgspec.msgpack.encode(samples)
    with contextlib.closing(disk.create(NEW_NAME)) as file:
        file.write_sync(0, [_checksum(body), body])
    disk.rename(NEW_NAME, NAME)
    disk.sync_dir()


def _checksum(body: bytes) -> bytes:
    return int(google_crc32c.value(body)).to_bytes(4, "little")
