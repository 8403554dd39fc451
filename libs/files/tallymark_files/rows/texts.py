"""Reads the text fields of rows: accounts and properties."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tallymark_files.cells.columns import Bools, Ints, missing_in, problems_of, whole_numbers
from tallymark_files.rows.event_ids import KEY_WORDS, Words, text_keys
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.limits import ACCOUNT_ID_MAX
from tallymark_protocol.model import PropertySets
from tallymark_protocol.values.account_names import encode_name

_WHOLE = re.compile(r"[+-]?[0-9]{1,40}")
_ROUNDED = re.compile(r"[1-9](?:\.([0-9]+))?[eE]\+([0-9]{1,2})")
_NOBODY: Final = frozenset({"-", "--", "n/a", "#n/a", "nan", "<na>"})
_WITH_POINT: Final = r"^([0-9]+)\.0+$"  # as programs write numbers of columns that have empty cells


def tidy_text(text: str) -> str:
    """Return a text without spaces around it, and with its accents in one form."""
    return text.strip() if text.isascii() else unicodedata.normalize("NFC", text).strip()


def untidy_texts(cells: pa.Array) -> tuple[str, ...]:
    """Return a column's different texts that `tidy_text` changes, and that may be names of accounts."""
    is_padded = pc.or_(pc.starts_with(cells, " "), pc.ends_with(cells, " "))
    texts = cells.filter(pc.or_(is_padded, pc.invert(pc.string_is_ascii(cells)))).unique().to_pylist()
    return tuple(text for text in texts if tidy_text(text) != text)


class Accounts(NamedTuple):
    """A column of accounts."""

    numbers: Words | None  # if all are numbers
    entries: list[int | str]  # else the different accounts,
    codes: Ints  # and for each row the number of its entry
    keys: Words  # of each entry, or of each row
    missing: Bools
    problems: dict[int, str]

    def chosen(self, indexes: Ints) -> Any:
        """Return the accounts of some rows, as the SDK takes them."""
        if self.numbers is not None:
            return self.numbers[indexes]
        return list(map(self.entries.__getitem__, self.codes[indexes].tolist()))

    def words(self, indexes: Ints) -> Words:
        """Return what stands for the accounts of some rows in an event's id."""
        if self.numbers is not None:
            found = np.zeros((len(indexes), KEY_WORDS), np.uint64)
            found[:, 0] = self.numbers[indexes]
            return found
        return self.keys[self.codes[indexes]]


_NO_KEYS: Final[Words] = np.zeros((0, KEY_WORDS), np.uint64)


def read_accounts(cells: pa.Array, column: str) -> Accounts:
    """Read a column of accounts: numbers, or names."""
    missing = missing_in(cells)
    for is_plain in (True, False):
        if not is_plain:
            cells = pc.replace_substring_regex(cells, _WITH_POINT, r"\1")
        with suppress(pa.ArrowInvalid):  # some are names
            numbers = whole_numbers(cells).fill_null(0).to_numpy()
            if not (numbers < 0).any():
                return Accounts(numbers.view(np.uint64), [], np.zeros(0, np.int64), _NO_KEYS, missing, {})
    encoded = cells.dictionary_encode()
    texts: list[str] = encoded.dictionary.to_pylist()
    codes = encoded.indices.fill_null(len(texts)).to_numpy().astype(np.int64)
    entries: list[int | str] = []
    reasons: dict[int, str] = {}
    for number, text in enumerate(texts):
        try:
            text = tidy_text(text)
            entries.append(_account("" if text.lower() in _NOBODY else text))
        except InvalidRequestError as error:
            entries.append(0)
            reasons[number] = f"{column}: {error.message}"
    entries.append(0)  # of empty cells
    keys = text_keys([entry if isinstance(entry, str) else "" for entry in entries])
    for number, entry in enumerate(entries):
        if isinstance(entry, int):
            keys[number] = (entry, 0)
    is_blank = np.array(
        [
            entry == 0 and not any(map(str.isdecimal, text))
            for entry, text in zip(entries, [*texts, ""], strict=True)
        ]
    )
    is_blank[list(reasons)] = False
    return Accounts(None, entries, codes, keys, missing | is_blank[codes], problems_of(codes, reasons))


def _account(text: str) -> int | str:
    """Return an account: a number in any decimal form, or a name; 0 for an empty text."""
    if not text:
        return 0
    if not text.isascii() and unicodedata.normalize("NFKC", text).isdecimal():
        text = unicodedata.normalize("NFKC", text)
    if (match := _ROUNDED.fullmatch(text)) is not None:
        if len(match[1] or "") < int(match[2]):
            raise InvalidRequestError(
                f"{text:.60} is a number that a spreadsheet has rounded: format the column as text, and save "
                "it again"
            )
        text = str(int(Decimal(text)))
    if _WHOLE.fullmatch(text) is None:
        encode_name(text)
        return text
    number = int(text)
    if not 0 <= number <= ACCOUNT_ID_MAX:
        raise InvalidRequestError(f"{text:.60} is not an account's number, which is 0 to 2^64-1")
    return number


class Properties(NamedTuple):
    """Properties of rows, as different sets."""

    sets: PropertySets
    keys: Words  # of each set; the first one is for no properties

    def chosen(self, indexes: Ints) -> PropertySets | None:
        """Return the properties of some rows, as the SDK takes them."""
        return PropertySets(self.sets.numbers[indexes], self.sets.sets) if self.sets.sets else None

    def words(self, indexes: Ints) -> Words:
        """Return what stands for the properties of some rows in an event's id."""
        words: Words = self.keys[self.sets.numbers[indexes]]
        return words


def read_properties(columns: list[tuple[str, pa.Array]], count: int) -> Properties:
    """Read columns of properties, given with their keys."""
    numbers = np.zeros(count, np.int64)
    sets: list[tuple[tuple[str, str], ...]] = [()]
    for key, cells in sorted(columns, key=lambda column: column[0]):
        encoded = cells.dictionary_encode()
        texts = [tidy_text(text) for text in encoded.dictionary.to_pylist()]
        choices = len(texts) + 1  # the last one is no text
        pairs = numbers * choices + encoded.indices.fill_null(len(texts)).to_numpy()
        different, numbers = _renumbered(pairs, len(sets) * choices)
        texts.append("")
        sets = [
            sets[pair // choices] + (((key, text),) if (text := texts[pair % choices]) else ())
            for pair in different.tolist()
        ]
    # Texts that differed only in spaces are one, and the set without properties has the number 0.
    known: dict[tuple[tuple[str, str], ...], int] = {(): 0}
    final = np.array([known.setdefault(entry, len(known)) for entry in sets], np.int64)
    return Properties(
        PropertySets(final[numbers], [dict(entry) for entry in known if entry]), property_keys(known)
    )


def property_keys(entries: Iterable[tuple[tuple[str, str], ...]]) -> Words:
    """Return what stands for properties in an event's id. `entries` have them in the order of their keys."""
    found = list(entries)
    keys = text_keys([msgspec.json.encode(entry).decode() if entry else "" for entry in found])
    keys[[number for number, entry in enumerate(found) if not entry]] = 0
    return keys


def _renumbered(values: Ints, end: int) -> tuple[Ints, Ints]:
    """Return the different values, which are below `end`, and for each value its number among them."""
    if end > 4 * len(values) + 1_000:
        return np.unique(values, return_inverse=True)
    is_there = np.zeros(end, np.bool_)
    is_there[values] = True
    different = np.flatnonzero(is_there)
    numbers = np.zeros(end, np.int64)
    numbers[different] = np.arange(len(different))
    return different, numbers[values]
