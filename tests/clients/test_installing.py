"""Installations: the SDK beside other packages, at both ends of the versions that it names; the wheels; each version of Python."""

import os
import platform
import re
import sys
import tomllib
import zipfile

import pytest

from tallymark import AsyncClient, Event, MetricSchema

from .javascript import ROOT, run, started

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
OLDEST = [name.partition(",")[0].replace(">=", "==") for name in PROJECT["dependencies"]]
PYTHONS = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["classifiers"]))
# The SDK, a server behind its HTTP API, and a cluster under faults: the code that depends most on asyncio's version.
ON_EVERY_PYTHON = [
    "libs/client",
    "libs/framing",
    "services/api/tests/test_api_routes.py",
    "services/api/tests/test_api_file_limits.py",
    "tests/sim/calls/test_sim_calls.py::test_sim_calls",
]
PROGRAM = """
import asyncio, pathlib, sys
import google.cloud.storage
from snippets import blocks_of, run_python

for kind, text in blocks_of(pathlib.Path(sys.argv[1]).read_text()):
    if kind == "python":
        asyncio.run(run_python(text, sys.argv[2]))
"""


async def installed(folder, *packages, **environment):
    """Return the interpreter of a new environment into which pip has installed some packages."""
    python = folder / "venv/bin/python"
    await run(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=folder)
    pip = [sys.executable, "-m", "pip", "--python", python]
    await run(*pip, "install", "-q", "--no-compile", *packages, cwd=folder, **environment)
    return python


@pytest.mark.long
@pytest.mark.parametrize("others", [OLDEST, []], ids=["oldest", "newest"])
async def test_the_sdk_works_beside_googles_client(node, tmp_path, others):
    python = await installed(tmp_path, ROOT, "google-cloud-storage", *others, TALLYMARK_CORE="0")
    await run(
        python,
        "-c",
        PROGRAM,
        ROOT / "docs/reference/python.md",
        node.address,
        cwd=tmp_path,
        PYTHONPATH=str(ROOT / "tests/scenarios"),
    )


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_the_wheels_need_an_old_glibc_only_and_serve_without_the_packages_of_buckets(tmp_path):
    await run("make", "wheels", f"DIST={tmp_path}", cwd=ROOT)
    assert (await run("sha256sum", "-c", "SHA256SUMS", cwd=tmp_path)).count("OK") == 3
    for machine, number in (("x86_64", 62), ("aarch64", 183)):
        with zipfile.ZipFile(tmp_path / f"tallymark-0.1.0-py3-none-manylinux_2_17_{machine}.whl") as wheel:
            library = wheel.read("tallymark_core/native/tallymark_core.so")
        assert library[18] == number  # ELF's e_machine
        assert max(map(int, re.findall(rb"GLIBC_2\.(\d+)", library))) <= 17
    wheel = tmp_path / f"tallymark-0.1.0-py3-none-manylinux_2_17_{platform.machine()}.whl"
    command = (await installed(tmp_path, f"{wheel}[local]")).with_name("tallymark")
    async with started(command, "dev", "--port", "0", cwd=tmp_path) as server:
        address = re.search(r"gateway=(\S+)", (await server.stdout.readline()).decode())[1]
        async with AsyncClient(address) as client:
            await client.metrics.create(MetricSchema(code="calls"))
            await client.ingest(Event("acme", "calls"))
            assert (await client.query_realtime("acme", "calls")).total == 1
        async with started(
            command, "backup", "s3://bucket/backup", "--server", address, cwd=tmp_path
        ) as backup:
            assert b"pip install '.[server]'" in (await backup.communicate())[0]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", sorted(set(PYTHONS) - {"{}.{}".format(*sys.version_info)}))
async def test_another_version_of_python_passes_the_tests(tmp_path, version):
    needed = re.compile("(hypothesis|psutil|pytest(-asyncio|-timeout)?)==")
    tools = filter(needed.match, PROJECT["optional-dependencies"]["test"])
    # The pip of one Python need not run on a later one.
    uv, python = [sys.executable, "-m", "uv"], tmp_path / "bin/python"
    await run(*uv, "venv", "--python", ROOT / ".tools/pythons" / version, tmp_path, cwd=ROOT)
    await run(*uv, "pip", "install", "--python", python, ".[local]", *tools, cwd=ROOT, TALLYMARK_CORE="0")
    # The checkout has a compiled core.
    sources = os.pathsep.join(
        str(ROOT / folder) for folder in PYPROJECT["tool"]["hatch"]["build"]["dev-mode-dirs"]
    )
    printed = await run(
        python, "-m", "pytest", "--tier=quick,ci", *ON_EVERY_PYTHON, cwd=ROOT, PYTHONPATH=sources
    )
    assert f"Python {version}." in printed
