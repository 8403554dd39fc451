"""Tracks the download of one snapshot: which pieces to request, and which have arrived.

Pure. A few pieces are requested at a time, at a limited rate. Pieces that don't arrive are requested again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import google_crc32c

from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.replicas.snapshot_sender import PIECE_BYTES
from tallymark_store.replication.messages import Offer, Piece
from tallymark_store.replication.ports import ReplicaConfig

WINDOW: Final = 4  # pieces that were asked for and aren't written yet
_SILENCE_LEASES: Final = 5  # lease times without a piece, after which a snapshot is given up
_BURST_NS: Final = 250_000_000  # a rate that wasn't used is saved up for no longer than this


class GivenUpError(Exception):
    """The snapshot was abandoned; the next offer may be accepted immediately."""


class Place(NamedTuple):
    """The place of a piece."""

    file: int  # place of the file in the offer
    position: int


def piece_count(size: int) -> int:
    """Return how many pieces a file has."""
    return -(-size // PIECE_BYTES)


def _places(sizes: Mapping[int, int]) -> Iterator[Place]:
    for number, size in sizes.items():
        for position in range(0, size, PIECE_BYTES):
            yield Place(number, position)


class Transfer:
    """A snapshot that another store has offered, and whose files are fetched.

    Args:
        leader: the node that has offered it.
        offer: its offer.
        manifest: of the checkpoint.
        config: times and rates.
        now_ns: the monotonic time.

    Attributes:
        left: pieces that are expected and not written yet.
        arrived: pieces that have come and are not written yet.
        heard_ns: when a piece has come last, or the same offer again.
        is_dropped: the snapshot is not wanted any more.
        is_here: all files have come, and the rest is this store's own work.
    """

    def __init__(
        self, leader: str, offer: Offer, manifest: Manifest, config: ReplicaConfig, now_ns: int
    ) -> None:
        self.leader = leader
        self.offer = offer
        self.manifest = manifest
        self.left = 0
        self.arrived: deque[Piece] = deque()
        self.heard_ns = now_ns
        self.is_dropped = self.is_here = False
        self._config = config
        self._sizes: dict[int, int] = {}  # of expected files, by their places in the offer
        self._places: Iterator[Place] = iter(())  # of pieces that weren't asked for yet
        self._asked: dict[Place, int] = {}  # when; pieces that have not come
        self._allowance_bytes = 0  # that may be asked for now; negative: a debt
        self._allowance_ns = now_ns  # when that was counted

    @property
    def number(self) -> int:
        """The partition's number."""
        return self.offer.partition

    def expect(self, sizes: Mapping[int, int], now_ns: int) -> None:
        """Fetch these files next: their sizes, by their places in the offer."""
        self._sizes = dict(sizes)
        self._places = _places(self._sizes)
        self.left = sum(piece_count(size) for size in sizes.values())
        self.heard_ns = now_ns  # nothing was asked for before

    def _piece_bytes(self, place: Place) -> int:
        return min(PIECE_BYTES, self._sizes[place.file] - place.position)

    def to_ask(self, now_ns: int) -> list[Place]:
        """Return the pieces to ask for now, as far as window and rate go; also those that should have come."""
        rate = self._config.catch_up_bytes_per_s
        elapsed_ns = min(now_ns - self._allowance_ns, _BURST_NS)
        self._allowance_ns = now_ns
        burst = max(rate * _BURST_NS // 1_000_000_000, PIECE_BYTES)
        self._allowance_bytes = min(self._allowance_bytes + rate * elapsed_ns // 1_000_000_000, burst)
        places = [
            place for place, asked_ns in self._asked.items() if now_ns - asked_ns >= self._config.resend_ns
        ]
        # A debt is paid first, so that a piece may be larger than the rest of the allowance.
        while len(self._asked) + len(self.arrived) < WINDOW and self._allowance_bytes >= 0:
            following = next(self._places, None)
            if following is None:
                break
            self._allowance_bytes -= self._piece_bytes(following)
            self._asked[following] = now_ns
            places.append(following)
        self._asked.update(dict.fromkeys(places, now_ns))
        return places

    def take(self, piece: Piece, now_ns: int) -> bool:
        """Take a piece that has come; return whether it was asked for, and is whole."""
        place = Place(piece.file, piece.position)
        if (
            piece.snapshot != self.offer.snapshot
            or place not in self._asked
            or len(piece.data) != self._piece_bytes(place)
            or google_crc32c.value(piece.data) != piece.checksum
        ):
            return False
        del self._asked[place]
        self.arrived.append(piece)
        self.heard_ns = now_ns
        return True

    def check(self) -> None:
        """See that the snapshot is still wanted, after an await. Raises GivenUpError."""
        if self.is_dropped:
            raise GivenUpError("the snapshot is not needed any more")

    def is_silent(self, now_ns: int) -> bool:
        """Return whether nothing has come for so long that the snapshot is given up."""
        return now_ns - self.heard_ns > _SILENCE_LEASES * self._config.lease_ns

    def hear(self, offer: Offer, now_ns: int) -> bool:
        """Take note of another offer; return whether its snapshot is fetched instead of this one.

        It is where it comes from a newer epoch, or where nothing has come of this one for a lease time.
        """
        if (offer.snapshot, offer.files, offer.archive) == (
            self.offer.snapshot,
            self.offer.files,
            self.offer.archive,
        ):
            self.heard_ns = now_ns  # the next piece may have to come from the archive's remote storage first
        if self.is_here or offer.snapshot == self.offer.snapshot:
            return False
        return offer.epoch > self.offer.epoch or now_ns - self.heard_ns > self._config.lease_ns
