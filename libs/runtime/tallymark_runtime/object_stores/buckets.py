"""Stores objects in a bucket: Amazon S3 and compatible services, Google Cloud Storage, or Azure Blob Storage.

`BucketTarget` implements the `targets.Target` port on `obstore` clients, which `bucket_urls` builds from a
URL. Objects appear atomically: a small object is sent in one request, and a larger object as a multipart
upload. An upload that fails or is abandoned by its writer is aborted, because services charge for the parts
of incomplete uploads. A process that is killed during an upload leaves its parts behind, and only a lifecycle
rule on the bucket removes them.

A target writes only its objects and `MARKER`, all under the prefix that the URL names. It creates no objects
for folders.

The client's listings don't have storage classes, and no listing of S3 has the archive tiers of
Intelligent-Tiering. So `readable_names` finds cold storage by reading one byte of some objects.
"""

from __future__ import annotations

import contextlib
import errno
import queue
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Final

from obstore.store import AzureStore, S3Store

from tallymark_runtime.object_stores.bucket_requests import Clients, RequestError, Requests, translated
from tallymark_runtime.object_stores.targets import (
    MARKER,
    MARKER_TEXT,
    READ_BYTES,
    ColdStorageError,
    NoConditionsError,
)
from tallymark_runtime.system.randomness import secret_bytes

if TYPE_CHECKING:
    from obstore import GetOptions, GetResult, ObjectMeta

    from tallymark_runtime.object_stores.targets import Writer

PART_BYTES: Final = 8 * 1024 * 1024  # of an upload in parts; services take 10,000 parts of an object
PARTS_MAX: Final = 2  # are sent at a time: with the part that gathers, an upload takes up to 32 MiB of memory
_CLAIM: Final = ".claim"  # at the end of the name of an object by which a writer claims a name
_OLDEST_TRIED: Final = 32  # objects of a folder that are always tried for cold storage
_TRIES_MAX: Final = 8  # at a time
_UNSUPPORTED: Final = (400, 405, 501)  # the statuses for a header that a service doesn't know


