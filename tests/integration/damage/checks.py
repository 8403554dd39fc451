"""Compares a server's answers with those of its undamaged twin, and runs the command."""

import asyncio
import itertools
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from damage.history import Answers, Key, Refusal, ask
from processes import Process

from tallymark import AsyncClient

SETTLE_SECONDS = 30.0


def cells(
    kinds: Sequence[str], damages: Sequence[str], settings: Sequence[str], every: int = 1
) -> list[object]:
    """Return all cells of a table. A diagonal through `every` kind stays; the others are for a release."""
    diagonal = {
        (kind, damages[number % len(damages)], settings[number % len(settings)])
        for number, kind in enumerate(kinds[::every], 1)
    }
    return [
        pytest.param(*cell, marks=() if cell in diagonal else pytest.mark.release)
        for cell in itertools.product(kinds, damages, settings)
    ]


def check_answers(found: Answers, twin: Answers, may_refuse: Callable[[Key], bool], file: str = "") -> None:
    """Check that each answer is the twin's, or a permitted refusal that names the file."""
    refused = {key: answer for key, answer in found.items() if isinstance(answer, Refusal)}
    wrong = {
        key: f"{one} instead of {twin[key]}"
        for key, one in found.items()
        if key not in refused and one != twin[key]
    }
    assert not wrong, f"wrong answers: {list(wrong.items())[:3]}"
    needless = {key: answer for key, answer in refused.items() if not may_refuse(key)}
    assert not needless, f"refused, but they don't need the file: {list(needless.items())[:3]}"
    unnamed = {key: answer for key, answer in refused.items() if file not in answer.message}
    assert not unnamed, f"refused without naming {file}: {list(unnamed.items())[:3]}"


async def wait_for_answers(client: AsyncClient, twin: Answers) -> None:
    """Wait until all answers are the twin's. Meanwhile each may be refused, but none may be wrong."""
    deadline = asyncio.get_running_loop().time() + SETTLE_SECONDS
    while (found := await ask(client)) != twin:
        is_late = asyncio.get_running_loop().time() > deadline
        check_answers(found, twin, lambda key, is_late=is_late: not is_late)
        await asyncio.sleep(0.1)


async def command(folder: Path, *arguments: object) -> tuple[int, dict]:
    """Run `tallymark … --json` in a process of its own. Return its status and its document."""
    words = [sys.executable, "-m", "tallymark_node.main", *map(str, arguments), "--json"]
    process = Process("command", words, log=folder / "command.log")
    process.spawn()
    try:
        while process.alive:  # noqa: ASYNC110 - of other processes there are no events
            await asyncio.sleep(0.01)
    finally:
        process.kill()
    text = process.output()
    start = text.find("{")
    return process.status, json.JSONDecoder().raw_decode(text[start:])[0] if start >= 0 else {"text": text}
