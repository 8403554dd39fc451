"""Parses the coordinator setting, and opens the coordinator that it names.

`embedded` is stored in the store's data directory, and the store opens it directly. `tcp://host:port` runs in
another process. `etcd://host:port,host:port,...` is an etcd cluster, reached through any of its members.
"""

from __future__ import annotations

import random
import ssl
from typing import Final

import msgspec

from tallymark_framing.addresses import split_address
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.coordinator.remote import RemoteCoordinator
from tallymark_runtime.network.tls import CertificateFiles, load_authority

EMBEDDED: Final = "embedded"
DEFAULT_PREFIX: Final = "tallymark/"

_TCP: Final = "tcp://"
_ETCD: Final = "etcd://"
_FORMS: Final = '"embedded", "tcp://host:port" or "etcd://host:port,host:port,..."'
_MEMBERS_MAX: Final = 16


class EtcdFiles(msgspec.Struct, frozen=True, kw_only=True):
    """How to get into etcd, as settings say it."""

    authority: str = ""  # the file of the authority that signed the members' certificates; "": not encrypted
    certificate: str = ""  # this client's, with its key
    key: str = ""
    user: str = ""
    password: str = ""

    def context(self) -> ssl.SSLContext | None:
        """Return what encrypts the connections; None: nothing does.

        Raises InvalidRequestError for wrong files.
        """
        if not self.authority:
            return None
        # As between nodes, a private authority needn't name the usage of its key.
        context = ssl.create_default_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.set_alpn_protocols(["h2"])
        load_authority(context, self.authority)
        return CertificateFiles(self.certificate, self.key).use_in(context) if self.certificate else context


def is_etcd(url: str) -> bool:
    """Return whether a setting names an etcd cluster."""
    return url.startswith(_ETCD)


def addresses_of(url: str) -> list[str]:
    """Return the addresses in a setting, each "host:port"; none for "embedded".

    Raises:
        InvalidRequestError: the setting has none of the forms above.
    """
    if url == EMBEDDED:
        return []
    scheme = next((scheme for scheme in (_TCP, _ETCD) if url.startswith(scheme)), None)
    if scheme is None:
        raise InvalidRequestError(f"coordinator must be {_FORMS}, not {url!r}")
    addresses = [address.strip() for address in url.removeprefix(scheme).rstrip("/").split(",")]
    if len(addresses) > (_MEMBERS_MAX if scheme == _ETCD else 1) or len(set(addresses)) < len(addresses):
        raise InvalidRequestError(f"coordinator has too many addresses, or the same one twice: {url!r}")
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:
            raise InvalidRequestError(f"coordinator must be {_FORMS}: {error}") from None
    return addresses


def open_remote(
    url: str,
    rng: random.Random,
    *,
    prefix: str = DEFAULT_PREFIX,
    timeout_s: float = 5.0,
    access: EtcdFiles | None = None,
) -> Coordinator:
    """Return a coordinator of another process, which connects at its first call. Call `close` at the end.

    Args:
        url: "tcp://..." or "etcd://...".
        rng: for the jitter of reconnecting, and the first member of etcd.
        prefix: the prefix of all keys in etcd; ignored for "tcp://".
        timeout_s: for every operation.
        access: how to get into etcd; None: it asks for nothing.

    Raises:
        InvalidRequestError: the URL has neither form.
    """
    addresses = addresses_of(url)
    if not addresses:
        raise InvalidRequestError(
            'this role needs coordinator = "tcp://host:port", the address of the store that embeds the '
            "coordinator, "
            f'or "etcd://host:port,..."; it is {url!r}'
        )
    if not is_etcd(url):
        return RemoteCoordinator(addresses[0], rng=rng, timeout_s=timeout_s)
    # Imported late, because gRPC takes long to import, and a single node needs none.
    from tallymark_runtime.coordinator.etcd import EtcdCoordinator
    from tallymark_runtime.coordinator.etcd_endpoints import EtcdAccess

    way = EtcdAccess() if access is None else EtcdAccess(access.context(), access.user, access.password)
    return EtcdCoordinator(addresses, rng=rng, prefix=prefix.encode(), timeout_s=timeout_s, access=way)
