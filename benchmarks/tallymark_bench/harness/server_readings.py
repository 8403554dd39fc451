"""Reads the resource use of the server under test.

The server's own figures come from its telemetry. Memory, file handles and CPU time come from /proc, and file
sizes from the data directory.
"""

from __future__ import annotations

import http.client
import os
import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

_TIMEOUT_S = 60.0  # a busy server answers late
_STALL = re.compile(r'^tallymark_loop_stall\w+{cause="(.*)",module="(.*)"} (.+)$', re.MULTILINE)
_TICKS = os.sysconf("SC_CLK_TCK")


class Reading(msgspec.Struct, frozen=True, kw_only=True):
    """A server's figures at one moment. Figures that rise and fall are the highest since the last reading."""

    at_s: float  # the time by the caller's clock
    anonymous_bytes: int  # the highest use of its own memory
    mapped_bytes: int  # pages of mapped files, which the operating system may drop
    handles: int  # the highest number
    cpu_s: float  # of all its threads, since its start
    log_bytes: int
    recycled_bytes: int
    archive_bytes: int
    archive_files: int
    archived: int  # archived offsets of all partitions
    archive_lag: int  # offsets that are committed but not archived
    checkpoint_bytes: int
    checkpoint_files: int
    remembered_ids: int
    ids_on_disk: int
    totals_bytes: int
    merges: int
    log_full: bool


def free_port() -> int:
    """Return a port on which no program listens now."""
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


def processor_seconds(pid: int) -> list[float]:
    """Return the processor time of a process since its start, and of each of its running children."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split()
    stats = [Path(f"/proc/{one}/stat").read_text(encoding="ascii") for one in (pid, *children)]
    return [sum(map(int, stat.rpartition(")")[2].split()[11:13])) / _TICKS for stat in stats]


def process_figure(pid: int, file: str, field: str) -> int:
    """Return a number from one of a process's files in /proc, with sizes in bytes; 0 if there is none."""
    text = Path(f"/proc/{pid}/{file}").read_text(encoding="ascii")
    found = re.search(rf"^{field}:\s+(\d+)( kB)?", text, re.MULTILINE)
    return 0 if found is None else int(found[1]) * (1024 if found[2] else 1)


class Probe:
    """Reads one server.

    Args:
        pid: the process id.
        telemetry: the address of its telemetry, "host:port".
        data_dir: its data directory.
    """

    def __init__(self, pid: int, telemetry: str, data_dir: Path) -> None:
        self._pid = pid
        self._address = telemetry
        self._data_dir = data_dir
        self._most = (0, 0)  # memory and handles, since the last reading

    def look(self) -> None:
        """Note memory and handles, which rise for merges and checkpoints.

        Call this often between readings.
        """
        memory, handles = self._most
        now = sum(1 for _ in Path(f"/proc/{self._pid}/fd").iterdir())
        self._most = max(memory, process_figure(self._pid, "status", "RssAnon")), max(handles, now)

    def read(self, at_s: float) -> Reading:
        """Return a reading. Raises OSError if the server doesn't answer."""
        figures = self._figures()
        self.look()
        (memory, handles), self._most = self._most, (0, 0)
        archived = figures.get("tallymark_partition_archived", 0.0)
        committed = figures.get("tallymark_partition_high_watermark", 0.0)
        folder = self._data_dir / "store" / "checkpoints"
        sizes = list(_sizes(folder))
        return Reading(
            at_s=at_s,
            anonymous_bytes=memory,
            mapped_bytes=sum(process_figure(self._pid, "status", field) for field in ("RssFile", "RssShmem")),
            handles=handles,
            cpu_s=sum(processor_seconds(self._pid)),
            log_bytes=int(figures.get("tallymark_store_log_bytes", 0)),
            recycled_bytes=int(figures.get("tallymark_store_recycled_bytes_total", 0)),
            archive_bytes=int(figures.get("tallymark_partition_archive_bytes", 0)),
            archive_files=int(figures.get("tallymark_partition_archive_files", 0)),
            archived=int(archived),
            archive_lag=int(committed - archived),
            checkpoint_bytes=sum(sizes),
            checkpoint_files=len(sizes),
            remembered_ids=int(figures.get("tallymark_partition_remembered_ids", 0)),
            ids_on_disk=int(figures.get("tallymark_partition_remembered_ids_on_disk", 0)),
            totals_bytes=int(figures.get("tallymark_partition_totals_bytes", 0)),
            merges=int(figures.get("tallymark_store_archive_merges_total", 0)),
            log_full=bool(figures.get("tallymark_store_log_full", 0)),
        )

    def archive_lag(self) -> int:
        """Return how many committed offsets are not archived."""
        figures = self._figures()
        committed = figures.get("tallymark_partition_high_watermark", 0.0)
        return int(committed - figures.get("tallymark_partition_archived", 0.0))

    def wait_archived(self) -> None:
        """Block until the archive has all events."""
        # A record that isn't an event is archived with the next events only.
        while self.archive_lag() > 1_000:
            time.sleep(0.5)

    def ids_on_disk(self) -> int:
        """Return how many remembered ids are in files, and not in memory."""
        return int(self._figures().get("tallymark_partition_remembered_ids_on_disk", 0))

    def stalls(self) -> dict[str, tuple[int, float]]:
        """Return the count and seconds of the event loop's stalls since the start, by cause and module."""
        found: dict[str, list[float]] = {}
        for cause, module, value in _STALL.findall(self._text()):  # the seconds come before the numbers
            found.setdefault(f"{cause} {module}".strip(), []).append(float(value))
        return {name: (int(count), seconds) for name, (seconds, count) in found.items()}

    def _text(self) -> str:
        connection = http.client.HTTPConnection(self._address, timeout=_TIMEOUT_S)
        try:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()
        finally:
            connection.close()

    def _figures(self) -> dict[str, float]:
        """Return the telemetry's figures by name, each the sum over all labels."""
        text = self._text()
        found: dict[str, float] = {}
        for line in text.splitlines():
            if line and not line.startswith("#"):
                name, _, value = line.rpartition(" ")
                name = name.partition("{")[0]
                found[name] = found.get(name, 0.0) + float(value)
        return found


def _sizes(folder: Path) -> Iterator[int]:
    """Yield the sizes of all files in a folder, which may change meanwhile."""
    for path in folder.rglob("*"):
        try:
            if path.is_file():
                yield path.stat().st_size
        except FileNotFoundError:
            continue


def tree_bytes(folder: Path) -> int:
    """Return the bytes of all files below a folder."""
    return sum(_sizes(folder))
