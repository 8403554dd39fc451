"""Calls that differ between systems stay in the two modules `system_calls`."""

import re
import subprocess
from pathlib import Path

import pytest

from .linux_names import GLIBC_NAMES, LINUX_NAMES

ROOT = Path(__file__).parents[2]
# These exist on macOS, but do something else there.
DIFFERENT = (
    r"os\.fsync\b|os\.O_D?SYNC\b|sys\.platform|\.ru_maxrss|\.madvise\("
    r"|RLIMIT_(DATA|AS)\b|signal\.SIGIO\b|CDLL\(None"
)
UNPORTABLE = re.compile(
    "|".join(
        [
            *(
                rf"""\b{module}(\.|, ["']| import (.*, )?)({names})\b"""
                for module, names in LINUX_NAMES.items()
            ),
            rf"""["']({GLIBC_NAMES})["']""",
            r"""["']/(proc|sys|dev/shm)\b""",
            DIFFERENT,
        ]
    )
)


@pytest.mark.parametrize(
    "line",
    [
        "os.pwritev(descriptor, parts, 0, os.RWF_DSYNC)",
        'getattr(time, "CLOCK_BOOTTIME", None)',
        "from os import close, fdatasync",
        'Path(f"/proc/{pid}/stat")',
        "os.fsync(descriptor)",
    ],
)
def test_the_pattern_finds_calls_of_linux(line):
    assert UNPORTABLE.search(line)


@pytest.mark.ci
def test_only_the_modules_system_calls_depend_on_the_system():
    """Elsewhere such a call would have no portable way beside it."""
    sources = [*ROOT.glob("libs/*/tallymark*/**/*.py"), *ROOT.glob("services/*/tallymark*/**/*.py")]
    found = {
        str(path.relative_to(ROOT)): match[0]
        for path in sources
        if (match := UNPORTABLE.search(path.read_text("utf-8")))
    }
    assert sorted(found) == [
        "libs/framing/tallymark_framing/system_calls.py",
        "libs/runtime/tallymark_runtime/system/system_calls.py",
    ], found


@pytest.mark.long
def test_a_child_with_an_empty_environment_finds_nothing_of_linux():
    program = """
import os, time
from tallymark_runtime.system import system_calls
print(os.path.exists("/proc/self/mountinfo"), hasattr(os, "pwritev"), hasattr(time, "CLOCK_BOOTTIME"))
print(system_calls.SYNCED_WRITE, system_calls.sync_data.__name__, system_calls._statx)
"""
    command = [
        ROOT / "tests/posix/without-linux",
        "env",
        "-i",
        ROOT / ".venv/bin/python",
        "-I",
        "-c",
        program,
    ]
    assert subprocess.check_output(command, text=True) == "False False False\n0 sync_file None\n"
