"""Each worked example of the reference has a test, and that test has all of the example's numbers.

A worked example is a block quote that begins with its title:

    > **Example: an upgrade on 16 April.** Acme has used 12,000 …

If this example is in `docs/reference/plans.md`, its test is `test_an_upgrade_on_16_april` in
`test_plans_examples.py`.
"""

import ast
import re
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PAGES = {
    path.stem: path.read_text(encoding="utf-8") for path in (HERE.parents[1] / "docs/reference").glob("*.md")
}
EXAMPLE = re.compile(r"^> \*\*Example: (.+?)\.\*\*(.*(?:\n>.*)*)", re.MULTILINE)


def numbers_in(text):
    """Return the runs of digits as integers. 12,000 and 12_000 are one number, and 1.50 is two."""
    return {int(digits) for digits in re.findall(r"\d+", re.sub(r"(?<=\d)[,_](?=\d{3}(?!\d))", "", text))}


def examples_of(page):
    """Return the numbers of each example, by the name of its test."""
    found = EXAMPLE.findall(page)
    examples = {
        "test_" + re.sub(r"\W+", "_", title.lower().replace("'", "")).strip("_"): numbers_in(
            re.sub(r"\]\([^)]*\)", "", text)
        )
        for title, text in found
    }
    assert len(examples) == len(found), "two examples have one title"
    assert len(found) == page.count("**Example"), "an example lacks `> **Example: its title.**`"
    return examples


def code_of_tests(source):
    """Return the numbers in the code of each test, by its name. Comments and docstrings don't count."""
    return {
        node.name: numbers_in(
            " ".join(map(ast.unparse, node.decorator_list + node.body[bool(ast.get_docstring(node)) :]))
        )
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    }


def test_a_number_that_only_a_comment_has_is_missing():
    examples = examples_of("> **Example: Acme's 2nd month.** On 5 May, Acme uses 12,000.\n> 3 are left.\n\n7")
    tests = code_of_tests('def test_acmes_2nd_month():\n    "3"\n    use("2027-05-05", 12_000)  # 3\n')
    assert examples["test_acmes_2nd_month"] - tests["test_acmes_2nd_month"] == {3}


@pytest.mark.parametrize("name", sorted(name for name, page in PAGES.items() if "**Example" in page))
def test_each_example_has_a_test_with_its_numbers(name):
    examples = examples_of(PAGES[name])
    tests = code_of_tests((HERE / f"test_{name.replace('-', '_')}_examples.py").read_text(encoding="utf-8"))
    assert sorted(tests) == sorted(examples)
    assert {test: missing for test in examples if (missing := examples[test] - tests[test])} == {}
