"""Random changes to a bucket's objects and to a folder's mark, with or without right checksums."""

from __future__ import annotations

import contextlib
import random
import struct
from collections.abc import Callable
from typing import Any

import google_crc32c
import msgspec

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import increments

_NUMBERS = (0, 1, -1, 2, 255, 2**16, 2**31 - 1, 2**32, 2**40, 2**62, 2**63 - 2, 2**63, 2**64 - 1, -(2**63))
_NAMES = ("", ".", "..", "../../../outside", "/outside", "a/b", "a\0b", "x" * 5_000, "MANIFEST", "é")
_RECORD = struct.Struct("<IIB7xqqqqq")  # the header of a packed record, after its checksum
_INCREMENT_HEAD_BYTES = 16


def damaged(rng: random.Random, data: bytes) -> bytes:
    """Return bytes with a flipped bit, or with a piece removed, added or overwritten."""
    at, size = rng.randrange(len(data) or 1), rng.choice((1, 4, 8, 100))
    head, tail = data[:at], data[at:]
    flipped = bytes(byte ^ 1 << rng.randrange(8) for byte in tail[:1])
    piece = rng.choice((rng.randbytes(size), bytes(size), b"\xff" * size))
    return head + rng.choice((flipped + tail[1:], b"", tail[size:], piece + tail, piece + tail[size:]))


def forge_increment(rng: random.Random, objects: dict[str, bytes], number: int) -> None:
    """Change an increment or one of its parts, and make all checksums right."""
    name = increments.name_of(number)
    body = objects[name][_INCREMENT_HEAD_BYTES:]
    fields = msgspec.msgpack.decode(body)
    if fields.get("parts") and rng.random() < 0.5:
        part = rng.choice(fields["parts"])
        part_name = increments.part_name(number, fields["writer"], part[1])
        data = objects[part_name] = _changed_records(rng, objects[part_name])
        part[2:] = len(data), google_crc32c.value(data)
    elif fields.get("records") and rng.random() < 0.4:
        records = rng.choice(fields["records"])
        records[1] = _changed_records(rng, records[1])
    elif fields.get("keys") and rng.random() < 0.5:
        fields["keys"] = _changed(rng, fields["keys"])
    else:
        fields = msgspec.Raw(_changed(rng, body))
    objects[name] = increments.encode(fields)


def forge_backup(rng: random.Random, objects: dict[str, bytes], number: int) -> None:
    """Change a full backup's manifest, an object, or a file's name, and make its checksums right."""
    name = layout.manifest_name(number)
    fields = msgspec.to_builtins(layout.decode_manifest(objects[name]), builtin_types=(bytes,))
    partition = rng.choice(fields["partitions"])
    item = rng.choice((*partition["log"], *partition["checkpoint_files"], *partition["archive_files"]))
    chance = rng.random()
    if chance < 0.25:
        change = damaged if "name" in item else _changed_records
        data = objects[item["object"]] = change(rng, objects[item["object"]])
        item.update(bytes=len(data), crc32c=google_crc32c.value(data))
    elif chance < 0.35 and "name" in item:
        fields = _renamed(fields, item["name"], rng.choice(_NAMES))
    elif chance < 0.45:
        fields = msgspec.Raw(_misencoded(rng, msgspec.json.encode(fields)))
    else:
        holder, key = rng.choice(
            ((fields, "partitions"), (partition, "checkpoint"), (partition, "archive"), (partition, "log"))
        )
        holder[key] = _changed(rng, holder[key])
        fields = _changed(rng, fields) if chance < 0.55 else fields
    objects[name] = layout.encode_checked(fields)


def forged_mark(rng: random.Random, data: bytes) -> bytes:
    """Return a folder's mark with a changed slot, whose checksum is right."""
    at = rng.choice((0, len(data) // 2))
    text = _changed(rng, data[at + 8 : at + 8 + struct.unpack_from("<I", data, at + 4)[0]])
    slot = struct.pack("<II", google_crc32c.value(text), len(text)) + text
    return data[:at] + slot + data[at + len(slot) :]


def _changed(rng: random.Random, value: Any) -> Any:
    """Return a decoded value with one change, at any depth."""
    if isinstance(value, bytes):
        inner = _inside(value, lambda decoded: _changed(rng, decoded)) if rng.random() < 0.85 else value
        return _misencoded(rng, value) if inner == value else inner
    if rng.random() < 0.02:
        return rng.choice((None, True, 1.5, "", [], {}))
    if isinstance(value, dict) and value:
        (key,) = rng.choices(
            list(value), [1 + 3 * isinstance(one, dict | list | tuple) for one in value.values()]
        )
        others = {other: one for other, one in value.items() if other != key}
        return others if rng.random() < 0.05 else value | {key: _changed(rng, value[key])}
    if isinstance(value, list | tuple) and value:
        at = rng.randrange(len(value))
        middle = [_changed(rng, value[at])] if rng.random() < 0.8 else rng.choices(value, k=rng.randrange(3))
        return [*value[:at], *middle, *value[at + 1 :]]
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return rng.choice((rng.choice(_NUMBERS), min(max(value + rng.choice((-1, 1)), -1), 2**63)))
    return rng.choice(_NAMES) if isinstance(value, str) else [rng.choice(_NUMBERS)]


def _misencoded(rng: random.Random, data: bytes) -> bytes:
    """Return damaged bytes, or an encoded record with a further field that is nested deeply."""
    if rng.random() < 0.2 and data.startswith(b"{"):
        return b'{"deep":' + b"[" * 5_000 + b"]" * 5_000 + b"," + data[1:]
    if rng.random() < 0.2 and b"\x80" <= data[:1] < b"\x8f":
        return bytes([data[0] + 1]) + b"\xa4deep" + b"\x91" * 5_000 + b"\x00" + data[1:]
    return damaged(rng, data)


def _renamed(value: Any, old: str, new: str) -> Any:
    if isinstance(value, bytes):
        return _inside(value, lambda decoded: _renamed(decoded, old, new))
    if isinstance(value, dict):
        return {_renamed(key, old, new): _renamed(one, old, new) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_renamed(one, old, new) for one in value]
    return new if value == old else value


def _inside(data: bytes, change: Callable[[Any], Any]) -> bytes:
    """Change the value that some bytes encode, if they encode any."""
    for codec in (msgspec.json, msgspec.msgpack):
        with contextlib.suppress(ValueError, TypeError, RecursionError, msgspec.DecodeError):
            return codec.encode(change(codec.decode(data)))
    return data


def _changed_records(rng: random.Random, data: bytes) -> bytes:
    """Change a header's field, a payload or the order of packed records."""
    records = []
    while data:
        head = list(_RECORD.unpack_from(data, 4))
        records.append([head, data[4 + _RECORD.size :][: head[0]]])
        data = data[4 + _RECORD.size + head[0] :]
    record, chance = rng.choice(records), rng.random()
    if chance < 0.7:
        field = rng.randrange(len(record[0]))
        value = rng.choice((*_NUMBERS, record[0][field] - 1, record[0][field] + 1))
        record[0][field] = value % (2**32, 2**32, 2**8)[field] if field < 3 else min(value, 2**63 - 1)
    elif chance < 0.85:
        record[1] = rng.choice((damaged(rng, record[1]), b"", bytes(100_000)))
        record[0][0] = len(record[1])
    else:
        records = rng.choices(records, k=rng.randrange(len(records) + 2))
    bodies = [_RECORD.pack(*head) + payload for head, payload in records]
    return b"".join(google_crc32c.value(body).to_bytes(4, "little") + body for body in bodies)
