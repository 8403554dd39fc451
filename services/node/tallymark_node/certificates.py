"""Creates a private certificate authority and node certificates, for `tallymark cluster certificates`."""

from __future__ import annotations

import datetime as dt
import ipaddress
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tallymark_protocol.errors import InvalidRequestError

AUTHORITY_DAYS: Final = 3_650
NODE_DAYS: Final = 825  # browsers and others refuse longer ones
AUTHORITY_FILE: Final = "ca.pem"
AUTHORITY_KEY_FILE: Final = "ca-key.pem"
_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_BEGIN_BEFORE: Final = dt.timedelta(hours=1)  # for machines whose clocks are behind
# Strict clients, such as Python's, refuse an authority that doesn't name the usage of its key.
_AUTHORITY_USAGE: Final = x509.KeyUsage(
    key_cert_sign=True,
    crl_sign=True,
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    encipher_only=False,
    decipher_only=False,
)


def make(folder: Path, hosts: Sequence[str], now: dt.datetime) -> list[Path]:
    """Write a certificate and a key for each host, signed by the folder's authority.

    The authority is created first if it doesn't exist.

    A folder's files are kept: a second call with other hosts adds theirs.

    Args:
        folder: where the files go.
        hosts: names and addresses, each `name` or `name=host,host`: by these a node is reached.
        now: the present time.

    Returns:
        The files that were written.

    Raises:
        InvalidRequestError: a host has files already, or the authority's files don't belong together.
        OSError: the folder can't be written.
    """
    folder.mkdir(parents=True, exist_ok=True)
    written = []
    authority_file, authority_key_file = folder / AUTHORITY_FILE, folder / AUTHORITY_KEY_FILE
    if not authority_file.exists():
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Tallymark cluster")])
        certificate = (
            _begun(name, name, key, now, AUTHORITY_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_AUTHORITY_USAGE, critical=True)
            .sign(key, hashes.SHA256())
        )
        _write(authority_key_file, _text_of(key), secret=True)
        _write(authority_file, certificate.public_bytes(serialization.Encoding.PEM))
        written += [authority_file, authority_key_file]
    try:
        authority = x509.load_pem_x509_certificate(authority_file.read_bytes())
        signing = serialization.load_pem_private_key(authority_key_file.read_bytes(), password=None)
    except (OSError, ValueError, TypeError) as error:
        raise InvalidRequestError(f"the certificate authority in {folder} can't be used: {error}") from None
    if not isinstance(signing, ec.EllipticCurvePrivateKey):
        raise InvalidRequestError(
            f"the certificate authority's key in {folder} is not an elliptic-curve key, so this command "
            "can't use it"
        )
    for text in hosts:
        node, _, listed = text.partition("=")
        file, key_file = folder / f"{node}.pem", folder / f"{node}-key.pem"
        if not node or "/" in node or node.startswith("."):
            raise InvalidRequestError(f"{text!r:.80} is not a valid node: write NAME or NAME=HOST,HOST")
        if file.exists() or key_file.exists():
            raise InvalidRequestError(f"{file} already exists: remove it to create a new certificate")
        key = ec.generate_private_key(ec.SECP256R1())
        # Programs on the node itself, such as health checks, reach it by loopback.
        names = list(dict.fromkeys([node, *(listed.split(",") if listed else []), *_LOOPBACK]))
        certificate = (
            _begun(
                x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node[:64])]),
                authority.subject,
                key,
                now,
                NODE_DAYS,
            )
            .add_extension(
                x509.SubjectAlternativeName([_named(name.strip()) for name in names]), critical=False
            )
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(signing.public_key()), critical=False
            )
            .sign(signing, hashes.SHA256())
        )
        _write(key_file, _text_of(key), secret=True)
        _write(file, certificate.public_bytes(serialization.Encoding.PEM))
        written += [file, key_file]
    return written


def _begun(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: dt.datetime, days: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BEGIN_BEFORE)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _named(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise InvalidRequestError(f"{host!r:.80} is neither a host name nor an IP address") from None


def _text_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write(path: Path, data: bytes, *, secret: bool = False) -> None:
    """Write a new file; a secret one that only its owner reads, from its first byte on."""
    path.touch(mode=0o600 if secret else 0o644, exist_ok=False)
    path.write_bytes(data)
