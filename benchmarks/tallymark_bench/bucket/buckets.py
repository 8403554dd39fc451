"""The two buckets of the measurements.

`seaweed` is a real S3 server, which takes its processor time from the measured server. `light` stands for a
bucket on other machines: it is the unit tests' S3 server, which checks no signatures and keeps its objects in
memory. It is reached through TLS, so the measured server does the same work as for Amazon S3.
"""

from __future__ import annotations

import contextlib
import runpy
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tallymark_bench.bucket.proxy import in_process, proxy
from tallymark_bench.bucket.seaweed import bucket_url, seaweed
from tallymark_runtime.object_stores.targets import write_object
from tallymark_runtime.object_stores.urls import open_target

KINDS: Final = ("light", "seaweed")
SETTINGS: Final = {"api_port": 0, "cluster_secret": "the secret of this benchmark's servers"}
_LIGHT_SERVER: Final = Path(__file__).parents[3] / "libs" / "runtime" / "tests" / "bucket_server.py"
_NEW_CERTIFICATE: Final = (
    "openssl req -x509 -newkey ed25519 -nodes -subj /CN=bucket -keyout key -out certificate"
)


@contextlib.contextmanager
def bucket(kind: str, *, delay_s: float, contents: Path | None = None) -> Iterator[str]:
    """Run a bucket that has the files of the folder `contents`, and yield its URL."""
    if kind == "light":
        with in_process(_serve_light, delay_s, contents) as port:
            with socket.create_connection(("127.0.0.1", port)) as probe:
                probe.shutdown(socket.SHUT_WR)
                probe.recv(1)  # returns once the server accepts connections
            options = f"region=here&endpoint_override=127.0.0.1:{port}&tls_verify_certificates=false"
            yield f"s3://made-up:made-up@bucket/of/us?{options}"
        return
    with seaweed() as port, contextlib.ExitStack() as stack:
        target = open_target(bucket_url(port, "bench"))
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda one: write_object(target, one[0], one[1].read_bytes()), _files(contents)))
        yield bucket_url(stack.enter_context(proxy(port, delay_s)).port if delay_s else port, "bench")


def _files(folder: Path | None) -> list[tuple[str, Path]]:
    if folder is None:
        return []
    return [(str(path.relative_to(folder)), path) for path in folder.rglob("*") if path.is_file()]


def _serve_light(listener: socket.socket, delay_s: float, contents: Path | None) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(_NEW_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
        context.load_cert_chain(f"{folder}/certificate", f"{folder}/key")
    server = runpy.run_path(str(_LIGHT_SERVER))["BucketServer"]()
    server.objects = {server.rights + name: path.read_bytes() for name, path in _files(contents)}
    server.refuse = lambda _: time.sleep(delay_s)
    server.socket.close()
    server.socket = context.wrap_socket(listener, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()
