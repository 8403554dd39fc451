"""Parses a bucket URL, and builds the `obstore` client for the bucket with its settings and credentials.

::

    s3://[key:secret@]bucket/folder?region=…&endpoint_override=host:port&scheme=http&force_virtual_addressing=true
    gs://[anonymous@]bucket/folder?endpoint_override=host:port&scheme=http          or gcs://
    abfs://container[:key]@account.dfs.core.windows.net/folder                      or abfss://, in all forms
    abfs://account.blob.core.windows.net/container/folder
    abfs://account[:key]@container/folder
    abfs://account[:key]@host:port/container/folder?enable_tls=false                other services, emulators

The forms and options match those of `pyarrow.fs`. If a URL has no credentials, the client and `credentials`
search the same locations as the provider's own tools. If a URL has no endpoint or region, they come from the
environment.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from obstore.exceptions import BaseError
from obstore.store import AzureStore, GCSStore, S3Store

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores.bucket_requests import Clients, Need, Requests, missing_bucket
from tallymark_runtime.object_stores.buckets import BucketTarget
from tallymark_runtime.object_stores.credentials import (
    aws_credentials,
    azure_certificate,
    azure_login,
    google_credentials,
)
from tallymark_runtime.object_stores.targets import without_secrets
from tallymark_runtime.system.clock import RealClock

if TYPE_CHECKING:
    from tallymark_runtime.object_stores.bucket_requests import BucketStore

_PAUSE_MAX: Final = "10s"  # between two pieces of an answer
_SENDING_MAX: Final = "2m"  # for a request with up to `buckets.PART_BYTES`
_PATIENCE: Final = timedelta(seconds=15)  # with a service that says to repeat a request
_RETRIES: Final = 5  # by the client itself
_PART_RETRIES: Final = 100  # more than fit into `_PATIENCE`
_PART_PAUSE_MAX: Final = timedelta(seconds=2)
_RETRY_MAX: Final = timedelta(seconds=20)  # from the first attempt to the start of the last one
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


class BucketLocation(NamedTuple):
    """The parts of a URL, as settings of a client."""

    client: Callable[..., BucketStore]  # a class of `obstore`
    bucket: str
    folder: str  # there, without slashes around it
    settings: dict[str, Any]  # of the client
    http: dict[str, Any]  # of its connections
    retry: dict[str, Any]
    makes_bucket: bool = False


def open_bucket(url: str, inside: str = "", *, tell: Callable[[str], None] = lambda _: None) -> BucketTarget:
    """Return the location in a bucket that a URL names, or a folder inside of that location.

    Raises:
        InvalidRequestError: the URL makes no sense.
    """
    try:
        location = read_url(url)
        if location.makes_bucket:
            _make_bucket(url, location.bucket)

        def connect(needs: frozenset[Need]) -> Clients:
            return _clients(read_url(url, needs), inside)

        patience_s = location.retry.get("retry_timeout", _PATIENCE).total_seconds()
        return BucketTarget(Requests(_clients(location, inside), connect, RealClock(), patience_s), tell=tell)
    except (ValueError, OSError, BaseError) as error:
        sentence = str(error).split("\n\n", 1)[0]
        raise InvalidRequestError(
            f"{without_secrets(url)!r} is not a valid storage location: {sentence}"
        ) from None


def _clients(location: BucketLocation, inside: str) -> Clients:
    prefix = "/".join(part for part in (location.folder, inside) if part) or None
    brief = {"max_retries": _RETRIES, "retry_timeout": _RETRY_MAX}
    patient = {
        "max_retries": _PART_RETRIES,
        "retry_timeout": _PATIENCE,
        "backoff": {"max_backoff": _PART_PAUSE_MAX, "base": 3},
    }

    def client(settings: dict[str, Any], retry: dict[str, Any], **timeouts: str) -> BucketStore:
        http, retry = {**location.http, **timeouts}, {**retry, **location.retry}
        return location.client(
            location.bucket, prefix=prefix, client_options=http, retry_config=retry, **settings
        )

    in_bulk = {name: value for name, value in location.settings.items() if name != "disable_bulk_delete"}
    return Clients(
        client(location.settings, brief, timeout="1h", read_timeout=_PAUSE_MAX),
        client(in_bulk, brief, timeout=_SENDING_MAX),
        functools.cache(lambda: client(in_bulk, patient, timeout=_SENDING_MAX)),
    )


def read_url(url: str, needs: frozenset[Need] = frozenset()) -> BucketLocation:
    """Take a URL apart, and read its credentials.

    Raises ValueError, and OSError where the region of a bucket can't be looked up.
    """
    parts = urlsplit(url)
    if not parts.netloc.rpartition("@")[2]:
        raise ValueError("it names no bucket")
    location = _s3(parts, needs) if parts.scheme == "s3" else _KINDS[parts.scheme](parts)
    if not location.bucket:
        raise ValueError("it names no bucket")
    return location


def _folder(parts: SplitResult) -> str:
    return unquote(parts.path).strip("/")


def _options(parts: SplitResult, *known: str) -> dict[str, str]:
    """Return the options of a URL. Raises ValueError for an unknown option."""
    found = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name in found:
        if name not in known:
            raise ValueError(f"there is no option {name!r}")
    return found


def _boolean(options: dict[str, str], name: str, default: bool) -> bool:
    value = options.get(name)
    if value is None:
        return default
    if value.lower() not in _BOOLEANS:
        raise ValueError(f"{name} must be true or false, not {value!r}")
    return _BOOLEANS[value.lower()]


def _endpoint(options: dict[str, str], scheme: str = "https") -> str:
    """Return the `endpoint_override` of a URL with its scheme; "" where there is none."""
    location = options.get("endpoint_override", "")
    return location if not location or "://" in location else f"{options.get('scheme', scheme)}://{location}"


def _user(parts: SplitResult) -> tuple[str, str, str]:
    """Return user, password and host of a URL, the host with its port and in its own letter case."""
    user, _, host = parts.netloc.rpartition("@")
    name, _, password = user.partition(":")
    return unquote(name), unquote(password), unquote(host)


def _s3(parts: SplitResult, needs: frozenset[Need]) -> BucketLocation:
    options = _options(
        parts, "region", "scheme", "endpoint_override", "allow_bucket_creation", "tls_verify_certificates",
        "tls_ca_file_path", "tls_ca_dir_path", "force_virtual_addressing",
        "allow_bucket_deletion", "allow_delayed_open", "smart_defaults",  # of no meaning here
    )  # fmt: skip
    key, secret, bucket = _user(parts)
    config: dict[str, Any] = {"disable_bulk_delete": True}  # not all stores have it
    if key:
        credential = {"access_key_id": key, "secret_access_key": secret, "token": None, "expires_at": None}
        config["credential_provider"] = lambda: credential
    else:
        config |= aws_credentials()
    named = os.environ.get("AWS_ENDPOINT_URL_S3", os.environ.get("AWS_ENDPOINT_URL", ""))
    endpoint = _endpoint({"endpoint_override": named, **options})
    region = options.get("region")
    # Amazon's hosts set AWS_REGION to their own region, which needn't be the bucket's.
    if endpoint or Need.OWN_REGION not in needs:
        region = region or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION")
    if not endpoint:
        region = region or _region(bucket)
        endpoint = f"{options.get('scheme', 'https')}://{_amazon(region)}"
    if region:
        config["region"] = region
    if _boolean(options, "force_virtual_addressing", default=False):
        endpoint = _virtual_host(endpoint, bucket)
        config["virtual_hosted_style_request"] = True
    if Need.CHECKSUMS in needs:
        config["checksum_algorithm"] = "SHA256"
    # Not `endpoint`: the client would prefer AWS_ENDPOINT_URL_S3 to the URL's own endpoint.
    config["aws_endpoint_url_s3"] = endpoint
    if endpoint.startswith("https://") and "AWS_UNSIGNED_PAYLOAD" not in os.environ:
        # TLS protects the contents already, and their SHA-256 would take longer than the rest of an upload.
        config["unsigned_payload"] = True
    http: dict[str, Any] = {"allow_http": endpoint.startswith("http://")}
    if not _boolean(options, "tls_verify_certificates", default=True):
        http["allow_invalid_certificates"] = True
    certificates = _certificates(options)
    if certificates:
        http["root_certificate"] = certificates
    makes_bucket = _boolean(options, "allow_bucket_creation", default=False)
    return BucketLocation(S3Store, bucket, _folder(parts), config, http, {}, makes_bucket)


def _amazon(region: str) -> str:
    return f"s3.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"


def _virtual_host(endpoint: str, bucket: str) -> str:
    """Return an endpoint with the bucket's name before its host. Raises ValueError."""
    if re.fullmatch(r"[0-9.]*|.*:.*", urlsplit(endpoint).hostname or ""):
        raise ValueError("force_virtual_addressing needs an endpoint with a host name, not an IP address")
    return endpoint.replace("://", f"://{bucket}.", 1)


