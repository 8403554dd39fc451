"""The message structs that form the bodies of frames, other than chunks and payloads.

Structs are MessagePack arrays: a newer peer may append fields with defaults, and an older one ignores fields
that it doesn't know. 128-bit sums are 16 bytes, little-endian, two's complement. Times are i64 ns, ranges
half-open.

Frame types and their contents::

    HELLO / WELCOME      the first frame of each side: versions, features, topology
    INGEST -> RECEIPT    a chunk (bytes of `chunks.layout`) to a gateway
    TAKE -> TAKEN        a chunk to a gateway, with events that are stored only if the account has enough left
    LOOK_UP -> LOOKED_UP a chunk to a gateway, with events that get verdicts but aren't stored
    APPEND -> APPENDED   a payload from a gateway to the leader of its partition
    APPEND_TAKES -> TAKES_APPENDED   a payload of chunks from TAKE frames
    APPEND_LOOK_UPS -> LOOK_UPS_APPENDED   a payload of chunks from LOOK_UP frames
    CALL -> RESULT       one subclass of `Call`; each call has its own response type
    ERROR                instead of any response: a `WireError`
    PING -> PONG         empty
    REPLICATE            a message between replicas, from store to store; it has no response
    GOAWAY               the server accepts no new requests on this connection, but completes those in flight

Each topic has a module; this package re-exports all their names.
"""

# ruff: noqa: F403
from tallymark_protocol.messages import calls
from tallymark_protocol.messages.accounts import *
from tallymark_protocol.messages.alerts import *
from tallymark_protocol.messages.audit import *
from tallymark_protocol.messages.backdating import *
from tallymark_protocol.messages.balances import *
from tallymark_protocol.messages.base import *
from tallymark_protocol.messages.bills import *
from tallymark_protocol.messages.calls import *
from tallymark_protocol.messages.caps import *
from tallymark_protocol.messages.clock import *
from tallymark_protocol.messages.cluster import *
from tallymark_protocol.messages.corrections import *
from tallymark_protocol.messages.customers import *
from tallymark_protocol.messages.erasures import *
from tallymark_protocol.messages.events import *
from tallymark_protocol.messages.feature_lines import *
from tallymark_protocol.messages.feature_usage import *
from tallymark_protocol.messages.features import *
from tallymark_protocol.messages.handshake import *
from tallymark_protocol.messages.joins import *
from tallymark_protocol.messages.keys import *
from tallymark_protocol.messages.metrics import *
from tallymark_protocol.messages.model_calls import *
from tallymark_protocol.messages.operations import *
from tallymark_protocol.messages.payments.paid_grants import *
from tallymark_protocol.messages.payments.recharges import *
from tallymark_protocol.messages.payments.roll_forward import *
from tallymark_protocol.messages.plans import *
from tallymark_protocol.messages.previews import *
from tallymark_protocol.messages.retention import *
from tallymark_protocol.messages.senders import *
from tallymark_protocol.messages.single_changes import *
from tallymark_protocol.messages.spend import *
from tallymark_protocol.messages.takeovers import *
from tallymark_protocol.messages.totals import *
from tallymark_protocol.messages.what_if import *

CALLS = tuple(calls.calls_below(calls.Call))  # every type of call
