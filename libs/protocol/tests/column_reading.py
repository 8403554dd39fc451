"""The fields of one event, read from placed columns in plain Python."""

from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks import payload as pay


def _number(data, columns, i, column, width, absent, *, signed=False):
    encoding = columns[pay.C_ACCOUNT_ENCODING + column]
    if encoding == lay.ABSENT:
        return absent
    at = int(columns[pay.C_ACCOUNT + column]) + (width * i if encoding == lay.PLAIN else 0)
    return int.from_bytes(bytes(data[at : at + width]), "little", signed=signed)


def account_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_ACCOUNT, 8, None)


def metric_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_METRIC, 2, 0)


def value_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_VALUE, 8, 1, signed=True)


def time_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_TIME, 8, lay.TIME_ABSENT, signed=True)


def operation_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_OPERATION, 1, 0)


def properties_at(data, columns, i):
    return _number(data, columns, i, lay.COLUMN_PROPERTIES, 4, 0)


def entry_of(data, ends, content, k):
    """Return entry k of a table: its bytes."""
    bounds = [
        int.from_bytes(bytes(data[ends + 4 * n : ends + 4 * n + 4]), "little") if n >= 0 else 0
        for n in (k - 1, k)
    ]
    return bytes(data[content + bounds[0] : content + bounds[1]])
