"""Makes the command's data UTF-8 in any locale.

Only a terminal with an encoding of its own keeps that encoding.
"""

from __future__ import annotations

import codecs
import io
import os
import sys


def use_utf8() -> None:
    """Set the encoding of the standard streams and of the arguments.

    Call this first: it may restart the process.
    """
    if _is_ascii(sys.getfilesystemencoding()) and not all(map(str.isascii, sys.orig_argv[1:])):
        # An argument may be an account or a path, and only Python's UTF-8 mode decodes both.
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A locale with ASCII says nothing about the terminal: it is what a process gets without a locale.
            is_declared = stream.isatty() and not _is_ascii(stream.encoding)
            stream.reconfigure(
                encoding=stream.encoding if is_declared else "utf-8",
                errors=stream.errors if stream is sys.stdin else "backslashreplace",
            )


def _is_ascii(encoding: str) -> bool:
    return codecs.lookup(encoding).name == "ascii"
