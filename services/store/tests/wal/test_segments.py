"""The sizes of a log's segment files."""

import pytest

from tallymark_runtime.disk import MemoryDisk
from tallymark_store.wal.segments import SegmentStore

pytestmark = pytest.mark.ci

MIB = 1024 * 1024


@pytest.mark.parametrize(("usual", "sizes"), [(1, [1, 1, 1, 1]), (20, [4, 16, 20, 20])])
def test_the_segments_of_a_new_log_grow_to_their_usual_size(usual, sizes):
    segments = SegmentStore(MemoryDisk(), bytes(16), segment_bytes=usual * MIB)
    segments.prepare_first()
    taken = []
    for _ in sizes:
        taken.append(segments.take(1)[1] // MIB)
        assert segments.prepare_ahead()
    assert taken == sizes
