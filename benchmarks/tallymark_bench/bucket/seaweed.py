"""Runs SeaweedFS, a real S3 server, on loopback with one bucket. `make seaweedfs` installs it."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from tallymark_bench.harness.measured_server import READY_SECONDS_MAX
from tallymark_runtime.object_stores.targets import write_object
from tallymark_runtime.object_stores.urls import open_target

_INSTALLED: Final = Path(__file__).parents[3] / ".tools" / "seaweedfs" / "bin"
_KEY: Final = "made-up"  # and its secret
_IDENTITY: Final = {
    "name": "tallymark",
    "credentials": [{"accessKey": _KEY, "secretKey": _KEY}],
    "actions": ["Admin"],  # with this right, the first write creates the bucket
}
_PORTS: Final = [
    f"{role}.{port}" for role in ("s3", "master", "volume", "filer") for port in ("port", "port.grpc")
]
_STARTS_MAX: Final = 3
_OPTIONS: Final = {
    "ip": "127.0.0.1",
    "ip.bind": "127.0.0.1",
    "master.telemetry": "false",
    "master.peers": "none",  # no election
    "master.volumeSizeLimitMB": 4_096,
    "volume.max": 32,
    "s3.port.iceberg": 0,
    "s3.config": "identities.json",
    "s3.localSocket": "s3.sock",
    "filer.localSocket": "filer.sock",
}


def bucket_url(port: int, folder: str) -> str:
    """Return the `backup_url` of a folder in the bucket at a loopback port."""
    return f"s3://{_KEY}:{_KEY}@backups/{folder}?region=us-east-1&endpoint_override=http://127.0.0.1:{port}"


@contextlib.contextmanager
def seaweed() -> Iterator[int]:
    """Run a server with an empty bucket, and yield its S3 port. Raises RuntimeError if it doesn't start."""
    program = shutil.which("weed", path=f"{_INSTALLED}{os.pathsep}{os.environ.get('PATH', '')}")
    if program is None:
        raise RuntimeError("SeaweedFS isn't installed: run `make seaweedfs`")
    for starts_left in reversed(range(_STARTS_MAX)):
        with contextlib.ExitStack() as stack:
            try:
                port = stack.enter_context(_running(program))
            except RuntimeError as error:
                # SeaweedFS binds some ports seconds after its start. Any connection may take one meanwhile.
                if starts_left and "address already in use" in str(error):
                    continue
                raise
            yield port
            return


@contextlib.contextmanager
def _running(program: str) -> Iterator[int]:
    """Start the server once, on ports that are free now."""
    with contextlib.ExitStack() as stack:
        held = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in _PORTS}
        ports = {name: one.getsockname()[1] for name, one in held.items()}
    with tempfile.TemporaryDirectory(prefix="tallymark-seaweed-") as folder:
        Path(folder, "identities.json").write_bytes(msgspec.json.encode({"identities": [_IDENTITY]}))
        options = [f"-{name}={value}" for name, value in {**_OPTIONS, **ports, "dir": folder}.items()]
        log = Path(folder, "log")
        with log.open("wb") as output:
            command = [program, "-logtostderr", "server", "-s3", *options]
            process = subprocess.Popen(
                command, stdout=output, stderr=output, cwd=folder, env={"HOME": folder}
            )
        try:
            if not _wait_writable(process, ports["s3.port"]):
                raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text('utf-8', 'replace')[-4_000:]}")
            yield ports["s3.port"]
        finally:
            process.kill()
            process.wait()
            for name, port in ports.items():  # no option moves these sockets into the folder
                Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108


def _wait_writable(process: subprocess.Popen[bytes], port: int) -> bool:
    target, began = open_target(bucket_url(port, "probe")), time.perf_counter()
    while process.poll() is None and time.perf_counter() - began < READY_SECONDS_MAX:
        with contextlib.suppress(OSError):
            write_object(target, "probe", b"probe")
            return True
        time.sleep(0.1)
    return False
