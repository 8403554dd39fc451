"""The tests of the page guides/test-your-billing.md pass in a project of their own, under the real
runners.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from snippets import blocks_of

pytestmark = pytest.mark.ci

ROOT = Path(__file__).resolve().parents[2]
BLOCKS = blocks_of((ROOT / "docs/guides/test-your-billing.md").read_text(encoding="utf-8"))


def run_in_project(folder, language, name, *command):
    for kind, path in (("toml", folder / "tallymark.toml"), (language, folder / name)):
        path.parent.mkdir(exist_ok=True)
        path.write_text("\n\n".join(text for one, text in BLOCKS if one == kind), encoding="utf-8")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_python_tests_pass_on_two_workers(tmp_path):
    application = 'import os, tallymark\nclient = tallymark.Client(os.environ["TALLYMARK_SERVER"]).connect()'
    (tmp_path / "myapp.py").write_text(application)
    pytest_on_two = (
        sys.executable,
        "-m",
        "pytest",
        "-n",
        "2",
        "--strict-markers",
        "-W",
        "error",
        "-p",
        "no:asyncio",
    )
    assert "3 passed" in run_in_project(tmp_path, "python", "tests/test_billing.py", *pytest_on_two)


def test_the_javascript_tests_pass(tmp_path):
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules/tallymark").symlink_to(ROOT / "clients/js")
    output = run_in_project(tmp_path, "js", "billing.test.mjs", "node", "billing.test.mjs")
    assert "pass 2" in output
