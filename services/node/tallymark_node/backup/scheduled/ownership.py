"""Makes a cluster the only writer of its bucket, by a claim without contents.

The claim stops an earlier continuous writer. It also keeps an empty server from restoring that writer's
increments, which lack everything since. All nodes of a cluster share the claim, across restarts.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
from collections.abc import Callable, Sequence
from typing import Final

from tallymark_node.backup import layout
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.increments import Increment, WriterState
from tallymark_node.backup.continuous.start import VARIABLE, of_another_secret, of_another_server
from tallymark_node.backup.layout import Backup
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.recovery import encryption

_RACES_MAX: Final = 5
_MANIFESTS_MAX: Final = 100  # are searched for the cluster's own


class Ownership:
    """A cluster's right to write to a bucket. Calls raise OSError, DiskError and TallymarkError.

    Args:
        chain: the bucket.
        mark: of the node's folder, if that folder has had a continuous backup.
        replaces: `backup_replaces`.
        secrets: returns the cluster secrets; the first is for encrypting.
    """

    def __init__(
        self, chain: Chain, mark: FolderMark | None, replaces: str, secrets: Callable[[], Sequence[str]]
    ) -> None:
        self.chain = chain
        self.secrets = secrets
        self._mark = mark
        self._replaces = replaces
        self._has_right_secret = False

    async def is_unused(self) -> bool:
        """Return whether no server has served with this bucket."""
        newest = await self.chain.newest()
        return _is_vacant(newest) and not await self.chain.request(layout.numbers, self.chain.target)

    async def claim(self, cluster: Cluster) -> Increment:
        """Return the cluster's claim, written if need be. Raises InvalidRequestError if it has no right."""
        prefix = f"scheduled-{hashlib.blake2b(cluster.cluster_id.encode(), digest_size=8).hexdigest()}-"
        for _ in range(_RACES_MAX):
            newest = await self.chain.newest()
            if newest is not None and newest.writer.startswith(prefix):
                if not self._has_right_secret:
                    await self._check_secret(newest, await self.last_backup(cluster))
                if self._mark is not None and self._mark.numbers:
                    await self.chain.offload(self._mark.clear)
                return newest
            await self._check_takeover(cluster, newest)
            await self.chain.check_conditions()
            number, previous = (1, 0) if newest is None else (newest.number + 1, newest.claim)
            await self.chain.add(
                Increment(number, f"{prefix}{number}", WriterState.AHEAD, number, previous, None)
            )
        raise OSError(errno.EBUSY, "another server keeps writing to the bucket: stop that server")

    async def last_backup(self, cluster: Cluster) -> Backup | None:
        """Return the newest backup of the cluster, or of the cluster that it was restored or moved from."""
        numbers = await self.chain.request(layout.numbers, self.chain.target)
        for number in reversed(numbers[-_MANIFESTS_MAX:]):
            with contextlib.suppress(RemoteProtocolError, FileNotFoundError):
                backup = await self.chain.request(layout.load_manifest, self.chain.target, number)
                if backup.cluster.lasting_id == cluster.lasting_id:
                    return backup
        return None

    async def _check_takeover(self, cluster: Cluster, newest: Increment | None) -> None:
        contents, backup = None if newest is None else newest.contents, await self.last_backup(cluster)
        if contents is not None:
            is_foreign = contents.cluster.lasting_id != cluster.lasting_id
        else:
            is_foreign = backup is None and bool(await self.chain.request(layout.numbers, self.chain.target))
        if is_foreign:
            raise of_another_server()
        await self._check_secret(newest, backup)
        if newest is None or _is_vacant(newest):
            return
        # Unless the writer has stopped, this folder may be a copy of a running server's.
        if newest.state is WriterState.STOPPED and self._mark is not None and self._mark.contains(newest):
            return
        # An old copy needs the bucket's data first, and a restored folder its erasures and revocations.
        if contents is not None and contents.cluster.moves == cluster.moves:
            raise InvalidRequestError(
                "the bucket of backup_url has a continuous backup that didn't end with this folder, and "
                "nothing was written there: start and stop the server with one process first, or choose a "
                "new backup_url"
            )
        if newest.writer != self._replaces:
            raise InvalidRequestError(
                "the bucket of backup_url has another history than this server, and nothing was written "
                "there. Choose a new backup_url. Or stop any other server, and start with "
                f"{VARIABLE}={newest.writer}: this server then writes the newest backup"
            )

    async def _check_secret(self, newest: Increment | None, backup: Backup | None) -> None:
        if newest is not None and newest.contents is not None:
            is_right = self._proves(newest.contents.secret_proof.hex(), newest.contents.cluster)
        elif backup is not None and backup.secret_proof:
            is_right = self._proves(backup.secret_proof, backup.cluster)
        else:
            is_right = backup is None or await self.chain.request(self._decrypts, backup)
        if not is_right:
            raise of_another_secret()
        self._has_right_secret = True

    def _proves(self, proof: str, cluster: Cluster) -> bool:
        return any(encryption.proof(secret, cluster.cluster_id).hex() == proof for secret in self.secrets())

    def _decrypts(self, backup: Backup) -> bool:
        """Try the secrets on a backup without a proof, such as that of an earlier release."""
        keys = backup.items
        data = b"".join(layout.read_object(self.chain.target, keys.object, keys.bytes, keys.crc32c))
        try:
            encryption.unseal(layout.decode_items(data), self.secrets(), backup.cluster.cluster_id)
        except InvalidRequestError:
            return False
        return True


def _is_vacant(newest: Increment | None) -> bool:
    """Return whether the bucket has no writer, or only a new server that hasn't served."""
    return newest is None or (newest.contents is None and newest.state is WriterState.STARTING)
