"""Loads a node's settings from defaults, a TOML file, the environment and the command line; the last wins.

Each setting is a field of `Settings`. Its environment variable is `TALLYMARK_` followed by the field's name
in capitals. An unknown setting or a value of the wrong type raises an error that names the setting.
"""

from __future__ import annotations

import difflib
import random
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from tallymark_framing.addresses import split_address
from tallymark_node.toml_parsing import parse_toml
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.rules.retention import Retention, check_retention
from tallymark_runtime.coordinator import Coordinator, factory
from tallymark_runtime.system.memory import MIB, by_memory

ENV_PREFIX = "TALLYMARK_"
ROLES = ("ingest", "store", "query", "alerts", "api")
# Variables of the prefix that are no settings: of the command, the container image, the compose file, and an
# example.
OTHER_VARIABLES = frozenset(
    {
        "TALLYMARK_SERVER",
        "TALLYMARK_API_URL",
        "TALLYMARK_KEY",
        "TALLYMARK_CA",
        "TALLYMARK_ROLE",
        "TALLYMARK_MACHINE_MEMORY_BYTES",
        "TALLYMARK_IMAGE",
        "TALLYMARK_WEBHOOK_SECRET",
        "TALLYMARK_SENDER_SECRET",
    }
)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """All settings. `make docs` writes the manual's page on settings from the comments."""

    # --- All roles
    # The node's name, unique within its role. A store keeps its name for ever. By default a single server
    # takes the name that its data folder has.
    node_id: str = "node-1"
    # The address to listen on; `0.0.0.0` for all of the machine, which is the default of `tallymark serve`.
    host: str = "127.0.0.1"
    # The port to listen on; 0 takes a free one. Under `tallymark serve`, the gateway's port on loopback.
    port: int = 7001
    # The `host:port` at which applications and other nodes reach this node. Empty: the address it listens on.
    advertise: str = ""
    # The `host:port` at which the API role reaches this node, if that differs from `advertise`.
    advertise_inside: str = ""
    # For Python clients and commands outside the machine or container of `tallymark dev`: the alerts role
    # listens on this port of `host`, and each process's query node on one of the next ports. Clients are told
    # the host of `advertise`. 0: these roles listen on loopback.
    roles_port: int = 0
    # The `host:port` of `/metrics`, `/healthz` and `/readyz`. Empty: off. `tallymark serve` has them on its
    # one port.
    telemetry: str = ""
    # The `host:port` of gRPC health checks and cluster administration. Empty, or `tallymark serve`: off.
    grpc: str = ""
    # How long a busy server polls for the next request instead of sleeping, up to 10,000. Polling spends CPU
    # for lower latency; 0 turns it off.
    poll_us: int = 300
    # How many processes a single server runs: a number, or `auto` for one per core. Empty: as many as the
    # data folder has stores.
    processes: str = ""
    # Gives a new data folder of `tallymark dev` a test clock that starts at this time: `now`, a date, or RFC
    # 3339. The folder keeps the clock for ever.
    test_clock: str = ""
    # A definitions file that `tallymark serve` and `tallymark dev` apply before they are ready.
    definitions: str = ""

    # --- Cluster
    # `etcd://host:port,…`. Without etcd: `embedded` in one store, and `tcp://host:port` of that store on all
    # other nodes.
    coordinator: str = "embedded"
    # The prefix of the cluster's keys in etcd, so that clusters can share one etcd.
    coordinator_prefix: str = factory.DEFAULT_PREFIX
    # The number of partitions. It is fixed at the cluster's first start; `tallymark cluster move` raises it.
    partition_count: int = 4
    # The number of replicas of each partition. With etcd the default is 3.
    replication_factor: int = 1
    # How long event ids are remembered. It is fixed at the cluster's first start.
    dedup_window_seconds: int = limits.DEDUP_WINDOW_NS // 10**9
    # How soon a silent leader is replaced. With etcd: whole seconds, at least 2.
    lease_ttl_seconds: float = 2.0
    # The authority that signed etcd's certificates: a file, or PEM text. Empty: connections to etcd aren't
    # encrypted.
    etcd_ca: str = ""
    # This node's client certificate for etcd: a file, or PEM text.
    etcd_cert: str = ""
    # That certificate's private key: a file, or PEM text.
    etcd_key: str = ""
    # An etcd user who may read and write the cluster's prefix.
    etcd_user: str = ""
    # The password of `etcd_user`.
    etcd_password: str = ""

    # --- Security
    # A key with all rights, for creating the first key and for emergencies. It doesn't make `tallymark dev`
    # or a cluster require keys.
    admin_key: str = ""
    # A file of such keys, which can be replaced while the node runs.
    admin_key_file: str = ""
    # The secret by which nodes recognise each other: at least 24 characters, the same on all nodes.
    cluster_secret: str = ""
    # A file with that secret, which can be replaced while the node runs.
    cluster_secret_file: str = ""
    # This node's certificate chain: a file, or PEM text. Empty: nothing is encrypted.
    tls_cert: str = ""
    # That certificate's private key: a file, or PEM text.
    tls_key: str = ""
    # The authority that signs the nodes' certificates, and no others: a file, or PEM text.
    tls_ca: str = ""

    # --- Stores
    # The folder of all data.
    data_dir: str = "tallymark-data"
    # The store's failure zone. The replicas of a partition are spread over zones.
    zone: str = ""
    # Memory for all of a store's state. 0: half of the machine or container, or
    # [less](limits.md#small-machines) below 1 GB; -1: no limit. Set it for each of several stores on one
    # machine.
    memory_bytes: int = 0
    # How many account names the cluster registers. Each partition has an equal part.
    account_names_max: int = 10_000_000
    # The size of a log file. The first two files of a new log have at most 4 and 16 MiB.
    wal_segment_bytes: int = by_memory(16 * MIB, 64 * MIB)
    # The log size above which writes are refused. 0: as much as the disk holds.
    log_bytes_max: int = 0
    # The longest time between checkpoints. They come sooner when the log has grown by a tenth of their size.
    checkpoint_interval_seconds: float = 3600.0
    # The number of events after which a partition gets a checkpoint, or its number of cells in memory if that
    # is more.
    checkpoint_events: int = 5_000_000
    # `on` keeps raw events as Parquet files, and trims the log. With `off` the log grows for ever, or until
    # the first erasure.
    archive: str = "on"
    # The number of new events after which a partition is archived.
    archive_events: int = 500_000
    # The time after which a partition is archived anyway.
    archive_interval_seconds: float = 300.0
    # Remote storage for finished archive files: a folder, or a URL such as `s3://bucket/folder`. Empty: they
    # stay in `data_dir`.
    archive_url: str = ""
    # The size of the local cache of files at `archive_url`.
    archive_cache_bytes: int = 8 * 1024**3
    # How much log may wait for archiving while the store is busy, at most a quarter of `log_bytes_max`. 0:
    # archiving never waits.
    archive_lag_bytes_max: int = 2 * 1024**3
    # How many closed months keep their daily totals, at least 3. Older days are [deleted](retention.md). 0:
    # as many as `retain_months`.
    retain_daily_months: int = 0
    # How many closed months are kept, at least 13. Older totals, bills and raw events are
    # [deleted](retention.md). 0: all.
    retain_months: int = 0

    # --- Backups
    # A bucket such as `s3://bucket/folder`, or a folder on another disk, to which the server
    # [backs itself up](continuous-backup.md). It needs the cluster secret. Empty: off.
    backup_url: str = ""
    # Answer a change only once the bucket has it, so that a lost disk loses nothing. Only for a single server
    # with one process.
    backup_wait: bool = False
    # The longest time that a change waits for its upload. With several processes or in a cluster, the time
    # between [scheduled backups](backups.md#scheduled-backups): at least 60, and by default 3600.
    backup_interval_s: float = 1.0
    # For how many days every moment can be restored. The newest state is always kept.
    backup_keep_days: int = 30
    # The writer whose bucket this server takes over. A start that needs this setting prints its value.
    backup_replaces: str = ""

    # --- Gateways
    # Close each bill this many days after its end. 0: only by hand.
    close_after_days: int = 0
    # A folder or bucket that gets the numbers of erased accounts, so that a restore erases them again. Empty:
    # no list.
    erasure_list: str = ""
    # How many bytes of requests a gateway holds before it applies back-pressure.
    pending_bytes_max: int = by_memory(20 * MIB, 64 * MIB)
    # The longest time that a request waits to be batched with others.
    coalesce_ms: float = 20.0
    # The `host:port` that Unimeter's clients are told, at most 23 bytes. Empty: `advertise`, or the address
    # that they connected to.
    unimeter_address: str = ""
    # The format of lists for those clients: `bare` as Unimeter's Python client reads them, or `counted` as
    # its server writes them.
    unimeter_lists: str = "bare"

    # --- API
    # The HTTP port of `tallymark serve` unless `PORT` is set, and of `tallymark dev`, which takes a free one
    # if this is in use. The role `api` listens on `port`.
    api_port: int = 7080
    # The host names that requests may use, separated by commas. `localhost` and IP addresses are always
    # allowed. Empty: `tallymark serve` allows all names.
    api_hosts: str = ""
    # Sites that may show the customer page in an iframe, such as `https://app.example.com`, separated by
    # commas.
    api_frames: str = ""
    # Sites whose pages may read with customer tokens, in the same form.
    api_origins: str = ""
    # The folder in which the takes of proxies wait. A single server uses `api-outbox` in `data_dir`. Without
    # a folder, the role `api` has the cluster decide each take.
    api_outbox: str = ""
    # The colour of the bars on the customer page, such as `#0b57d0`.
    api_brand_color: str = ""
    # A PNG, JPEG or SVG file for the top of the customer page.
    api_brand_logo: str = ""

    # --- Stripe
    # A Stripe key that may read events, subscriptions, Checkout Sessions, payment intents, charges and
    # refunds. With it, the role `api` keeps plans and credit packs equal to Stripe's. Empty: off.
    stripe_key: str = ""
    # The signing secret of the Stripe webhook that points at `/v1/stripe/webhook`.
    stripe_webhook_secret: str = ""
    # While Stripe retries a failed payment, `keep` leaves the account on its plan, and `end` pauses the plan
    # until it is paid.
    stripe_past_due: str = "keep"
    # The time between two comparisons of all customers. 0: as often as 600 reads a month allow, and at least
    # weekly.
    stripe_compare_interval_s: float = 0.0
    # The address of Stripe's API, or of `tallymark stripe-stand-in`.
    stripe_url: str = "https://api.stripe.com"

    # --- Alerts
    # Allow webhooks and senders to reach private, loopback and link-local addresses.
    webhook_allow_private: bool = False
    # The time before a failed delivery is first retried. It doubles with each attempt, up to four hours.
    webhook_retry_s: float = limits.WEBHOOK_RETRY_FIRST_S
    # How often a sender polls for usage to report.
    sender_interval_s: float = limits.SENDER_INTERVAL_S

    # Not a setting: the names of the settings that the user has explicitly set to their defaults.
    given_defaults: frozenset[str] = frozenset()
    # Not a setting: whether the process belongs to `tallymark serve`.
    is_production: bool = False

    def is_set(self, name: str) -> bool:
        """Return whether the user has chosen a setting's value, even if that is the default."""
        return name in self.given_defaults or getattr(self, name) != SETTINGS[name].default


