"""The manual and the README: every snippet runs, every command exists, and the generated pages are
current.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from pathlib import Path

import click
import pytest
from snippets import blocks_of, languages_of, run_command, run_in_process, run_page
from tools.manual.pages import generated

import tallymark
from tallymark_node import dev
from tallymark_node.config import SETTINGS, Settings
from tallymark_node.main import cli

ROOT = Path(__file__).resolve().parents[2]
PAGES = {
    str(path.relative_to(ROOT)).removeprefix("docs/"): path.read_text(encoding="utf-8")
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
}
# The snippets of these pages need more than a server, and have tests of their own.
TESTED_ELSEWHERE = {
    "guides/run-a-cluster.md": "tests/scenarios/test_deploy_page.py",
    "guides/deploy.md": "tests/containers/test_containers_deploy.py",
    "guides/grow.md": "tests/scenarios/test_move_page.py",
    "guides/kubernetes.md": "tests/containers/manifests.py",
    "guides/ai-product.md": "tests/models/test_guide.py",
    "guides/opentelemetry.md": "tests/clients/test_opentelemetry.py",
    "guides/proxy.md": "tests/scenarios/test_proxy_page.py",
    "guides/test-your-billing.md": "tests/scenarios/test_testing_page.py",
    "reference/javascript.md": "tests/clients/test_javascript.py",
    "reference/model-calls.md": "tests/models/test_guide.py",
    "reference/webhooks.md": "services/alerts/tests/test_alerts_webhook_end_to_end.py",
}


def runs_of(name: str) -> list[object]:
    """Return the runs of a page.

    Outside the quickstart, only the release tier starts a process for each command.
    """
    languages = languages_of(PAGES[name])
    if name == "start/quickstart.md" or all(kind != "console" for kind, _ in blocks_of(PAGES[name])):
        return [(name, kind, run_command) for kind in languages]
    return [
        *((name, kind, run_in_process) for kind in languages),
        *(pytest.param(name, kind, run_command, marks=pytest.mark.release) for kind in languages),
    ]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "language", "command"),
    [run for name in PAGES if name not in TESTED_ELSEWHERE for run in runs_of(name)],
)
async def test_every_snippet_runs(
    name: str, language: str, command: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with dev.running(Settings(port=0, data_dir=str(tmp_path / "data"))) as node, asyncio.timeout(120):
        await run_page(PAGES[name], language, node, tmp_path, ROOT / "clients/js", command)


@pytest.mark.parametrize(("name", "test"), TESTED_ELSEWHERE.items())
def test_other_pages_have_their_own_tests(name: str, test: str) -> None:
    assert name in (ROOT / test).read_text(encoding="utf-8")


@pytest.mark.parametrize("name", [name for name in PAGES if name != "reference/upgrade.md"])
def test_commands_have_their_present_names_and_options(name: str) -> None:
    """This covers commands in sentences, too, and blocks that no test can run."""
    page = PAGES[name]
    lines = re.findall(r"`(tallymark [a-z][^`]*)`", re.sub(r"```.*?```", "", page, flags=re.DOTALL))
    for kind, text in blocks_of(page):
        if kind in {"console", "shell", "sh"}:
            lines += re.findall(r"(?:^|\$ |&& |=\S+ |-- )(tallymark [a-z][^&\n']*)", text, re.MULTILINE)
    for line in lines:
        command, words = cli, shlex.split(line)[1:]
        if words[0] == "bench":
            continue
        while isinstance(command, click.Group) and words and not words[0].startswith("-"):
            assert words[0] in command.commands, line
            command = command.commands[words.pop(0)]
            assert not command.hidden, line
        known = {name for one in command.params for name in (*one.opts, *one.secondary_opts)} | {"--help"}
        assert {word for word in words if re.match(r"--\w", word)} <= known, line


@pytest.mark.parametrize("name", PAGES)
def test_named_files_and_make_targets_exist(name: str) -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for target in re.findall(r"(?:`|^)make ([\w-]+)(?=[ `\n])", PAGES[name]):
        assert re.search(rf"^{target}:", makefile, re.MULTILINE), target
    for path in re.findall(
        r"`((?:libs|services|tests|examples|clients|deploy|benchmarks)/[\w./@-]*)`", PAGES[name]
    ):
        assert (ROOT / path).exists() or path == "deploy/production/", path


def test_links_of_the_top_pages_lead_somewhere() -> None:
    """`make site` checks the links within the manual."""
    for page in [*ROOT.glob("*.md"), ROOT / "benchmarks/README.md"]:
        for link in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text(encoding="utf-8")):
            assert (page.parent / link).exists(), f"{page.name}: {link}"


@pytest.mark.ci
def test_generated_pages_are_current() -> None:
    for name, text in generated().items():
        assert PAGES[f"reference/{name}"] == text, "run `make docs`"


def test_every_setting_and_every_name_of_the_sdk_is_described() -> None:
    described = re.findall(r"^\| `(\w+)` \|[^|]*\| .{10,} \|$", PAGES["reference/settings.md"], re.MULTILINE)
    assert sorted(described) == sorted(SETTINGS)
    assert set(tallymark.__all__) <= set(re.findall(r"\w+", PAGES["reference/python-api.md"]))
    assert set(re.findall(r"rejected `(\w+)`", PAGES["reference/limits.md"])) <= set(
        tallymark.Reason.__members__
    )
