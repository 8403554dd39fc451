"""Detects file systems that need free space to overwrite existing bytes.

Most file systems overwrite in place: once a file is filled, it can always be rewritten, however full the disk
is. A copy-on-write file system first writes the new bytes elsewhere. If zero blocks take no space, a
zero-filled file also reserves none. An overwrite can therefore fail for lack of space. btrfs and ZFS reserve
the space at write time, so the write fails rather than the following sync. On macOS every disk counts as
copy-on-write, as APFS is.

The btrfs attribute that disables copy-on-write for a file (`chattr +C`) makes this worse. btrfs then reserves
no space, but must still copy a block that is overwritten after a snapshot, so the sync fails.
"""

from __future__ import annotations

import os

from tallymark_framing.system_calls import IS_MACOS
from tallymark_runtime.system.system_calls import process_facts

_COPY_ON_WRITE = frozenset({"btrfs", "zfs", "bcachefs"})
_known: dict[int, bool] = {}  # by device; a device in use keeps its file system


def file_system_of(fdinfo: str, mountinfo: str) -> str:
    """Return the type of the file system of an open file; "" if the system doesn't tell it.

    Args:
        fdinfo: the content of `/proc/self/fdinfo` for the file's descriptor.
        mountinfo: the content of `/proc/self/mountinfo`, see proc(5).
    """
    mounts = [line.split()[1] for line in fdinfo.splitlines() if line.startswith("mnt_id:")]
    for line in mountinfo.splitlines():
        fields, _, rest = line.partition(" - ")
        if mounts and fields.split()[:1] == mounts:
            return rest.split()[0]
    return ""


def overwrites_take_space(descriptor: int) -> bool:
    """Return whether an open file is on a copy-on-write file system."""
    device = os.fstat(descriptor).st_dev
    known = _known.get(device)
    if known is None:
        found = file_system_of(process_facts(f"fdinfo/{descriptor}"), process_facts("mountinfo"))
        known = _known[device] = found in _COPY_ON_WRITE or IS_MACOS
    return known
