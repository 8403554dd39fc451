"""The portable ways beside Linux's calls. `make test-posix` runs all quick tests with them."""

import errno
import os
import resource

import numpy as np
import pytest

from tallymark_runtime.disk import DiskError, DiskFullError, RealDisk, real
from tallymark_runtime.system import system_calls


@pytest.fixture
def file(tmp_path, monkeypatch):
    """A file with the portable calls, each of which takes 7 bytes at most."""
    monkeypatch.setattr(system_calls, "_COPIED_BYTES_MAX", 7)
    monkeypatch.setattr(real, "write_at", system_calls._write_joined)
    monkeypatch.setattr(real, "read_at", system_calls._read_copied)
    monkeypatch.setattr(real, "SYNCED_WRITE", 0)
    opened = RealDisk(tmp_path).create("log")
    yield opened
    opened.close()


def test_without_a_synced_write_a_sync_follows_all_bytes(file, monkeypatch):
    synced = []
    monkeypatch.setattr(real, "sync_data", lambda _: synced.append(file.read(0, 100).tobytes()))
    file.write_sync(2, [b"abc", b"", np.frombuffer(b"defghijklmnop", np.uint8), memoryview(b"qr")])
    assert synced == [b"\0\0abcdefghijklmnopqr"]


def test_a_sync_that_lacks_space_is_no_error_that_may_pass(file, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(real, "sync_data", fail)
    with pytest.raises(DiskError) as raised:
        file.write_sync(0, [b"abc"])
    assert not isinstance(raised.value, DiskFullError)


def test_a_python_that_names_the_flag_but_cant_pass_it_has_no_synced_write(monkeypatch):
    def without_pwritev2(*_):
        raise NotImplementedError("pwritev2: flags unavailable on this platform")

    monkeypatch.setattr(system_calls, "_HAS_VECTORS", True)
    monkeypatch.setattr(os, "RWF_DSYNC", 2, raising=False)
    monkeypatch.setattr(os, "pwritev", without_pwritev2, raising=False)
    assert system_calls._synced_write_flag() == 0
    monkeypatch.delattr(os, "RWF_DSYNC")
    assert system_calls._synced_write_flag() == 0


@pytest.mark.parametrize(("soft", "expected"), [(256, 10_240), (50_000, 50_000)])
def test_an_infinite_limit_of_open_files_is_not_asked_for(monkeypatch, soft, expected):
    """On macOS the call would fail, and leave the shell's 256."""
    asked = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: asked.append(limits))
    system_calls.allow_most_open_files()
    assert asked == [(expected, resource.RLIM_INFINITY)]
