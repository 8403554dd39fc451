"""Validates account names, and maps each name to an account number.

Internally, an account is a u64. A name's number is 2^63 plus 63 bits of the name's hash, so it is the same in
every cluster and after every restore. If two names collide, the name that is registered second gets the next
number in the same partition: see `numbers_of`. The name's partition contains all of its candidate numbers,
and that partition's leader registers the name.

A string in canonical decimal form is a number: `"42"` is account 42. A string such as `"042"` or `"+42"` is
account 42 in a file, and therefore in reads (`account_to_read`). Other calls reject it, because a customer
"042" would spend the allowance of 42. Every other string is a name. Names are compared byte for byte.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from typing import Final

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.values.identifiers import partition_of

NAMED_MIN: Final = 2**63  # the least number that a name can have
_MASK: Final = 2**63 - 1
_PERSON: Final = b"tallymark.name"
_NUMERAL: Final = re.compile(r"[+-]?[0-9]+")
_PADDED: Final = re.compile(r"\+?0{0,40}([0-9]{1,20})")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def account_of(text: str) -> int | str:
    """Return the account that a text stands for: a number, or the text itself where that is a name.

    A number of 2^63 or more is returned as text, because only the registry knows whether it belongs to a
    name.

    Raises:
        InvalidRequestError: the text is neither a number nor a name.
    """
    if text.isascii() and text >= ":" and text.isprintable() and len(text) <= limits.ACCOUNT_NAME_BYTES_MAX:
        return text  # the fast path for most names: digits and signs sort before ":"
    if _NUMERAL.fullmatch(text):
        if not text.isdigit() or (text[0] == "0" and text != "0"):
            advice = "" if (usual := account_to_read(text)) == text else f"write {usual}, or add a prefix: "
            raise InvalidRequestError(
                f"account {text!r:.60} is neither a number in its usual form nor a name: {advice}"
                "a name must contain characters other than digits"
            )
        number = int(text) if len(text) <= 20 else limits.ACCOUNT_ID_MAX + 1
        if number > limits.ACCOUNT_ID_MAX:
            raise InvalidRequestError(f"account {text:.60} is above 2^64-1, and a name can't be a number")
        return number if number < NAMED_MIN else text
    encode_name(text)
    return text


def account_to_read(account: int | str) -> int | str:
    """Return the account for a call that only reads: "042" and "+42" become "42"; others are unchanged."""
    return found[1] if isinstance(account, str) and (found := _PADDED.fullmatch(account)) else account


def plain_number(text: str) -> int | None:
    """Return the number that a text is in decimal, also the number of a name; None for any other text."""
    is_decimal = text.isascii() and text.isdecimal() and len(text) <= 20
    return int(text) if is_decimal and int(text) <= limits.ACCOUNT_ID_MAX else None


def encode_name(name: str) -> bytes:
    """Return a name's bytes.

    Raises:
        InvalidRequestError: the text can't be a name.
    """
    try:
        encoded = name.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequestError(
            f"an account's name has a lone surrogate at position {error.start}, which UTF-8 can't encode"
        ) from None
    if not 1 <= len(encoded) <= limits.ACCOUNT_NAME_BYTES_MAX:
        raise InvalidRequestError(
            f"an account's name has 1 to {limits.ACCOUNT_NAME_BYTES_MAX} bytes, not {len(encoded)}"
        )
    if found := _CONTROL.search(name):
        raise InvalidRequestError(f"an account's name has a control character at position {found.start()}")
    return encoded


def first_number(name: bytes) -> int:
    """Return the number that a name has unless another name has it already."""
    digest = hashlib.blake2b(name, digest_size=8, person=_PERSON).digest()
    return NAMED_MIN | int.from_bytes(digest, "little") & _MASK


def partition_of_name(name: bytes, partition_count: int) -> int:
    """Return the partition whose leader registers a name, and in which all usage of its account lies."""
    return partition_of(first_number(name), partition_count)


def partition_of_text(text: str, partition_count: int) -> int:
    """Return the partition of a number in decimal, or of a name.

    Raises InvalidRequestError for other texts.
    """
    number = plain_number(text)
    if number is None:
        return partition_of_name(encode_name(text), partition_count)
    return partition_of(number, partition_count)


def numbers_of(name: bytes, partition_count: int) -> Iterator[int]:
    """Yield the numbers that a name can have, the first choice first.

    All of them lie in the name's partition.
    """
    number = first_number(name)
    partition = partition_of(number, partition_count)
    while True:
        yield number
        number = NAMED_MIN | (number + 1) & _MASK
        while partition_of(number, partition_count) != partition:
            number = NAMED_MIN | (number + 1) & _MASK
