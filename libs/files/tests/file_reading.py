"""Files in memory, read as tables."""

from tallymark_files.formats.detection import Form, open_table
from tallymark_files.streams.compression import SourceFile


def table_of(data, **form):
    """Return the table in a file with these bytes, or this text."""
    return open_table(
        SourceFile.of_bytes("usage", data if isinstance(data, bytes) else data.encode()), Form(**form)
    )


def cells_of(table):
    """Return the names of a table's columns, its rows, and the lines and reasons of its bad ones."""
    rows, bad = [], []
    for part in table.rows(table.names):
        columns = [part.columns[name].to_pylist() for name in table.names]
        rows += [list(row) for row in zip(*columns, strict=True) if any(row)]
        bad += [(row.line, row.reason) for row in part.bad]
    return table.names, rows, bad
