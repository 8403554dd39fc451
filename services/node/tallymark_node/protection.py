"""Protects a process's ports with keys, the cluster secret and TLS certificates, according to the settings.

Applications connect to gateways, query nodes, instances of the alerts role and the API. Once keys are
required, only nodes can connect to stores and to a coordinator that a store hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import re
import ssl
from collections.abc import AsyncIterator, Callable

from tallymark_framing.identity import Identity, introduce, is_loopback
from tallymark_node.config import Settings
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.keys import SECRET_BYTES, TOKEN_PREFIX, key_of
from tallymark_runtime.admission.connections import Admission
from tallymark_runtime.auth.access import Access, Guard, KeyCatalog, check_cluster_secret
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.network.tls import POLL_S, CertificateFiles, node_context, read_pem, server_context
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.randomness import secret_bytes
from tallymark_runtime.system.secret_files import SecretFile, split_secrets
from tallymark_runtime.system.tasks import stop_tasks

HOSTS_EVERYWHERE = {"", "0.0.0.0", "::"}  # noqa: S104
HOW_TO_MAKE_A_KEY = "`openssl rand -hex 32` makes a good key"
_ADMIN_KEY_CHARACTERS_MIN = 24
_ADMIN_KEY_TRIPLES_MIN = 14  # see `_is_pattern`


class Protection:
    """The credentials that a process presents, and those that it requires from callers.

    Created by `protected`.

    Attributes:
        identity: presented to other nodes.
        context: encrypts the ports that applications and people connect to; None without a certificate.
        admission: divides the process among the callers of all its ports.
    """

    def __init__(self, settings: Settings, own_secret: str) -> None:
        self.admission = Admission()
        self._secret_file = _secret_file(settings)
        self._fixed_secrets = _given_secrets(settings) or ([own_secret] if own_secret else [])
        self._admin_key = settings.admin_key
        self._admin_file = None
        check = self._check_admin_key if settings.is_production else lambda _: None
        check(settings.admin_key)
        if settings.admin_key_file:
            self._admin_file = SecretFile(settings.admin_key_file, "the administrators' keys", check)
        self._accesses: list[Access] = []
        self._authority = settings.tls_ca
        self.files = CertificateFiles(settings.tls_cert, settings.tls_key) if settings.tls_cert else None
        self.context = self._server(asks=False)
        outward: ssl.SSLContext | None = None
        if self.files is not None:
            if not settings.tls_ca:
                raise InvalidRequestError(
                    "tls_cert needs tls_ca, with which the nodes authenticate each other"
                )
            outward = self.files.use_in(node_context(settings.tls_ca))
        self.identity = Identity(
            self._shown(),
            outward,
            self._mark(),
            (settings.tls_ca, settings.tls_cert, settings.tls_key) if self.files is not None else None,
            self._shown,
        )

    def secrets(self) -> list[str]:
        """Return the current cluster secrets, beginning with the secret that this node shows."""
        if self._secret_file is not None:
            return self._secret_file.secrets
        return self._fixed_secrets

    def _check_admin_key(self, key: str) -> None:
        """Refuse an admin key that a stranger could guess, or that no request could show."""
        if not key:
            return
        if not re.fullmatch(r"[!-~]+", key) or key.startswith(TOKEN_PREFIX):
            problem = f"must be ASCII without spaces or line breaks, and can't start with {TOKEN_PREFIX}"
        elif len(key) < _ADMIN_KEY_CHARACTERS_MIN or _is_pattern(key):
            problem = f"could be guessed: it needs at least {_ADMIN_KEY_CHARACTERS_MIN} random characters"
        elif key in self.secrets():
            problem = "must differ from the cluster secret"
        else:
            return
        raise InvalidRequestError(f"the admin key {problem}. {HOW_TO_MAKE_A_KEY}")

    def _shown(self) -> str:
        return next(iter(self.secrets()), "")

    def _mark(self) -> str:
        """Return the marks by which nodes are told apart that don't know each other; see `Node.mark`."""
        known = [secret.encode() for secret in self.secrets()]
        if self._authority:
            known = [read_pem(self._authority)]
        return ",".join(
            hashlib.blake2b(one, digest_size=8, person=b"tallymark node").hexdigest() for one in known
        )

    def _server(self, *, asks: bool) -> ssl.SSLContext | None:
        return None if self.files is None else self.files.use_in(server_context(self._authority, asks=asks))

    def guards(self, catalog: KeyCatalog, clock: Clock) -> tuple[Guard, Guard]:
        """Return what ports for applications ask, and what ports for nodes ask."""
        open_to_keys, for_nodes = Access(catalog, clock), Access(catalog, clock, only_nodes=True)
        self._accesses += [open_to_keys, for_nodes]
        self._accept()
        return Guard(open_to_keys, self.context, self.admission), Guard(
            for_nodes, self._server(asks=True), self.admission
        )

    def drop_guards(self) -> None:
        """Forget the guards. The loop keeps `identity`, through which they would keep all roles in memory."""
        self._accesses.clear()

    def admin_keys(self) -> list[str]:
        """Return the keys that may do everything without being stored."""
        admins = [self._admin_key] if self._admin_key else []
        if self._admin_file is not None:
            admins += self._admin_file.secrets
        return admins

    def _accept(self) -> None:
        for access in self._accesses:
            access.accept(self.admin_keys(), self.secrets())

    async def keep_new(self) -> None:
        """Look at the files of certificates, secrets and keys now and then, for ever, and use what is new."""
        while True:
            await asyncio.sleep(POLL_S)
            self.renew()

    def renew(self) -> None:
        """Use certificates, secrets and keys that have changed."""
        if self.files is not None:
            self.files.renew()
        files = [file for file in (self._secret_file, self._admin_file) if file is not None]
        changes = [file.renew() for file in files]
        if any(changes):
            self._accept()
            self.identity = self.identity._replace(mark=self._mark())
            introduce(asyncio.get_running_loop(), self.identity)


