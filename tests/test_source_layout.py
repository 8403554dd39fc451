"""Rules for the source that no linter checks: the size of folders, and private names across packages.

Ruff's SLF001 checks private attributes; these tests check imports and keywords.
"""

import re
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = [
    *ROOT.glob("libs/*/tallymark*"),
    *ROOT.glob("services/*/tallymark*"),
    *ROOT.glob("benchmarks/tallymark*"),
]
FILES_MAX = 35
IMPORT = re.compile(r"from (tallymark\w*)([\w.]*) import (\([^)]*\)|.*)")
PRIVATE = re.compile(r"(?<!as )\b_[a-zA-Z]\w*")
# An argument that only the SDK's `internal` module may pass.
KEYWORD = re.compile(r"[( ](_[a-z]\w*)=")


def private_names_in(source, package):
    """Return the private names that a module imports from other packages, and its private keywords."""
    imported = [path + " " + names for other, path, names in IMPORT.findall(source) if other != package]
    return PRIVATE.findall(" ".join(imported)) + ([] if package == "tallymark" else KEYWORD.findall(source))


def test_private_names_are_recognised():
    source = "from tallymark._a import b as _c\nfrom tallymark.d import (\n_e,\n)\nf(g, _h=1)\n"
    assert private_names_in(source, "tallymark_api") == ["_a", "_e", "_h"]
    assert private_names_in(source, "tallymark") == []


def test_no_package_imports_or_passes_private_names_of_another_package():
    assert PACKAGES
    found = {
        str(path.relative_to(ROOT)): names
        for package in PACKAGES
        for path in package.rglob("*.py")
        if (names := private_names_in(path.read_text(encoding="utf-8"), package.name))
    }
    assert found == {}


def test_no_folder_has_too_many_files_to_survey():
    roots = [*PACKAGES, ROOT / "clients/go", ROOT / "clients/js/src", ROOT / "tools"]
    files = [path for root in roots for path in root.rglob("*.*") if path.suffix != ".pyc"]
    counts = Counter(path.parent for path in files if path.is_file())
    assert {folder: count for folder, count in counts.items() if count > FILES_MAX} == {}


def test_the_nodes_tests_lie_in_folders_by_subject():
    tests = ROOT / "services/node/tests"
    counts = Counter(path.parent for path in tests.rglob("*.py"))
    assert tests not in counts
    assert max(counts.values()) <= FILES_MAX
