"""Receipts of chunks from before a move from 2 to 8 partitions, as the SDK reads them."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from tallymark import Event
from tallymark.answers.receipt import ChunkPositions, ChunkState, Receipt
from tallymark_ingest.ingestion.earlier_receipts import receipt_as_before
from tallymark_protocol import messages
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.errors import ErrorCode, Reason, WireError
from tallymark_protocol.messages import ChunkOutcome, EventOutcome, PartitionFailure, PartitionRun
from tallymark_protocol.values.identifiers import partition_of
from tallymark_protocol.values.partitions import Move, Partitioning

MOVED = Partitioning(8, (Move((100, 200), 1_000),))
AWAY = WireError(int(ErrorCode.NOT_LEADER), True, "away")


@given(
    accounts=st.lists(st.integers(0, 40), min_size=1, max_size=20),
    stored_before=st.sets(st.integers(0, 1)),
    conflicts=st.sets(st.integers(0, 19)),
    failing=st.sets(st.integers(0, 7), max_size=2),
)
def test_the_sdk_learns_the_place_of_each_event(accounts, stored_before, conflicts, failing) -> None:
    """Old partitions have stored their events at offset 50, or new ones do so at 500.

    A conflict repeats the event at offset 7.
    """
    (chunk,) = encode_events([Event(account, "m") for account in accounts], 1, 1, 0).chunks
    homes = np.array([partition_of(account, 8) for account in accounts])
    state = ChunkState(chunk.body)
    for away in (failing, set()):
        runs, outcomes, failures, inherited, places = [], [], [], {}, {}
        for home in sorted(set(homes.tolist())):
            is_inherited = home % 2 in stored_before
            events = np.flatnonzero(homes % 2 == home % 2 if is_inherited else homes == home).tolist()
            partition, base = (home % 2, 50) if is_inherited else (home, 500)
            places |= {event: (partition, base + at) for at, event in enumerate(events)}
            refused = [(at, int(Reason.CONFLICT), 7) for at, event in enumerate(events) if event in conflicts]
            if home in away:
                failures.append(PartitionFailure(home, int((homes == home).sum()), AWAY))
            elif is_inherited:
                inherited[home] = ChunkOutcome(base, refused)
            else:
                runs.append(PartitionRun(home, base, len(events)))
                outcomes += [EventOutcome(events[at], reason, home, 7, home % 2) for at, reason, _ in refused]
        answer = receipt_as_before(MOVED, 0, homes, messages.Receipt(8, runs, outcomes, failures), inherited)
        assert answer.partition_count == 2
        state.take(answer)
        receipt = Receipt(len(accounts), [ChunkPositions(state, range(len(accounts)))], [], None)
        unanswered = {home % 2 for home in away.intersection(homes.tolist())}
        assert receipt.unknown == [event for event, home in enumerate(homes) if home % 2 in unanswered]
    events = range(len(accounts))
    assert receipt.offsets == [None if event in conflicts else places[event] for event in events]
    assert [(one.index, one.partition, one.offset) for one in receipt.conflicts] == [
        (event, homes[event] % 2, 7) for event in events if event in conflicts
    ]
    assert (receipt.n_stored, receipt.n_duplicates) == (len(set(events) - conflicts), 0)
