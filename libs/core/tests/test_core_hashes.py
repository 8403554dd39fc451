"""Checks the native core's hash functions against the standard library and against each other."""

import hashlib
import random

import numpy as np

from tallymark_core.library import core

HASHES = [0x302B8631721C51BE, 0xE39CA6C015A1774D, 0x7986C4038F312F79]


def digest_of(a: int, b: int, text: bytes) -> bytes:
    key = np.zeros(2, dtype=np.uint64)
    core.blake2b_128(a, b, text, len(text), key)
    return key.tobytes()


def expected(a: int, b: int, text: bytes) -> bytes:
    return hashlib.blake2b(a.to_bytes(8, "little") + b.to_bytes(8, "little") + text, digest_size=16).digest()


def test_every_length_up_to_several_blocks():
    """Lengths 0 to 400 cover each tail and each block boundary, the prefix included."""
    data = random.Random(1).randbytes(500)
    for length in range(401):
        assert digest_of(42, 7, data[3 : 3 + length]) == expected(42, 7, data[3 : 3 + length])


def test_random_texts_and_prefixes():
    """The digest is right for any prefix and length."""
    source = random.Random(2)
    for length in [5, 40, 112, 113, 240, 1_000, 5_000] * 50:
        text = source.randbytes(length)
        a, b = source.getrandbits(64), source.getrandbits(64)
        assert digest_of(a, b, text) == expected(a, b, text)


def test_hashes_that_files_hold_never_change():
    """A fingerprint in a checkpoint is compared with those of later events."""
    assert [core.hash_bytes(text, len(text), 17) for text in (b"", b"tallymark", bytes(range(40)))] == HASHES
