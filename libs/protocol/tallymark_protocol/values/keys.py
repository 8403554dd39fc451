"""The text formats of keys and customer tokens. Pure.

    tm_…     a key: 32 random bytes. The coordinator stores only its digest
    tmc_…    a customer token: its claims, signed with a secret from the coordinator. It is valid only while
             its issuing key is

Both are URL-safe base64, with a prefix that lets secret scanners detect leaks.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Sequence
from typing import Final

import msgspec

KEY_PREFIX: Final = "tm_"
TOKEN_PREFIX: Final = "tmc_"  # noqa: S105  # a prefix, no secret
SECRET_BYTES: Final = 32
CREDENTIAL_BYTES_MAX: Final = 1_024  # of a key, a token or a cluster's secret
_SIGNATURE_BYTES: Final = 32


class TokenClaims(msgspec.Struct, frozen=True, array_like=True):
    """What a customer token grants."""

    account_id: int
    expires_ns: int
    issuer: bytes  # the digest of the key that issued it
    account: str = ""  # the account's name, which the customer may ask for its number
    sets_caps: bool = False  # whether the customer may set caps on the account


def key_of(secret: bytes) -> str:
    """Return the key that random bytes make."""
    return KEY_PREFIX + _text(secret)


def digest_of(credential: str) -> bytes:
    """Return the digest by which a key is known. Keys are random, so a plain hash is enough."""
    return hashlib.blake2b(
        credential.encode("utf-8", "surrogatepass"), digest_size=32, person=b"tallymark key"
    ).digest()


def sign(claims: TokenClaims, secret: bytes) -> str:
    """Return a customer token."""
    body = msgspec.msgpack.encode(claims)
    return TOKEN_PREFIX + _text(_signature(body, secret) + body)


def claims_of(token: str, secrets: Sequence[bytes]) -> TokenClaims | None:
    """Return what a token grants; None where none of the secrets has signed it."""
    text = token.removeprefix(TOKEN_PREFIX)
    try:
        data = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except binascii.Error, ValueError:
        return None
    signature, body = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
    if not any(hmac.compare_digest(signature, _signature(body, secret)) for secret in secrets):
        return None
    try:
        return msgspec.msgpack.decode(body, type=TokenClaims)
    except ValueError, RecursionError:
        return None


def _signature(body: bytes, secret: bytes) -> bytes:
    return hmac.digest(secret, b"tallymark customer token\0" + body, "sha256")


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
