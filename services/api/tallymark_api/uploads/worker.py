"""The worker program that reads files for the HTTP API: `python -m tallymark_api.uploads.worker DESCRIPTOR`.

Reading a file can exhaust memory, or run for minutes without yielding. Each file therefore gets its own
process, with limits that the operating system enforces. Importing the libraries takes longer than reading
most files, so this program imports them once and forks for each file.

DESCRIPTOR is a socket. For each file the server sends one byte, the number of pool slots that the file takes,
with two descriptors: a socket for the messages about the file, and the read end of a pipe. When the server
closes the other end of the pipe, or exits, the operating system kills the process, whatever it is doing.

Where workers can't be forked, or memory is small, the server starts the program for each file, with the
number of slots and the two descriptors as its arguments.
"""

from __future__ import annotations

import gc
import importlib
import os
import resource
import signal
import socket
import sys
from typing import NoReturn

from tallymark_api import limits
from tallymark_runtime.system import system_calls

_NICE = 10  # the server and its log come first


def main() -> None:
    """Read the file that the arguments name, or fork for each file until the server closes the socket."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the server, which closes the socket
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how a process has ended
    os.nice(_NICE)
    importlib.import_module("tallymark_api.uploads.usage_files")
    gc.collect()
    gc.freeze()
    if len(sys.argv) > 2:
        _read_file(*map(int, sys.argv[1:]))
    control = socket.socket(fileno=int(sys.argv[1]))
    while True:
        message, descriptors, _, _ = socket.recv_fds(control, 1, 2)
        if not message:
            return
        if os.fork() == 0:
            control.close()
            _read_file(message[0], *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _read_file(slots: int, talk: int, life: int) -> NoReturn:
    """Read a file, with memory by the slots that it takes, and limited time on the processor."""
    from tallymark_api.uploads.usage_files import serve

    system_calls.end_with(life)
    system_calls.lower_limit(resource.RLIMIT_CPU, limits.FILE_PROCESSOR_SECONDS)
    system_calls.lower_limit(resource.RLIMIT_CORE, 0)
    memory_bytes = system_calls.limit_memory(slots * limits.FILE_MEMORY_BYTES)
    serve(socket.socket(fileno=talk), memory_bytes)
    os._exit(0)


if __name__ == "__main__":
    main()
