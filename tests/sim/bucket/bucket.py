"""The bucket, and each server's line to it. A request and its answer take time, and either can be lost."""

from __future__ import annotations

import contextlib
import random
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import reduce
from typing import Any, NamedTuple

from tallymark_node.backup.continuous import increments
from tallymark_node.backup.continuous.increments import Increment
from tallymark_runtime.object_stores.targets import MemoryTarget

from ..world.clock import EPOCH_NS
from ..world.loop import MILLISECOND, SECOND, World

CLOCK_ERROR_NS = 300 * MILLISECOND  # of a server's wall clock, at most
_INCREMENT = re.compile(r"increments/(\d+)/(\d+)/(\d+)")


class Trouble(NamedTuple):
    """The fractions of a line's requests that have each fate."""

    refused: float = 0  # fails without an effect
    unanswered: float = 0  # has its effect, and fails
    late: float = 0  # fails, and has its effect seconds later
    repeated: float = 0  # arrives twice, because the client retries by itself
    overtaken: float = 0  # succeeds at such a retry, and the first attempt arrives seconds later
    slow: float = 0  # takes seconds
    stuck: float = 0  # takes longer than the server waits


HEALTHY = Trouble()
TROUBLES = {
    "outage": Trouble(refused=1),
    "errors": Trouble(refused=0.1, unanswered=0.1, late=0.1, repeated=0.1, slow=0.05, stuck=0.005),
    "lost_answers": Trouble(unanswered=0.2, repeated=0.3),
    "late_writes": Trouble(late=0.15, overtaken=0.2),
    "delays": Trouble(slow=0.4),
}


class Version(NamedTuple):
    """The bucket during the time in which one increment was its newest."""

    increment: Increment
    since_ns: int
    objects: dict[str, bytes]  # that it had from then on, for as long as the increment was to be kept


class Bucket:
    """A bucket that heeds conditional writes.

    Attributes:
        versions: oldest first.
        keep_ns: for how long each moment must stay restorable.
        rotten: the intact bytes of damaged objects, which the versions get meanwhile.
        last_arrival_ns: of the requests that are under way.
        on_write: gets the server, the name and the bytes of each write; no bytes for a deletion.
        on_increment: gets the server and each increment that continues any history.
    """

    def __init__(self, world: World, objects: dict[str, bytes] | None = None) -> None:
        self.world = world
        self.target = MemoryTarget()
        self.target.objects.update(objects or {})
        self.versions: list[Version] = []
        self.keep_ns = EPOCH_NS
        self.deleted: set[str] = set()
        self.rotten: dict[str, bytes] = {}
        self.last_arrival_ns = 0
        self.counts = Counter[str]()
        self.on_write: Callable[[Any, str, bytes | None], None] = lambda *_: None
        self.on_increment: Callable[[Any, Increment], None] = lambda *_: None

    @property
    def has_data(self) -> bool:
        return bool(self.versions) and self.versions[-1].increment.contents is not None

    def put(self, server: Any, name: str, data: bytes, *, if_absent: bool) -> bool:
        if if_absent and name in self.target.objects:
            return False
        self.on_write(server, name, data)
        self.target.objects[name] = data
        self.rotten.pop(name, None)
        if found := _INCREMENT.fullmatch(name):
            number = reduce(lambda high, low: high * increments.PER_FOLDER + int(low), found.groups(), 0)
            increment = increments.decode(data, number)
            if not self.versions or increment.number > self.versions[-1].increment.number:
                self.on_increment(server, increment)
                self.versions.append(Version(increment, self.world.now_ns, self.target.objects | self.rotten))
                self.counts.update(increments=1, parts=len(increment.parts))
            elif increment.number != increment.claim and all(increment != one[0] for one in self.versions):
                self.on_increment(server, increment)  # a second history, under a number that has expired
        self.counts["full_backups"] += name.startswith("backups/")
        return True

    def delete(self, server: Any, name: str) -> None:
        self.on_write(server, name, None)
        self.counts["expired_objects"] += name.startswith("objects/")
        self.counts["expired"] += name in self.target.objects and bool(_INCREMENT.fullmatch(name))
        self.target.delete(name)
        self.deleted.add(name)
        for version in self.kept_versions():
            version.objects.pop(name, None)

    @contextlib.contextmanager
    def without(self, name: str) -> Iterator[None]:
        """Lose an object. The versions up to the block's end keep it, so that they can be checked."""
        self.rotten = {name: self.target.objects.pop(name)}
        self.deleted.add(name)
        yield
        self.rotten = {}

    def kept_versions(self) -> list[Version]:
        """Return the versions that must still be restorable."""
        oldest_ns = EPOCH_NS + self.world.now_ns - self.keep_ns + CLOCK_ERROR_NS
        earlier = (one for one in self.versions[:-1] if one.increment.contents)
        return [one for one in earlier if one.increment.contents.cut_ns > oldest_ns] + self.versions[-1:]