def new_secret() -> str:
    """Return a secret by which the roles of one command know each other."""
    return key_of(secret_bytes(SECRET_BYTES))


def _is_pattern(key: str) -> bool:
    """Return whether a key repeats itself or counts, as `passwordpassword…` and `abcdef…` do.

    The differences between neighbouring characters of such a key form few distinct triples.
    """
    steps = [after - before for before, after in itertools.pairwise(key.encode())]
    return len(set(zip(steps, steps[1:], steps[2:], strict=False))) < _ADMIN_KEY_TRIPLES_MIN


def _given_secrets(settings: Settings) -> list[str]:
    return split_secrets(settings.cluster_secret, check_cluster_secret) if settings.cluster_secret else []


def _secret_file(settings: Settings) -> SecretFile | None:
    if not settings.cluster_secret_file:
        return None
    return SecretFile(settings.cluster_secret_file, "the cluster's secret", check_cluster_secret)


def cluster_secrets(settings: Settings) -> list[str]:
    """Return the secrets by which nodes know each other, beginning with the secret that they show.

    Raises InvalidRequestError.
    """
    file = _secret_file(settings)
    return _given_secrets(settings) if file is None else file.secrets


@contextlib.asynccontextmanager
async def protected(settings: Settings, own_secret: str = "") -> AsyncIterator[Protection]:
    """Introduce this process to other nodes, and keep its certificates, secrets and keys new.

    Args:
        settings: of the process.
        own_secret: serves without a cluster secret, where one command starts all roles.

    Raises:
        InvalidRequestError: a file that the settings name can't be used.
    """
    protection = Protection(settings, own_secret)
    loop = asyncio.get_running_loop()
    introduce(loop, protection.identity)
    task = loop.create_task(protection.keep_new())
    try:
        yield protection
    finally:
        await stop_tasks(task)
        protection.drop_guards()


async def follow_keys(settings: Settings, coordinator: Coordinator, clock: Clock) -> KeyCatalog:
    """Learn the keys, and follow them; close the catalog at the end."""
    catalog = KeyCatalog(coordinator, clock, is_always_required=settings.is_production)
    await catalog.start()
    return catalog


def is_exposed(settings: Settings) -> bool:
    """Return whether other machines may reach this process: directly, or through a proxy with a name."""
    return not is_loopback(settings.host) or bool(settings.api_hosts.strip())


def warn_if_open(settings: Settings, catalog: KeyCatalog, report: Callable[[str], None], remedy: str) -> None:
    """Say that everybody who reaches this process may read and write, if that is more than this machine."""
    if not catalog.is_required and is_exposed(settings):
        where = settings.api_hosts if is_loopback(settings.host) else settings.host
        report(
            f"warning: everybody who can reach this server at {where} may read and write all usage, and "
            f"create keys. An admin key alone doesn't close it: {remedy}"
        )
