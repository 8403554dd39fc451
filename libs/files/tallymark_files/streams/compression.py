"""Opens a usage file from a path or a stream, and decompresses it if needed.

The file type is detected from the first bytes, never from the name. A `SourceFile` can be reread from the
start, because some files reveal only at their end how to parse their cells. A pipe is copied to a temporary
file for this purpose.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, BinaryIO, Final, cast

import pyarrow as pa

from tallymark_files.streams.derived import stream_of
from tallymark_protocol.errors import InvalidRequestError

BLOCK_BYTES: Final = 1024 * 1024
HEAD_BYTES: Final = 256 * 1024  # by which a file's form is found out
_MAGIC_BYTES: Final = 8

# What reading damaged or cut off packed data raises.
UNPACKING_ERRORS: Final = (EOFError, OSError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, pa.ArrowInvalid)

_PACKED: Final[dict[bytes, Callable[[BinaryIO], Any]]] = {
    b"\x1f\x8b": lambda stream: gzip.GzipFile(fileobj=stream),
    b"\x28\xb5\x2f\xfd": lambda stream: pa.CompressedInputStream(pa.PythonFile(stream, "r"), "zstd"),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\x00": lzma.LZMAFile,
}
_FOREIGN: Final = {
    b"%PDF": "a PDF document: export the table itself, as CSV or as an Excel workbook",
    b"SQLite f": "an SQLite database: export a table, as with sqlite3 -csv -header FILE 'SELECT …'",
    b"ORC": "an ORC file: convert it to Parquet",
    b"Obj\x01": "an Avro file: convert it to Parquet or JSON lines",
    b"ARROW1": "an Arrow file: convert it to Parquet",
    b"7z\xbc\xaf": "a 7-Zip archive: unpack it first",
    b"Rar!": "a RAR archive: unpack it first",
    b"PGDMP": "a dump of pg_dump: export a table, as with psql -c '\\copy TABLE TO FILE CSV HEADER'",
}
_ZIP_NAME: Final = 30  # where an archive has the name of its first file
_WORKBOOK_PARTS: Final = (
    b"[Content_Types].xml",
    b"_rels/",
    b"docProps/",
    b"xl/",
    b"mimetypeapplication/vnd.oasis",
)


class SourceFile:
    """A file that can be opened again and again.

    Attributes:
        name: for messages.
        size: its bytes, or None.
        is_live: whether somebody may still write to it. A live file can be read to its end only once.
    """

    is_live = False

    def __init__(self, name: str, opener: Callable[[], BinaryIO], size: int | None = None) -> None:
        self.name = name
        self.size = size
        self._opener = opener
        self._reader: BinaryIO | None = None

    @classmethod
    def of_bytes(cls, name: str, data: bytes) -> SourceFile:
        """Return a file whose bytes are in memory."""
        return cls(name, lambda: io.BytesIO(data), len(data))

    @contextmanager
    def open(self) -> Iterator[io.BufferedReader]:
        """Open the file at its start, as it lies there."""
        before = self._reader
        with self._opener() as raw:
            self._reader = raw
            yield raw if isinstance(raw, io.BufferedReader) else io.BufferedReader(cast("io.RawIOBase", raw))
        self._reader = before  # which reads on, where the file was searched in between

    def head(self) -> bytes:
        """Return the file's first bytes."""
        with self.open() as raw:
            return raw.read(HEAD_BYTES)

    def position(self) -> int:
        """Return how many of the file's bytes the present reader has taken."""
        reader = self._reader
        return 0 if reader is None or reader.closed else reader.tell()

    def is_waiting(self) -> bool:
        """Return whether reading on would wait for somebody to write."""
        return False

    def may_be_cut(self) -> bool:
        """Return whether the file may still grow."""
        return False


def opened(path: str) -> BinaryIO:
    """Open a file on disk."""
    return open(path, "rb")


@contextmanager
def copied(stream: BinaryIO, name: str) -> Iterator[SourceFile]:
    """Copy a stream that can be read only once to a temporary file."""
    with tempfile.NamedTemporaryFile(prefix="tallymark-") as copy:
        shutil.copyfileobj(stream, copy, BLOCK_BYTES)
        copy.flush()
        yield SourceFile(name, partial(opened, copy.name), copy.tell())


def kind_of(head: bytes) -> str:
    """Return what a file is that begins so: `packed`, `zip`, `workbook`, `parquet` or `text`.

    Raises:
        InvalidRequestError: it is something else that has no rows of text.
    """
    if any(head.startswith(magic) for magic in _PACKED):
        return "packed"
    if head.startswith(b"PK\x03\x04"):
        first = head[_ZIP_NAME:]
        return "workbook" if first.startswith(_WORKBOOK_PARTS) else "zip"
    if head.startswith(b"\xd0\xcf\x11\xe0"):
        return "workbook"  # Excel up to 2003
    if head.startswith(b"PAR1"):
        return "parquet"
    for magic, words in _FOREIGN.items():
        if head.startswith(magic):
            raise InvalidRequestError(f"the file is {words}")
    return "text"


def unpacked(raw: io.BufferedReader) -> io.BufferedReader:
    """Return a stream of what a packed file holds."""
    head = raw.peek(_MAGIC_BYTES)[:_MAGIC_BYTES]
    opener = next(opener for magic, opener in _PACKED.items() if head.startswith(magic))
    stream = opener(cast("BinaryIO", raw))
    return stream_of(stream.read1 if hasattr(stream, "read1") else stream.read)


def unpacked_head(head: bytes) -> bytes:
    """Return the first unpacked bytes of a packed file that begins so.

    Damage is found when the rows are read.
    """
    stream = unpacked(io.BufferedReader(cast("io.RawIOBase", io.BytesIO(head))))
    found = b""
    with suppress(*UNPACKING_ERRORS):
        while len(found) < HEAD_BYTES and (part := stream.read1(HEAD_BYTES)):
            found += part
    return found


def member_of(archive: zipfile.ZipFile, wanted: str | None) -> str:
    """Return the name of the file in a zip archive that has the usage.

    Raises:
        InvalidRequestError: there is none of that name, or there are several.
    """
    names = [
        item.filename
        for item in archive.infolist()
        if not item.is_dir()
        and not item.filename.startswith("__MACOSX/")
        and not item.filename.rpartition("/")[2].startswith(".")
    ]
    if wanted is not None:
        if wanted in names:
            return wanted
        raise InvalidRequestError(
            f"the archive has no file {wanted!r:.80}; there are: {', '.join(names)[:300]}"
        )
    if len(names) != 1:
        listed = ", ".join(names[:8]) + (", …" if len(names) > 8 else "")
        raise InvalidRequestError(
            f"the archive has {len(names)} files, so say which one to load: --member NAME, of {listed}"
            if names
            else "the archive has no files"
        )
    return names[0]
