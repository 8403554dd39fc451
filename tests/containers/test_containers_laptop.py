"""The README's two lines for a laptop: the image serves the quickstart to the host, and a volume keeps the
data.
"""

import contextlib
import re
import shlex
import subprocess
import sys
import types

import pytest
from engine import BASE_IMAGE, IMAGE, LABEL, ROOT, connected, wait_until

from tallymark import AsyncClient

sys.path.insert(0, str(ROOT / "tests/scenarios"))
from snippets import run_page

pytestmark = pytest.mark.release

LINES = re.compile(r"^(docker build .*)\n(docker run .*)$", re.MULTILINE)


def docker(line: str) -> str:
    return subprocess.run(
        shlex.split(line), cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True
    ).stdout.strip()


@contextlib.asynccontextmanager
async def serving(line: str):
    """Run a container until the block ends."""
    with connected() as engine:
        container = engine.containers.get(docker(line.replace(" run ", f" run -d --label {LABEL}=1 ")))
        await wait_until(lambda: b"ready gateway=" in container.logs(), "the line `ready`")
        yield
        container.stop()


@pytest.mark.timeout(900)
async def test_the_readmes_container_serves_the_quickstart_and_keeps_its_data(tmp_path, monkeypatch):
    """The test changes the base image and the names. Like the compose file, it needs its ports free."""
    ((build, run),) = LINES.findall((ROOT / "README.md").read_text())
    assert LINES.findall((ROOT / "docs/start/install.md").read_text()) == [(build, run)]
    docker(build.replace("-t tallymark", f"-t {IMAGE} --build-arg BASE_IMAGE={BASE_IMAGE}"))
    volume = docker(f"docker volume create --label {LABEL}=1")
    run = run.replace("-v tallymark:", f"-v {volume}:").replace(" tallymark dev", f" {IMAGE} dev")
    node = types.SimpleNamespace(address="localhost:7001", api_address="localhost:7080")
    monkeypatch.chdir(tmp_path)
    for language in ("python", "sh"):
        async with serving(run), AsyncClient(node.address) as client:
            if language == "sh":  # another container
                assert (await client.query_realtime("initech", "calls")).total == 25
            await run_page((ROOT / "docs/start/quickstart.md").read_text(), language, node, tmp_path, None)
            assert await client.webhooks.list() == []  # the alerts role answers
            assert "12500" in (tmp_path / "overage.csv").read_text()
