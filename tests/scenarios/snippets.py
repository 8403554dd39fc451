"""The fenced code blocks of a page, and running them as a reader would.

| kind of block | how it runs |
|---|---|
| `python`, `js` | the blocks of a page share their variables; `print(x)  # text` must print that text |
| `console` | each line `$ tallymark …` must succeed |
| `sh` | each line `curl …` must succeed |
| `csv` | is saved as `november.csv` |

Blocks of `python`, `js` and `sh` that follow each other directly are alternatives: the site shows them as
tabs.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import http.client
import os
import re
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

from tallymark import Client

LANGUAGES = ("python", "js", "sh")
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PRINTED = re.compile(r"^ *(?:print\(.*\)  #|console\.log\(.*\); //) (.*)$", re.MULTILINE)


def blocks_of(page: str) -> list[tuple[str, str]]:
    """Return the kind and the text of every fenced block."""
    return _BLOCK.findall(page)


def steps_of(page: str) -> list[dict[str, str]]:
    """Return the steps of a page. Each has one block by its kind, or several alternatives."""
    steps: list[dict[str, str]] = []
    end = 0
    for found in _BLOCK.finditer(page):
        kind, text = found.groups()
        is_next = steps and not page[end : found.start()].strip()
        if is_next and kind in LANGUAGES and kind not in steps[-1] and set(steps[-1]) <= set(LANGUAGES):
            steps[-1][kind] = text
        else:
            steps.append({kind: text})
        end = found.end()
    return steps


def languages_of(page: str) -> list[str]:
    """Return the languages in which a page can be followed; none if it has nothing to run."""
    steps = steps_of(page)
    alternatives = [kind for kind in LANGUAGES if any(kind in step and len(step) > 1 for step in steps)]
    return alternatives or ["python"] * any(set(step) & {*LANGUAGES, "console"} for step in steps)


def promised_output(source: str) -> list[str]:
    """Return the lines that a snippet's comments say it prints."""
    return _PRINTED.findall(source)


@contextlib.asynccontextmanager
async def closing_clients() -> AsyncIterator[None]:
    """Close the blocking clients that snippets create. Their threads would run beside all later tests."""
    clients: list[Client] = []
    create = Client.__init__

    def create_and_note(client: Client, *arguments: Any, **options: Any) -> None:
        create(client, *arguments, **options)
        clients.append(client)

    try:
        with mock.patch.object(Client, "__init__", create_and_note):
            yield
    finally:
        for client in clients:
            await asyncio.to_thread(client.close)


