"""The marks of grants: whether the customer has paid for a grant, and the label that the customer sees.

No draw depends on a mark, and marks are rarely read. So an account's marks stay encoded, as one line of JSON
for each event that has set them: about 25 bytes plus the label. An unmarked grant needs no memory here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.periods.zones import TIME_END_NS


class Mark(NamedTuple):
    """The marks of one grant."""

    is_paid: bool = False
    label: str = ""
    is_moved_in: bool = False  # whether a join or a separation has made the grant


class MarkChange(NamedTuple):
    """The marks that one event sets. None leaves a mark as it is."""

    grant: int  # the offset of the event that created the grant
    time_ns: int  # the append time of a change; 0 for the marks with which the grant was created
    is_paid: bool | None
    label: str | None
    is_moved_in: bool = False


UNMARKED: Final = Mark()
_ACCOUNT_BYTES: Final = 120  # for an entry of a dict, its key, and the header of its value
_encode: Final = msgspec.json.Encoder().encode_lines
_decode: Final = msgspec.json.Decoder(MarkChange).decode_lines


class GrantMarks:
    """The marks of one ledger's grants."""

    def __init__(self, encoded: bytes = b"") -> None:
        """Start empty, or from the output of `encode`. Raises msgspec.DecodeError for other bytes."""
        self._lines = msgspec.msgpack.decode(encoded, type=dict[int, bytes]) if encoded else {}  # by account
        self._line_bytes = sum(map(len, self._lines.values()))
        # By the offset of each uncommitted record, the former lines of the accounts that it has changed.
        self._undo: deque[tuple[int, dict[int, bytes]]] = deque()

    @property
    def memory_bytes(self) -> int:
        """The approximate memory use."""
        return self._line_bytes + _ACCOUNT_BYTES * len(self._lines)

    def of(self, account: int, before_ns: int = TIME_END_NS) -> dict[int, Mark]:
        """Return an account's marks by the grant's offset, without the changes from `before_ns` on."""
        found: dict[int, Mark] = {}
        for grant, time_ns, is_paid, label, is_moved_in in _decode(self._lines.get(account, b"")):
            if time_ns < before_ns:
                former = found.get(grant, UNMARKED)
                found[grant] = Mark(
                    former.is_paid if is_paid is None else is_paid,
                    former.label if label is None else label,
                    former.is_moved_in or is_moved_in,
                )
        return found

    @property
    def accounts(self) -> Collection[int]:
        """The accounts that have a mark."""
        return self._lines.keys()

    def paid(self, account: int, *, ever: bool) -> list[int]:
        """Return the offsets of an account's paid grants. With `ever`, those that were paid count too."""
        found: dict[int, bool] = {}
        for change in _decode(self._lines.get(account, b"")):
            if change.is_paid or (change.is_paid is not None and not ever):
                found[change.grant] = change.is_paid
        return [grant for grant, is_paid in found.items() if is_paid]

    def add(self, account: int, change: MarkChange, offset: int) -> None:
        """Apply an event of the record at `offset`."""
        self._change(account, self._lines.get(account, b"") + _encode([change]), offset)

    def erase_labels(self, account: int, offset: int) -> None:
        """Remove an erased account's labels, including those that were replaced."""
        if lines := self._lines.get(account):
            self._change(account, _encode(one._replace(label=None) for one in _decode(lines)), offset)

    def _change(self, account: int, lines: bytes, offset: int) -> None:
        if not self._undo or self._undo[-1][0] != offset:
            self._undo.append((offset, {}))
        self._undo[-1][1].setdefault(account, self._lines.get(account, b""))
        self._put(account, lines)

    def _put(self, account: int, lines: bytes) -> None:
        self._line_bytes += len(lines) - len(self._lines.get(account, b""))
        if lines:
            self._lines[account] = lines
        else:
            del self._lines[account]

    def commit(self, end_offset: int) -> None:
        """Trim the undo log below `end_offset`."""
        while self._undo and self._undo[0][0] < end_offset:
            self._undo.popleft()

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on."""
        while self._undo and self._undo[-1][0] >= folded_offset:
            for account, lines in self._undo.pop()[1].items():
                self._put(account, lines)

    def encode(self, folded_offset: int, is_kept: Callable[[int], bool] | None = None) -> bytes:
        """Serialise the marks as of the folded offset, of all accounts or of some. No marks give no bytes."""
        found = dict(self._lines)  # in the order of the accounts' first marks, on every replica
        for offset, former in reversed(self._undo):
            for account, lines in former.items() if offset >= folded_offset else ():
                if lines:
                    found[account] = lines
                else:
                    del found[account]
        if is_kept is not None:
            found = {account: lines for account, lines in found.items() if is_kept(account)}
        return msgspec.msgpack.encode(found) if found else b""
