"""Put the helpers on the path, because they are beside the scenarios and importlib mode doesn't do it."""

import asyncio
import sys
from pathlib import Path

from tallymark_runtime.system.loops import new_event_loop

sys.path.insert(0, str(Path(__file__).parent))


def pytest_asyncio_loop_factories(config, item):
    """Use the loop of `tallymark dev` for scenarios that start it in this process."""
    if item.path.name in {"test_exact_history.py", "test_exact_spilled.py"}:
        return {"server": new_event_loop}
    return {"asyncio": asyncio.new_event_loop}
