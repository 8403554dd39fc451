"""Everything that is more than a plain event at once, for a minute: `at_once.py` says what is done and
compared.
"""

import pytest
from calls.at_once import run_in

# The long run has the same program with a new seed.
pytestmark = [pytest.mark.release, pytest.mark.timeout(680)]

SECONDS = 60


async def test_each_call_has_happened_as_its_caller_was_told(tmp_path):
    """The server and its clients die and freeze meanwhile, and the newest backup is restored in the end."""
    run = await run_in(tmp_path, SECONDS, seed=1)
    print(run.figures())
    assert not run.differences, "\n\n".join(run.differences[:3])