class BucketTarget:
    """A location in a bucket.

    Args:
        requests: reaches that location.
        tell: told in a sentence if the service knows no conditional writes.
    """

    def __init__(self, requests: Requests, *, tell: Callable[[str], None] = lambda _: None) -> None:
        self._requests = requests
        self._tell = tell
        self._heeds_conditions: bool | None = None  # None: not tried yet
        self._has_written = False

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        try:
            return self._ask_for(name, lambda clients: clients.asking.head(name))["size"]
        except FileNotFoundError:
            return None

    def _ask_for[T](self, name: str, request: Callable[[Clients], T]) -> T:
        """Make a request about an object. Raises FileNotFoundError if it is missing, or another OSError.

        A service may refuse to say that an object is missing to a key that may not list the whole bucket.
        Then the folder's listing decides, which fails too if the key is refused altogether.
        """
        try:
            return self._requests.make(request, name, may_be_hidden=True)
        except RequestError as error:
            if not error.is_unexplained:
                raise
        if name not in self._list(name.rpartition("/")[0]):
            raise FileNotFoundError(errno.ENOENT, "there is no such object", name)
        return self._requests.make(request, name)  # the object or the credentials may be new

    # ------------------------------------------------------------ writing

    def create(self, name: str) -> Writer:
        """Begin an object."""
        return _BucketWriter(partial(self._replace, name), partial(self._begin_upload, name))

    def _put(self, name: str, data: bytes, *, if_absent: bool = False) -> None:
        self._requests.make(
            lambda clients: clients.sending.put(
                name, data, mode="create" if if_absent else "overwrite", use_multipart=False
            ),
            name,
        )
        self._has_written = True

    def _replace(self, name: str, data: bytes) -> None:
        try:
            self._put(name, data)
        except ColdStorageError:  # Azure writes nothing to such a name
            self.delete(name)
            self._put(name, data)

    def _begin_upload(self, name: str) -> _Upload:
        """Begin an upload in parts. These can't be sent again, so first find out what would refuse them."""
        store = self._requests.clients.sending
        if isinstance(store, S3Store) and not self._has_written:
            with contextlib.suppress(RequestError):  # the upload has its own error, if any
                self._put(MARKER, MARKER_TEXT)  # shows whether the bucket needs checksums
        if isinstance(store, AzureStore):
            try:
                self._get(name)
            except ColdStorageError:
                self.delete(name)
            except FileNotFoundError:
                pass
        return _Upload(self._requests, name)

    def add(self, name: str, data: bytes) -> bool:
        """Write an object, unless the name is taken.

        A conditional write has the service decide who gets the name. Where the service knows none, writers
        claim the name.
        """
        if self._heeds_conditions is None:
            self._heeds_conditions = self._try_conditions()
            if not self._heeds_conditions:
                self._tell(
                    "the object store doesn't support conditional writes, so names are claimed with separate "
                    "marker objects"
                )
        return self.add_exclusively(name, data) if self._heeds_conditions else self._claim(name, data)

    def add_exclusively(self, name: str, data: bytes) -> bool:
        """Write an object on the condition that there is none. Some services ignore the condition."""
        try:
            self._put(name, data, if_absent=True)
        except FileExistsError, ColdStorageError:
            return False
        except RequestError as error:
            if error.status not in _UNSUPPORTED or error.has_bad_credentials or error.is_passing:
                raise
            self._put(MARKER, MARKER_TEXT)  # raises if the condition wasn't the reason
            raise NoConditionsError(str(error)) from None
        return True

    def _try_conditions(self) -> bool:
        """Whether the service refuses to write the marker a second time.

        Some services ignore the condition, and others refuse every write that has one.
        """
        try:
            return not (
                self.add_exclusively(MARKER, MARKER_TEXT) and self.add_exclusively(MARKER, MARKER_TEXT)
            )
        except OSError:
            self._put(MARKER, MARKER_TEXT)  # raises where nothing can be written
            return False

    def _claim(self, name: str, data: bytes) -> bool:
        """Write an object, unless there is one, or another writer has a claim to the name.

        A writer leaves its claim before it looks for other claims. So of two writers at least one sees the
        other's claim, and leaves the name alone. Both may do so.
        """
        claim = f"{name}.{secret_bytes(8).hex()}{_CLAIM}"
        self._put(claim, b"")
        try:
            there = self._list(name.rpartition("/")[0])
            if any(other == name or _is_claim(other, name) for other in there if other != claim):
                return False
            self._put(name, data)
            return True
        finally:
            with contextlib.suppress(OSError):  # a claim that stays only makes the name unusable
                self.delete(claim)

    # ------------------------------------------------------------ reading

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece.

        After a broken connection the next one goes on from there.
        """
        pieces = iter(self._get(name).stream(min_chunk_size=READ_BYTES))
        while True:
            with translated(self._requests.clients, name):
                piece = next(pieces, None)
            if piece is None:
                return
            yield bytes(piece)

    def _get(self, name: str, options: GetOptions | None = None) -> GetResult:
        return self._ask_for(name, lambda clients: clients.asking.get(name, options=options))

    def names(self, folder: str) -> list[str]:
        """Return the names in a folder."""
        return sorted(name.removeprefix(f"{folder}/") for name in self._list(folder))

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        """Return the names in a folder, without those in cold storage.

        If any of the likeliest objects is in cold storage, all are tried.
        """
        listed = self._list(folder)
        wanted = listed.keys() if among is None else listed.keys() & {f"{folder}/{name}" for name in among}
        likeliest, others = _by_likelihood([listed[path] for path in wanted])
        cold = self._cold_ones(likeliest)
        if cold:
            cold |= self._cold_ones(others)
        return sorted(path.removeprefix(f"{folder}/") for path in wanted - cold)

    def _cold_ones(self, objects: list[ObjectMeta]) -> set[str]:
        with ThreadPoolExecutor(_TRIES_MAX, "cold") as threads:  # an error cancels those that haven't begun
            found = zip(objects, threads.map(self._is_cold, objects), strict=True)
            return {item["path"] for item, is_cold in found if is_cold}

    def _is_cold(self, item: ObjectMeta) -> bool:
        """Return whether an object is in cold storage, or has just been deleted."""
        try:
            self._get(item["path"], {"range": (0, 1)} if item["size"] else None)
        except FileNotFoundError:
            return True
        except RequestError as error:
            if "non-partial response" not in str(error):  # HTTP allows a server to send the whole object
                raise
        return False

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders in a folder."""
        found = self._requests.make(lambda clients: clients.asking.list_with_delimiter(folder))
        return sorted(path.rstrip("/").rpartition("/")[2] for path in found["common_prefixes"])

    def _list(self, folder: str) -> dict[str, ObjectMeta]:
        """Return a folder's objects, by their whole names. The folder "" is the target's own."""
        found = self._requests.make(lambda clients: clients.asking.list_with_delimiter(folder))
        # An object with the folder's own name is a marker, as other programs make them for folders.
        return {item["path"]: item for item in found["objects"] if item["path"].rstrip("/") != folder}

    # ------------------------------------------------------------ deleting

    def delete(self, name: str) -> None:
        """Remove an object."""
        with contextlib.suppress(FileNotFoundError):
            self._requests.make(lambda clients: clients.asking.delete(name), name)

    def delete_all(self, folder: str, names: Sequence[str]) -> None:
        """Remove objects, in bulk if the service can."""
        paths = [f"{folder}/{name}" for name in names]
        attempts: tuple[Callable[[Clients], None], ...] = (
            lambda clients: clients.sending.delete(paths),
            lambda clients: clients.asking.delete(paths),  # on S3, a request for each object
        )
        for attempt in attempts:
            with contextlib.suppress(OSError), translated(self._requests.clients, folder):
                attempt(self._requests.clients)
                return
        for path in paths:  # Google and Azure stop at an object that is missing
            self.delete(path)


