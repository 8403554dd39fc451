"""Builds the native core's fuzz targets (in the `fuzz` folder), and runs one target from the command line.

usage: python libs/core/fuzzing.py TARGET [--seconds SECONDS] [--seed SEED]

libFuzzer generates the inputs if clang provides it. Otherwise a simple mutation loop runs under gcc's
sanitizers. An input that crashes a target is saved in the target's folder in `fuzz/corpus`, with a name that
starts with `found-`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import compiling

FUZZ = Path(__file__).parent / "fuzz"
CORPUS = FUZZ / "corpus"
SANITIZERS = ("-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=undefined")
ENVIRONMENT = {**os.environ, "ASAN_OPTIONS": "allocator_may_return_null=1"}
_RUNS = 2_000  # inputs for each start of the mutation loop


def build_targets(
    program: Path,
    compiler: Sequence[str] = ("gcc",),
    flags: Sequence[str] = SANITIZERS,
    *,
    has_engine: bool = False,
) -> None:
    """Compile the fuzz targets and the core into one program.

    It uses libFuzzer if `has_engine` is set, and `driver.c` otherwise.

    Raises:
        CompileError: the compiler refuses the sources, or lacks the engine.
    """
    left_out = "driver.c" if has_engine else "engine.c"
    targets = [source for source in sorted(FUZZ.glob("*.c")) if source.name != left_out]
    flags = (*flags, "-D_GNU_SOURCE", *(["-fsanitize=fuzzer"] if has_engine else []))
    compiling.build(compiler, [*compiling.core_sources(), *targets], program, flags)


def loop_command(program: Path, target: str, *, runs: int, seed: int, last: Path) -> list[str]:
    """Return the command that runs mutations of a target's inputs.

    `last` is the file for the present input.
    """
    return [str(program), str(CORPUS), target, str(runs), str(seed), str(last)]


def _loop(program: Path, target: str, seconds: float, seed: int, found: Path) -> int:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        command = loop_command(program, target, runs=_RUNS, seed=seed, last=program.with_name("last"))
        if status := subprocess.run(command, env=ENVIRONMENT, check=False).returncode:
            shutil.copyfile(program.with_name("last"), found / f"found-{seed}")
            print(f"the input is {found / f'found-{seed}'}")
            return status
        seed += 1
    print(f"nothing found; the next seed is {seed}")
    return 0


def main() -> int:
    """Fuzz a target for some time."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("target", choices=sorted(folder.name for folder in CORPUS.iterdir()))
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    found = CORPUS / args.target
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "fuzz")
        try:
            build_targets(program, ("clang",), has_engine=True)
        except compiling.CompileError, FileNotFoundError:
            build_targets(program)
            return _loop(program, args.target, args.seconds, args.seed, found)
        inputs = Path(folder, "inputs")
        inputs.mkdir()
        command = [
            program,
            f"-max_total_time={args.seconds}",
            f"-seed={args.seed}",
            f"-artifact_prefix={found}/found-",
        ]
        environment = {**ENVIRONMENT, "FUZZ_TARGET": args.target}
        return subprocess.run([*command, inputs, found], env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
