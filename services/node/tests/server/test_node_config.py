"""Settings: their sources, their defaults, and the error for each bad one."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from typing import Any

import pytest

from tallymark_node import roles, run
from tallymark_node.cli import launcher, serve
from tallymark_node.config import Settings, load, unknown_variables
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.cluster.records import Cluster


@pytest.fixture
def write(tmp_path: Path) -> Any:
    def write(text: str | bytes) -> Path:
        path = tmp_path / "node.toml"
        path.write_bytes(text.encode() if isinstance(text, str) else text)
        return path

    return write


def test_defaults_hold_where_nothing_is_set() -> None:
    """Variables of other programs change nothing."""
    assert load(None, {"PORT": "9", "TALLYMARK_SERVER": "x", "HOME": "/"}) == Settings()


def test_the_later_source_wins(write: Any) -> None:
    """The environment overrides the file, and the command line overrides both."""
    path = write('port = 1\nhost = "h"\ncoalesce_ms = 5\npartition_count = 8\n')
    environment = {"TALLYMARK_PORT": "2", "TALLYMARK_PARTITION_COUNT": "9", "TALLYMARK_COALESCE_MS": "0.5"}
    settings = load(path, environment, {"port": 3, "data_dir": None})
    assert settings == Settings(port=3, host="h", partition_count=9, coalesce_ms=0.5)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("prot = 5", "unknown setting 'prot'; there are: .*port"),
        ('port = "x"', "bad configuration: .*port"),
        ("port = 1.5", "port"),
        ("port = true", "port"),
        ("port = ", "not valid TOML"),
        (b"node_id = '\xff'", "not valid TOML"),
        pytest.param("coordinator" + ".a" * 1_500 + " = 1", "nest at most 32 deep", id="long key"),
        pytest.param("[coordinator" + ".a" * 500 + "]\nb" + ".a" * 500 + " = 1", "nest at most", id="header"),
        pytest.param("port = " + "[" * 5_000 + "]" * 5_000, "nest at most 32 deep", id="arrays"),
        ("port = 65536", "port must be 0 to 65535, not 65536"),
        ("port = -1", "port must be"),
        ("partition_count = 0", "partition_count must be 1 to 256"),
        ("partition_count = 4097", "partition_count"),
        ("wal_segment_bytes = 1000", "wal_segment_bytes must be 1048576"),
        ("log_bytes_max = -1", "log_bytes_max"),
        ("checkpoint_interval_seconds = nan", "checkpoint_interval_seconds"),
        ("checkpoint_interval_seconds = inf", "checkpoint_interval_seconds"),
        ("checkpoint_interval_seconds = 0.0", "checkpoint_interval_seconds"),
        ("checkpoint_events = 0", "checkpoint_events"),
        ("dedup_window_seconds = -1", "dedup_window_seconds"),
        ("dedup_window_seconds = 10000000000", "dedup_window_seconds"),
        ("pending_bytes_max = 0", "pending_bytes_max"),
        ("coalesce_ms = nan", "coalesce_ms"),
        ("webhook_retry_s = 0.0", "webhook_retry_s"),
        ("webhook_allow_private = 1", "webhook_allow_private"),
        ('webhook_allow_private = "true"', "webhook_allow_private"),
        ("coalesce_ms = -1", "coalesce_ms"),
        ("replication_factor = 0", "replication_factor must be 1 to 7"),
        ("lease_ttl_seconds = 0", "lease_ttl_seconds must be"),
        ("lease_ttl_seconds = nan", "lease_ttl_seconds must be"),
        ('coordinator = "elsewhere"', "coordinator must be .*not 'elsewhere'"),
        ('coordinator = "tcp://host"', "coordinator must be .*'host' is not an address"),
        ('coordinator = "etcd://a:1,a:1"', "one twice"),
        ('coordinator_prefix = "cluster"', "coordinator_prefix must be .*ends with"),
        ('coordinator_prefix = ""', "coordinator_prefix must be"),
        (f'coordinator_prefix = "{"x" * 128}/"', "coordinator_prefix must be"),
        (f'zone = "{"x" * 129}"', "zone must be"),
        ('telemetry = "9100"', "telemetry must be .*'9100' is not an address"),
        ('grpc = "host:port"', "grpc must be"),
        ('archive = "s3://bucket"', 'archive must be "on" or "off"'),
        ("archive_events = 0", "archive_events must be 1"),
        ('unimeter_lists = "go"', 'unimeter_lists must be "bare" or "counted"'),
        (
            'unimeter_address = "meter.example"',
            "unimeter_address must be .*'meter.example' is not an address",
        ),
        (f'unimeter_address = "{"m" * 20}:7001"', "unimeter_address must be at most 23 bytes"),
        ("retain_months = 12", "retain_months must be 0 .* or 13 to 600"),
        ("memory_bytes = -2", "memory_bytes must be -1"),
        ("archive_interval_seconds = 0.0", "archive_interval_seconds must be"),
    ],
)
def test_an_error_names_the_wrong_setting(write: Any, text: str | bytes, message: str) -> None:
    """Unknown settings, wrong kinds and impossible values are errors."""
    with pytest.raises(InvalidRequestError, match=message):
        load(write(text), {})


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("TALLYMARK_PORT", "x", "TALLYMARK_PORT='x' is not a whole number"),
        ("TALLYMARK_COALESCE_MS", "soon", "TALLYMARK_COALESCE_MS='soon' is not a number"),
        ("TALLYMARK_COALESCE_MS", "inf", "coalesce_ms must be"),
    ],
)
def test_a_bad_variable_is_named(name: str, text: str, message: str) -> None:
    """The error shows the variable's value."""
    with pytest.raises(InvalidRequestError, match=message):
        load(None, {name: text})


