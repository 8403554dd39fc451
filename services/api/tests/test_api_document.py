"""The API answers as its own description says, whatever it is asked."""

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tallymark_api.pages.openapi import describe
from tallymark_api.route_table import ROUTES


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
