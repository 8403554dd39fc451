"""Sends snapshots: a leader offers its newest checkpoint to a replica that its log no longer reaches.

The files stay pinned (`pin_sets`) while the receiver requests them, and the receiver sets the rate. If there is an archive, its files below the checkpoint's offset are sent too, and events that the archive still lacks are archived first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

import google_crc32c

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.disk import DiskError
from tallymark_store.archive import manifest as archives
from tallymark_store.archive.switch import Archiving
from tallymark_store.checkpoints.checkpoint import Manifest
from tallymark_store.engine.store import Store
from tallymark_store.replicas.loans import LentFile, Loan, Loans, Terms, archived, made
from tallymark_store.replication.messages import Ask, Offer, Piece

_log = logging.getLogger(__name__)

PIECE_BYTES: Final = 512 * 1024
TERMS: Final = Terms(count_max=8, idle_ns=30_000_000_000)
_READS_MAX: Final = 16  # the most concurrent reads of pieces


class Sending:
    """Offers snapshots, and sends their pieces.

    Args:
        store: the store that runs the replicas.
        manifests: the manifest of each partition's newest checkpoint.
        loans: pins the files while they are sent.
        archiving: provides the archive's files, if archiving is on.
        spawn: runs a coroutine as a background task.

    Attributes:
        sent: the number of snapshots whose checkpoint was sent completely.
        sent_bytes: the total size of all sent pieces.
    """

    def __init__(
        self,
        store: Store,
        manifests: Mapping[int, Manifest],
        loans: Loans,
        *,
        archiving: Archiving,
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        self.sent = self.sent_bytes = 0
        self._store = store
        self._manifests = manifests
        self._loans = loans
        self._archiving = archiving
        self._spawn = spawn
        self._offered: dict[
            tuple[int, str], str
        ] = {}  # by partition and node, the name of the offered snapshot
        self._reads = 0

    def offer(self, number: int, to: str, epoch: int) -> None:
        """Offer a node the snapshot that it is already fetching, or else the newest checkpoint.

        Never waits: the first call only starts preparing the snapshot. The leader repeats the call until the node has installed a snapshot.
        """
        replica = self._store.replicas.get(number)
        if replica is None or replica.epoch != epoch:
            return
        self._loans.expire()
        loan = self._loans.get(self._offered.get((number, to), "")) or self._lend(number, replica.copy_id)
        if loan is None or not loan.is_ready or loan.manifest is None:
            return
        self._offered[number, to] = loan.name
        manifest = loan.manifest
        members_offset, members = manifest.memberships[-1] if manifest.memberships else (-1, [])
        files, archive = _split(loan)
        offer = Offer(
            partition=number,
            epoch=epoch,
            instance=replica.instance,
            snapshot=loan.name,
            offset=manifest.offset,
            last_epoch=manifest.epoch,
            append_ns=manifest.last_append_ns,
            members=members,
            members_offset=members_offset,
            files=[(file.name, file.size, file.crc32c) for file in files],
            archive=(archive[0].size, archive[0].crc32c) if archive else None,
            has_erasure=self._archiving.has_erasure,
        )
        self._store.replicating.send(number, to, offer)

    def _lend(self, number: int, copy_id: str) -> Loan | None:
        """Return the pin set of the newest checkpoint, which may not be ready yet."""
        partition = self._store.partitions[number]
        manifest = self._manifests.get(number)
        if manifest is None:
            return None
        name = f"{copy_id}-{manifest.offset}"
        loan = self._loans.get(name)
        if loan is None:
            loan = self._loans.begin(name, partition, TERMS, log_start=manifest.offset)
            if loan is not None:
                self._spawn(self._prepare(loan, manifest.offset))
        return loan

    async def _prepare(self, loan: Loan, offset: int) -> None:
        try:
            await self._loans.check(loan)
            if self._archiving.archiver is not None:
                manifest = await self._archiving.archiver.snapshots.pin_up_to(loan, loan.number, offset)
                if manifest is not None:
                    loan.files.append(made(archives.NAME, archives.encode(archives.all_local(manifest))))
                    loan.files += archived(manifest.files)
            self._loans.open(loan)
        except (DiskError, UnavailableError) as error:
            _log.warning("partition %d: its checkpoint cannot be sent: %s", loan.number, error)
            self._loans.end(loan)
        except BaseException:
            self._loans.end(loan)  # otherwise the log would stay pinned for ever
            raise

    def on_ask(self, sender: str, message: Ask) -> None:
        """Send the requested piece of a pinned snapshot. Never waits."""
        loan = self._loans.asked(message.snapshot, TERMS)
        if loan is None or loan.number != message.partition or self._reads >= _READS_MAX:
            return
        if not 0 <= message.file < len(loan.files):  # the index -1 is a keep-alive
            return
        file = loan.files[message.file]
        if message.position % PIECE_BYTES or not 0 <= message.position < file.size:
            return
        self._reads += 1
        self._spawn(self._send_piece(sender, loan, message, file))

    async def _send_piece(self, to: str, loan: Loan, ask: Ask, file: LentFile) -> None:
        length = min(PIECE_BYTES, file.size - ask.position)
        try:
            data = await self._loans.read(loan, file, ask.position, length)
        except UnavailableError as error:
            _log.warning("partition %d: a piece of its archive cannot be sent now: %s", loan.number, error)
            return  # the receiver repeats its request
        except DiskError as error:
            _log.warning("partition %d: its checkpoint cannot be sent: %s", loan.number, error)
            self._loans.end(loan)
            return
        finally:
            self._reads -= 1
        if len(data) != length or loan.number not in self._store.replicas:
            return
        piece = Piece(loan.number, loan.name, ask.file, ask.position, data, google_crc32c.value(data))
        self._store.replicating.send(loan.number, to, piece)
        self.sent_bytes += length
        if file is _split(loan)[0][-1] and ask.position + length == file.size:
            self.sent += 1


def _split(loan: Loan) -> tuple[list[LentFile], list[LentFile]]:
    """Return a snapshot's checkpoint files, and its archive files with the archive's manifest first."""
    for place, file in enumerate(loan.files):
        if file.content is not None:
            return loan.files[:place], loan.files[place:]
    return loan.files, []
