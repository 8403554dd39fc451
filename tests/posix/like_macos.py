"""Makes this process's Python as like that of macOS as Linux allows.

`without-linux` has every process import it first. It removes the names of `linux_names`, and adds what the
manual pages of macOS describe. The kernel stays Linux's.
"""

import ctypes
import fcntl
import importlib
import importlib.machinery
import mmap
import os
import re
import resource
import sys
import time

from linux_names import GLIBC_NAMES, LINUX_NAMES

PROC = os.path.join(os.sep, "proc", ".hidden")  # noqa: PTH118  # for what macOS tells in other ways
_F_GETPATH, _F_FULLFSYNC = 50, 51
_MAP_NORESERVE = 0x4000
_real_fcntl, _real_getrusage, _real_setrlimit = fcntl.fcntl, resource.getrusage, resource.setrlimit
_real_time_ns, _real_symbol = time.time_ns, ctypes.CDLL.__getitem__


def _fcntl(descriptor, command, argument=0):
    if command == _F_FULLFSYNC:
        return os.fsync(descriptor) or 0
    if command == _F_GETPATH:
        path = os.readlink(f"{PROC}/self/fd/{descriptor}".encode())  # noqa: PTH115
        return path.ljust(len(argument), b"\0")
    return _real_fcntl(descriptor, command, argument)


def _getrusage(who):
    """Count `ru_maxrss` in bytes, and since the program's start."""
    usage = list(_real_getrusage(who))
    if who == resource.RUSAGE_SELF:
        with open(f"{PROC}/self/status") as status:
            usage[2] = int(re.search(r"VmHWM:\s*(\d+)", status.read())[1])
    usage[2] *= 1_024
    return resource.struct_rusage(usage)


def _setrlimit(kind, limits):
    if kind in {resource.RLIMIT_DATA, resource.RLIMIT_AS}:
        raise ValueError("current limit exceeds maximum limit")
    _real_setrlimit(kind, limits)


def _symbol(library, name):
    if re.fullmatch(GLIBC_NAMES, name):
        raise AttributeError(name)
    return _real_symbol(library, name)


class _Mapping(mmap.mmap):
    """Takes only the flags and the advice of POSIX, and counts no range against the memory."""

    def __new__(cls, descriptor, length, **options):
        if descriptor == -1:
            flags = options.get("flags", mmap.MAP_SHARED)
            assert not flags & ~(mmap.MAP_SHARED | mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS), "a flag of Linux"
            options["flags"] = flags | _MAP_NORESERVE
        return super().__new__(cls, descriptor, length, **options)

    def madvise(self, advice, start=0, _length=0):
        """Ignore the advice, so that no page is zeroed."""
        assert advice <= mmap.MADV_DONTNEED, "an advice of Linux"
        assert start % mmap.PAGESIZE == 0, "advice begins at a page"


class _Imports:
    """Tells Tallymark that it runs on macOS, and psutil where the processes are.

    Other packages need the truth to load.
    """

    def find_spec(self, name, path, _target=None):
        if name not in {"tallymark_framing.system_calls", "psutil"}:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module):
                execute(module)
                if name == "psutil":
                    module.PROCFS_PATH = PROC
                else:
                    module.IS_LINUX, module.IS_MACOS = False, True

            spec.loader.exec_module = exec_module
        return spec


for _name, _pattern in LINUX_NAMES.items():
    _names = vars(importlib.import_module(_name))
    for _hidden in list(filter(re.compile(_pattern).fullmatch, _names)):
        del _names[_hidden]
    if "__all__" in _names:
        _names["__all__"] = [name for name in _names["__all__"] if name in _names]

fcntl.F_GETPATH, fcntl.F_FULLFSYNC, fcntl.fcntl = _F_GETPATH, _F_FULLFSYNC, _fcntl
resource.getrusage, resource.setrlimit = _getrusage, _setrlimit
ctypes.CDLL.__getitem__ = _symbol
mmap.mmap, mmap.PAGESIZE = _Mapping, 16 * 1_024
time.time_ns = lambda: _real_time_ns() // 1_000 * 1_000
sys.meta_path.insert(0, _Imports())
