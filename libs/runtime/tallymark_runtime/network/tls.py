"""Builds TLS contexts from certificate files, and reloads the files when they change.

New connections use a renewed certificate without a restart.
"""

from __future__ import annotations

import contextlib
import logging
import ssl
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError

_log = logging.getLogger(__name__)

POLL_S: Final = 30.0  # between two polls of the files


class CertificateFiles:
    """A certificate and its key, and the contexts that use them."""

    def __init__(self, certificate: str, key: str) -> None:
        self._certificate = certificate
        self._key = key
        self._contexts: list[ssl.SSLContext] = []
        self._seen = self._changed()

    def use_in(self, context: ssl.SSLContext) -> ssl.SSLContext:
        """Load the certificate into a context, and keep it new there.

        Raises:
            InvalidRequestError: the files can't be read, or don't belong together.
        """
        try:
            context.load_cert_chain(self._certificate, self._key or None, password=_no_password)
        except (OSError, ValueError) as error:
            raise InvalidRequestError(
                f"the certificate {self._certificate} with the key {self._key or self._certificate} can't be "
                f"used: {_reason(error)}"
            ) from None
        self._contexts.append(context)
        return context

    def renew(self) -> None:
        """Load the files again if they have changed."""
        changed = self._changed()
        if changed == self._seen:
            return
        try:
            # A context that is given a key of another certificate serves nobody any more, so another context
            # is tried first.
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(
                self._certificate, self._key or None, password=_no_password
            )
            for context in self._contexts:
                context.load_cert_chain(self._certificate, self._key or None, password=_no_password)
        except (OSError, ValueError) as error:
            # The certificate and its key may be written one after the other.
            _log.warning("the new certificate can't be used yet: %s", _reason(error))
        else:
            self._seen = changed

    def _changed(self) -> tuple[int, ...]:
        found = []
        for path in (self._certificate, self._key):
            with contextlib.suppress(OSError):
                found.append(Path(path).stat().st_mtime_ns if path else 0)
        return tuple(found)


def server_context(authority: str = "", *, asks: bool = False) -> ssl.SSLContext:
    """Return a context for connections that come.

    Args:
        authority: the file of an authority; a caller may prove itself by one of its certificates.
        asks: whether every caller has to.

    Raises:
        InvalidRequestError: the authority's file can't be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if authority:
        load_authority(context, authority)
        context.verify_mode = ssl.CERT_REQUIRED if asks else ssl.CERT_OPTIONAL
    return context


def node_context(authority: str) -> ssl.SSLContext:
    """Return a context for connections to other nodes: their certificates are of the cluster's authority.

    The authority signs for nodes alone. Nodes are reached by changing names and addresses, so host names
    aren't compared.

    Raises:
        InvalidRequestError: the authority's file can't be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    load_authority(context, authority)
    return context


def load_authority(context: ssl.SSLContext, path: str) -> None:
    """Trust an authority. Raises InvalidRequestError where its file can't be read."""
    try:
        context.load_verify_locations(path)
    except (OSError, ValueError) as error:
        raise InvalidRequestError(
            f"the authority's certificate {path} can't be used: {_reason(error)}"
        ) from None


def _no_password() -> str:
    """Refuse a key that is encrypted: otherwise the process would ask on the terminal."""
    raise ValueError("the key is encrypted, and a server can't ask for its password")


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
