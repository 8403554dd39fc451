"""The measurements of the continuous backup run at their smallest sizes."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


def run(*words):
    command = [sys.executable, "-m", "tallymark_bench.bucket.run", *map(str, words)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_calls_are_measured():
    assert "events a second" in run("rates", "columns", "--pairs=1")
    assert "a local take: median" in run("waiting", "--bucket=light", "--pairs=1")


def test_idle_requests_are_counted():
    lines = run("idle", "--seconds=3", "--settle=15").splitlines()
    assert "HEAD" in lines[-1]
    assert "PUT" not in lines[0]


def test_a_prepared_day_is_restored(tmp_path):
    run("prepare", tmp_path, "--accounts=100", "--months=1", "--seconds=50")
    assert "takes are answered after" in run("recover", tmp_path)
