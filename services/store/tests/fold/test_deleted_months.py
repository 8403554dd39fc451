"""What a fold forgets when retention deletes months."""

import numpy as np

from tallymark_protocol.messages import CorrectionTerms, EventChoice
from tallymark_protocol.periods.horizons import Horizons
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.corrections import Correction, Corrections
from tallymark_store.fold.rules import DeleteMonths

HORIZONS = Horizons(2027 * 12, 2027 * 12)


def test_a_deleted_correction_keeps_its_events_out_in_a_checkpoint() -> None:
    """An archive may still have these events."""
    fold, old_ns = Fold(0), HORIZONS.start_ns - 1
    terms = CorrectionTerms("calls", EventChoice(0, old_ns), None, "old")
    fold.corrections.by_name[7, "old"] = Correction(7, terms, old_ns, times=(1, old_ns))
    fold.corrections.excluded = np.array([3, 5])
    fold.put_rules(DeleteMonths(HORIZONS), 9, HORIZONS.sealed_ns)
    restored = Corrections.decoded(fold.corrections.encoded())
    assert (restored.by_name, restored.excluded.tolist()) == ({}, [3, 5])
