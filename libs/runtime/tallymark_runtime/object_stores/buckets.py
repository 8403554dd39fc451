"""Stores objects in a bucket: Amazon S3 and compatible services, Google Cloud Storage, or Azure Blob Storage.

`BucketTarget` implements the `targets.Target` port on an `obstore` client, which `bucket_urls` builds from a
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
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError
from obstore.store import AzureStore

from tallymark_runtime.object_stores.targets import MARKER, MARKER_TEXT, READ_BYTES, ColdStorageError
from tallymark_runtime.system.randomness import secret_bytes

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import GCSStore, S3Store

    from tallymark_runtime.object_stores.targets import Writer

    BucketStore = AzureStore | GCSStore | S3Store

PART_BYTES: Final = 8 * 1024 * 1024  # of an upload in parts; services take 10,000 parts of an object
PARTS_MAX: Final = 2  # are sent at a time: with the part that gathers, an upload takes up to 32 MiB of memory
_CLAIM: Final = ".claim"  # at the end of the name of an object by which a writer claims a name
_NO_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")  # codes of errors: S3's and Google's, and Azure's
_COLD: Final = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")  # S3's, and Azure's
_OLDEST_TRIED: Final = 32  # objects of a folder that are always tried for cold storage
_TRIES_MAX: Final = 8  # at a time
_BAD_CREDENTIALS: Final = (
    "SignatureDoesNotMatch",
    "InvalidAccessKeyId",
    "ExpiredToken",
    "AuthenticationFailed",
)


def missing_bucket(name: str) -> str:
    """Return the error text for a missing bucket, or container in Azure."""
    return f"there is no bucket or container {name!r}: it has to be created first, unless the name is wrong"


@contextlib.contextmanager
def _reached(store: BucketStore, name: str = "") -> Iterator[None]:
    """Turn errors of the client into OSError, with the sentence for people only."""
    try:
        yield
    except (FileNotFoundError, BaseError, ValueError) as error:
        sentence = str(error).split("\n\nDebug source:", 1)[0].strip()
        if any(f"<Code>{code}</Code>" in sentence for code in _NO_BUCKET):
            config: Mapping[str, object] = store.config
            bucket = config.get("bucket") or config.get("container_name")
            raise OSError(missing_bucket(str(bucket))) from None
        if any(f"<Code>{code}</Code>" in sentence for code in _COLD):
            raise ColdStorageError(name) from None
        if isinstance(error, FileNotFoundError):
            raise FileNotFoundError(errno.ENOENT, sentence) from None
        if any(f"<Code>{code}</Code>" in sentence for code in _BAD_CREDENTIALS):
            sentence = f"the object store refuses the credentials: {sentence}"
        elif "error sending request" in sentence:
            sentence = f"the object store can't be reached: {sentence}"
        raise OSError(sentence) from error


class BucketTarget:
    """A location in a bucket.

    Args:
        store: a client whose names begin there.
        sending: a client for the same location that waits longer for an answer: it sends contents, and
            bulk deletions.
        tell: told in a sentence if the service knows no conditional writes.
    """

    def __init__(
        self, store: BucketStore, sending: BucketStore, *, tell: Callable[[str], None] = lambda _: None
    ) -> None:
        self._store = store
        self._sending = sending
        self._tell = tell
        self._heeds_conditions: bool | None = None  # None: not tried yet

    def size(self, name: str) -> int | None:
        """Return the size of an object; None where there is none."""
        try:
            with _reached(self._store):
                return int(self._store.head(name)["size"])
        except FileNotFoundError:
            return None
        except OSError as error:
            if not isinstance(error.__cause__, PermissionDeniedError):
                raise
        # S3 refuses to say that an object is missing to a key that may not list the whole bucket.
        found = self._list(name.rpartition("/")[0]).get(name)
        return None if found is None else found["size"]

    def create(self, name: str) -> Writer:
        """Begin an object."""
        return _BucketWriter(self._sending, name)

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
        with _reached(self._store):
            try:
                self._sending.put(name, data, mode="create", use_multipart=False)
            except AlreadyExistsError:  # also Azure's answer for a name in cold storage
                return False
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
            with _reached(self._store):
                # Raises where nothing can be written.
                self._store.put(MARKER, MARKER_TEXT, use_multipart=False)
            return False

    def _claim(self, name: str, data: bytes) -> bool:
        """Write an object, unless there is one, or another writer has a claim to the name.

        A writer leaves its claim before it looks for other claims. So of two writers at least one sees the
        other's claim, and leaves the name alone. Both may do so.
        """
        claim = f"{name}.{secret_bytes(8).hex()}{_CLAIM}"
        with _reached(self._store):
            self._store.put(claim, b"", use_multipart=False)
        try:
            there = self._list(name.rpartition("/")[0])
            if any(other == name or _is_claim(other, name) for other in there if other != claim):
                return False
            with _reached(self._store):
                self._sending.put(name, data, use_multipart=False)
            return True
        finally:
            with contextlib.suppress(OSError):  # a claim that stays only makes the name unusable
                self.delete(claim)

    def read(self, name: str) -> Iterator[bytes]:
        """Return an object's bytes, piece by piece.

        After a broken connection the next one goes on from there.
        """
        with _reached(self._store, name):
            pieces = iter(self._store.get(name).stream(min_chunk_size=READ_BYTES))
        while True:
            with _reached(self._store):
                piece = next(pieces, None)
            if piece is None:
                return
            yield bytes(piece)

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
        """Return the names of those that are in cold storage, or have just been deleted."""

        def is_cold(item: ObjectMeta) -> bool:
            try:
                _try_reading(self._store, item["path"], item["size"])
            except FileNotFoundError:
                return True
            return False

        with ThreadPoolExecutor(_TRIES_MAX, "cold") as threads:  # an error cancels those that haven't begun
            found = zip(objects, threads.map(is_cold, objects), strict=True)
            return {item["path"] for item, is_found in found if is_found}

    def folders(self, folder: str) -> list[str]:
        """Return the names of the folders in a folder."""
        with _reached(self._store):
            found = self._store.list_with_delimiter(folder)["common_prefixes"]
        return sorted(path.rstrip("/").rpartition("/")[2] for path in found)

    def _list(self, folder: str) -> dict[str, ObjectMeta]:
        """Return a folder's objects, by their whole names."""
        with _reached(self._store):
            found = self._store.list_with_delimiter(folder)["objects"]
        # An object with the folder's own name is a marker, as other programs make them for folders.
        return {item["path"]: item for item in found if item["path"].startswith(f"{folder}/")}

    def delete(self, name: str) -> None:
        """Remove an object."""
        with contextlib.suppress(FileNotFoundError), _reached(self._store):
            self._store.delete(name)

    def delete_all(self, folder: str, names: Sequence[str]) -> None:
        """Remove objects, in bulk if the service can."""
        paths = [f"{folder}/{name}" for name in names]
        for store in (self._sending, self._store):  # on S3, the second makes a request for each object
            with contextlib.suppress(OSError), _reached(store):
                store.delete(paths)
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


