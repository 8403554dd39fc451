"""The page on the Python SDK's names, from their signatures and docstrings."""

import ast
import enum
import inspect
import re
import textwrap
from collections.abc import Iterator
from itertools import compress
from typing import Any

import tallymark
from tallymark.testing import Server
from tools.manual.markdown import fields_of, table

_HEAD = """\
# Python API

Everything that `from tallymark import …` provides, and `Server` from `tallymark.testing`. \
[Python](python.md) explains clients, units and retries.

`Client` has the methods of `AsyncClient` without `await`. So do its parts, such as `client.metrics`. These \
classes are the blocking
counterparts of the asynchronous ones below:"""
_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\n((?:    .*\n?|\n)*)", re.MULTILINE)


def _section(found: re.Match[str]) -> str:
    items = re.split(r"\n(?=\S)", textwrap.dedent(found[2]).strip())
    lines = [re.sub(r"^([\w, *]+):", r"`\1`:", " ".join(item.split())) for item in items]
    return f"{found[1]}:\n\n" + "".join(f"- {line}\n" for line in lines) + "\n"


def _text(thing: Any) -> str:
    return _SECTION.sub(_section, inspect.getdoc(thing) or "").replace("::\n", ":\n").strip()


def _signature(function: Any) -> str:
    [node] = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    node.args.args = [one for one in node.args.args if one.arg not in {"self", "cls"}]
    public = [not one.arg.startswith("_") for one in node.args.kwonlyargs]
    node.args.kwonlyargs = [*compress(node.args.kwonlyargs, public)]
    node.args.kw_defaults = [*compress(node.args.kw_defaults, public)]
    returns = f" -> {ast.unparse(node.returns)}" if node.returns else ""
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    line = f"{keyword} {node.name}({ast.unparse(node.args)}){returns}"
    return "```text\n" + textwrap.fill(line, 110, subsequent_indent="    ", break_on_hyphens=False) + "\n```"


def _own_classes(kind: type) -> list[type]:
    return [base for base in reversed(kind.__mro__) if base.__module__.startswith("tallymark")]


def _class(name: str, kind: type) -> Iterator[str]:
    yield f"## {name}"
    yield _text(kind)
    own = [kind] if issubclass(kind, Exception) else _own_classes(kind)
    members = {key: value for base in own for key, value in vars(base).items() if not key.startswith("_")}
    members = {
        key: value
        for key, value in members.items()
        if "For internal use" not in (inspect.getdoc(value) or "")
    }
    fields = [
        field for base in own for field in fields_of(base) if "internal use" not in field.comment.lower()
    ]
    fields = list({field.name: field for field in fields}.values())
    if issubclass(kind, enum.Enum):
        yield table(("member", "meaning"), [(f"`{one.name}`", one.comment) for one in fields])
        return
    rows = [
        (
            f"`{one.name}`",
            f"`{_plain_type(one.annotation)}`",
            one.value and f"`{one.value}`",
            one.comment,
        )
        for one in fields
    ]
    rows += [
        (f"`{key}`", f"`{value.fget.__annotations__.get('return', '')}`", "", _text(value))
        for key, value in members.items()
        if isinstance(value, property) and value.fget is not None
    ]
    if name == "AsyncClient":  # its attributes are made in `__init__`
        made = re.findall(r"self\.([a-z]\w*) = (Async\w+)\(", inspect.getsource(kind))
        yield table(
            ("part", "class"), [(f"`client.{key}`", f"[{part}](#{part.lower()})") for key, part in made]
        )
    elif rows:
        yield table(("field", "type", "default", "meaning"), rows)
    for key, member in sorted(members.items()):
        function = getattr(member, "__func__", member)
        if inspect.isfunction(function):
            yield f"### {name}.{key}"
            yield _signature(function)
            yield _text(function)


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    names = {name: getattr(tallymark, name) for name in tallymark.__all__}
    blocking = [
        name
        for name, thing in names.items()
        if getattr(thing, "__module__", "").startswith("tallymark.blocking")
    ]
    yield _HEAD
    yield ", ".join(f"`{name}`" for name in blocking) + "."
    for name in sorted(
        names.keys() - set(blocking),
        key=lambda name: (name != "AsyncClient", not name.startswith("Async"), name),
    ):
        thing = names[name]
        if isinstance(thing, type):
            yield from _class(name, thing)
        else:
            yield f"## {name}"
            if inspect.isfunction(thing):
                yield _signature(thing)
            yield _text(thing)
    yield from _class("Server", Server)


def _plain_type(annotation: str) -> str:
    return (
        annotation.replace("ScaledInt", "int")
        .replace("ScaledFloat", "float")
        .replace("Amount", "int | Decimal")
    )
