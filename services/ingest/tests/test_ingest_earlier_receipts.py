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
    present = np.array([partition_of(account, 8) for account in accounts])
    state = ChunkState(chunk.body)
    for away in (failing, set()):
        runs, outcomes, failures, inherited, places = [], [], [], {}, {}
        for partition_now in sorted(set(present.tolist())):
            is_inherited = partition_now % 2 in stored_before
            events = np.flatnonzero(
                present % 2 == partition_now % 2 if is_inherited else present == partition_now
            ).tolist()
            partition, base = (partition_now % 2, 50) if is_inherited else (partition_now, 500)
            places |= {event: (partition, base + at) for at, event in enumerate(events)}
            refused = [(at, int(Reason.CONFLICT), 7) for at, event in enumerate(events) if event in conflicts]
            if partition_now in away:
                failures.append(PartitionFailure(partition_now, int((present == partition_now).sum()), AWAY))
            elif is_inherited:
                inherited[partition_now] = ChunkOutcome(base, refused)
            else:
                runs.append(PartitionRun(partition_now, base, len(events)))
                outcomes += [
                    EventOutcome(events[at], reason, partition_now, 7, partition_now % 2)
                    for at, reason, _ in refused
                ]
        answer = receipt_as_before(
            MOVED, 0, present, messages.Receipt(8, runs, outcomes, failures), inherited
        )
        assert answer.partition_count == 2
        state.take(answer)
        receipt = Receipt(len(accounts), [ChunkPositions(state, range(len(accounts)))], [], None)
        unanswered = {partition_now % 2 for partition_now in away.intersection(present.tolist())}
        assert receipt.unknown == [
            event for event, partition_now in enumerate(present) if partition_now % 2 in unanswered
        ]
    events = range(len(accounts))
    assert receipt.offsets == [None if event in conflicts else places[event] for event in events]
    assert [(one.index, one.partition, one.offset) for one in receipt.conflicts] == [
        (event, present[event] % 2, 7) for event in events if event in conflicts
    ]
    assert (receipt.n_stored, receipt.n_duplicates) == (len(set(events) - conflicts), 0)