def _region(bucket: str) -> str:
    """Ask Amazon for the region of a bucket."""
    from pyarrow.fs import resolve_s3_region

    try:
        return str(resolve_s3_region(bucket))
    except OSError as error:
        if "not found" in str(error):
            raise ValueError(missing_bucket(bucket)) from None
        raise


def _certificates(options: dict[str, str]) -> bytes:
    """Read the authorities' certificates that the options name.

    Raises OSError; ValueError for a folder without any.
    """
    files = [Path(options["tls_ca_file_path"])] if "tls_ca_file_path" in options else []
    if "tls_ca_dir_path" in options:
        folder = Path(options["tls_ca_dir_path"])
        hashed = sorted(folder.glob("*.[0-9]"))  # as `openssl rehash` names them
        if not hashed:
            raise ValueError(f"the folder {folder} has no certificates that are named by their hash")
        files += hashed
    return b"\n".join(file.read_bytes() for file in files)


def _make_bucket(url: str, bucket: str) -> None:
    """Make a bucket, which `obstore` can't.

    After a failure the first use of the bucket gives a clearer error.
    """
    from pyarrow import fs

    with contextlib.suppress(OSError):
        fs.FileSystem.from_uri(url)[0].create_dir(bucket, recursive=False)


def _gcs(parts: SplitResult) -> BucketLocation:
    options = _options(
        parts, "scheme", "endpoint_override", "retry_limit_seconds",
        "location", "project_id",  # for making buckets
    )  # fmt: skip
    user, password, bucket = _user(parts)
    if password or user not in ("", "anonymous"):
        raise ValueError("the only user that may be named is anonymous, without a password")
    config: dict[str, Any]
    if user:
        # `skip_signature` alone would have uploads in parts ask the machine's metadata service for a token.
        config = {"skip_signature": True, "credential_provider": lambda: {"token": "", "expires_at": None}}
    else:
        config = google_credentials()
    named = os.environ.get("CLOUD_STORAGE_EMULATOR_ENDPOINT", "")
    endpoint = _endpoint({"endpoint_override": named, **options}, "http" if user else "https")
    if endpoint:
        config["base_url"] = endpoint
    retry = {}
    if "retry_limit_seconds" in options:
        seconds = float(options["retry_limit_seconds"])
        if not 0 < seconds < math.inf:
            raise ValueError(f"retry_limit_seconds must be above 0, not {seconds}")
        retry["retry_timeout"] = timedelta(seconds=seconds)
    return BucketLocation(
        GCSStore, bucket, _folder(parts), config, {"allow_http": endpoint.startswith("http://")}, retry
    )