def _is_claim(other: str, name: str) -> bool:
    return other.startswith(f"{name}.") and other.endswith(_CLAIM)


def _by_likelihood(objects: list[ObjectMeta]) -> tuple[list[ObjectMeta], list[ObjectMeta]]:
    """Return the objects that a lifecycle rule reaches first, and the others.

    A rule takes the objects above some age and size. If it takes any, it takes one that is larger than all
    older objects. The oldest are added, because a service applies a rule in no certain order.
    """
    likeliest: list[ObjectMeta] = []
    others: list[ObjectMeta] = []
    largest = 0
    for index, item in enumerate(sorted(objects, key=lambda one: (one["last_modified"], one["path"]))):
        (likeliest if index < _OLDEST_TRIED or item["size"] > largest else others).append(item)
        largest = max(largest, item["size"])
    return likeliest, others


class _BucketWriter:
    """Gathers an object, and sends it in parts once it is larger than one of them."""

    def __init__(self, put: Callable[[bytes], None], begin_upload: Callable[[], _Upload]) -> None:
        self._put = put
        self._begin_upload = begin_upload
        self._gathered: list[bytes] = []
        self._bytes = 0
        self._upload: _Upload | None = None
        self._is_given_up = False

    def write(self, data: bytes) -> None:
        if self._upload is not None:
            self._upload.send(data)
            return
        self._gathered.append(data)
        self._bytes += len(data)
        if self._bytes > PART_BYTES:
            self._upload = self._begin_upload()
            if self._is_given_up:  # by another thread, while the upload began
                self._upload.give_up()
                raise OSError(errno.ECANCELED, "the upload was abandoned")
            for piece in self._gathered:
                self._upload.send(piece)
            self._gathered.clear()

    def commit(self) -> None:
        if self._upload is not None:
            self._upload.complete()
        else:
            self._put(b"".join(self._gathered))

    def abort(self) -> None:
        self._is_given_up = True
        self._gathered.clear()
        if self._upload is not None:
            self._upload.give_up()


class _GivenUpError(Exception):
    """The writer abandoned the upload."""


class _Upload:
    """An upload in parts. Its thread takes one piece after another from the writer.

    `give_up` may be called while another thread waits in `send`, which then returns or raises OSError.
    """

    def __init__(self, requests: Requests, name: str) -> None:
        self._requests = requests
        self._clients = requests.clients
        self._name = name
        self._pieces: queue.Queue[bytes | None] = queue.Queue(maxsize=1)  # None: there are no more
        self._is_given_up = False
        self._error: BaseException | None = None
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="upload", daemon=True).start()

    def _run(self) -> None:
        try:
            # The client aborts the upload at any error, also at an error that `_take` raises.
            self._clients.uploading().put(
                self._name,
                self._take(),
                use_multipart=True,
                chunk_size=PART_BYTES,
                max_concurrency=PARTS_MAX,
            )
        except BaseException as error:
            self._error = error
        finally:
            self._ended.set()
            with contextlib.suppress(queue.Empty):  # a writer that waits for space in the queue goes on
                self._pieces.get_nowait()

    def _take(self) -> Iterator[bytes]:
        while True:
            piece = self._pieces.get()
            if self._is_given_up:
                raise _GivenUpError
            if piece is None:
                return
            yield piece

    def send(self, data: bytes) -> None:
        """Hand over a piece, once there is space in memory for it. Raises OSError."""
        for position in range(0, len(data), PART_BYTES):
            if not self._ended.is_set():
                self._pieces.put(data[position : position + PART_BYTES])
            if self._ended.is_set():
                self._raise()

    def complete(self) -> None:
        """Complete the upload: the object appears. Raises OSError."""
        if not self._ended.is_set():
            self._pieces.put(None)
        self._ended.wait()
        self._raise()

    def give_up(self) -> None:
        """Abort the upload: the service removes its parts."""
        self._is_given_up = True
        with contextlib.suppress(queue.Full):  # a full queue wakes the thread just as well
            self._pieces.put_nowait(None)
        self._ended.wait()

    def _raise(self) -> None:
        if isinstance(self._error, _GivenUpError):
            raise OSError(errno.ECANCELED, "the upload was abandoned")
        if self._error is None:
            return
        try:
            with translated(self._clients, self._name):
                raise self._error
        except RequestError as error:
            self._requests.adapt(self._clients, error)  # for the next upload
            raise
