"""Makes every request of a bucket: repeats it where that can help, and turns a failure into an OSError.

    the service answers                        the request is repeated
    429, 5xx, or a conflict of two writes      after growing pauses, for a limited time
    by breaking a conditional write off        likewise
    that it refuses the credentials            once, with credentials that are read again
    that it needs checksums, or has moved      once, with clients that provide for that from now on

`obstore` repeats too, but for about a second, and never after a conflict. Its patience can't be raised for
these answers alone: a wrong address would then take as long to fail.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from obstore.exceptions import AlreadyExistsError, BaseError

from tallymark_runtime.object_stores.targets import ColdStorageError
from tallymark_runtime.system.clock import Clock

if TYPE_CHECKING:
    from obstore.store import AzureStore, GCSStore, S3Store

    BucketStore = AzureStore | GCSStore | S3Store

RENEWAL_S: Final = 5.0  # between two readings of the credentials, at least
_FIRST_PAUSE_S: Final = 0.1
_PAUSE_S_MAX: Final = 2.0

# The codes of errors, as S3, Ceph, Google and Azure write them.
_NO_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")
_COLD: Final = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")
_PASSING: Final = (
    "ConditionalRequestConflict", "OperationAborted", "ConcurrentModification", "RequestTimeout", "SlowDown",
)  # fmt: skip
_BAD_CREDENTIALS: Final = (
    "SignatureDoesNotMatch", "InvalidAccessKeyId", "ExpiredToken", "InvalidToken", "TokenRefreshRequired",
    "AuthenticationFailed", "InvalidAuthenticationInfo",
)  # fmt: skip


class Need(enum.Enum):
    """What a bucket turns out to need of its clients."""

    CHECKSUMS = enum.auto()  # as with Object Lock. Some compatible services refuse them.
    OWN_REGION = enum.auto()  # the bucket isn't in the region that the environment names


class Clients(NamedTuple):
    """Clients whose names begin at the same location."""

    asking: BucketStore
    sending: BucketStore  # waits longer for an answer: it sends contents, and bulk deletions
    # Returns a third client, for uploads in parts. Only a client can repeat a part, so this one is patient.
    uploading: Callable[[], BucketStore]


class RequestError(OSError):
    """A request has failed.

    Attributes:
        status: of the service's answer; 0 if there was none.
        code: of the error in that answer; "" if it has none, like every answer to HEAD.
        is_passing: whether the same request may succeed soon.
    """

    def __init__(self, text: str) -> None:
        sentence, _, details = text.partition("\n\nDebug source:")
        sentence = sentence.strip()
        status = re.search(r"status code: (\d{3})", sentence)
        code = re.search(r"<Code>(\w+)</Code>", sentence)
        self.status, self.code = int(status[1]) if status else 0, code[1] if code else ""
        is_busy = self.code in _PASSING or self.status in (408, 429) or 500 <= self.status != 501
        # The client repeats all requests but conditional writes after a reset. MinIO resets a connection
        # after it has refused a condition, so that hits the next write.
        self.is_passing = is_busy or ("kind: Interrupted" in details and " retries: 0," in details)
        if self.code in _BAD_CREDENTIALS:
            sentence = f"the object store refuses the credentials: {sentence}"
        elif is_busy:
            sentence = f"the object store is busy or failing: {sentence}"
        elif "error sending request" in sentence:
            sentence = f"the object store can't be reached: {sentence}"
        super().__init__(sentence)

    @property
    def has_bad_credentials(self) -> bool:
        """Whether the service says that it doesn't take the credentials for anything."""
        return self.code in _BAD_CREDENTIALS or self.status == 401

    @property
    def is_unexplained(self) -> bool:
        """Whether the service refuses without saying why."""
        return (self.status == 403 and not self.has_bad_credentials) or (self.status, self.code) == (400, "")

    @property
    def need(self) -> Need | None:
        """What the clients lack, if the answer says so."""
        text = str(self).lower()
        if self.status == 400 and "content-md5" in text:
            return Need.CHECKSUMS
        if "redirect without location" in text or self.code == "AuthorizationHeaderMalformed":
            return Need.OWN_REGION
        return None