@pytest.mark.parametrize(
    ("text", "value"), [("true", True), ("1", True), ("True", True), ("false", False), ("0", False)]
)
def test_a_switch_is_a_word_in_the_environment(text: str, value: bool) -> None:
    """A value that is neither true nor false is an error."""
    assert load(None, {"TALLYMARK_WEBHOOK_ALLOW_PRIVATE": text}).webhook_allow_private is value
    for other in ("", "yes", "2"):
        with pytest.raises(InvalidRequestError, match="neither true nor false"):
            load(None, {"TALLYMARK_WEBHOOK_ALLOW_PRIVATE": other})


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    """The error has the system's reason."""
    with pytest.raises(
        InvalidRequestError, match=r"cannot read the configuration .*gone\.toml: No such file"
    ):
        load(tmp_path / "gone.toml", {})
    with pytest.raises(InvalidRequestError, match="cannot read the configuration"):
        load(tmp_path, {})


def test_settings_reach_the_store_and_the_gateway() -> None:
    """Each role gets them in its own units. With `log_bytes_max = 0` the log may fill the disk."""
    settings = Settings(dedup_window_seconds=5, coalesce_ms=1.5, partition_count=3, advertise="a:1")
    store = roles.store_config(settings, "l:0")
    assert store.dedup_window_ns == 5 * 10**9
    assert store.wal.log_bytes_max is None
    assert (store.listen, store.advertise, store.partition_count) == ("l:0", "a:1", 3)
    limited = roles.store_config(Settings(log_bytes_max=2**30), "l:0")
    assert limited.wal.log_bytes_max == 2**30
    assert (store.archive, store.recycle, store.archive_lag_bytes_max) == ("on", True, 2**31)
    assert limited.archive_lag_bytes_max == 2**28, "a log that is full takes nothing"
    off = roles.store_config(Settings(archive="off"), "l:0")
    assert (off.archive, off.recycle) == ("", False)
    archived = roles.store_config(
        Settings(archive="on", archive_events=5, archive_interval_seconds=7.5), "l:0"
    )
    assert archived.recycle
    assert (archived.archive, archived.archive_events, archived.archive_interval_s) == ("on", 5, 7.5)
    assert roles.store_config(Settings(memory_bytes=7), "l:0").memory_bytes == 7
    assert roles.store_config(Settings(), "l:0").memory_bytes == 0
    gateway = roles.gateway_config(settings, Cluster(7), "l:0")
    assert gateway.core.coalesce_ns_max == 1_500_000
    assert gateway.partition_count == 7


@pytest.mark.parametrize(
    ("settings", "address"),
    [
        (Settings(), ""),
        (Settings(advertise="meter.example:7001"), "meter.example:7001"),
        (Settings(advertise="a-long-name.of-a-gateway.example:7001"), ""),
        (Settings(advertise="a:1", unimeter_address="[fd00::1]:7001"), "fd00::1:7001"),
    ],
)
def test_clients_of_unimeter_are_told_an_address_that_they_can_read(settings: Settings, address: str) -> None:
    """Without one they are told the address by which they have come."""
    assert roles.gateway_config(settings, Cluster(7), "l:0").unimeter.address == address


def test_a_cluster_keeps_three_copies_where_nothing_else_is_set(write: Any) -> None:
    """That is the default with etcd; a node with an embedded coordinator keeps one copy."""
    assert load(None, {}).replication_factor == 1
    assert load(None, {"TALLYMARK_COORDINATOR": "tcp://a:1"}).replication_factor == 1
    assert load(None, {"TALLYMARK_COORDINATOR": "etcd://a:1,b:2"}).replication_factor == 3
    path = write('coordinator = "etcd://a:1"\nreplication_factor = 2')
    assert load(path, {}).replication_factor == 2
    assert load(path, {"TALLYMARK_REPLICATION_FACTOR": "5"}).replication_factor == 5


def test_telemetry_and_grpc_take_an_address_or_nothing(write: Any) -> None:
    """Without an address, both are off."""
    settings = load(write('telemetry = "0.0.0.0:9100"\ngrpc = "[::1]:0"\nzone = "a"'), {})
    assert (settings.telemetry, settings.grpc, settings.zone) == ("0.0.0.0:9100", "[::1]:0", "a")
    assert (Settings().telemetry, Settings().grpc) == ("", "")


