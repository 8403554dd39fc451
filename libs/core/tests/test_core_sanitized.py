"""Runs the native core under gcc's sanitizers, which abort the process on an invalid memory access."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

CORE = Path(__file__).parents[1]
ROOT = CORE.parents[1]
BUILDS = runpy.run_path(str(CORE / "special_builds.py"))
TESTS = [
    "libs/core/tests/test_core_hashes.py",
    "libs/protocol/tests/test_protocol_chunk.py",
    "libs/protocol/tests/test_protocol_fuzz.py",
    "services/ingest/tests/test_ingest_split.py",
    "services/store/tests/archive/test_event_columns.py",
    "services/store/tests/archive/test_reading.py",
    "services/store/tests/fold",
    "services/store/tests/partition",
    "services/store/tests/queries",
]


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_the_core_touches_no_memory_but_its_own():
    """All tests that call it directly pass with sanitizers."""
    environment = BUILDS["sanitized_environment"]()
    environment.pop("PYTEST_XDIST_WORKER", None)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-x",
        "-p",
        "no:cacheprovider",
        "--tier=quick,ci",
        *TESTS,
    ]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5_000:] + done.stderr[-5_000:]
