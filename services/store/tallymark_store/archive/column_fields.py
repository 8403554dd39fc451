"""The fields of the intermediate tables used to convert logged events to archive columns.

The native core's header declares the same fields, in `tm_decoding` and the related structs. Fixed-width
values are written directly to their columns. For ids, strings and property sets, `tm_decode_records` records
only positions; other functions then write them to a pool that is sized for the longest possible result.
"""

from __future__ import annotations

# Statuses of `tm_decode_records`.
DONE = 0
MALFORMED = 1
NO_METRIC = 2  # an accepted event's code matched no metric at its offset

# The indexes of the 64-bit columns, in an array int64[WIDE_FIELDS, n].
W_SLOT = 0
W_ACCOUNT = 1  # a uint64, viewed as int64
W_TIME = 2
W_APPEND = 3
W_VALUE = 4
W_OFFSET = 5
W_SET = 6  # 0: no properties; otherwise one plus the index of the property set in the slice
WIDE_FIELDS = 7

# The indexes of the 8-bit columns, in an array uint8[NARROW_FIELDS, n].
B_OPERATION = 0
B_TIME_GIVEN = 1
B_ID_KIND = 2  # 0: no id; otherwise the id's type tag
B_TEXT_KIND = 3  # 0: the value is the number in W_VALUE; otherwise the value's type tag
NARROW_FIELDS = 4
