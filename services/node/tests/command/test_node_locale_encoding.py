"""The command's data is UTF-8 in any locale."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.ci

ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
# The streams of a Latin-1 locale, which few machines have installed.
LATIN_1 = {"LC_ALL": "C.UTF-8", "PYTHONIOENCODING": "latin-1"}


def output_of(server, locale, *arguments, stdin=b""):
    command = [sys.executable, "-m", "tallymark_node.main", *arguments, "--server", server]
    done = subprocess.run(command, input=stdin, capture_output=True, env=os.environ | locale, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode("utf-8")


ROWS = "customer,day,calls\nZoë,2025-04-01,5\n株式会社,2025-04-01,7\n".encode()


@pytest.mark.parametrize("locale", [ASCII, pytest.param(LATIN_1, marks=pytest.mark.long)])
def test_an_export_on_standard_output_is_utf8(server, tally, locale):
    """Also for names that the locale's encoding has, or lacks."""
    tally("ingest", "-", "--metric", "exported", "--yes", stdin=ROWS)
    exported = output_of(server, locale, "bills", "export", "2025-04", "--metric", "exported")
    assert "Zoë" in exported
    assert "株式会社" in exported


@pytest.mark.long
def test_standard_input_and_arguments_are_utf8_without_a_locale(server, tmp_path):
    """An argument may be a name or a path."""
    output_of(server, ASCII, "ingest", "-", "--metric", "piped", "--yes", stdin=ROWS)
    assert '"Zoë"' in output_of(server, ASCII, "usage", "Zoë", "piped", "--period", "2025-04", "--json")
    output_of(server, ASCII, "bills", "export", "2025-04", "--output", tmp_path / "März.csv")
    assert "Zoë" in (tmp_path / "März.csv").read_bytes().decode()
