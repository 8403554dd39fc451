"""Opens immutable files that have no entry, as a start does for a checkpoint of an earlier format."""

from tallymark_runtime.disk import MemoryDisk


def opened(kind, disk, name, partition=0):
    """Return a file of this kind, opened for reading."""
    file = kind(disk, partition, name)
    file.open()
    return file


def opened_bytes(kind, name, data, partition=0):
    """Return a file of this kind with these bytes, on a disk of its own."""
    disk = MemoryDisk()
    disk.create(name).write_sync(0, [data])
    return opened(kind, disk, name, partition)
