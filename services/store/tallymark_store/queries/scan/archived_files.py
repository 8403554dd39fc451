"""The entries of an archive's manifest that queries also need: files and dropped events."""

from __future__ import annotations

import msgspec

CACHED = "home-"  # prefix of the names of local copies of remote files; stored on disk
SUFFIX = ".parquet"


class ArchiveFile(msgspec.Struct, frozen=True):
    """One file of an archive."""

    name: str
    start_offset: int
    end_offset: int  # exclusive
    rows: int
    bytes: int
    crc32c: int  # checksum of the whole file
    min_time_ns: int  # lowest and highest event time
    max_time_ns: int
    tail_bytes: int = 0  # size of the Parquet indexes and footer at the file's end; 0: unknown
    tail_crc32c: int = 0  # checksum of those last bytes
    # Whether remote storage has the file. The local disk then has at most a cached copy.
    is_remote: bool = msgspec.field(default=False, name="at_home")
    rewritten: int = 0  # how often the file was rewritten to remove dropped events or erased content
    # Tells retention when to look at the file. Each entry is (first uid, last uid, time) for a range of
    # metrics: none of their events has both its event time and its append time before that time. The file has
    # no events of other metrics. Empty: the file hasn't been examined yet.
    due: tuple[tuple[int, int, int], ...] = ()
    erased_below: int = 0  # all erasures at lower offsets are already applied to the file
    # Set only in a snapshot's manifest, for a file that isn't sent because the sender has no intact copy.
    is_damaged: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def clean_below(self) -> int:
        """The lowest offset of an erasure that may affect the file.

        An erasure affects only earlier events.
        """
        return max(self.erased_below, self.start_offset)

    @property
    def object_name(self) -> str:
        """Return the name of the file's object in remote storage. It contains the checksum."""
        return f"{self.name.removesuffix(SUFFIX)}-{self.crc32c:08x}{SUFFIX}"

    @property
    def local_name(self) -> str:
        """Return the name of the file on this disk. Cached files have names of their own."""
        return CACHED + self.object_name if self.is_remote else self.name

    def has_bytes_of(self, other: ArchiveFile) -> bool:
        """Whether two entries describe the same file content under the same name."""
        return (self.name, self.bytes, self.crc32c) == (other.name, other.bytes, other.crc32c)


class GapTimes(msgspec.Struct, frozen=True):
    """Half-open bounds of the times of the events in a gap, so that queries of other times go on."""

    start_offset: int
    end_offset: int
    start_ns: int
    end_ns: int


class Dropped(msgspec.Struct, frozen=True):
    """Accepted events of one metric that were removed from the archive after their retention time."""

    metric: str  # the metric's code
    metric_uid: int
    events: int
    start_ns: int  # event times, half-open
    end_ns: int
    start_offset: int  # half-open bounds of their offsets; the range may also have events that were kept
    end_offset: int
    before_ns: int  # the event time and the append time of each dropped event are before this
    is_at_most: bool = False  # `events` is an upper bound, because two archives were merged

    def plus(self, other: Dropped) -> Dropped:
        """Return the sum of two entries of one metric."""
        assert self.metric_uid == other.metric_uid, "of one metric"
        return Dropped(
            metric=other.metric,
            metric_uid=self.metric_uid,
            events=self.events + other.events,
            start_ns=min(self.start_ns, other.start_ns),
            end_ns=max(self.end_ns, other.end_ns),
            start_offset=min(self.start_offset, other.start_offset),
            end_offset=max(self.end_offset, other.end_offset),
            before_ns=max(self.before_ns, other.before_ns),
            is_at_most=self.is_at_most or other.is_at_most,
        )
