"""The embedded coordinator's state file, which is replaced atomically and stays writable on a full disk.

    coordinator.state       the current state
    coordinator.state.new   the file that the next state is written to
    coordinator.created     marks that a state existed, so that the loss of the state file is detected
    coordinator.lock        locked while a coordinator has the folder open, so that two processes never serve
                            the same state

A file that doesn't contain a complete state is damaged. Damage is an error, and is never treated as an empty
state::

    0   8s   magic "TMCOORD1"
    8   u32  CRC-32C of [12, end)
    12  u32  length of [16, end)
    16  u8   0xCD, with which a MessagePack uint16 starts
    17  u16  the data's format, big-endian
    19  ...  the image, MessagePack

Before format 14, the image starts at byte 16. Those releases find a number in place of the image, and refuse
the folder before they write to it (ADR 17).

The next state is written to the second file and synced. Then the two files swap names, and the folder is
synced. Each write thus overwrites the state before last, in disk space that is already allocated, so a server
can start even if another program filled the disk. Images are padded so that both files keep their length.

Part of the padding is reserved for changes that add no permanent keys. A starting server registers itself in
leased keys, whose size varies slightly between starts. Changes from callers, such as new metrics, are
rejected once only that reserve is left.

On a copy-on-write file system, overwriting the second file fails on a full disk. A reserve file is then
deleted to free space (`disk.reserved`).
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
from pathlib import Path
from typing import Final

import google_crc32c
import msgspec

from tallymark_framing.system_calls import sync_file
from tallymark_protocol.errors import RemoteProtocolError, ServerError, UnavailableError
from tallymark_protocol.release import DATA_FORMAT
from tallymark_protocol.wire.codec import decode, encode
from tallymark_runtime.coordinator.state import ITEM_BYTES, Image
from tallymark_runtime.data_format import check_format
from tallymark_runtime.disk import DiskError, RealDisk
from tallymark_runtime.disk.reserved import Reserve

KEPT_BYTES: Final = 8 * 1024  # for keys under leases, beside those that there were at the last change
_BLOCK_BYTES: Final = 4_096
_SHRINK: Final = 8  # files that are so many times too long are cut
_RESERVE_BYTES: Final = 1024 * 1024

_MAGIC: Final = b"TMCOORD1"
_HEADER: Final = struct.Struct("<8sII")
_FORMAT: Final = struct.Struct(">cH")
_FORMAT_TAG: Final = b"\xcd"
_PADDING_HEAD_BYTES: Final = 3  # MessagePack's head of a padding is at most so much longer than that of none
_STATE_NAME: Final = "coordinator.state"
_NEW_NAME: Final = "coordinator.state.new"
_OLD_NAME: Final = "coordinator.state.old"  # the state before, while the names are being swapped
_MARKER_NAME: Final = "coordinator.created"
_LOCK_NAME: Final = "coordinator.lock"
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)


class DamagedStateError(ServerError):
    """A coordinator's file is damaged. An operator must restore it, or recover the cluster."""


class NotStoredError(OSError):
    """The disk was full, or a file couldn't be opened. The state on disk is still the old one."""

    @property
    def is_full(self) -> bool:
        """Whether there was no space."""
        return self.errno in _NO_SPACE


