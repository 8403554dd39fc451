"""A project that has installed the JavaScript client as the README says, and programs that run in it."""

import asyncio
import contextlib
import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "clients/js"
PROGRAMS = Path(__file__).parent / "programs"
INSTALLED = ROOT / ".clients"  # by `make clients`
INSTALL = re.search(r"^npm install .*", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE)[0]

# Both packages have a command `tsc`, so the one in `.bin` could be either.
each_tsc = pytest.mark.parametrize(
    "tsc",
    [
        pytest.param(INSTALLED / "node_modules/typescript-7/bin/tsc", id="typescript-7"),
        pytest.param(INSTALLED / "node_modules/typescript/bin/tsc", id="typescript-5"),
    ],
)


def install(folder):
    """Make a project in a folder."""
    (folder / "package.json").write_text('{"private": true, "type": "module"}')
    command = INSTALL.replace("path/to/tallymark", shlex.quote(str(ROOT))) + " --offline --no-audit"
    subprocess.run(["sh", "-c", command], cwd=folder, check=True, capture_output=True)
    return folder


def configure_next(folder):
    """Let Next.js find the packages of `make clients`, which are above the project's folder."""
    settings = {"turbopack": {"root": str(INSTALLED)}}
    (folder / "next.config.mjs").write_text(f"export default {json.dumps(settings)};")


@contextlib.asynccontextmanager
async def started(*command, cwd, stdin=None, **environment):
    """Yield a process, and end it afterwards."""
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        stdin=stdin,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def run(*command, cwd, **environment):
    """Return the output of a program."""
    async with started(*command, cwd=cwd, **environment) as process:
        output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output