def _try_reading(store: BucketStore, name: str, size: int) -> None:
    """Ask for an object's first byte. Raises as `read`."""
    with _reached(store, name):
        try:
            store.get(name, options={"range": (0, 1)} if size else {})
        except BaseError as error:
            if "non-partial response" not in str(error):  # HTTP allows a server to send the whole object
                raise


def _delete_if_cold(store: BucketStore, name: str) -> None:
    """Make way for an object. Azure writes no block to a name in cold storage."""
    try:
        with _reached(store, name):
            store.get(name)
    except ColdStorageError:
        with contextlib.suppress(FileNotFoundError), _reached(store):
            store.delete(name)
    except FileNotFoundError:
        pass


class _BucketWriter:
    """Gathers an object, and sends it in parts once it is larger than one of them."""

    def __init__(self, store: BucketStore, name: str) -> None:
        self._store = store
        self._name = name
        self._gathered: list[bytes] = []
        self._bytes = 0
        self._upload: _Upload | None = None

    def write(self, data: bytes) -> None:
        if self._upload is not None:
            self._upload.send(data)
            return
        self._gathered.append(data)
        self._bytes += len(data)
        if self._bytes > PART_BYTES:
            if isinstance(self._store, AzureStore):  # the parts can't be sent a second time
                _delete_if_cold(self._store, self._name)
            self._upload = _Upload(self._store, self._name)
            for piece in self._gathered:
                self._upload.send(piece)
            self._gathered.clear()

    def commit(self) -> None:
        if self._upload is not None:
            self._upload.complete()
            return
        try:
            self._put()
        except ColdStorageError:
            _delete_if_cold(self._store, self._name)
            self._put()

    def _put(self) -> None:
        with _reached(self._store, self._name):
            self._store.put(self._name, b"".join(self._gathered), use_multipart=False)

    def abort(self) -> None:
        self._gathered.clear()
        if self._upload is not None:
            self._upload.give_up()


class _GivenUpError(Exception):
    """The writer abandoned the upload."""


class _Upload:
    """An upload in parts. Its thread takes one piece after another from the writer.

    `give_up` may be called while another thread waits in `send`, which then returns or raises OSError.
    """

    def __init__(self, store: BucketStore, name: str) -> None:
        self._store = store
        self._name = name
        self._pieces: queue.Queue[bytes | None] = queue.Queue(maxsize=1)  # None: there are no more
        self._is_given_up = False
        self._error: BaseException | None = None
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="upload", daemon=True).start()

    def _run(self) -> None:
        try:
            # The client aborts the upload at any error, also at an error that `_take` raises.
            self._store.put(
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
        if self._error is not None:
            with _reached(self._store):
                raise self._error