def missing_bucket(name: str) -> str:
    """Return the error text for a missing bucket, or container in Azure."""
    return f"there is no bucket or container {name!r}: it has to be created first, unless the name is wrong"


@contextlib.contextmanager
def translated(clients: Clients, name: str) -> Iterator[None]:
    """Turn a client's errors about an object into OSError, with the sentence for people only."""
    try:
        yield
    except (FileNotFoundError, BaseError, ValueError) as error:
        failure = RequestError(str(error))
        if failure.code in _NO_BUCKET:
            config: Mapping[str, object] = clients.asking.config
            raise OSError(missing_bucket(str(config.get("bucket") or config.get("container_name")))) from None
        if failure.code in _COLD:
            raise ColdStorageError(name) from None
        if isinstance(error, FileNotFoundError):
            raise FileNotFoundError(errno.ENOENT, str(failure)) from None
        if isinstance(error, AlreadyExistsError) and not failure.is_passing:  # the client's error for any 409
            raise FileExistsError(errno.EEXIST, str(failure)) from None
        raise failure from error


class Requests:
    """The way to one location in a bucket, for any number of threads.

    Args:
        clients: the first.
        connect: reads the credentials, and builds others. Raises ValueError, OSError and `obstore`'s errors.
        clock: for the limits.
        patience_s: from a request's first attempt to its last pause.

    Attributes:
        clients: the newest.
    """

    def __init__(
        self, clients: Clients, connect: Callable[[frozenset[Need]], Clients], clock: Clock, patience_s: float
    ) -> None:
        self._connect = connect
        self._clock = clock
        self._patience_s = patience_s
        self._needs: frozenset[Need] = frozenset()
        self._renewal_ns = 0  # monotonic: the credentials aren't read again before this time
        self._connecting = threading.Lock()
        self.clients = clients

    def make[T](self, request: Callable[[Clients], T], name: str = "", *, may_be_hidden: bool = False) -> T:
        """Make a request that is safe to repeat. Raises OSError.

        Args:
            request: calls one of the clients.
            name: of the object, for errors.
            may_be_hidden: an unexplained refusal may only mean that the object is missing, and the caller
                finds that out. It is no reason to read the credentials again.
        """
        end_ns, pause_s = self._clock.monotonic_ns() + self._patience_s * 1e9, _FIRST_PAUSE_S
        tried: set[Need | None] = set()
        while True:
            clients = self.clients
            try:
                with translated(clients, name):
                    return request(clients)
            except RequestError as error:
                if error.is_passing and self._clock.monotonic_ns() < end_ns:
                    time.sleep(pause_s)
                    pause_s = min(2 * pause_s, _PAUSE_S_MAX)
                    continue
                is_final = error.need in tried or (may_be_hidden and error.is_unexplained)
                if is_final or not self.adapt(clients, error):
                    raise
                tried.add(error.need)

    def adapt(self, failed: Clients, error: RequestError) -> bool:
        """Replace clients if others could avoid their error; return whether there are others now."""
        if error.need is None and not (error.has_bad_credentials or error.status == 403):
            return False
        with self._connecting:
            needs = self._needs if error.need is None else self._needs | {error.need}
            if needs == self._needs:
                now_ns = self._clock.monotonic_ns()
                if self.clients is not failed or error.need is not None or now_ns < self._renewal_ns:
                    return self.clients is not failed
                self._renewal_ns = now_ns + int(RENEWAL_S * 1e9)
            try:
                self.clients, self._needs = self._connect(needs), needs
            except ValueError, OSError, BaseError:
                return False  # the file may be half written, and the service's refusal says more
            return True
