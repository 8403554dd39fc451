"""A redacted payload equals a payload whose events of erased accounts never had any content."""

from __future__ import annotations

import random

import numpy as np
import pytest

from tallymark_protocol.chunks.payload import COLUMNS, OK, validate_payload
from tallymark_protocol.chunks.single_events import read_event
from tallymark_protocol.values.identifiers import encode_event_id, encode_text
from tallymark_store.fold.erased_accounts import NOBODY
from tallymark_store.partition.erased_events import redact_erased_events

from ..payload_builder import event
from ..store_driver import payload_of

ERASED = NOBODY.plus([2**63 + 5, 3], 10)


def placed(events):
    data, columns = (
        np.frombuffer(payload_of(events, [(1, 0, 0, len(events), 0)]), np.uint8),
        np.zeros(COLUMNS, np.int64),
    )
    assert validate_payload(data, 0, len(data), columns) == OK
    return data, columns


@pytest.mark.parametrize("seed", range(60))
def test_only_events_of_erased_accounts_lose_their_content(seed: int) -> None:
    """Whichever columns the payload has, and also where such an event shares its properties with another
    one.
    """
    rng = random.Random(seed)
    has_ids, has_texts, has_sets = (rng.random() < 0.7 for _ in range(3))
    sent, wanted = [], []
    for number in range(rng.choice((1, 2, 20))):
        account = rng.choice((1, 3, 2**63 + 5, 2**64 - 1))
        is_erased = account in {3, 2**63 + 5}
        word = "private" if is_erased else "public"
        fields = {
            "id": encode_event_id(f"{word}{number}") if has_ids and rng.random() < 0.8 else None,
            "text": encode_text(word) if has_texts and rng.random() < 0.5 else None,
            "properties": rng.choice(({}, {"shared": "1"}, {word: word})) if has_sets else {},
        }
        sent.append(event(account, value=0, **fields))
        wanted.append(event(account, value=0) if is_erased else sent[-1])
    found = redact_erased_events(ERASED, *placed(sent))
    is_erased = [one["account"] in {3, 2**63 + 5} for one in sent]
    if not any(is_erased):
        assert found is None
        return
    assert found.is_erased.tolist() == is_erased
    assert b"private" not in found.built.payload.tobytes()
    for number in range(len(sent)):
        assert read_event(found.built.payload, found.built.columns, number) == read_event(
            *placed(wanted), number
        )


def test_a_report_log_accepts_entries_that_name_no_customer() -> None:
    """A sender has to write down what it reports, or it would stop for all accounts."""
    entries = [
        event(3, "tallymark.sent.x", properties={"step": "planned", "end": "1"}),
        event(3, "tallymark.sent.x", properties={"step": "planned", "customer": "cus_1"}),
        event(3, "usage", properties={"step": "planned", "end": "1"}),
    ]
    assert redact_erased_events(ERASED, *placed(entries[:1])) is None
    assert redact_erased_events(ERASED, *placed(entries)).is_erased.tolist() == [False, True, True]
