"""The API answers as its own description says, whatever it is asked."""

import json
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Annotated

import msgspec
import pytest

from tallymark_api.pages.openapi import describe
from tallymark_api.route_table import ROUTES
from tallymark_documents.fields.schemas import schema_components


@pytest.mark.long
@pytest.mark.timeout(300)
def test_no_answer_lies_outside_the_document(node, tmp_path):
    """Schemathesis makes requests from the document, good and bad ones.

    Rules that the document can't express, such as which dimensions a metric has, refuse good ones, too.
    """
    done = subprocess.run(
        [
            Path(sys.executable).parent / "st",
            "run",
            f"http://{node.api_address}/openapi.json",
            "--max-examples=20",
            "--exclude-checks=positive_data_acceptance",
            "--request-timeout=30",
            "--seed=1",
            "--no-color",
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-5_000:]
    document = json.loads(urllib.request.urlopen(f"http://{node.api_address}/openapi.json").read())
    assert f"Tested: {sum(map(len, document['paths'].values()))}\n" in done.stdout


def test_generators_find_a_name_for_each_operation_and_document():
    """Two classes with one name would be named by their modules, which generators cut off again."""
    document = describe(ROUTES, "0")
    names = [operation["operationId"] for path in document["paths"].values() for operation in path.values()]
    assert len(set(names)) == len(names)
    assert [name for name in document["components"]["schemas"] if "." in name] == []


class Described(msgspec.Struct):
    """A document.

    wrapped: this line isn't a field.
    """

    behind: int  # a comment behind its field; None: none
    # A comment above
    # its field.
    above: Annotated[str, msgspec.Meta(description="That of the type.")] = msgspec.field(name="from")
    wrapped: tuple[
        int,
        int,
    ]  # Behind the last line.
    plain: int  # type: ignore[misc]


class Inheriting(Described):
    """A document that declares a field again."""

    behind: int


def test_the_comment_of_a_field_is_its_description():
    _, components = schema_components([list[Described | None], Inheriting], "{name}")
    own, inherited = (
        {name: one.get("description") for name, one in components[kind]["properties"].items()}
        for kind in ("Described", "Inheriting")
    )
    assert own == {
        "behind": "A comment behind its field; null: none.",
        "from": "A comment above its field.",
        "wrapped": "Behind the last line.",
        "plain": None,
    }
    assert inherited == own | {"behind": None}
