"""Targets for objects: folders, pyarrow's file systems and object stores behave alike."""

from __future__ import annotations

import os
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from bucket_server import BucketServer

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores import buckets
from tallymark_runtime.object_stores.targets import (
    READ_BYTES,
    ArrowTarget,
    ConditionalTarget,
    FolderTarget,
    MemoryTarget,
    Target,
)
from tallymark_runtime.object_stores.urls import open_target

MOTO = pytest.param("moto", marks=pytest.mark.ci)  # its import and start take a second
REAL = [pytest.param(name, marks=pytest.mark.long) for name in ("minio", "azurite")]

pytestmark = pytest.mark.usefixtures("without_credentials")


@pytest.fixture(scope="module")
def moto() -> Iterator[str]:
    """Start a server that imitates S3, and return its address."""
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    _, port = server.get_host_and_port()
    yield f"127.0.0.1:{port}"
    server.stop()


@pytest.fixture(
    params=["memory", "early memory", "folder", "file URL", "arrow", MOTO, *REAL, "s3", "gs", "abfs"],
)
def target(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Target]:
    monkeypatch.setattr(buckets, "PART_BYTES", 5 * 1024 * 1024)  # S3 takes no smaller parts
    if "memory" in request.param:
        yield MemoryTarget(shows_early="early" in request.param)
    elif request.param == "arrow":
        yield ArrowTarget(f"file://{tmp_path}/place")
    elif request.param == "moto":
        place = request.getfixturevalue("moto")
        bucket = tmp_path.name.strip("_").replace("_", "-")
        urllib.request.urlopen(urllib.request.Request(f"http://{place}/{bucket}", method="PUT")).close()
        yield open_target(f"s3://someone:something@{bucket}/folder?scheme=http&endpoint_override={place}")
    elif request.param in ("minio", "azurite"):
        real = request.getfixturevalue(request.param)
        yield open_target(real.url(real.new_bucket()))
    elif request.param in ("s3", "gs", "abfs"):
        with BucketServer() as server:
            yield open_target(server.url(request.param))
            assert not server.uploads or request.param == "abfs"  # Azure removes the parts by itself
    else:
        yield open_target(f"{'file://' if 'URL' in request.param else ''}{tmp_path}/place")


def put(target: Any, name: str, *parts: bytes) -> None:
    writer = target.create(name)
    for part in parts:
        writer.write(part)
    writer.commit()


@pytest.mark.ci
def test_an_object_is_there_whole_or_not_at_all(target: Target) -> None:
    """An object appears when it is committed.

    A new object replaces it as a whole, and a second deletion does no harm.
    """
    large = os.urandom(READ_BYTES + 5)
    assert target.size("a/one") is None
    assert target.names("a") == []
    with pytest.raises(FileNotFoundError):
        list(target.read("a/one"))
    put(target, "a/one", large[:7], large[7:])
    put(target, "a/two", b"2")
    put(target, "a/inner/three", b"3")
    assert target.size("a/one") == len(large)
    assert b"".join(target.read("a/one")) == large
    assert target.names("a") == target.readable_names("a") == ["one", "two"]
    assert target.readable_names("a", {"two", "missing"}) == ["two"]
    put(target, "a/one", b"other")
    assert b"".join(target.read("a/one")) == b"other"
    given_up = target.create("a/four")
    given_up.write(b"4")
    given_up.abort()
    target.create("a/five").abort()
    target.delete("a/one")
    target.delete("a/one")
    assert target.names("a") == ["two"]


@pytest.mark.ci
def test_an_object_in_parts_replaces_one_of_the_same_size(target: Target) -> None:
    """A backup stores a damaged object again under its name."""
    for byte in (b"a", b"b"):
        put(target, "a/one", byte * READ_BYTES, byte * (READ_BYTES // 2))
    assert b"".join(target.read("a/one")) == b"b" * (READ_BYTES * 3 // 2)
    assert target.names("a") == ["one"]


def test_an_object_can_be_added_once_under_a_name(target: Target) -> None:
    """A second `add` returns False and changes nothing."""
    assert target.add("a/one", b"first")
    assert not target.add("a/one", b"second")
    assert b"".join(target.read("a/one")) == b"first"
    assert target.names("a") == ["one"]


@pytest.mark.ci
@pytest.mark.parametrize("target", ["memory", "folder", *REAL, "s3", "gs", "abfs"], indirect=True)
def test_a_target_can_be_a_log(target: ConditionalTarget) -> None:
    """Exactly one of several writers gets each number."""
    with ThreadPoolExecutor(4) as threads:
        for turn in range(10):
            name = f"log/{turn // 5}/{turn}"
            got = list(threads.map(lambda n, name=name: target.add_exclusively(name, b"%d" % n), range(4)))
            assert got.count(True) == 1
            assert b"".join(target.read(name)) == b"%d" % got.index(True)
    assert (target.folders("log"), target.folders("none")) == (["0", "1"], [])
    target.delete_all("log/0", ["0", "missing", "1", "2"])
    assert target.names("log/0") == ["3", "4"]


def test_one_of_several_writers_gets_a_name_in_a_folder(tmp_path: Path) -> None:
    """A writer that died while it added an object keeps the name for good."""
    targets = [FolderTarget(tmp_path) for _ in range(8)]
    with ThreadPoolExecutor(len(targets)) as threads:
        for turn in range(20):
            got = list(threads.map(lambda n, turn=turn: targets[n].add(f"a/{turn}", b"%d" % n), range(8)))
            assert got.count(True) == 1
            assert (tmp_path / f"a/{turn}").read_bytes() == b"%d" % got.index(True)
    (tmp_path / "a/.20.claim").touch()
    assert not targets[0].add("a/20", b"")


@pytest.mark.ci
@pytest.mark.parametrize("target", ["folder", "arrow", MOTO, *REAL, "s3", "gs", "abfs"], indirect=True)
def test_two_writers_of_one_object_leave_it_whole(target: Target) -> None:
    """The committed object stays as it is while the other writer goes on or gives up."""
    large = os.urandom(2 * READ_BYTES)
    first = target.create("a/one")
    first.write(large[:READ_BYTES])
    second = target.create("a/one")
    second.write(large[:5])
    first.write(large[READ_BYTES:])
    first.commit()
    assert b"".join(target.read("a/one")) == large
    second.abort()
    assert b"".join(target.read("a/one")) == large
    assert target.names("a") == ["one"]


def test_files_of_a_dead_writer_are_removed(tmp_path: Path) -> None:
    """The next writer into that folder removes them after an hour.

    Younger files may belong to a living writer.
    """
    writers = [FolderTarget(tmp_path).create("a/one") for _ in range(2)]
    dead, living = FolderTarget(tmp_path).names("a")
    before = (tmp_path / "a" / living).stat().st_mtime - 3601
    os.utime(tmp_path / "a" / dead, (before, before))
    put(FolderTarget(tmp_path), "a/two", b"2")
    assert FolderTarget(tmp_path).names("a") == [living, "two"]
    for writer in writers:
        writer.abort()
    assert FolderTarget(tmp_path).names("a") == ["two"]


def test_a_target_that_names_no_location_is_refused() -> None:
    """The URL has an unknown scheme or an unknown option."""
    for place in ("nowhere://bucket/folder", "s3://bucket/folder?nothing=1"):
        with pytest.raises(InvalidRequestError, match="not a valid storage location"):
            open_target(place)