SETTINGS = {
    field.name: field
    for field in msgspec.structs.fields(Settings)
    if field.name not in {"given_defaults", "is_production"}
}


def open_coordinator_of(settings: Settings, rng: random.Random) -> Coordinator:
    """Return the coordinator of another process that settings name. Raises InvalidRequestError."""
    access = factory.EtcdFiles(
        authority=settings.etcd_ca,
        certificate=settings.etcd_cert,
        key=settings.etcd_key,
        user=settings.etcd_user,
        password=settings.etcd_password,
    )
    return factory.open_remote(settings.coordinator, rng, prefix=settings.coordinator_prefix, access=access)


CLUSTER_REPLICATION_FACTOR = 3  # the default where etcd coordinates
_NAME_BYTES_MAX = 128
_UNIMETER_ADDRESS_BYTES_MAX = 23
_YEARS_S = 10 * 366 * 86_400
# The lowest and the highest value of settings.
_BOUNDS: dict[str, tuple[float, float]] = {
    "port": (0, 65_535),
    "api_port": (0, 65_535),
    "roles_port": (0, 65_000),
    "poll_us": (0, 10_000),
    "partition_count": (1, limits.PARTITIONS_MAX),
    "replication_factor": (1, limits.REPLICAS_MAX),
    "lease_ttl_seconds": (0.1, 3_600.0),
    "wal_segment_bytes": (1024 * 1024, 1024**4),
    "log_bytes_max": (0, 2**62),
    "checkpoint_interval_seconds": (0.001, 1e10),
    "checkpoint_events": (1, 2**62),
    "archive_events": (1, 2**62),
    "archive_interval_seconds": (0.001, 1e10),
    "archive_cache_bytes": (0, 2**62),
    "archive_lag_bytes_max": (0, 2**62),
    "memory_bytes": (-1, 2**62),
    "dedup_window_seconds": (0, _YEARS_S),
    "account_names_max": (0, 2**40),
    "close_after_days": (0, limits.CLOSE_AFTER_DAYS_MAX),
    "pending_bytes_max": (1, 2**62),
    "backup_interval_s": (0.1, 86_400.0),
    "backup_keep_days": (1, 36_500),
    "coalesce_ms": (0.0, 10_000.0),
    "webhook_retry_s": (0.001, 3_600.0),
    "sender_interval_s": (0.01, 3_600.0),
    "stripe_compare_interval_s": (0.0, 7 * 86_400.0),
}