class StateFile:
    """The folder of a coordinator, locked until `close`.

    Args:
        folder: the folder; created if it is missing.

    Attributes:
        image: the last state that was stored; None if there is none.

    Raises:
        DamagedStateError: the file is damaged.
        LaterFormatError: a later release has written the file.
        UnavailableError: another process has the folder open.
        OSError: the folder can't be read.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._lock = _locked(folder, os.O_RDWR | os.O_CREAT)
        self._reserve: Reserve | None = None
        self._is_marked = False  # whether the folder surely records that there has been a state
        try:
            self.image = _load(folder)
            disk = RealDisk(folder)
            if disk.overwrite_bytes() is not None:
                self._reserve = Reserve(disk, _RESERVE_BYTES)
            self._tidy()
        except BaseException:
            self.close()
            raise

    def _tidy(self) -> None:
        """Finish a swap of names that was cut off."""
        state, old = self._folder / _STATE_NAME, self._folder / _OLD_NAME
        if old.exists():
            if state.exists() and old.samefile(state):
                old.unlink()  # the names were about to be swapped
            else:
                old.rename(self._folder / _NEW_NAME)

    def store(self, image: Image) -> None:
        """Make a state durable. Waits for the disk.

        Raises:
            NotStoredError: the state on disk is still the one before.
            OSError: it may be either of them.
        """
        try:
            self._write_new(image)
            # Opened first, as the process may have no descriptors left after the renaming.
            descriptor = _open_folder(self._folder)
        except OSError as error:
            raise NotStoredError(error.errno, error.strerror, error.filename) from error
        try:
            self._swap()
            _sync_folder(descriptor)
        finally:
            os.close(descriptor)
        self.image = image
        if not self._is_marked:
            _make_marker(self._folder)
            self._is_marked = True
        self._reserve_space()

    def _write_new(self, image: Image) -> None:
        """Write a state into the second file, beside the present one."""
        # The items are encoded only once: that is most of the work of a change.
        fields = (image.revision, image.incarnation, msgspec.Raw(encode(image.items)))
        least = _HEADER.size + _FORMAT.size + len(encode((*fields, image.padding)))
        present = _length(self._folder / _STATE_NAME)
        wanted = -(-(least + KEPT_BYTES) // _BLOCK_BYTES) * _BLOCK_BYTES
        if wanted <= present <= _SHRINK * wanted:
            wanted = present
        try:
            self._write_padded(fields, least, wanted)
        except OSError as error:
            # A value that gets some digits more leaves the kept space nearly as it is.
            is_larger = self.image is None or _lasting_bytes(image) > _lasting_bytes(self.image) + ITEM_BYTES
            space = _length(self._folder / _NEW_NAME)
            if error.errno not in _NO_SPACE or is_larger or space < least:
                raise
            self._write_padded(fields, least, space)

    def _write_padded(self, fields: tuple[int, int, msgspec.Raw], least: int, size: int) -> None:
        """Write a state of `least` bytes into a file of `size`, or up to `_PADDING_HEAD_BYTES` less."""
        padding = bytes(max(size - least - _PADDING_HEAD_BYTES, 0))
        data = _packed(encode((*fields, padding)))  # as an `Image`
        new = self._folder / _NEW_NAME
        try:
            _write_file(new, data)
        except OSError as error:
            if error.errno not in _NO_SPACE:
                new.unlink(missing_ok=True)  # its blocks on the disk may be bad
                raise
            if not self._has_released():
                raise
            _write_file(new, data)

    def _has_released(self) -> bool:
        """Remove the reserve, if there is one. Raises OSError."""
        try:
            return self._reserve is not None and self._reserve.release()
        except DiskError as error:
            raise OSError(error.errno, str(error)) from error

    def _swap(self) -> None:
        """Give the second file the name of the first one, and the other way round."""
        state, new, old = (self._folder / name for name in (_STATE_NAME, _NEW_NAME, _OLD_NAME))
        with contextlib.suppress(OSError):  # there is no state yet, or the file system knows no links
            os.link(state, old)
        new.rename(state)
        with contextlib.suppress(OSError):
            old.rename(new)

    def _reserve_space(self) -> None:
        """Have the second file take as much space as the first one, as far as there is some."""
        new, size = self._folder / _NEW_NAME, _length(self._folder / _STATE_NAME)
        with contextlib.suppress(OSError, DiskError):
            if _length(new) < size:
                with new.open("ab") as file:
                    file.write(bytes(size - _length(new)))
            if self._reserve is not None and not self._reserve.is_whole:
                self._reserve.restore()

    def close(self) -> None:
        """Unlock the folder."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def read_image(folder: Path) -> Image | None:
    """Return the state in a folder that no coordinator has open, or None. The folder stays unchanged.

    Raises:
        DamagedStateError: the file is damaged.
        LaterFormatError: a later release has written the file.
        UnavailableError: another process has the folder open.
        OSError: the folder can't be read.
    """
    if not (folder / _LOCK_NAME).exists():
        return _load(folder)
    lock = _locked(folder, os.O_RDONLY)
    try:
        return _load(folder)
    finally:
        os.close(lock)


