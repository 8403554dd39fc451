"""Secret files that rotate without a restart: a file holds several secrets, and is reloaded on a change."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError

_log = logging.getLogger(__name__)

# One secret may have several lines, as `openssl rand -base64 64` prints it.
_BETWEEN: Final = re.compile(r"\n[ \t\r]*\n\s*")


def split_secrets(text: str, check: Callable[[str], None]) -> list[str]:
    """Return the secrets that empty lines separate in a text. Raises what `check` raises."""
    found = _BETWEEN.split(text.strip()) if text.strip() else []
    for secret in found or [""]:
        check(secret)
    return found


class SecretFile:
    """The secrets in a file, separated by empty lines: the first is shown to others, and all are accepted.

    Args:
        path: of the file.
        what: the secrets, for errors.
        check: raises InvalidRequestError for text that is no secret, such as none at all.

    Attributes:
        secrets: as they were in the file when it could last be read.
    """

    def __init__(self, path: str, what: str, check: Callable[[str], None]) -> None:
        self._path = Path(path)
        self._what = what
        self._check = check
        self._seen = self._changed()
        self.secrets = self._read()

    def renew(self) -> bool:
        """Read the file again if it has changed; return whether other secrets hold now."""
        changed = self._changed()
        if changed == self._seen:
            return False
        try:
            found = self._read()
        except InvalidRequestError as error:
            _log.warning("keeping the previous secrets: %s", error.message)  # the file may be half written
            return False
        self._seen = changed
        is_new, self.secrets = found != self.secrets, found
        return is_new

    def _read(self) -> list[str]:
        try:
            text = self._path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise InvalidRequestError(f"{self._what} in {self._path} can't be read: {error}") from None
        return split_secrets(text, self._check)

    def _changed(self) -> tuple[int, int]:
        with contextlib.suppress(OSError):
            found = self._path.stat()
            return found.st_mtime_ns, found.st_ino
        return 0, 0
