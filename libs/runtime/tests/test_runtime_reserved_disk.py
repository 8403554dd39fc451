"""Copy-on-write file systems: their detection, their simulation in memory, and the reserve for overwrites."""

from __future__ import annotations

import errno

import pytest

from tallymark_runtime.disk import DiskError, DiskFullError, MemoryDisk, RealDisk
from tallymark_runtime.disk.file_systems import file_system_of
from tallymark_runtime.disk.reserved import NAME, Reserve, ReservedDisk

BLOCK = 4096
FDINFO = "pos:\t0\nflags:\t0100000\nmnt_id:\t{}\nino:\t256\n"
MOUNTINFO = """\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
61 22 0:41 /@data /var/lib/tallymark rw,noatime shared:29 master:3 - btrfs /dev/vdb \
rw,space_cache=v2,subvol=/@data
62 22 0:45 / /srv/with\\040blanks rw - zfs tank/usage rw,xattr,posixacl
"""


@pytest.mark.parametrize(("mount", "expected"), [(22, "ext4"), (61, "btrfs"), (62, "zfs"), (6, "")])
def test_a_files_file_system_is_found_by_its_mount(mount: int, expected: str) -> None:
    """The device number of a subvolume is in no list."""
    assert file_system_of(FDINFO.format(mount), MOUNTINFO) == expected


def test_a_real_disk_reports_its_space_for_overwrites(tmp_path) -> None:  # type: ignore[no-untyped-def]
    """It is unlimited, or limited to the free bytes."""
    space = RealDisk(tmp_path).overwrite_bytes()
    assert space is None or space > 0
    assert MemoryDisk(capacity=5).overwrite_bytes() is None


def test_overwriting_takes_space_on_a_copy_on_write_disk() -> None:
    """Overwritten blocks are free again after the sync. Zeros take no space."""
    disk = MemoryDisk(capacity=4 * BLOCK, is_copy_on_write=True)
    file = disk.create("a")
    file.write(0, [bytes(100 * BLOCK)])
    file.sync()
    assert disk.free_bytes() == disk.overwrite_bytes() == 4 * BLOCK
    file.write(0, [b"x" * 3 * BLOCK])
    with pytest.raises(DiskFullError):
        file.write(0, [b"y" * 2 * BLOCK])
    file.sync()
    assert file.read(0, 1).tobytes() == b"x"
    file.write_sync(0, [b"y"])
    with pytest.raises(DiskFullError):
        file.write_sync(0, [b"z" * 2 * BLOCK])
    assert file.read(0, 2).tobytes() == b"yx"
    assert disk.free_bytes() == BLOCK


def full_disk() -> tuple[MemoryDisk, Reserve, ReservedDisk]:
    """Return a full disk with a reserve of four blocks."""
    disk = MemoryDisk(is_copy_on_write=True)
    reserve = Reserve(disk, 4 * BLOCK)
    assert reserve.restore()
    assert reserve.is_whole
    reserved = ReservedDisk(disk, reserve)
    reserved.at("inner").create("a").write_sync(0, [b"x" * 2 * BLOCK])
    disk.capacity = 6 * BLOCK
    assert reserved.free_bytes() == 0
    assert reserved.overwrite_bytes() == 4 * BLOCK
    return disk, reserve, reserved


def test_only_overwrites_may_use_the_reserve() -> None:
    """New bytes are refused on a full disk. The reserve is filled again when there is space."""
    disk, reserve, reserved = full_disk()
    with pytest.raises(DiskFullError):
        reserved.create("b").write(0, [b"new"])
    file = reserved.at("inner").open("a")
    with pytest.raises(DiskFullError):
        file.write(2 * BLOCK, [b"longer"])
    assert NAME in disk.list()
    file.write_sync(0, [b"y" * BLOCK])
    assert file.read(0, 1).tobytes() == b"y"
    assert NAME not in disk.list()
    assert not reserve.restore()
    assert (
        reserve.held_bytes == 3 * BLOCK
    )  # refilled at once, but for a block that the next overwrite may need
    disk.capacity = 100 * BLOCK
    assert reserve.restore()
    assert Reserve(disk, 4 * BLOCK).held_bytes == 4 * BLOCK


def test_an_incomplete_reserve_is_filled_later() -> None:
    """A crash or a full disk has interrupted the first attempt."""
    disk = MemoryDisk(is_copy_on_write=True)
    disk.create(NAME).write_sync(0, [b"x" * BLOCK])
    reserve = Reserve(disk, 4 * BLOCK)
    assert reserve.held_bytes == BLOCK
    disk.fail_next("write", name=NAME, number=errno.EDQUOT)
    assert not reserve.restore()
    assert reserve.held_bytes == 0
    disk.fail_next("write", name=NAME)
    with pytest.raises(DiskError):
        reserve.restore()
    assert reserve.restore()