async def run_python(source: str, address: str, names: dict[str, Any] | None = None) -> None:
    """Execute a snippet as if it stood in an async function; blocking clients and whole programs get a
    thread.
    """
    source = source.replace("localhost:7001", address)
    code = compile(source, "snippet", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    printed: list[str] = []
    names = {} if names is None else names
    names["print"] = lambda *values: printed.append(" ".join(map(str, values)))
    if "asyncio.run(" not in source and ("await" in source or "async " in source):
        result = eval(code, names)  # the result is a coroutine if the code awaits
        if result is not None:
            await result
    else:
        await asyncio.to_thread(exec, code, names)
    if promised := promised_output(source):
        assert printed == promised, f"{source}\nprinted {printed}"


def run_curl(line: str, address: str, folder: Path = Path()) -> None:
    """Send what a line with curl sends; the machine needn't have curl."""
    words = shlex.split(line)
    assert words[0] == "curl", line
    options = dict(zip(words[2::2], words[3::2], strict=True))
    body: str | bytes | None = options.pop("-d", None)
    if "--data-binary" in options:
        body = (folder / options.pop("--data-binary").removeprefix("@")).read_bytes()
    headers = dict(text.split(": ", 1) for name, text in options.items() if name == "-H")
    method = options.pop("-X", "GET" if body is None else "POST")
    assert set(options) <= {"-H"}, line
    path = words[1].removeprefix("http://").removeprefix("localhost:7080")
    connection = http.client.HTTPConnection(address, timeout=30)
    connection.request(method, path, body, headers)
    answer = connection.getresponse()
    text = answer.read().decode()
    connection.close()
    assert answer.status in {200, 201, 204}, f"{line}\n{text}"


async def run_command(line: str, address: str, folder: Path) -> None:
    """Run one command line as a user would."""
    words = shlex.split(line)
    assert words[0] == "tallymark", line
    environment = dict(os.environ, TALLYMARK_SERVER=address)
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tallymark_node.main",
        *words[1:],
        env=environment,
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    out, err = await process.communicate()
    assert process.returncode == 0, f"{line}\n{out.decode()}\n{err.decode()}"


async def run_in_process(line: str, address: str, _: Path) -> str:
    """Run one command line in the current folder, and return its output.

    A new process takes ten times as long.
    """
    from click.testing import CliRunner  # an installation of the SDK alone runs pages too

    from tallymark_node.main import cli

    words = shlex.split(line)
    assert words[0] == "tallymark", line
    result = await asyncio.to_thread(
        CliRunner().invoke, cli, words[1:], env={"TALLYMARK_SERVER": address}, catch_exceptions=False
    )
    assert result.exit_code == 0, f"{line}\n{result.output}"
    return result.output


async def run_javascript(source: str, address: str, folder: Path, package: Path) -> None:
    """Run a program that imports the JavaScript client."""
    source = source.replace("localhost:7080", address)
    modules = folder / "node_modules"
    modules.mkdir(exist_ok=True)
    if not (modules / "tallymark").exists():
        (modules / "tallymark").symlink_to(package)
    (folder / "snippet.mjs").write_text(source, encoding="utf-8")
    process = await asyncio.create_subprocess_exec(
        "node",
        "snippet.mjs",
        cwd=folder,
        env=os.environ | {"NO_COLOR": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    assert (process.returncode, output.splitlines()) == (0, promised_output(source)), output


@closing_clients()
async def run_page(
    page: str, language: str, node: Any, folder: Path, package: Path, command: Any = run_command
) -> None:
    """Run a page from top to bottom. Of alternatives, take that of a language, or else the first."""
    names: dict[str, Any] = {}
    steps = [
        (language, step[language]) if language in step else next(iter(step.items()))
        for step in steps_of(page)
    ]
    python = "".join(text for kind, text in steps if kind == "python")
    # Blocks of JavaScript run as one program, up to the next block of another kind; the lines that connect
    # begin each program.
    program = connecting = ""
    try:
        if language != "python" and python and "Client(" not in python:
            await run_python(
                'from tallymark import *\nclient = Client("localhost:7001").connect()', node.address, names
            )
        for kind, text in [*steps, ("", "")]:
            if kind == "js":
                program = (program or connecting) + text
                connecting += "".join(re.findall(r"^(?:import |const client = ).*\n", text, re.MULTILINE))
                continue
            if program:
                await run_javascript(program, node.api_address, folder, package)
                program = ""
            if kind == "python":
                ours = text.replace('Client("http://localhost:7080', f'Client("http://{node.api_address}')
                await run_python(ours, node.address, names)
            elif kind == "csv":
                (folder / "november.csv").write_text(text, encoding="utf-8")
            elif kind == "sh":
                for line in filter(None, text.splitlines()):
                    await asyncio.to_thread(run_curl, line, node.api_address, folder)
            elif kind == "console":
                ours = text.replace("--server http://localhost:7080", f"--server http://{node.api_address}")
                for line in filter(None, ours.splitlines()):
                    if line != "$ tallymark dev" and " run --role " not in line:  # those start servers
                        await command(line.removeprefix("$ "), node.address, folder)
    finally:
        if type(provider := names.get("openai")).__name__ == "OpenAI":
            provider.close()