def _azure(parts: SplitResult) -> BucketLocation:
    given = dict(parse_qsl(parts.query, keep_blank_values=True))
    signature = ""
    if "sig" in given:  # a shared access signature is a list of options, appended to the URL as it is
        own = [item for item in parts.query.split("&") if item.partition("=")[0] in _AZURE_OPTIONS]
        signature = "&".join(item for item in parts.query.split("&") if item not in own)
        parts = parts._replace(query="&".join(own))
    options = _options(parts, *_AZURE_OPTIONS)
    blob = options.get("blob_storage_authority", ".blob.core.windows.net")
    dfs = options.get("dfs_storage_authority", ".dfs.core.windows.net")
    user, key, host = _user(parts)
    path = _folder(parts)
    if host.endswith(blob):
        account = host.removesuffix(blob)
    elif host.endswith(dfs):
        account, path = host.removesuffix(dfs), f"{user}/{path}".strip("/")
    else:
        account = user
        if "." in host or ":" in host:
            blob = host
        else:
            path = f"{host}/{path}"
    if not account:
        raise ValueError("it names no storage account")
    scheme = "https" if _boolean(options, "enable_tls", default=True) else "http"
    endpoint = f"{scheme}://{account}{blob}" if blob.startswith(".") else f"{scheme}://{blob}/{account}"
    container, _, path = path.partition("/")
    config: dict[str, Any] = {
        "account_name": account,
        "endpoint": endpoint,
        **_azure_credentials(options, key, signature),
    }
    return BucketLocation(AzureStore, container, path, config, {"allow_http": scheme == "http"}, {})


_AZURE_OPTIONS: Final = (
    "blob_storage_authority", "dfs_storage_authority", "enable_tls", "credential_kind", "tenant_id",
    "client_id",
    "client_secret",
    "background_writes",  # of no meaning here
)  # fmt: skip


def _azure_credentials(options: dict[str, str], key: str, signature: str) -> dict[str, Any]:
    if key:
        return {"account_key": key, "credential_type": "access_key"}
    if signature:
        return {"sas_key": signature, "credential_type": "sas_token"}
    named: dict[str, Any] = {
        name: options[name] for name in ("tenant_id", "client_id", "client_secret") if name in options
    }
    if named:
        if len(named) == 3:
            return {**named, "credential_type": "client_secret"}
        if set(named) == {"client_id"}:
            return {**named, "credential_type": "managed_identity"}
        raise ValueError(
            "tenant_id, client_id and client_secret belong together; client_id alone is a managed identity"
        )
    kind = options.get("credential_kind", "default")
    kinds: dict[str, Callable[[], dict[str, Any]]] = {
        "default": lambda: azure_certificate() or azure_login(),
        "environment": azure_certificate,
        "anonymous": lambda: {"skip_signature": True},
        "workload_identity": lambda: {"credential_type": "workload_identity"},
        "cli": lambda: {"credential_type": "azure_cli", "use_azure_cli": True},
    }
    if kind not in kinds:
        raise ValueError(f"credential_kind must be one of {', '.join(kinds)}, not {kind!r}")
    return kinds[kind]()


_KINDS: Final[dict[str, Callable[[SplitResult], BucketLocation]]] = {
    "gs": _gcs,
    "gcs": _gcs,
    "abfs": _azure,
    "abfss": _azure,
}
