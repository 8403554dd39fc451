"""The worker program that reads files for the HTTP API: `python -m tallymark_api.uploads.worker DESCRIPTOR`.

Reading a file can exhaust memory, or run for minutes without yielding. Each file therefore gets its own process, with limits that
the operating system enforces. Importing the libraries takes longer than reading most files, so this program imports them once and
forks for each file.

DESCRIPTOR is a socket. For each file the server sends one byte, the number of pool slots that the file takes, with two
descriptors: a socket for the messages about the file, and the read end of a pipe. When the server closes the other end of the
pipe, or exits, the operating system kills the process, whatever it is doing.
"""

from __future__ import annotations

import gc
import os
import resource
import signal
import socket
import sys

from tallymark_api import limits
from tallymark_runtime.system.process import end_with

_NICE = 10  # the server and its log come first


def main() -> None:
    """Fork for each file, until the server closes the socket."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the server, which closes the socket
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how a process has ended
    os.nice(_NICE)
    from tallymark_api.uploads.usage_files import serve

    gc.collect()
    gc.freeze()
    control = socket.socket(fileno=int(sys.argv[1]))
    while True:
        message, descriptors, _, _ = socket.recv_fds(control, 1, 2)
        if not message:
            return
        if os.fork() == 0:
            control.close()
            talk, life = descriptors
            end_with(life)
            _limit(message[0])
            serve(socket.socket(fileno=talk))
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


def _limit(places: int) -> None:
    """Limit this process's memory, by the places that its file takes, and its time on the processor."""
    for kind, wanted in (
        (resource.RLIMIT_DATA, places * limits.FILE_MEMORY_BYTES),
        (resource.RLIMIT_CPU, limits.FILE_PROCESSOR_SECONDS),
        (resource.RLIMIT_CORE, 0),
    ):
        _, most = resource.getrlimit(kind)
        found = wanted if most == resource.RLIM_INFINITY else min(wanted, most)
        resource.setrlimit(kind, (found, found))


if __name__ == "__main__":
    main()
