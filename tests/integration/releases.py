"""The released builds, each installed from git's history into an environment of its own below `.tools`.

usage: python tests/integration/releases.py [COMMIT ...]   (prints each release's `tallymark` command)

An environment has the release's wheel and its pinned libraries, whose files uv shares between environments.
"""

import asyncio
import contextlib
import fcntl
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
# By released commit, the newest first. All but the first have the version 0.1.0.
FORMATS = {"d570e86": 14, "d807c8b": 13, "09f8bc5": 12, "9ef5689": 11, "f14e689": 5, "b82e97c": 1}
LAST, *EARLIER = FORMATS
PYTHON = "3.11"  # which every release supports; uv downloads it if the machine has none
# What programs in the tests need beside a release's SDK, as that release has pinned it.
_LIBRARIES = {"d807c8b": ["openai==3.76.1"]}


def command_of(commit: str) -> Path:
    """Return the `tallymark` command of a release, with its `python` beside it. Install it if needed."""
    environment = (ROOT / ".tools" / "releases" / commit).resolve()
    environment.parent.mkdir(parents=True, exist_ok=True)
    stamp = environment / "-".join(["installed", PYTHON, *_LIBRARIES.get(commit, [])])
    with environment.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            _install(commit, environment)
            stamp.touch()
    return environment / "bin" / "tallymark"


def _install(commit: str, environment: Path) -> None:
    uv = [sys.executable, "-m", "uv", "--quiet"]
    subprocess.run([*uv, "venv", "--clear", "--no-project", "--python", PYTHON, environment], check=True)
    with tempfile.TemporaryDirectory() as source:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        packages = f"{source}[server]", *_LIBRARIES.get(commit, [])
        subprocess.run([*uv, "pip", "install", "--python", environment, *packages], check=True)


def contents(folder: Path) -> dict[Path, bytes | None]:
    """Return the bytes of each file below a folder, and None for each folder."""
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


async def start(
    commit: str, *arguments: object, settings: dict[str, str] | None = None
) -> asyncio.subprocess.Process:
    """Start a release's command, with both of its outputs in one pipe."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
    return await asyncio.create_subprocess_exec(
        await asyncio.to_thread(command_of, commit),
        *map(str, arguments),
        env=inherited | (settings or {}),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


@contextlib.asynccontextmanager
async def serving(commit: str, data: Path, settings: dict[str, str] | None = None) -> AsyncIterator[str]:
    """Run a release's single server on the folder `data`, and yield its gateway's address."""
    server = await start(commit, "dev", "--port", 0, "--api-port", 0, "--data-dir", data, settings=settings)
    try:
        assert server.stdout is not None
        while not (ready := re.match(rb"ready.*gateway=(\S+)", line := await server.stdout.readline())):
            assert line, "the release hasn't started"
        yield ready[1].decode()
    finally:
        server.terminate()
        await server.communicate()


async def success(commit: str, *arguments: object, settings: dict[str, str] | None = None) -> str:
    """Run a release's command, which must succeed. Return its output."""
    process = await start(commit, *arguments, settings=settings)
    said = (await process.communicate())[0].decode()
    assert process.returncode == 0, said
    return said


async def refusal(commit: str, data: Path, *arguments: object, settings: dict[str, str] | None = None) -> str:
    """Run a release's command, which must fail and leave the folder `data` unchanged. Return its output."""
    before = contents(data)
    process = await start(commit, *arguments, settings=settings)
    assert process.stdout is not None
    said = ""
    try:
        async for line in process.stdout:
            said += line.decode()
            assert not line.startswith(b"ready"), f"{commit} has started: {said}"
        assert await process.wait() > 0, f"{commit}: {said}"
    finally:
        if process.returncode is None:
            process.terminate()
            await process.communicate()
    after = contents(data)
    changed = [path for path in {*before, *after} if before.get(path, 0) != after.get(path, 0)]
    assert not changed, f"{commit} has changed {changed}"
    return said


if __name__ == "__main__":
    for name in sys.argv[1:] or FORMATS:
        print(command_of(name))