_ORIGIN = re.compile(r"https?://[a-z0-9.-]+(:[0-9]{1,5})?")
# The key travels in a header, so only this machine may be reached without TLS.
_STRIPE_URL = re.compile(r"(https://[a-z0-9.-]+|http://(localhost|127\.0\.0\.1))(:[0-9]{1,5})?/?")
_TRIMMED = (
    "admin_key",
    "backup_url",
    "backup_replaces",
    "cluster_secret",
    "stripe_key",
    "stripe_webhook_secret",
)
_KINDS = {int: "whole number", float: "number", str: "text"}
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


def _is_service_link(name: str, text: str) -> bool:
    """Return whether Kubernetes has set a variable, for a service named `tallymark` or `tallymark-…`."""
    is_address = name.endswith("_PORT") and text.startswith("tcp://")
    return is_address or re.search(r"_SERVICE_(HOST|PORT)|_PORT_[0-9]+_TCP", name) is not None


def _convert(name: str, text: str, kind: type) -> Any:
    if kind is bool:
        if text.lower() not in _BOOLEANS:
            raise InvalidRequestError(f"{name}={text!r} is neither true nor false")
        return _BOOLEANS[text.lower()]
    try:
        return kind(text)
    except ValueError:
        raise InvalidRequestError(f"{name}={text!r} is not a {_KINDS[kind]}") from None


