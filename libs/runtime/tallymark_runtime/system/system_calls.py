"""The servers' calls that only Linux has, or only some builds of Python, each with a portable way beside it.

The portable way gives the same durability, and may be slower. Whatever runs for each message is chosen once,
at import. `tallymark_framing.system_calls` has the calls that the SDK needs, too. No other module asks what
system it runs on.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import resource
import select
import signal
import termios
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from tallymark_framing.system_calls import FSYNC_IS_DURABLE, IS_LINUX, IS_MACOS, sync_file

_libc: Final = ctypes.CDLL(None)

# ---------------------------------------------------------------- files

_COPIED_BYTES_MAX: Final = 8 * 2**20  # in one portable read or write; macOS refuses a call for 2 GiB or more
_AT_EMPTY_PATH: Final = 0x1000  # of the file that the descriptor stands for
_STATX_NLINK: Final = 0x4
_NLINK_WORD: Final = 4  # of 32 bits, in the struct
_Status: Final = ctypes.c_uint32 * 64
_statx: Final[Callable[..., int] | None] = getattr(_libc, "statx", None)
_PATH_BYTES_MAX: Final = 1_024  # MAXPATHLEN of macOS
_LSOF_SECONDS_MAX: Final = 10.0


def _write_joined(descriptor: int, parts: Sequence[Any], position: int, flags: int) -> int:
    assert not flags, "SYNCED_WRITE is 0 here"
    joined = bytearray()
    for part in parts:
        joined += memoryview(part)[: _COPIED_BYTES_MAX - len(joined)]
    return os.pwrite(descriptor, joined, position)


def _read_copied(descriptor: int, buffers: Sequence[Any], position: int) -> int:
    (buffer,) = buffers
    data = os.pread(descriptor, min(len(buffer), _COPIED_BYTES_MAX), position)
    buffer[: len(data)] = data
    return len(data)


_HAS_VECTORS: Final = IS_LINUX and hasattr(os, "pwritev") and hasattr(os, "preadv")
write_at: Final[Callable[[int, Sequence[Any], int, int], int]] = os.pwritev if _HAS_VECTORS else _write_joined
"""Takes a descriptor, buffers of bytes, a position, and 0 or `SYNCED_WRITE`.

