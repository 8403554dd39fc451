"""Builds TLS contexts from certificate files, and reloads the files when they change.

New connections use a renewed certificate without a restart. In place of a file's name, each function takes
the file's PEM text, for hosts whose secrets are variables.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError

_log = logging.getLogger(__name__)

POLL_S: Final = 30.0  # between two polls of the files
_PEM: Final = "-----BEGIN "
_BASE64: Final = re.compile(r"[A-Za-z0-9+/]{60}")  # as in a key that has lost its first line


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
            self._load(context)
        except (OSError, ValueError) as error:
            raise InvalidRequestError(
                f"the certificate {_shown(self._certificate)} with the key "
                f"{_shown(self._key or self._certificate)} can't be used: {_reason(error)}"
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
            self._load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
            for context in self._contexts:
                self._load(context)
        except (OSError, ValueError) as error:
            # The certificate and its key may be written one after the other.
            _log.warning("the new certificate can't be used yet: %s", _reason(error))
        else:
            self._seen = changed

    def _load(self, context: ssl.SSLContext) -> None:
        with _as_file(self._certificate) as certificate, _as_file(self._key) as key:
            context.load_cert_chain(certificate, key or None, password=_no_password)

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
        with _as_file(path) as file:
            context.load_verify_locations(file)
    except (OSError, ValueError) as error:
        raise InvalidRequestError(
            f"the authority's certificate {_shown(path)} can't be used: {_reason(error)}"
        ) from None


def read_pem(source: str) -> bytes:
    """Return the content of a file, or of PEM text whose line breaks may be escaped. Raises OSError."""
    if _PEM in source:
        return os.fsencode(source.replace("\\n", "\n").strip() + "\n")
    return Path(source).read_bytes()


@contextlib.contextmanager
def _as_file(source: str) -> Iterator[str]:
    """Give PEM text a private file for the time of a block: `ssl` reads keys only from files."""
    if _PEM not in source:
        yield source
        return
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(read_pem(source))
        yield file.name


def _shown(source: str) -> str:
    """Return the name of a file for an error, but never what may be a key."""
    may_be_key = _PEM in source or ("." not in source and _BASE64.search(source))
    return "(text, not shown)" if may_be_key else source


def _no_password() -> str:
    """Refuse a key that is encrypted: otherwise the process would ask on the terminal."""
    raise ValueError("the key is encrypted, and a server can't ask for its password")


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