def load(
    path: Path | None, environment: Mapping[str, str], overrides: Mapping[str, Any] | None = None
) -> Settings:
    """Read the settings.

    Raises:
        InvalidRequestError: the file cannot be read, or a setting is unknown or of the wrong kind.
    """
    return _with_defaults(_given_values(path, environment, overrides))


def _given_values(
    path: Path | None, environment: Mapping[str, str], overrides: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return the values that the file, the environment and the overrides name. The later source wins."""
    values: dict[str, Any] = {}
    if path is not None:
        try:
            values.update(parse_toml(path.read_text(encoding="utf-8")))
        except OSError as error:
            raise InvalidRequestError(f"cannot read the configuration {path}: {error.strerror}") from None
        except ValueError as error:  # not UTF-8, not TOML, or nested too deep
            raise InvalidRequestError(f"the configuration {path} is not valid TOML: {error}") from None
    for name, text in environment.items():
        field = name.removeprefix(ENV_PREFIX).lower()
        if name.startswith(ENV_PREFIX) and field in SETTINGS and not _is_service_link(name, text):
            values[field] = _convert(name, text, SETTINGS[field].type)
    values.update({name: value for name, value in (overrides or {}).items() if value is not None})
    if type(values.get("processes")) is int:
        values["processes"] = str(values["processes"])
    unknown = sorted(set(values) - set(SETTINGS))
    if unknown:
        raise InvalidRequestError(f"unknown setting {unknown[0]!r}; there are: {', '.join(sorted(SETTINGS))}")
    return values


def _with_defaults(values: Mapping[str, Any]) -> Settings:
    """Return the settings for the given values.

    Raises InvalidRequestError for a value of the wrong kind or out of bounds.
    """
    if factory.is_etcd(str(values.get("coordinator"))):
        values = {"replication_factor": CLUSTER_REPLICATION_FACTOR, **values}
    # A value that was pasted into a host's form often ends with a line break.
    values = {
        name: value.strip() if name in _TRIMMED and isinstance(value, str) else value
        for name, value in values.items()
    }
    try:
        settings = msgspec.convert(values, Settings)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"bad configuration: {error}") from None
    for name, (least, most) in _BOUNDS.items():
        value = getattr(settings, name)
        if not least <= value <= most:  # true for NaN
            raise InvalidRequestError(f"{name} must be {least} to {most}, not {value}")
    _check_texts(settings)
    check_retention(Retention(settings.retain_daily_months, settings.retain_months))
    given_defaults = frozenset(name for name in values if not settings.is_set(name))
    return msgspec.structs.replace(settings, given_defaults=given_defaults)


def unknown_variables(environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each variable that only looks like a setting, with the likely setting.

    Such variables are no errors: they may be of other programs or other versions.
    """
    known = {name.upper() for name in SETTINGS}
    warnings = []
    for name in sorted(environment):
        rest = name.removeprefix(ENV_PREFIX)
        if not name.startswith(ENV_PREFIX) or rest.upper() in known or name in OTHER_VARIABLES:
            continue
        if _is_service_link(name, environment[name]):
            continue
        near = difflib.get_close_matches(rest.upper(), sorted(known), n=1)
        hint = f"; did you mean {ENV_PREFIX}{near[0]}?" if near else ""
        warnings.append(f"the variable {name:.80} is not a setting and is ignored{hint}")
    return warnings


def sites_of(settings: Settings, name: str) -> list[str]:
    """Return the sites that the setting with a name has.

    Raises:
        InvalidRequestError: one of them is no origin. It goes into a header, so nothing else may stand there.
    """
    sites = [site.strip().lower() for site in getattr(settings, name).split(",") if site.strip()]
    for site in sites:
        if not _ORIGIN.fullmatch(site):
            raise InvalidRequestError(
                f"{name} must list origins such as https://app.example.com, not {site!r:.100}"
            )
    return sites


def unimeter_address_of(settings: Settings) -> str:
    """Return the address that Unimeter's clients are told; "" for the one by which they have come.

    These clients take the last colon for the port's, and know no brackets.
    """
    address = re.sub(r"[\[\]]", "", settings.unimeter_address or settings.advertise)
    return address if len(address.encode()) <= _UNIMETER_ADDRESS_BYTES_MAX else ""


def _check_stripe(settings: Settings) -> None:
    if bool(settings.stripe_key) != bool(settings.stripe_webhook_secret):
        raise InvalidRequestError("set both stripe_key and stripe_webhook_secret, or neither")
    for name in ("stripe_key", "stripe_webhook_secret"):
        if not re.fullmatch(r"[!-~]*", getattr(settings, name)):
            raise InvalidRequestError(f"{name} must be ASCII, without spaces or line breaks")
    if settings.stripe_past_due not in {"keep", "end"}:
        raise InvalidRequestError(
            f'stripe_past_due must be "keep" or "end", not {settings.stripe_past_due!r:.40}'
        )
    if not _STRIPE_URL.fullmatch(settings.stripe_url):
        raise InvalidRequestError(
            f"stripe_url must be https://HOST, or http://localhost:PORT, not {settings.stripe_url!r:.100}"
        )


def _check_backup(settings: Settings) -> None:
    for name in ("backup_wait", "backup_interval_s", "backup_keep_days", "backup_replaces"):
        if settings.is_set(name) and not settings.backup_url:
            raise InvalidRequestError(f"{name} needs backup_url, the bucket for the backup")
    if settings.backup_wait and settings.api_outbox:
        raise InvalidRequestError(
            "with backup_wait the gate has no outbox, which a lost disk would take along: remove api_outbox. "
            "If that folder has files, first move it to `api-outbox` in the data folder"
        )


def _check_texts(settings: Settings) -> None:
    _check_backup(settings)
    _check_stripe(settings)
    if settings.cluster_secret and settings.cluster_secret_file:
        raise InvalidRequestError("set cluster_secret or cluster_secret_file, not both")
    if settings.processes not in {"", "auto", *map(str, range(1, limits.PARTITIONS_MAX + 1))}:
        raise InvalidRequestError(
            f'processes must be 1 to {limits.PARTITIONS_MAX}, or "auto", not {settings.processes!r:.40}'
        )
    for name in ("api_frames", "api_origins"):
        sites_of(settings, name)
    if settings.api_brand_color and not re.fullmatch(r"#[0-9a-fA-F]{6}", settings.api_brand_color):
        raise InvalidRequestError(
            f"api_brand_color must be a colour such as #0b57d0, not {settings.api_brand_color!r:.40}"
        )
    factory.addresses_of(settings.coordinator)
    prefix = settings.coordinator_prefix
    # Without the slash, a cluster's prefix could be the beginning of another cluster's.
    if not prefix.endswith("/") or len(prefix.encode()) > _NAME_BYTES_MAX:
        raise InvalidRequestError(
            f'coordinator_prefix must be text of at most {_NAME_BYTES_MAX} bytes that ends with "/", not '
            f"{prefix!r}"
        )
    if len(settings.zone.encode()) > _NAME_BYTES_MAX:
        raise InvalidRequestError(f"zone must be text of at most {_NAME_BYTES_MAX} bytes")
    if settings.archive not in {"", "off", "on"}:
        raise InvalidRequestError(f'archive must be "on" or "off", not {settings.archive!r}')
    if settings.unimeter_lists not in {"bare", "counted"}:
        raise InvalidRequestError(
            f'unimeter_lists must be "bare" or "counted", not {settings.unimeter_lists!r}'
        )
    if settings.unimeter_address and not unimeter_address_of(settings):
        raise InvalidRequestError(
            f"unimeter_address must be at most {_UNIMETER_ADDRESS_BYTES_MAX} bytes: Unimeter's clients don't "
            "accept longer addresses"
        )
    for name in ("telemetry", "grpc", "unimeter_address"):
        address = getattr(settings, name)
        try:
            if address:
                split_address(address)
        except ValueError as error:
            raise InvalidRequestError(f'{name} must be "host:port", or empty for none: {error}') from None
