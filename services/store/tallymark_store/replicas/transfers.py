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

WINDOW: Final = 4  # the most pieces that are requested but not yet written
_SILENCE_LEASES: Final = 5  # a transfer is abandoned after this many lease times without a piece
_BURST_NS: Final = 250_000_000  # the rate limit saves unused capacity for at most this long


class TransferAbandonedError(Exception):
    """The snapshot was abandoned; the next offer may be accepted immediately."""


class PieceId(NamedTuple):
    """Identifies a piece of a snapshot by its file and byte position."""

    file: int  # the file's index in the offer
    position: int


def piece_count(size: int) -> int:
    """Return how many pieces a file has."""
    return -(-size // PIECE_BYTES)


def _piece_ids(sizes: Mapping[int, int]) -> Iterator[PieceId]:
    for number, size in sizes.items():
        for position in range(0, size, PIECE_BYTES):
            yield PieceId(number, position)


class Transfer:
    """The download of a snapshot that another store has offered.

    Args:
        leader: the node that has offered the snapshot.
        offer: the leader's offer.
        manifest: the checkpoint's manifest.
        config: the timeouts and the transfer rate.
        now_ns: the monotonic time.

    Attributes:
        left: the number of expected pieces that aren't written yet.
        arrived: the received pieces that aren't written yet.
        heard_ns: when the last piece, or a repeat of the offer, arrived.
        is_dropped: the snapshot isn't needed any more.
        is_here: all files have arrived, and only the installation remains.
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
        self._sizes: dict[int, int] = {}  # the sizes of the expected files, by index in the offer
        self._piece_ids: Iterator[PieceId] = iter(())  # the pieces that aren't requested yet
        self._asked: dict[PieceId, int] = {}  # when each outstanding piece was requested
        self._allowance_bytes = 0  # the token bucket of the rate limit; negative after a large piece
        self._allowance_ns = now_ns  # when the bucket was last refilled

    @property
    def number(self) -> int:
        """The partition's number."""
        return self.offer.partition

    def expect(self, sizes: Mapping[int, int], now_ns: int) -> None:
        """Set the files to fetch next. `sizes` has each file's size by its index in the offer."""
        self._sizes = dict(sizes)
        self._piece_ids = _piece_ids(self._sizes)
        self.left = sum(piece_count(size) for size in sizes.values())
        self.heard_ns = now_ns  # the timeout starts now, with the first request

    def _piece_bytes(self, piece_id: PieceId) -> int:
        return min(PIECE_BYTES, self._sizes[piece_id.file] - piece_id.position)

    def pieces_to_request(self, now_ns: int) -> list[PieceId]:
        """Return the pieces to request now: overdue pieces, and new ones that window and rate allow."""
        rate = self._config.catch_up_bytes_per_s
        elapsed_ns = min(now_ns - self._allowance_ns, _BURST_NS)
        self._allowance_ns = now_ns
        burst = max(rate * _BURST_NS // 1_000_000_000, PIECE_BYTES)
        self._allowance_bytes = min(self._allowance_bytes + rate * elapsed_ns // 1_000_000_000, burst)
        piece_ids = [
            piece_id
            for piece_id, asked_ns in self._asked.items()
            if now_ns - asked_ns >= self._config.resend_ns
        ]
        # The bucket may go negative, so that a piece can be larger than the remaining tokens.
        while len(self._asked) + len(self.arrived) < WINDOW and self._allowance_bytes >= 0:
            following = next(self._piece_ids, None)
            if following is None:
                break
            self._allowance_bytes -= self._piece_bytes(following)
            self._asked[following] = now_ns
            piece_ids.append(following)
        self._asked.update(dict.fromkeys(piece_ids, now_ns))
        return piece_ids

    def take(self, piece: Piece, now_ns: int) -> bool:
        """Accept a received piece. Return False if it wasn't requested or is damaged."""
        piece_id = PieceId(piece.file, piece.position)
        if (
            piece.snapshot != self.offer.snapshot
            or piece_id not in self._asked
            or len(piece.data) != self._piece_bytes(piece_id)
            or google_crc32c.value(piece.data) != piece.checksum
        ):
            return False
        del self._asked[piece_id]
        self.arrived.append(piece)
        self.heard_ns = now_ns
        return True

    def check(self) -> None:
        """Raise GivenUpError if the transfer was dropped. Call this after each await."""
        if self.is_dropped:
            raise TransferAbandonedError("the snapshot is not needed any more")

    def is_silent(self, now_ns: int) -> bool:
        """Return whether the sender has been silent for so long that the transfer must be abandoned."""
        return now_ns - self.heard_ns > _SILENCE_LEASES * self._config.lease_ns

    def handle_offer(self, offer: Offer, now_ns: int) -> bool:
        """Handle a further offer, and return whether its snapshot replaces this transfer.

        It does if the offer has a newer epoch, or if this transfer has received nothing for a lease time.
        """
        if (offer.snapshot, offer.files, offer.archive) == (
            self.offer.snapshot,
            self.offer.files,
            self.offer.archive,
        ):
            self.heard_ns = now_ns  # the sender is alive, and may be waiting for remote storage
        if self.is_here or offer.snapshot == self.offer.snapshot:
            return False
        return offer.epoch > self.offer.epoch or now_ns - self.heard_ns > self._config.lease_ns