class Line:
    """The `ConditionalTarget` of one server. Its calls block a thread of the server's loop.

    Attributes:
        trouble: may be replaced at any time.
        troubled_ns: when the last request that had trouble ends.
        requests: how many it has sent.
    """

    def __init__(self, bucket: Bucket, server: Any, rng: random.Random, delay_ns_max: int) -> None:
        self.trouble = HEALTHY
        self.requests = 0
        self.troubled_ns = -(10**18)
        self.round_trip_ns_max = 2 * delay_ns_max
        self._bucket = bucket
        self._server = server
        self._rng = rng

    def size(self, name: str) -> int | None:
        return self._request(lambda: self._bucket.target.size(name))

    def names(self, folder: str) -> list[str]:
        return self._request(lambda: self._bucket.target.names(folder))

    def readable_names(self, folder: str, among: Collection[str] | None = None) -> list[str]:
        return self._request(lambda: self._bucket.target.readable_names(folder, among))

    def folders(self, folder: str) -> list[str]:
        return self._request(lambda: self._bucket.target.folders(folder))

    def read(self, name: str) -> Iterator[bytes]:
        yield from self._request(lambda: list(self._bucket.target.read(name)))

    def add_exclusively(self, name: str, data: bytes) -> bool:
        return self._put(name, data, if_absent=True)

    add = add_exclusively

    def create(self, name: str) -> _Upload:
        return _Upload(lambda data: self._put(name, data, if_absent=False))

    def delete(self, name: str) -> None:
        self._request(lambda: self._bucket.delete(self._server, name))

    def delete_all(self, folder: str, names: list[str]) -> None:
        self._request(lambda: [self._bucket.delete(self._server, f"{folder}/{name}") for name in names])

    def _put(self, name: str, data: bytes, *, if_absent: bool) -> bool:
        return self._request(lambda: self._bucket.put(self._server, name, data, if_absent=if_absent))

    def _request(self, effect: Callable[[], Any]) -> Any:
        self.requests += 1
        (fate,) = self._rng.choices((*Trouble._fields, ""), (*self.trouble, 1 - sum(self.trouble)))
        outcome = self._server.threads.block(lambda wake: self._send(effect, wake, fate))
        if isinstance(outcome, OSError):
            raise outcome
        return outcome

    def _send(self, effect: Callable[[], Any], wake: Callable[[Any], None], fate: str) -> None:
        world, rng = self._bucket.world, self._rng
        ways_ns = [rng.randint(MILLISECOND // 2, self.round_trip_ns_max // 2) for _ in range(2)]
        if fate in {"slow", "stuck"}:
            ways_ns[rng.randrange(2)] += rng.randint(0, 3 * SECOND) + (fate == "stuck") * 30 * SECOND
        if fate:
            self.troubled_ns = max(self.troubled_ns, world.now_ns + sum(ways_ns))
        fails = fate in {"refused", "unanswered", "late"}

        def arrive() -> None:
            try:
                outcome = [effect() for _ in range(1 + (fate == "repeated"))][-1]
            except OSError as error:
                outcome = error
            if not fails:
                world.after(ways_ns[1], wake, outcome)

        if fate != "refused":
            way_ns = ways_ns[0] + (fate == "late") * rng.randint(0, rng.choice((1, 10)) * SECOND)
            self._bucket.last_arrival_ns = max(self._bucket.last_arrival_ns, world.now_ns + way_ns)
            world.after(way_ns, arrive)
        if fate == "overtaken":
            self._send(effect, lambda _: None, "late")
        if fails:
            world.after(sum(ways_ns), wake, OSError("the request has failed"))


class _Upload:
    def __init__(self, put: Callable[[bytes], object]) -> None:
        self._put = put
        self._data = bytearray()

    def write(self, data: bytes) -> None:
        self._data += data

    def commit(self) -> None:
        self._put(bytes(self._data))

    def abort(self) -> None:
        self._data.clear()
