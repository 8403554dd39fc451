"""The container health check: `python -m tallymark_node.health`.

It requests `/readyz` and prints the response. In a container that runs `serve`, it asks the public port;
elsewhere, the telemetry endpoint. It runs every few seconds on every node, so it imports almost nothing.
Exit status: 0 the role is ready; 1 the role isn't ready; 2 no address was given; 3 no response.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Mapping

from tallymark_node.container import option
from tallymark_runtime.system.system_calls import process_facts

TIMEOUT_SECONDS = 4.0
ANSWER_BYTES_MAX = 64 * 1024

READY = 0
NOT_READY = 1
NO_ADDRESS = 2
NO_ANSWER = 3

# The loopback address at which a server answers that listens on all addresses.
_EVERYWHERE = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104


def check(address: str, timeout_seconds: float = TIMEOUT_SECONDS, *, tls: bool = False) -> tuple[int, str]:
    """Ask the server at "host:port" for readiness. Return the exit status and a sentence."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > 65_535:
        return NO_ADDRESS, f"{address!r} is not an address: write HOST:PORT"
    host = host.removeprefix("[").removesuffix("]")
    try:
        status, body = _get(_EVERYWHERE.get(host, host), int(port), timeout_seconds, tls=tls)
    except (OSError, ValueError) as error:
        return NO_ANSWER, f"no answer from {address}: {error}"
    if status == 200:
        return READY, body or "ready"
    return NOT_READY, body or f"status {status}"


def _encrypted(connection: socket.socket) -> socket.socket:
    """Start TLS with any certificate: it needn't name the loopback address, and the check sends no secret."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context.wrap_socket(connection)


def _get(host: str, port: int, timeout_seconds: float, *, tls: bool) -> tuple[int, str]:
    """Return the status and the body of GET /readyz.

    Raises:
        OSError: there is no connection, or no answer in time.
        ValueError: the answer is not HTTP.
    """
    with (
        socket.create_connection((host, port), timeout_seconds) as plain,
        _encrypted(plain) if tls else plain as connection,
    ):
        connection.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        answer = bytearray()
        while len(answer) < ANSWER_BYTES_MAX:
            part = connection.recv(4096)
            if not part:
                break
            answer += part
    head, _, body = bytes(answer).partition(b"\r\n\r\n")
    words = head.split(b"\r\n", 1)[0].split()
    if len(words) < 2 or not words[0].startswith(b"HTTP/1.") or not words[1].isdigit():
        raise ValueError("it does not speak HTTP")
    return int(words[1]), body.decode("utf-8", "replace").strip()


def address_of(command: list[str], environment: Mapping[str, str]) -> str:
    """Return where the server that a command line has started answers `/readyz`."""
    if "serve" not in command:
        return environment.get("TALLYMARK_TELEMETRY", "")
    host = option(command, "--host") or environment.get("TALLYMARK_HOST", "")
    ports = (
        option(command, "--port"),
        environment.get("PORT", ""),
        environment.get("TALLYMARK_API_PORT", ""),
    )
    return f"{host}:{next((port for port in map(str.strip, ports) if port.isdecimal()), 7080)}"


def _container_command() -> list[str]:
    """Return the first process's command line. An init or a shell has the server's command in it."""
    return process_facts("cmdline", 1).replace("\0", " ").split()


def main(arguments: list[str], environment: Mapping[str, str]) -> int:
    """Check the address in the arguments, or else the container's server. Return the exit status."""
    address = arguments[0] if arguments else address_of(_container_command(), environment)
    if not address:
        status, sentence = NO_ADDRESS, "no address to check: give one, or set TALLYMARK_TELEMETRY"
    else:
        status, sentence = check(address, tls=bool(environment.get("TALLYMARK_TLS_CERT")))
    print(sentence, file=sys.stdout if status == READY else sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], os.environ))
