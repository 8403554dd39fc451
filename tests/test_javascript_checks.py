"""`make check` lints new JavaScript files, and checks the types of those that are source."""

import json
import re
import subprocess

import pytest
from tools.javascript.checks import ROOT, exempt_files, findings, fix

pytestmark = pytest.mark.ci

SCREENS = "services/api/tallymark_api/screens"
COMPONENT = "services/api/tallymark_api/component"
CLIENT = "clients/js/src"
# It has errors of both kinds, and TypeScript would infer that `pad` has no option `width`.
OLDER = """export function pad(text, { fill = " ", width } = {}) {
  debugger;
  return text.padStart(width, fill);
}
"""
CLEAN = """import { pad } from "./older.js";

/** @param {number} count */
export const label = (count) => pad(count.toFixed(), { width: 8 });
"""


@pytest.fixture(scope="module", autouse=True)
def _tools():
    subprocess.run(["make", "--silent", ".tools/javascript/.done"], cwd=ROOT, check=True)


def repository(folder, files):
    """Write new files, and an exempt file into each folder of source. Return the arguments of a check."""
    older = {f"{source}/older.js": OLDER for source in (SCREENS, COMPONENT, CLIENT)}
    for name, text in (older | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
    return folder, list(older)


def test_clean_new_files_pass_though_they_import_exempt_files(tmp_path):
    files = {f"{source}/new.js": CLEAN for source in (SCREENS, COMPONENT, CLIENT)}
    files[f"{SCREENS}/page.js"] = (
        'import { h } from "/tallymark-usage.js";\n\ndocument.body.append(h("p"));\n'
    )
    files[f"{CLIENT}/files.js"] = 'export const files = globalThis.process?.getBuiltinModule("node:fs");\n'
    files["tests/untyped.mjs"] = "export const twice = (value) => 2 * value;\n"
    exempt = [name for name in exempt_files() if name.startswith((SCREENS, COMPONENT))]
    files |= {name: (ROOT / name).read_text() for name in exempt}
    files["services/api/all_exports.js"] = "".join(
        f'export {{ {export} as {export}_{number} }} from "../../{name}";\n'
        for number, name in enumerate(exempt)
        for export in re.findall(r"^export [a-z* ]+ (\w+) ?[=({]", files[name], re.MULTILINE)
    )
    root, older = repository(tmp_path, files)
    assert findings(root, [*older, *exempt]) == []


def test_a_lint_error_fails_a_new_file_wherever_it_is(tmp_path):
    names = [f"{SCREENS}/new.js", "tests/new.cjs", "clients/js/examples/new.mjs", "tests/screens/new.jsx"]
    [report] = findings(*repository(tmp_path, dict.fromkeys(names, "debugger;\n")))
    assert set(re.findall(r"(\S+):1:1 lint/suspicious/noDebugger", report)) == set(names)


def test_a_type_error_fails_a_new_file_of_source(tmp_path):
    files = {
        f"{SCREENS}/wrong_type.js": CLEAN.replace("{number}", "{string}"),
        f"{SCREENS}/global_of_node.js": "export const home = process.env.HOME;\n",
        f"{COMPONENT}/no_jsdoc.js": "export const twice = (value) => 2 * value;\n",
        f"{CLIENT}/wrong_import.js": 'export { padded } from "./older.js";\n',
    }
    report = "".join(findings(*repository(tmp_path, files)))
    assert set(re.findall(r"(\S+)\(\d+,\d+\): error TS", report)) == set(files)


def test_the_exempt_files_must_exist(tmp_path):
    root, older = repository(tmp_path, {})
    assert findings(root, [*older, "gone.js"]) == ["gone.js doesn't exist: remove it from exempt.txt"]


def test_fixing_changes_only_new_files(tmp_path):
    text = "let count = 1;\nconsole.log(count);\n"
    root, older = repository(tmp_path, {"tests/new.js": text, "tests/older.js": text})
    assert fix(root, [*older, "tests/older.js"]) == []
    assert [(root / "tests" / name).read_text()[:3] for name in ("new.js", "older.js")] == ["con", "let"]


def test_the_check_has_the_typescript_of_the_clients_tests():
    own, other = (
        json.loads((ROOT / folder / "package.json").read_text())["dependencies"]
        for folder in ("tools/javascript", "tests/clients/programs")
    )
    assert other["typescript-7"] == f"npm:typescript@{own['typescript']}"