def test_the_warning_of_a_mistyped_variable_names_the_setting() -> None:
    """It is no error, as other programs may have such variables.

    Variables of the command and the image get no warning.
    """
    environment = {
        "TALLYMARK_DATADIR": "x",
        "TALLYMARK_QQQ": "x",
        "TALLYMARK_PORT": "1",
        "TALLYMARK_SERVER": "x",
        "TALLYMARK_ROLE": "store",
        "PORTS": "1",
    }
    assert unknown_variables(environment) == [
        "the variable TALLYMARK_DATADIR is not a setting and is ignored; did you mean TALLYMARK_DATA_DIR?",
        "the variable TALLYMARK_QQQ is not a setting and is ignored",
    ]


def test_a_mistyped_variable_is_a_warning_at_the_start(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The warning goes to standard error, and the other settings hold."""
    monkeypatch.setenv("TALLYMARK_ZOEN", "z1")
    monkeypatch.setenv("TALLYMARK_PORT", "5")
    assert serve._settings(None, {}) == load(None, {"TALLYMARK_PORT": "5"})
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "warning: the variable TALLYMARK_ZOEN is not a setting" in captured.err
    assert "did you mean TALLYMARK_ZONE?" in captured.err


def test_the_error_of_a_port_in_use_says_how_to_choose_another() -> None:
    """The error names the option of `dev`, and the variable of `run`."""
    error = OSError(errno.EADDRINUSE, "in use")
    assert "choose another with --port" in launcher._start_problem(error, Settings(), None)
    shown = launcher._start_problem(error, Settings(), "query")
    assert "--port" not in shown
    assert "choose another with TALLYMARK_PORT" in shown


def test_a_constant_that_the_user_sets_to_its_default_counts_as_set() -> None:
    """So a store reports that the cluster has another value."""
    config = roles.store_config(load(None, {}, {"partition_count": 4}), "l:0")
    assert (config.is_partition_count_set, config.is_dedup_window_set) == (True, False)
    with pytest.raises(InvalidRequestError, match="unknown setting 'given_defaults'"):
        load(None, {}, {"given_defaults": ["port"]})


def test_constants_at_their_defaults_count_as_not_set() -> None:
    """So a store doesn't report that the cluster has others."""
    assert not roles.store_config(Settings(), "l:0").is_partition_count_set
    assert not roles.store_config(Settings(), "l:0").is_dedup_window_set
    assert roles.store_config(Settings(partition_count=5), "l:0").is_partition_count_set
    assert roles.store_config(Settings(dedup_window_seconds=5), "l:0").is_dedup_window_set


async def test_a_waiting_role_reports_why_it_waits_and_when_it_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The role reports each reason once: the coordinator is away, there is no cluster yet, there is one."""
    monkeypatch.setattr(run, "START_RETRY_S", 0.0)
    away = UnavailableError("no etcd")
    answers: list[Any] = [away, away, None, None, object()]

    class Coordinator:
        async def get(self, key: bytes) -> Any:
            answer = answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return answer

    told: list[str] = []
    settings = Settings(coordinator="etcd://a:1")
    await run._wait_coordinator(Coordinator(), settings, told.append)  # type: ignore[arg-type]
    assert told == [
        "waiting for the coordinator at etcd://a:1: no etcd",
        "no cluster at etcd://a:1 yet: waiting for its first stores",
        "the cluster exists: starting",
    ]
    answers.append(object())
    told.clear()
    await run._wait_coordinator(Coordinator(), settings, told.append)  # type: ignore[arg-type]
    assert told == []


@pytest.mark.long
async def test_a_role_that_waits_for_its_coordinator_stops_when_told() -> None:
    """The role stops at once: an operator who waits longer would kill it."""
    stop = asyncio.Event()
    told: list[str] = []

    def report(text: str) -> None:
        told.append(text)
        stop.set()

    settings = Settings(coordinator="tcp://127.0.0.1:1", port=0)
    with pytest.raises(run.StoppedEarlyError):
        async with run.running("query", settings, report, stop):
            pytest.fail("it can't have started")
    assert len(told) == 1
    assert told[0].startswith("waiting for the coordinator at tcp://127.0.0.1:1")


async def test_a_wait_for_the_coordinator_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says what the role has waited for, and how long."""
    monkeypatch.setattr(run, "START_WAIT_S", -1.0)

    class Coordinator:
        async def get(self, key: bytes) -> Any:
            return None

    settings = Settings(coordinator="etcd://a:1")
    with pytest.raises(UnavailableError, match=r"no cluster at etcd://a:1 yet: .*; gave up after -1 s"):
        await run._wait_coordinator(Coordinator(), settings, print)  # type: ignore[arg-type]


def test_a_data_directory_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    """The error says what to do."""
    (tmp_path / "file").touch()
    settings = Settings(data_dir=str(tmp_path / "file"))
    with pytest.raises(NotADirectoryError) as raised:
        roles.open_coordinator(settings)
    shown = launcher._start_problem(raised.value, settings, None)
    assert shown.startswith(f"can't keep data in {tmp_path / 'file'}: ")
    assert shown.endswith("Not a directory; choose another folder with --data-dir")