Returns how many bytes it wrote.
"""
read_at: Final[Callable[[int, Sequence[Any], int], int]] = os.preadv if _HAS_VECTORS else _read_copied
"""Takes a descriptor, a list of one buffer of bytes, and a position. Returns how many bytes it read."""


def _synced_write_flag() -> int:
    flag: int = getattr(os, "RWF_DSYNC", 0) if _HAS_VECTORS else 0
    if flag:
        try:
            with contextlib.suppress(OSError):  # there is no such descriptor
                os.pwritev(-1, [b""], 0, flag)
        except NotImplementedError:  # this Python was built for a C library without pwritev2
            return 0
    return flag


SYNCED_WRITE: Final = _synced_write_flag()
"""The flag with which `write_at` also syncs. Where it is 0, the caller has to call `sync_data`."""

sync_data: Final[Callable[[int], None]] = (
    getattr(os, "fdatasync", sync_file) if FSYNC_IS_DURABLE else sync_file
)
"""Makes the content and the length of an open file durable."""


def has_name(descriptor: int) -> bool:
    """Return whether an open file is in some folder.

    `os.fstat` reads a file's times, too. Since Linux 6.13 the next write then notes new times, and its sync
    takes 70 µs longer: half as long again. `statx` reads what it is asked for.

    Raises:
        OSError: the operating system doesn't tell it.
    """
    if _statx is not None:
        status = _Status()
        if _statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_NLINK, status) == 0:
            return status[_NLINK_WORD] > 0
    return os.fstat(descriptor).st_nlink > 0  # an old kernel, or one that forbids the call


def may_have_writer(descriptor: int) -> bool:
    """Return whether some process may have a file open for writing.

    False where the system has no way to tell.
    """
    if not IS_LINUX:
        return _lsof_finds_writer(descriptor)
    try:
        # If another process opens the file for writing now, this one gets this signal, which does nothing.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        # Linux grants a read lease only if no process has the file open for writing.
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        # EACCES: the file belongs to another user, who may be writing to it. Other errors: such files have no
        # leases.
        return error.errno in {errno.EAGAIN, errno.EACCES}
    return False


def _lsof_finds_writer(descriptor: int) -> bool:
    import shutil
    import subprocess

    get_path = getattr(fcntl, "F_GETPATH", None)
    lsof = shutil.which("lsof") or shutil.which("/usr/sbin/lsof")  # a part of macOS
    if get_path is None or lsof is None:
        return False
    if os.geteuid() not in {0, os.fstat(descriptor).st_uid}:
        return True  # lsof doesn't see the owner's processes
    try:
        path = fcntl.fcntl(descriptor, get_path, bytes(_PATH_BYTES_MAX)).partition(b"\0")[0]
        listed = subprocess.run(
            [lsof, "-w", "-F", "a", "--", path], capture_output=True, timeout=_LSOF_SECONDS_MAX, check=False
        )
    except subprocess.TimeoutExpired:
        return True
    except OSError:  # the file has no name any more
        return False
    return not {b"aw", b"au"}.isdisjoint(listed.stdout.split())  # the access modes write and update


def has_unread_bytes(descriptor: int) -> bool:
    """Return whether bytes wait in a socket. False for a socket that has failed."""
    try:
        return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))
    except OSError, ValueError:
        return False


def process_facts(name: str, process: int | str = "self") -> str:
    """Return a file of proc(5) about a process, such as `mountinfo`; "" where the system has none."""
    try:
        with open(f"/proc/{process}/{name}", encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


# ---------------------------------------------------------------- memory

# Without this flag, Linux would count the whole range against its memory.
_MAP_NORESERVE: Final = mmap.MAP_NORESERVE if IS_LINUX else 0
_M_TRIM_THRESHOLD: Final = -1  # of glibc's malloc.h
_M_TOP_PAD: Final = -2
_M_ARENA_MAX: Final = -8
_PR_SET_THP_DISABLE: Final = 41
_M_MMAP_THRESHOLD: Final = -3

# For `advise`; None where the system has no such advice.
HUGE_PAGES: Final[int | None] = getattr(mmap, "MADV_HUGEPAGE", None)
SMALL_PAGES: Final[int | None] = getattr(mmap, "MADV_NOHUGEPAGE", None)
HUGE_PAGES_NOW: Final = 25 if IS_LINUX else None  # MADV_COLLAPSE, since Linux 6.1; `mmap` has no name for it
NOT_NEEDED: Final[int | None] = getattr(mmap, "MADV_DONTNEED", None)  # only Linux zeroes the pages
RANDOM_READS: Final[int | None] = getattr(mmap, "MADV_RANDOM", None)


def reserve(length: int) -> mmap.mmap:
    """Return a range of zeros whose pages cost no memory until they are touched. Raises OSError."""
    return mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)


def advise(mapping: mmap.mmap, advice: int | None, start: int, length: int) -> bool:
    """Give the kernel a hint about a range, on which no result may depend.

    Return whether the kernel took it.
    """
    if advice is None:
        return False
    try:
        mapping.madvise(advice, start, length)
    except OSError:
        return False  # a kernel without this advice, or without a huge page to spare
    return True


# Python's `mmap` keeps a descriptor for each mapping, and holds the interpreter's lock in `madvise`.
_Address, _Length, _Int = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
_MAP_FAILED: Final = _Address(-1).value
_mmap: Final = ctypes.CFUNCTYPE(_Address, _Address, _Length, _Int, _Int, _Int, ctypes.c_long, use_errno=True)(
    ("mmap", _libc)
)
_madvise: Final = ctypes.CFUNCTYPE(_Int, _Address, _Length, _Int)(("madvise", _libc))
# This call never waits, so it keeps the interpreter's lock.
_mincore: Final = ctypes.PYFUNCTYPE(_Int, _Address, _Length, _Address)(("mincore", _libc))
_KERNEL_PAGE_BYTES: Final = resource.getpagesize()
_LOWEST_BITS: Final = bytes(number & 1 for number in range(256))

unmap: Final[Callable[[int, int], int]] = ctypes.CFUNCTYPE(_Int, _Address, _Length)(("munmap", _libc))
"""Takes the address and the length of a mapping of `map_file`, and ends it."""


def map_file(descriptor: int, length: int) -> int:
    """Map a file's first bytes for reading, and return their address. Raises OSError."""
    address: int = _mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, 0)
    if address == _MAP_FAILED:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return address


def advise_at(address: int, length: int, advice: int | None) -> None:
    """Give the kernel a hint about pages of a mapping of `map_file`."""
    if advice is not None:
        _madvise(address, length, advice)


