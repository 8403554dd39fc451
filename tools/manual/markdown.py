"""Markdown tables, and the comments that document the fields of a class."""

import ast
import inspect
import io
import textwrap
import tokenize
from collections.abc import Iterable, Sequence
from typing import NamedTuple


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table. A cell may contain line breaks and vertical bars."""
    lines = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in (head, *rows)]
    lines.insert(1, ["---"] * len(head))
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


class Field(NamedTuple):
    """An assignment in the body of a class."""

    name: str
    annotation: str
    value: str
    comment: str  # behind it, or else on the lines above it
    section: str  # the last comment `# --- Title` above it


def fields_of(kind: type) -> list[Field]:
    """Return the public fields of a class, as its source has them."""
    source = textwrap.dedent(inspect.getsource(kind))
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    comments = {
        token.start[0]: token.string.lstrip("# ") for token in tokens if token.type == tokenize.COMMENT
    }
    lines, found = source.splitlines(), []
    [definition] = ast.parse(source).body
    assert isinstance(definition, ast.ClassDef)
    for node in definition.body:
        if not isinstance(node, ast.AnnAssign | ast.Assign):
            continue
        name = ast.unparse(node.target if isinstance(node, ast.AnnAssign) else node.targets[0])
        first = node.lineno
        while lines[first - 2].lstrip().startswith("#") and not comments[first - 1].startswith("---"):
            first -= 1
        behind = [
            comments[line] for line in range(node.lineno, (node.end_lineno or 0) + 1) if line in comments
        ]
        above = [comments[line] for line in range(first, node.lineno)]
        sections = [text[4:] for line, text in comments.items() if line < first and text.startswith("--- ")]
        annotation = ast.unparse(node.annotation) if isinstance(node, ast.AnnAssign) else ""
        value = "" if node.value is None else ast.unparse(node.value)
        comment = " ".join(text for text in behind or above if not text.startswith(("noqa", "type:")))
        if not name.startswith("_") and not annotation.startswith("ClassVar"):
            found.append(Field(name, annotation, value, comment, sections[-1] if sections else ""))
    return found
