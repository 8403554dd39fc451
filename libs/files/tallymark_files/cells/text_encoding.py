"""Detects the encoding of a text file.

If the bytes don't reveal the encoding, the user is asked.
"""

from __future__ import annotations

import codecs
import re
from typing import Final

from tallymark_files.cells.columns import UnclearError
from tallymark_protocol.errors import InvalidRequestError

UTF8: Final = "utf-8"
_BOMS: Final = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before that of UTF-16, with which it begins
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WESTERN: Final = "cp1252"
_OTHERS: Final = ("cp1250", "cp1251", "cp1253", "cp1254", "gb18030", "big5", "cp932", "cp949")
# What Western languages write beside ASCII.
_WESTERN_LETTERS: Final = frozenset("àáâãäåæçèéêëìíîïñòóôõöøœßùúûüýÿšž")
_WESTERN_SIGNS: Final = frozenset("€£§©®™°±²³µ·×½¼¾ºª¿¡«»–—‘’‚“”„•…\xa0")
_CONTROL: Final = re.compile(rb"[\0-\x08\x0e-\x1a\x1c-\x1f]")  # bytes that texts hardly have
_CONTROLS_ONE_OF: Final = 50  # in a file with more of them, the bytes are no text
_NO_TEXT: Final = "the file has no table: it isn't text, a workbook or a Parquet file"
_WORD = re.compile(r"[^\W\d_]+")


def check_encoding(name: str) -> None:
    """Raise InvalidRequestError if there is no text encoding of a name."""
    try:
        b"a".decode(name)
    except UnicodeError:
        pass  # such as utf-16, whose characters have two bytes
    except LookupError, ValueError:
        raise InvalidRequestError(f"{name!r:.40} is not an encoding of text, such as cp1252") from None


def encoding_of(head: bytes) -> str:
    """Return the encoding of a file that begins with these bytes.

    Raises:
        UnclearError: the bytes are no UTF-8, and give readable text in several encodings.
        InvalidRequestError: the bytes are no text.
    """
    for bom, name in _BOMS.items():
        if head.startswith(bom):
            return name
    if head[1:2] == b"\0" and head[3:4] == b"\0":
        return "utf-16-le"
    if head[:1] == b"\0" and head[2:3] == b"\0":
        return "utf-16-be"
    text = head.decode(UTF8, "surrogateescape")
    stray = re.findall("[\udc80-\udcff]+", text)
    if stray and len(text) - 4 < text.rindex(stray[-1][-1]):
        stray.pop()  # the last character is cut off
    valid = sum(character > "\x7f" and not "\udc80" <= character <= "\udcff" for character in text)
    if not stray or 4 * sum(map(len, stray)) <= valid:
        return UTF8  # a row with a stray byte is refused by itself
    return _legacy_encoding(head)


def _legacy_encoding(head: bytes) -> str:
    if len(_CONTROL.findall(head)) * _CONTROLS_ONE_OF > len(head):
        raise InvalidRequestError(_NO_TEXT)
    lines = [line for line in re.split(rb"[\r\n]+", head)[:-1] or [head] if not line.isascii()]
    sample = b"\n".join(lines[:200])
    readings: dict[str, str] = {}
    for name in (_WESTERN, *_OTHERS):
        try:
            readings[name] = sample.decode(name)
        except UnicodeDecodeError:
            continue
    western = readings.get(_WESTERN)
    if western is not None and _is_western(western) and readings.get("cp1250", western) == western:
        return _WESTERN
    if not readings:
        raise InvalidRequestError(f"{_NO_TEXT}. If it has text, name the encoding, such as latin-1")
    line = min(lines, key=len)
    choices = [(name, f"it reads {_around(line.decode(name, 'replace'))!r:.40}") for name in readings]
    raise UnclearError(
        "the file is not UTF-8, and its bytes don't show which encoding it has", "encoding", choices
    )


def _around(line: str) -> str:
    """Return the first cell of a line that has more than ASCII."""
    return next((cell.strip('" ') for cell in re.split(r"[,;\t|]", line) if not cell.isascii()), "")


def _is_western(text: str) -> bool:
    """Return whether a text is plausible in a Western language: accents within words, and signs such as €."""
    if any(character > "\x7f" for character in set(text.lower()) - _WESTERN_LETTERS - _WESTERN_SIGNS):
        return False
    for word in _WORD.findall(text):
        accented = sum(character > "\x7f" for character in word)
        if len(word) > 2 and 2 * accented > len(word):
            return False  # such as Cyrillic letters read as Western ones
    return True
