"""The generated gRPC code matches the .proto files."""

import importlib.util
from pathlib import Path

import pytest

import tallymark_runtime

pytestmark = pytest.mark.ci


def test_the_generated_code_is_up_to_date(tmp_path):
    """If this test fails, run `make proto`."""
    package = Path(tallymark_runtime.__file__).parent
    spec = importlib.util.spec_from_file_location("generate", package.parent / "proto" / "generate.py")
    generator = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(generator)
    generator.generate(tmp_path / "generated")

    def read(folder):
        return {str(path.relative_to(folder)): path.read_text() for path in sorted(folder.rglob("*.py"))}

    assert read(tmp_path / "generated") == read(package / "generated")
