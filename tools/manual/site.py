"""Builds the site with Zensical: `python -m tools.manual.site FOLDER`.

Examples in several languages become tabs, and `llms.txt` is added. In the Markdown sources such examples are
plain code blocks that follow each other, so they read well in the repository, too.
"""

import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

_DOCS: Final = Path(__file__).parents[2] / "docs"
_CONFIG: Final = Path(__file__).with_name("zensical.toml")
_TITLES: Final = {"python": "Python", "js": "JavaScript", "sh": "curl"}
_BLOCK: Final = rf"^```({'|'.join(_TITLES)})\n(?:(?!^```).)*^```\n"
_ALTERNATIVES: Final = re.compile(rf"{_BLOCK}(?:\n{_BLOCK})+", re.MULTILINE | re.DOTALL)


def _tabs(found: re.Match[str]) -> str:
    blocks = re.finditer(_BLOCK, found[0], re.MULTILINE | re.DOTALL)
    return "\n".join(f'=== "{_TITLES[block[1]]}"\n\n{textwrap.indent(block[0], "    ")}' for block in blocks)


def _files(entry: Any) -> Iterator[str]:
    if isinstance(entry, str):
        yield entry
    else:
        for below in entry.values() if isinstance(entry, dict) else entry:
            yield from _files(below)


def _llms_txt() -> str:
    project = tomllib.loads(_CONFIG.read_text(encoding="utf-8"))["project"]
    lines = [f"# {project['site_name']}", "", f"> {project['site_description']}"]
    for part in project["nav"][1:]:
        lines += ["", f"## {next(iter(part))}", ""]
        for name in _files(part):
            [title, *_] = re.findall(r"^# (.*)", (_DOCS / name).read_text(encoding="utf-8"), re.MULTILINE)
            lines.append(f"- [{title}]({name})")
    return "\n".join(lines) + "\n"


def build(site: Path) -> None:
    """Build the site into a folder, with the Markdown sources beside the pages.

    A broken link fails the build.
    """
    with tempfile.TemporaryDirectory() as folder:
        project = Path(folder)
        shutil.copy(_CONFIG, project)
        for page in shutil.copytree(_DOCS, project / "docs").rglob("*.md"):
            page.write_text(_ALTERNATIVES.sub(_tabs, page.read_text(encoding="utf-8")), encoding="utf-8")
        subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=project, check=True)
        shutil.copytree(project / "site", site, dirs_exist_ok=True)
    shutil.copytree(_DOCS, site, dirs_exist_ok=True)
    (site / "llms.txt").write_text(_llms_txt(), encoding="utf-8")


if __name__ == "__main__":
    build(Path(sys.argv[1]))
