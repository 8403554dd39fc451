"""A project that has installed the JavaScript client as its page says, and programs that run in it."""

import asyncio
import contextlib
import os
import subprocess
from pathlib import Path

from tallymark_protocol.release import VERSION

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "clients/js"
PROGRAMS = Path(__file__).parent / "programs"
INSTALLED = ROOT / ".clients"  # by `make clients`


def install(folder):
    """Make a project in a folder."""
    (folder / "package.json").write_text('{"private": true, "type": "module"}')
    for command in (["pack", PACKAGE], ["install", "--offline", "--no-audit", f"./tallymark-{VERSION}.tgz"]):
        subprocess.run(["npm", "--silent", *command], cwd=folder, check=True, capture_output=True)
    return folder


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
