"""`tallymark move` as a process of its own."""

import asyncio
import os
import sys
from pathlib import Path


async def start_move(data: Path, partitions: int, *options: str) -> asyncio.subprocess.Process:
    """Start the command; its output and its errors come through one pipe."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tallymark_node.main", "move"),
        *("--data-dir", str(data), "--partitions", str(partitions), *options),
        env=inherited | {"TALLYMARK_WAL_SEGMENT_BYTES": str(1024 * 1024)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )


async def move(data: Path, partitions: int, *options: str, status: int = 0) -> str:
    """Run the command to its end, and return its output."""
    process = await start_move(data, partitions, *options)
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == status, output.decode()
    return output.decode()