def write_image(folder: Path, image: Image) -> None:
    """Write the first state of a folder durably. The next coordinator that opens the folder goes on from it.

    Raises:
        UnavailableError: the folder already has a state.
        OSError: the folder can't be written.
    """
    if (folder / _STATE_NAME).exists() or (folder / _MARKER_NAME).exists():
        raise UnavailableError(f"{folder} holds a coordinator's state already", retriable=False)
    file = StateFile(folder)
    try:
        file.store(image)
    finally:
        file.close()


def _locked(folder: Path, flags: int) -> int:
    """Return the descriptor of a folder's lock.

    The end of the process closes it, and so unlocks the folder.
    """
    lock = os.open(folder / _LOCK_NAME, flags | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        raise UnavailableError(f"another process has {folder} open", retriable=False) from None
    return lock


def _lasting_bytes(image: Image) -> int:
    """Return the size of the keys that outlive a process."""
    return sum(len(item.key) + len(item.value) + ITEM_BYTES for item in image.items if not item.lease)


def _length(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def _packed(image: bytes) -> bytes:
    body = _FORMAT.pack(_FORMAT_TAG, DATA_FORMAT) + image
    crc = google_crc32c.extend(google_crc32c.value(len(body).to_bytes(4, "little")), body)
    return _HEADER.pack(_MAGIC, crc, len(body)) + body


def _write_file(path: Path, data: bytes) -> None:
    """Write a whole file durably, over the bytes that it has.

    It is for this user alone: the state has secrets of webhooks and senders.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600)
    try:
        if os.fstat(descriptor).st_nlink != 1:  # somebody keeps the old state under another name
            os.close(descriptor)
            path.unlink()
            descriptor = os.open(path, flags | os.O_EXCL, 0o600)
        os.fchmod(descriptor, 0o600)
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        os.ftruncate(descriptor, len(data))
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def _open_folder(folder: Path) -> int:
    return os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _sync_folder(descriptor: int) -> None:
    sync_file(descriptor)


def _make_marker(folder: Path) -> None:
    marker = folder / _MARKER_NAME
    if not marker.exists():
        _write_file(marker, b"")
        descriptor = _open_folder(folder)
        try:
            _sync_folder(descriptor)
        finally:
            os.close(descriptor)


def _load(folder: Path) -> Image | None:
    """Read the state; None if the folder never had one."""
    path = folder / _STATE_NAME
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        if (folder / _MARKER_NAME).exists():
            raise DamagedStateError(
                f"{path} is missing, though there has been a coordinator in this folder"
            ) from None
        return None
    if len(data) < _HEADER.size:
        raise DamagedStateError(f"{path} is damaged: {len(data)} bytes are too few for its header")
    magic, crc, length = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise DamagedStateError(
            f"{path} is damaged: it doesn't start with the magic number of a coordinator state"
        )
    if length != len(data) - _HEADER.size:
        raise DamagedStateError(
            f"{path} is damaged: its header announces {length} bytes, {len(data) - _HEADER.size} follow"
        )
    if google_crc32c.value(data[_HEADER.size - 4 :]) != crc:
        raise DamagedStateError(f"{path} is damaged: its checksum is wrong")
    body = data[_HEADER.size :]
    if body.startswith(_FORMAT_TAG) and len(body) >= _FORMAT.size:
        check_format(_FORMAT.unpack_from(body)[1], str(folder))
        body = body[_FORMAT.size :]
    try:
        return msgspec.structs.replace(decode(Image, body), padding=b"")
    except RemoteProtocolError as error:
        raise DamagedStateError(f"{path} can't be read by this version: {error.message}") from error
