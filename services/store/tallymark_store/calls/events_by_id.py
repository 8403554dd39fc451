"""Narrows a query for events by id to the offsets at which those events can be.

A leader remembers the id of every event from some offset on. For a remembered id, the query reads one record.
For any other id, it scans only the older events, whose ids the leader has forgotten.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.messages import Consistency, StoreEvents
from tallymark_protocol.values.identifiers import decode_event_id
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.remembered_ids import RememberedIds
from tallymark_store.queries.bound_queries import check_account

_IDS_MAX: Final = 4  # per query: one for each encoding of an id


def narrow_by_ids(partition: Partition, call: StoreEvents) -> StoreEvents:
    """Return an equivalent query with a narrower range. Raises InvalidRequestError for malformed ids."""
    check_event_ids(call.event_ids)
    if not call.event_ids or call.account_id is None or call.consistency == Consistency.STALE:
        return call
    check_account(call.account_id)
    schemas = partition.fold.schemas
    slot = -1 if call.metric_code is None else schemas.slot_of(call.metric_code)
    if slot < 0:
        return call
    ids = RememberedIds(partition, partition.index)
    end = min(call.end_offset, partition.fold.applied)

    def offsets(slots: list[int], account: int = call.account_id) -> list[int]:
        found = ids.offsets_of(account, [schemas.record(one).uid for one in slots], call.event_ids)
        return [offset for offset in found.tolist() if max(call.from_offset, 0) <= offset < end]

    # Exclude the months that retention has deleted, or the query would be refused.
    kept_ns = partition.fold.rules.horizons.periods_ns(schemas.record(slot).schema)
    if call.start_ns < kept_ns < call.end_ns:
        call = msgspec.structs.replace(call, start_ns=kept_ns)
    try:
        if own := offsets([slot]):
            return msgspec.structs.replace(call, from_offset=min(own), end_offset=max(own) + 1)
        of_loads = offsets([one.slot for one in schemas.parts_of(slot) if not one.part.subtracts])
    except FileDamagedError:
        return call  # a full scan finds the ids too; the next append reports the damaged file
    return msgspec.structs.replace(call, end_offset=min(end, max(ids.floor, max(of_loads, default=-1) + 1)))


def check_event_ids(event_ids: list[bytes]) -> None:
    """Raise InvalidRequestError if there are too many ids, or if an id is malformed."""
    if len(event_ids) > _IDS_MAX:
        raise InvalidRequestError(f"a query can name at most {_IDS_MAX} event ids, not {len(event_ids)}")
    for event_id in event_ids:
        try:
            decode_event_id(event_id)
        except RemoteProtocolError as error:
            raise InvalidRequestError(error.message) from None
