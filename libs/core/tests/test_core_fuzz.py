"""Runs the native core's fuzz targets under gcc's sanitizers.

The core must handle any bytes from the network or a disk.
"""

import runpy
import subprocess
from pathlib import Path

import pytest

FUZZING = runpy.run_path(str(Path(__file__).parents[1] / "fuzzing.py"))
# Mutations of the corpus for each target: about ten seconds each.
RUNS = {
    "archive_texts": 60_000,
    "chunks": 12_000,
    "id_files": 25_000,
    "payloads": 8_000,
    "records": 10_000,
    "snapshots": 25_000,
    "cell_files": 15_000,
    "dimension_files": 40_000,
}

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """Return the program with all targets."""
    path = tmp_path_factory.mktemp("fuzz") / "fuzz"
    FUZZING["build_targets"](path)
    return path


def finish(command):
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(command, env=FUZZING["ENVIRONMENT"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5_000:]
    return done.stdout


def test_each_input_of_the_corpus_passes(program):
    """The corpus has inputs for every target, including those that once caused a crash."""
    answers = finish([program, FUZZING["CORPUS"]]).splitlines()
    assert {answer.split("/")[0] for answer in answers} == set(RUNS)


@pytest.mark.parametrize("target", RUNS)
def test_mutations_of_the_corpus_pass(program, target, tmp_path):
    """A failure leaves its input in `last`: keep it in the target's folder of the corpus."""
    finish(FUZZING["loop_command"](program, target, runs=RUNS[target], seed=1, last=tmp_path / "last"))


@pytest.mark.release
def test_arm_gives_the_same_answers(program, tmp_path):
    """The core compiles for 64-bit ARM, and answers there to every input of the corpus as it does here."""
    arm, corpus = tmp_path / "fuzz", FUZZING["CORPUS"]
    FUZZING["build_targets"](arm, FUZZING["compiling"].zig_compiler("aarch64-linux-gnu.2.17"), ())
    answers = finish(["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", arm, corpus])
    assert answers == finish([program, corpus])