def is_in_memory(address: int, length: int) -> bool:
    """Return whether pages of a mapping are all in the page cache. False where the system doesn't tell."""
    states = ctypes.create_string_buffer(-(-length // _KERNEL_PAGE_BYTES))
    return _mincore(address, length, states) == 0 and 0 not in states.raw.translate(_LOWEST_BITS)


def keep_freed_memory(kept_bytes: int, *, pad_bytes: int) -> None:
    """Have glibc's `malloc` keep freed blocks, and grow its heap by `pad_bytes` more than it needs."""
    if (mallopt := getattr(_libc, "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, kept_bytes)
        mallopt(_M_TRIM_THRESHOLD, kept_bytes)
        mallopt(_M_TOP_PAD, pad_bytes)


def share_one_heap() -> None:
    """Have glibc's `malloc` give each thread the memory that other threads have freed."""
    if (mallopt := getattr(_libc, "mallopt", None)) is not None:
        mallopt(_M_ARENA_MAX, 1)


def forgo_huge_pages() -> None:
    """Give this process and its children only small pages: a sparse table would take 2 MiB for each shard."""
    if (prctl := getattr(_libc, "prctl", None)) is not None:
        prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def release_memory() -> None:
    """Give back the freed memory that `keep_freed_memory` keeps, after work that took much.

    The next batches pay for fresh pages.
    """
    if (trim := getattr(_libc, "malloc_trim", None)) is not None:
        trim(0)


def peak_memory_bytes() -> int:
    """Return the most memory that this process has had."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if IS_MACOS else 1_024)


# ---------------------------------------------------------------- processes

# The soft limit that setrlimit(2) of macOS advises where the hard limit is infinite.
_OPEN_MAX: Final = 10_240
_MEMORY_CHECK_SECONDS: Final = 0.02

CAN_FORK_WORKERS: Final = IS_LINUX
"""Whether a process may go on after a fork without `exec`, and receive sockets that are closed at once.

It is the sender that closes its descriptors of these sockets.

On macOS the system's libraries may crash in such a child (CPython's issue 77906), and such a socket may
arrive closed.
"""


def processor_count() -> int:
    """Return how many processors this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def open_scheduler_figures() -> int | None:
    """Return a descriptor for this thread's `schedstat` of proc(5); None where the system has none."""
    try:
        return os.open("/proc/thread-self/schedstat", os.O_RDONLY)
    except OSError:
        return None


def allow_most_open_files() -> None:
    """Raise the limit of open files as far as the system allows.

    A shell's is 1,024 on Linux, and 256 on macOS.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = max(soft, _OPEN_MAX) if hard == resource.RLIM_INFINITY else hard
    if soft != resource.RLIM_INFINITY:
        with contextlib.suppress(ValueError, OSError):  # the system's own limit may be below the hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def lower_limit(kind: int, wanted: int) -> int:
    """Lower a limit of `resource` for good, and return the new limit."""
    _, most = resource.getrlimit(kind)
    found = wanted if most == resource.RLIM_INFINITY else min(wanted, most)
    resource.setrlimit(kind, (found, found))
    return found


def limit_memory(wanted_bytes: int) -> int:
    """Limit this process's memory, and return the limit.

    On Linux an allocation beyond the limit fails. macOS refuses such a limit, so there a thread ends the
    process soon afterwards.
    """
    if IS_LINUX:
        return lower_limit(resource.RLIMIT_DATA, wanted_bytes)
    allowed_bytes = max(wanted_bytes, peak_memory_bytes())  # a system may carry the parent's peak over

    def wait_for_excess() -> None:
        never = threading.Event()
        while peak_memory_bytes() <= allowed_bytes:
            never.wait(_MEMORY_CHECK_SECONDS)

    _exit_after(wait_for_excess)
    return allowed_bytes


def end_with(pipe: int) -> None:
    """End this process when the other end of a pipe is closed.

    Linux ends it whatever it does then. macOS ignores SIGIO by default, so there a thread ends it, once that
    thread has the GIL.
    """
    if not IS_LINUX:
        _exit_after(lambda: os.read(pipe, 1))
        return
    signal.signal(signal.SIGIO, signal.SIG_DFL)
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    if select.select([pipe], [], [], 0)[0]:  # it was closed before
        os._exit(1)


def _exit_after(wait: Callable[[], object]) -> None:
    def run() -> None:
        wait()
        os._exit(1)

    threading.Thread(target=run, name="watchdog", daemon=True).start()
