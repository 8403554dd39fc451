"""A server on a small machine restarts itself with `malloc` for Python's objects."""

import os
import subprocess
import sys

import pytest

from tallymark_runtime.system.memory import MIB, VARIABLE

pytestmark = pytest.mark.ci

SCRIPT = """
import sys
from tallymark_node.object_allocator import choose_allocator
choose_allocator()
print(sys.getallocatedblocks() == 0, sys.argv[1:])  # only Python's own allocator counts blocks
"""


@pytest.mark.parametrize(
    ("settings", "is_malloc"),
    [
        ({VARIABLE: str(512 * MIB)}, True),
        ({VARIABLE: str(512 * MIB), "PYTHONMALLOC": "pymalloc"}, False),
        ({VARIABLE: str(1_024 * MIB)}, False),
    ],
)
def test_it_follows_the_memory_and_the_operator(settings, is_malloc):
    inherited = {name: text for name, text in os.environ.items() if name != "PYTHONMALLOC"}
    command = [sys.executable, "-c", SCRIPT, "serve"]
    output = subprocess.check_output(command, env=inherited | settings, text=True, timeout=60)
    assert output == f"{is_malloc} ['serve']\n"
