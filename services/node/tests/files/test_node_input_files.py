"""Files and pipes that a command loads."""

import errno
import fcntl
import os
import threading

import pytest

from tallymark_files.formats.detection import Form, can_stream, open_table
from tallymark_files.streams.compression import SourceFile
from tallymark_node.input_files import Pipe, input_file
from tallymark_protocol.errors import InvalidRequestError


def test_the_last_line_of_a_growing_file_may_be_cut_off(tmp_path, monkeypatch):
    """A file counts as growing if a process has it open for writing, or if the system doesn't tell."""
    path = tmp_path / "usage.csv"
    path.write_text("a,v\n1,2")
    file = input_file(str(path))
    assert not file.may_be_cut()
    with path.open("a"):
        assert file.may_be_cut()

    def refuse(*_):
        raise PermissionError(errno.EACCES, "somebody else's")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    monkeypatch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
    assert file.may_be_cut()


@pytest.mark.parametrize("name", ["-", "/dev/fd/{}"])
def test_readers_of_a_redirected_file_have_positions_of_their_own(tmp_path, monkeypatch, name):
    """A file is searched while it is read, and Parquet is read from its end."""
    path = tmp_path / "usage.csv"
    path.write_bytes(data := bytes(range(256)) * 100)
    with path.open() as redirected:
        monkeypatch.setattr("sys.stdin", redirected)
        file = input_file(name.format(redirected.fileno()))
        with file.open() as first:
            start = first.read(10)
            with file.open() as second:
                second.seek(-3, os.SEEK_END)
                assert (second.read(), second.tell()) == (data[-3:], file.size)
            assert start + first.read() == data
        assert not file.may_be_cut()


@pytest.mark.ci
def test_a_pipe_gives_out_the_rows_that_are_there():
    """It doesn't wait for more, and its last line may be cut off."""
    inner, outer = os.pipe()
    os.write(outer, b"a,v\n1,2\n3,4\n5,")
    pipe = input_file(f"/dev/fd/{inner}")
    assert isinstance(pipe, Pipe)
    table = open_table(pipe, Form())
    parts = table.rows(["v"])
    assert next(parts).columns["v"].to_pylist() == ["2", "4"]
    os.write(outer, b"6\n7,8")
    assert next(parts).columns["v"].to_pylist() == ["6"]
    os.close(outer)
    (cut,) = next(parts).bad
    assert (cut.line, cut.fields) == (5, ())
    assert "cut off" in cut.reason
    os.close(inner)


def test_a_pipe_that_waits_can_be_stopped():
    """From another thread."""
    inner, outer = os.pipe()
    pipe = Pipe("-", inner)
    stopper = threading.Timer(0.05, pipe.stop)
    stopper.start()
    with pytest.raises(OSError, match="stopped"):
        pipe.head()
    stopper.join()
    os.close(inner)
    os.close(outer)


def test_a_missing_file_is_named(tmp_path):
    """With the cause."""
    with pytest.raises(InvalidRequestError, match="No such file"):
        input_file(str(tmp_path / "x"))
    with pytest.raises(InvalidRequestError, match="is a folder"):
        input_file(str(tmp_path))


def test_a_pipe_is_read_once():
    """What has to be read twice is copied first; a second reading fails instead of missing rows."""
    inner, outer = os.pipe()
    os.write(outer, b'[{"a": 1, "v": 2}]\n')
    os.close(outer)
    pipe = input_file(f"/dev/fd/{inner}")
    assert not can_stream(pipe, Form())
    with pipe.open() as file:
        assert len(file.read()) == 19
    with pytest.raises(InvalidRequestError, match="only once"), pipe.open():
        pass
    os.close(inner)
    for text, streams in (
        (b"a,v\n1,2\n", True),
        (b'{"a": 1}\n{"a": 2}\n', True),
        ("a,v\nŁ,2\n".encode("cp1250"), False),
    ):
        assert can_stream(SourceFile.of_bytes("x", text), Form()) == streams
