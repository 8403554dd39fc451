"""Runs Biome on each JavaScript file that `exempt.txt` doesn't list, and TypeScript on those that are source.

TypeScript sees a copy of the source, in which an exempt module has only the names of its exports. The types
that it would infer from code without JSDoc are often wrong, and would fail the files that import the module.
"""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

_HERE: Final = Path(__file__).parent
ROOT: Final = _HERE.parents[1]
_MODULES: Final = ROOT / ".tools/javascript/node_modules"

_SCRIPT: Final = re.compile(r"\.([cm]?[jt]s|[jt]sx)$")
_DECLARATIONS: Final = re.compile(r"\.d\.[cm]?ts$")
_NOT_SOURCE: Final = re.compile(r"(^|/)(tests?|examples)/")
_BROWSER_SOURCE: Final = "services/api/"  # the screens and the component, which have no globals of Node
_EXPORT: Final = re.compile(
    r"^export (?:(?:const|let|class|(?:async )?function\*?) ([\w$]+)|\{([^}]*)\})", re.MULTILINE
)
# The server puts this script together from the component's modules.
_SERVED_MODULES: Final = 'declare module "*/tallymark-usage.js";'


def exempt_files() -> list[str]:
    """Return the paths of the files that aren't checked."""
    lines = (_HERE / "exempt.txt").read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def findings(root: Path, exempt: Collection[str]) -> list[str]:
    """Return the reports of the checks that fail in a git repository."""
    scripts = _scripts(root)
    checked = [name for name in scripts if name not in exempt]
    source = [name for name in scripts if not _NOT_SOURCE.search(name)]
    in_browser = [name for name in source if name.startswith(_BROWSER_SOURCE)]
    return [
        *(f"{name} doesn't exist: remove it from exempt.txt" for name in exempt if name not in scripts),
        *_lint(root, checked),
        *_check_types(root, in_browser, exempt, types=[]),
        *_check_types(root, [name for name in source if name not in in_browser], exempt, types=["node"]),
    ]


def fix(root: Path, exempt: Collection[str]) -> list[str]:
    """Apply the linter's safe fixes, and return its report if errors remain."""
    return _lint(root, [name for name in _scripts(root) if name not in exempt], "--write")


def _scripts(root: Path) -> list[str]:
    """Return the JavaScript and TypeScript files that git doesn't ignore, tracked or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=root, text=True).split("\0")
    return sorted({name for name in names if _SCRIPT.search(name) and (root / name).is_file()})


def _lint(root: Path, names: Sequence[str], *options: str) -> list[str]:
    settings = f"--config-path={_HERE / 'biome.json'}", "--error-on-warnings", "--colors=off"
    return _run(root, "biome", "lint", *settings, *options, *names) if names else []


def _check_types(root: Path, source: Sequence[str], exempt: Collection[str], types: list[str]) -> list[str]:
    """Check the files of `source` that aren't exempt. `types` names the packages with their globals."""
    checked = [name for name in source if name not in exempt]
    if not checked:
        return []
    options = {
        "strict": True,
        "checkJs": True,
        "noEmit": True,
        "target": "es2022",
        "module": "preserve",
        "moduleDetection": "force",
        "lib": ["es2023", "dom", "dom.iterable"],
        "types": types,
        "typeRoots": [str(_MODULES / "@types")],
        "paths": {"railway/iac": [str(_MODULES / "railway/dist/iac/index.d.ts")]},
        # The option saves seconds, but also skips the declaration files of this repository.
        "skipLibCheck": not any(map(_DECLARATIONS.search, checked)),
    }
    files = {
        "tsconfig.json": json.dumps({"compilerOptions": options, "files": [*checked, "served.d.ts"]}),
        "served.d.ts": _SERVED_MODULES,
    }
    for name in source:
        text = (root / name).read_text(encoding="utf-8")
        if name in checked or _DECLARATIONS.search(name):
            files[name] = text
        else:  # a module's own declaration file has precedence
            files.setdefault(re.sub(r"\.([cm]?)js$", r".d.\1ts", name), _untyped_exports(text))
    with tempfile.TemporaryDirectory() as folder:
        for name, text in files.items():
            Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
            Path(folder, name).write_text(text, encoding="utf-8")
        return _run(Path(folder), "tsc", "--pretty", "false")


def _untyped_exports(module: str) -> str:
    """Return a declaration file in which each export of a module is a value and a type, both `any`."""
    names = [
        entry.split()[-1]
        for single, listed in _EXPORT.findall(module)
        for entry in (single or listed).split(",")
        if entry.strip()
    ]
    return "export {};\n" + "".join(
        f"export const {name}: any;\nexport type {name} = any;\n" for name in names
    )


def _run(folder: Path, tool: str, *arguments: str) -> list[str]:
    """Run a tool, and return its output if it fails."""
    done = subprocess.run(
        [_MODULES / ".bin" / tool, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    return [f"{tool} failed:\n{done.stdout}{done.stderr}"] if done.returncode else []
