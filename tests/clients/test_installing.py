"""Installations: the SDK beside other packages, at both ends of the versions that it names; the wheels; each
build of Python.
"""

import platform
import re
import struct
import sys
import tomllib
import zipfile
from collections import defaultdict

import pytest

from tallymark import AsyncClient, Event, MetricSchema
from tallymark_core.library import core
from tallymark_protocol.release import VERSION
from tests.plugins.tiers import rest_for_release

from .javascript import ROOT, run, started

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
OLDEST = [name.partition(",")[0].replace(">=", "==") for name in PROJECT["dependencies"]]
PYTHONS = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["classifiers"]))
PROGRAM = """
import asyncio, pathlib, sys
import google.cloud.storage
from snippets import blocks_of, run_python

for kind, text in blocks_of(pathlib.Path(sys.argv[1]).read_text()):
    if kind == "python":
        asyncio.run(run_python(text, sys.argv[2]))
"""
# `make pythons` links them, as `debian-3.15` or `conda-forge-3.15`.
BUILDS = sorted(path.name for path in ROOT.glob(".tools/pythons/*-3.*"))
QUICKSTART = """
import asyncio, pathlib, sys, types
from snippets import run_page

page, address, api_address = sys.argv[1:]
node = types.SimpleNamespace(address=address, api_address=api_address)
asyncio.run(run_page(pathlib.Path(page).read_text(), "python", node, pathlib.Path(), None))
"""


async def installed(folder, *packages, **environment):
    """Return the interpreter of a new environment into which pip has installed some packages."""
    python = folder / "venv/bin/python"
    await run(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=folder)
    pip = [sys.executable, "-m", "pip", "--python", python]
    await run(*pip, "install", "-q", "--no-compile", *packages, cwd=folder, **environment)
    return python


@pytest.mark.long
@pytest.mark.parametrize("others", rest_for_release([OLDEST, []], 1), ids=["oldest", "newest"])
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


def check_library_of_macos(library):
    """Assert that macOS 11 on ARM would load a library, and find each function of the core.

    See <mach-o/loader.h>.
    """
    magic, processor, _, kind, count = struct.unpack_from("<5I", library)
    assert (magic, processor, kind) == (0xFEEDFACF, 0x0100000C, 6)  # 64 bits, ARM, a dynamic library
    commands, position = defaultdict(list), 32
    for _ in range(count):
        command, size = struct.unpack_from("<2I", library, position)
        commands[command].append(library[position + 8 : position + size])
        position += size
    assert commands[0x1D], "a signature: macOS on ARM loads no code without"
    assert struct.unpack_from("<2I", commands[0x32][0]) == (1, 11 << 16)  # for macOS, from 11.0 on
    assert [needed[16:].rstrip(b"\0") for needed in commands[0xC]] == [b"/usr/lib/libSystem.B.dylib"]
    segments = [struct.unpack_from("<Q8xQ", segment, 16) for segment in commands[0x19]]
    assert not any(address % 16_384 or offset % 16_384 for address, offset in segments)
    symbols, count, names, _ = struct.unpack("<4I", commands[0x2][0])
    exported = {
        library[names + name : library.index(0, names + name)].decode()
        for name, flags in struct.iter_unpack("<IB11x", library[symbols : symbols + 16 * count])
        if flags == 0x0F  # external, and defined here
    }
    functions = {f"_tm_{name}" for name, value in vars(core).items() if hasattr(value, "restype")}
    assert len(functions) > 100
    assert functions <= exported


@pytest.mark.long
@pytest.mark.parametrize("version", PYTHONS)
async def test_all_packages_have_wheels_for_macos(version):
    """So `make demo` and `make test` compile nothing there but the core."""
    target = ["--python-platform=aarch64-apple-darwin", f"--python-version={version}", "--only-binary=:all:"]
    await run(
        sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--extra=test", *target, cwd=ROOT
    )


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_the_wheels_need_old_systems_only_and_serve_without_the_packages_of_buckets(tmp_path):
    await run("make", "wheels", f"DIST={tmp_path}", cwd=ROOT)
    assert (await run("sha256sum", "-c", "SHA256SUMS", cwd=tmp_path)).count("OK") == 4
    for machine, number in (("x86_64", 62), ("aarch64", 183)):
        with zipfile.ZipFile(
            tmp_path / f"tallymark-{VERSION}-py3-none-manylinux_2_17_{machine}.whl"
        ) as wheel:
            library = wheel.read("tallymark_core/native/tallymark_core.so")
        assert library[18] == number  # ELF's e_machine
        assert max(map(int, re.findall(rb"GLIBC_2\.(\d+)", library))) <= 17
    with zipfile.ZipFile(tmp_path / f"tallymark-{VERSION}-py3-none-macosx_11_0_arm64.whl") as wheel:
        check_library_of_macos(wheel.read("tallymark_core/native/tallymark_core.so"))
    wheel = tmp_path / f"tallymark-{VERSION}-py3-none-manylinux_2_17_{platform.machine()}.whl"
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


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("build", BUILDS or ["run `make pythons`"])
async def test_the_demo_and_the_quickstart_run_on_each_build_of_python(tmp_path, build):
    """Builds differ in what the module `os` has. The installation is the quickstart's."""
    await run((ROOT / ".tools/pythons" / build).resolve(), "-m", "venv", "venv", cwd=tmp_path)
    programs = tmp_path / "venv/bin"
    await run(programs / "pip", "install", "-q", "--no-compile", ".[local]", cwd=ROOT)
    shown = await run(programs / "tallymark", "demo", cwd=tmp_path)
    assert "For the invoices of" in shown
    assert "Traceback" not in shown
    assert "Warning" not in shown
    async with started(programs / "tallymark", "dev", "--port", "0", cwd=tmp_path) as server:
        ready = (await server.stdout.readline()).decode()
        addresses = re.search(r"^ready gateway=(\S+) .*api=http://(\S+)", ready)
        assert addresses, ready
        await run(
            programs / "python",
            *("-c", QUICKSTART, ROOT / "docs/start/quickstart.md", *addresses.groups()),
            cwd=tmp_path,
            PYTHONPATH=str(ROOT / "tests/scenarios"),
        )
        assert "12500" in (tmp_path / "overage.csv").read_text()
        server.terminate()
        assert await server.wait() == 0
