"""The sync of a system whose `fsync` leaves bytes in the drive's cache."""

import errno
import fcntl
import os

import pytest

from tallymark_framing import system_calls

F_FULLFSYNC = 51


@pytest.fixture
def calls(monkeypatch):
    """The syncs that are asked of a system with F_FULLFSYNC."""
    made = []
    monkeypatch.setattr(system_calls, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: made.append(command))
    monkeypatch.setattr(os, "fsync", lambda _: made.append("fsync"))
    return made


def fail_with(monkeypatch, number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "fcntl", fail)


def test_files_and_folders_get_the_full_sync(calls, tmp_path):
    with (tmp_path / "file").open("wb") as file:
        system_calls.sync_file(file.fileno())
    system_calls.sync_folder(tmp_path)
    assert calls == [F_FULLFSYNC, F_FULLFSYNC]


def test_a_file_system_without_the_full_sync_gets_fsync(calls, monkeypatch, tmp_path):
    fail_with(monkeypatch, errno.ENOTSUP)
    system_calls.sync_folder(tmp_path)
    assert calls == ["fsync"]


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_a_failed_full_sync_is_not_tried_again(calls, monkeypatch, tmp_path, number):
    fail_with(monkeypatch, number)
    with pytest.raises(OSError, match=os.strerror(number)):
        system_calls.sync_folder(tmp_path)
    assert calls == []
