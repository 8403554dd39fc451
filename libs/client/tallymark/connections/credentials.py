"""Builds a client's key and TLS settings from its arguments and environment variables."""

from __future__ import annotations

import importlib
import os
import ssl
from collections.abc import Sequence
from typing import Final

from tallymark_framing.addresses import split_address
from tallymark_framing.identity import Identity, is_loopback
from tallymark_framing.urls import is_url, split_url
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.keys import CREDENTIAL_BYTES_MAX

KEY_VARIABLE: Final = "TALLYMARK_KEY"
AUTHORITY_VARIABLE: Final = "TALLYMARK_CA"

Tls = bool | str | ssl.SSLContext
"""How connections are encrypted: True by the authorities that the system trusts, a path by the authority in
that file, or a context of the caller's. False: not at all."""


def identity_for(addresses: Sequence[str], key: str | None, tls: Tls | None) -> Identity:
    """Return what a client shows of itself.

    Args:
        addresses: of gateways, or URLs.
        key: a key or a customer token; None: that of the environment, if there is one.
        tls: see `Tls`. None: the authority of the environment; without one, only `https` is encrypted.

    Raises:
        InvalidRequestError: the key would leave this machine unencrypted, or a file can't be used.
    """
    key = os.environ.get(KEY_VARIABLE, "") if key is None else key
    if tls is None:
        tls = os.environ.get(AUTHORITY_VARIABLE) or None
    if not isinstance(key, str) or len(key) > CREDENTIAL_BYTES_MAX:
        raise InvalidRequestError("a key must be a string that begins with tm_")
    if any(isinstance(address, str) and is_url(address) for address in addresses):
        return _identity_for_urls(addresses, key.strip(), tls)
    if key and tls is None:
        for address in addresses:
            host = _host_of(address)
            if host and not is_loopback(host):
                raise InvalidRequestError(
                    f"the key would go to {address} unencrypted: pass tls=True or the path of a CA "
                    "certificate, "
                    "or tls=False if the network is your own"
                )
    return Identity(key.strip(), _context(tls))


def _identity_for_urls(addresses: Sequence[str], key: str, tls: Tls | None) -> Identity:
    try:
        urls = [split_url(address) for address in addresses if is_url(address)]
    except ValueError as error:
        raise InvalidRequestError(str(error)) from None
    is_secure = urls[0].is_secure
    if len(urls) < len(addresses) or any(url.is_secure != is_secure for url in urls):
        raise InvalidRequestError("give addresses of one kind: https:// URLs, http:// URLs, or host:port")
    if is_secure and tls is False:
        raise InvalidRequestError("an https:// URL is always encrypted: leave out tls=False")
    if not is_secure and tls:
        raise InvalidRequestError("`tls` or TALLYMARK_CA is set, so the URL must begin with https://")
    if not (key.isascii() and key.isprintable()):
        raise InvalidRequestError("a key for a URL must be printable ASCII, because it is sent in a header")
    for url in urls:
        if key and not is_secure and tls is None and not is_loopback(url.host):
            raise InvalidRequestError(
                f"the key would go to {url.host} unencrypted: use an https:// URL, or pass tls=False if the "
                "network is your own"
            )
    # Now, and not on the client's thread: a fork during that import would leave the child with its lock.
    importlib.import_module("tallymark_framing.websocket_client")
    return Identity(key, _context(tls or is_secure))


def _host_of(address: str) -> str:
    try:
        return split_address(address)[0]
    except ValueError, AttributeError:
        return ""  # the client says what is wrong with it


def _context(tls: Tls | None) -> ssl.SSLContext | None:
    if tls is None or tls is False:
        return None
    if isinstance(tls, ssl.SSLContext):
        return tls
    if tls is True:
        return ssl.create_default_context()
    try:
        context = ssl.create_default_context(cafile=str(tls))
    except (OSError, ValueError) as error:
        raise InvalidRequestError(f"the certificate authority in {tls} can't be used: {error}") from None
    # A private authority often doesn't name the usage of its key. Signatures, dates and hosts are checked.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
