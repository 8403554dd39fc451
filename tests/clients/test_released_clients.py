"""Programs that were written for released Go and JavaScript clients compile against today's.

Each archive in `released` is `git archive COMMIT clients docs/reference/javascript.md | xz`.
"""

import re
import shutil
import tarfile
from pathlib import Path

import pytest

from tests.integration.releases import LAST
from tests.plugins.tiers import rest_for_release

from .javascript import INSTALLED, PACKAGE, PROGRAMS, ROOT, each_tsc, install, run

pytestmark = pytest.mark.long

GO = INSTALLED / "python/bin/go"
MODULE = ROOT / "clients/go"
RELEASES = sorted(
    (Path(__file__).parent / "released").glob("*.tar.xz"), key=lambda path: not path.name.startswith(LAST)
)


@pytest.fixture(params=rest_for_release(RELEASES, 1), ids=lambda path: path.name.partition(".")[0])
def release(request, tmp_path):
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path / "release")
    return tmp_path / "release"


async def test_released_go_programs_compile(release):
    """The release's tests, examples and quickstart, around today's packages."""
    module = release / "clients/go"
    for package in ("alerts", "billing"):
        for path in set((module / package).glob("*.go")) - set((module / package).glob("*_test.go")):
            path.unlink()
        shutil.copytree(
            MODULE / package, module / package, ignore=shutil.ignore_patterns("*_test.go"), dirs_exist_ok=True
        )
    await run(GO, "vet", "./...", cwd=module, GOPROXY="off")


async def test_the_go_api_keeps_each_released_name_type_tag_and_order(release, tmp_path):
    await run(GO, "build", "-o", "list", PROGRAMS / "exported_api.go", cwd=tmp_path, GOPROXY="off")
    before, now = [
        (await run(tmp_path / "list", "alerts", "billing", cwd=module)).splitlines()
        for module in (release / "clients/go", MODULE)
    ]
    assert "billing.Bill field Usage []UsageLine " in before
    assert [line for line in now if line in set(before)] == before


@each_tsc
async def test_released_typescript_programs_compile(release, tmp_path, tsc):
    page = (release / "docs/reference/javascript.md").read_text()
    program = "".join(re.findall(r"^```js\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
    assert "new Client(" in program
    declared = "declare const process: { env: Record<string, string | undefined> };\n"
    (install(tmp_path) / "page.ts").write_text(declared + program)
    options = [
        "--strict",
        "--exactOptionalPropertyTypes",
        "--noEmit",
        "--module",
        "node16",
        "--target",
        "es2022",
    ]
    await run(tsc, *options, "page.ts", cwd=tmp_path)


async def test_the_typescript_declarations_keep_each_released_name_and_type(release):
    command = ("node", PROGRAMS / "exported_types.cjs", INSTALLED / "node_modules/typescript")
    before, now = [
        set((await run(*command, package / "src/index.d.ts", cwd=package)).splitlines())
        for package in (release / "clients/js", PACKAGE)
    ]
    assert "Bill.usage<0>.total: null" in before
    assert sorted(before - now) == []
