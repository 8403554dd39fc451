"""The process settings of a server."""

import signal
import subprocess
import sys

SCRIPT = """
import resource
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (min(256, hard), hard))
from tallymark_runtime.system.process import tune
tune()
soft, most = resource.getrlimit(resource.RLIMIT_NOFILE)
assert (soft, most) == (10_240 if hard == resource.RLIM_INFINITY else hard, hard), (soft, most, hard)
"""

KEPT = """
import psutil
from tallymark_framing.system_calls import IS_LINUX
from tallymark_runtime.system.process import tune
from tallymark_runtime.system.system_calls import release_memory

def resident():
    return psutil.Process().memory_info().rss // 4_096

tune()
before = resident()
pieces = [b"x" * 100_000 for _ in range(500)]
last = b"y" * 100_000  # keeps the heap from shrinking by itself
del pieces
assert resident() > before + 10_000 or not IS_LINUX, "glibc keeps it"
release_memory()
assert resident() < before + 2_000 or not IS_LINUX
"""

CROWDED = """
import psutil
from tallymark_framing.system_calls import IS_LINUX
from tallymark_runtime.system.process import set_crowded, tune

def kept_mib():
    before = psutil.Process().memory_info().rss
    piece = b"x" * 20_000_000
    del piece
    return (psutil.Process().memory_info().rss - before) >> 20

tune()
set_crowded(True)
assert kept_mib() < 2 or not IS_LINUX
set_crowded(False)
assert kept_mib() > 15 or not IS_LINUX
"""

CRASH = """
import ctypes
from tallymark_runtime.system.process import tune

def read_nowhere():
    ctypes.string_at(0)

tune()
read_nowhere()
"""

CUT_FILE = """
import mmap, tempfile, threading, zlib
from tallymark_runtime.system.process import tune

def read_cut_file():
    file = tempfile.TemporaryFile()
    file.truncate(1 << 20)
    mapped = mmap.mmap(file.fileno(), 0)
    file.truncate(0)
    zlib.crc32(mapped)  # releases the GIL

def keep_running(reader):
    reader.start()
    while reader.is_alive():
        pass

tune()
keep_running(threading.Thread(target=read_cut_file))
"""


def test_a_server_may_open_as_many_files_as_the_system_allows() -> None:
    """A shell's soft limit is meant for interactive programs."""
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=60)


def test_a_server_returns_freed_memory_to_the_system() -> None:
    """The allocator would else keep it for the next batch."""
    subprocess.run([sys.executable, "-c", KEPT], check=True, timeout=60)


def test_a_crowded_store_keeps_no_large_blocks() -> None:
    subprocess.run([sys.executable, "-c", CROWDED], check=True, timeout=60)


def test_a_crash_in_a_compiled_library_leaves_a_traceback() -> None:
    """The log would else have no trace of the crash."""
    ended = subprocess.run([sys.executable, "-c", CRASH], capture_output=True, text=True, timeout=60)
    assert ended.returncode == -signal.SIGSEGV
    assert "in read_nowhere" in ended.stderr


def test_a_crash_keeps_its_signal_while_other_threads_run() -> None:
    """Reading the stack of a running thread can crash, which would hide a disk failure behind a SIGSEGV."""
    ended = subprocess.run([sys.executable, "-c", CUT_FILE], capture_output=True, text=True, timeout=60)
    assert ended.returncode == -signal.SIGBUS
    assert "in read_cut_file" in ended.stderr
    assert "in keep_running" not in ended.stderr
