"""Says who counts as one caller when resources are divided."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple


class CallerKind(enum.IntEnum):
    """What a caller has shown. The kind decides how much the caller may use."""

    NODE = 0  # the cluster's secret or certificate; a node works for callers that its own port has admitted
    OPEN = 1  # no valid key, in a cluster that requires none
    KEY = 2
    TOKEN = 3
    ANONYMOUS = 4  # no valid key where keys are required, or nothing yet


class CallerId(NamedTuple):
    """One caller: a key, the account of customer tokens, or everybody else of one kind."""

    kind: CallerKind
    subject: bytes | int = 0  # the key's digest, the account's number, or the name of a port


NODES: Final = CallerId(CallerKind.NODE)
OPEN_CALLERS: Final = CallerId(CallerKind.OPEN)
ANONYMOUS_CALLERS: Final = CallerId(CallerKind.ANONYMOUS)
# Monitoring shows no key. Each of its ports is a caller, so that a flood elsewhere fails no health check.
TELEMETRY_CALLERS: Final = CallerId(CallerKind.ANONYMOUS, b"telemetry")
GRPC_CALLERS: Final = CallerId(CallerKind.ANONYMOUS, b"grpc")
