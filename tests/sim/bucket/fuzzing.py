"""Start servers on damaged and forged buckets and marks, as `make fuzz TARGET=bucket` does.

BUCKET-8: a start must restore or raise a `TallymarkError`, in bounded time and memory, and name no file
outside its folders. Unless checksums were forged, a restore without a warning must give the undamaged data.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import signal
import sys
import time
import traceback
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from typing import Any

from tallymark_node.backup import layout
from tallymark_node.backup.continuous import folder_mark, increments, start
from tallymark_node.backup.continuous.chain import Chain
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.object_stores.targets import MemoryTarget
from tallymark_store.whole_files import read_file, replace_file

from ..profile import undisturbed
from ..world.disk import Gate
from . import forgeries
from .bucket import Version
from .servers import SECRET, Directory, Volume
from .simulation import BucketSimulation, Options

_SAMPLE = Options(
    count=2,
    episodes=("crash",),
    waits="never",
    gaps=True,
    parts=True,
    pause_s=0.2,
    sender=False,
    expiry=False,
    per_folder=increments.PER_FOLDER,
    restores=0,
)
_SEGMENT_BYTES = 64 * 1024
_MEMORY_BYTES_MAX = 32 << 20
_PROCESSOR_S_MAX = 10


class _WaitingError(Exception):
    """The start waits for the operator."""


class _Target(MemoryTarget):
    def read(self, name: str) -> Iterator[bytes]:
        for part in name.split("/"):  # the bucket may be a folder
            _check_name(part)
        return super().read(name)


class Fuzzer:
    """Has a bucket that a simulated server has filled."""

    def __init__(self) -> None:
        self._version = version = next(one for seed in range(50) for one in _versions(seed) if _is_rich(one))
        self._base = version.increment.contents.base
        self._numbers = range(self._base.after + 1, version.increment.number + 1)
        self._restored = Volume()
        self._claimed = dict(version.objects)
        assert self._start(self._claimed, self._restored) == "restored"

    def run_case(self, seed: int) -> str:
        """Start a server on one random input, and return the outcome. Any exception is a defect."""
        rng = random.Random(seed)
        (kind,) = rng.choices(("damage", "increment", "backup", "mark"), (2, 5, 5, 1))
        objects, volume = dict(self._version.objects), Volume()
        if kind == "damage":
            name = rng.choice(list(objects))
            objects[name] = rng.choice(
                (forgeries.damaged(rng, objects[name]), rng.choice([*objects.values()]))
            )
            if rng.random() < 0.2 and name != increments.name_of(self._numbers[-1]):
                del objects[name]  # nothing could show that the newest increment is missing
        elif kind == "increment":
            forgeries.forge_increment(rng, objects, rng.choice((*self._numbers, *self._numbers[-1:])))
        elif kind == "backup":
            forgeries.forge_backup(rng, objects, self._base.backup)
        else:
            objects, volume = dict(self._claimed), self._restored.snapshot(rng)
            change = rng.choice((forgeries.damaged, forgeries.forged_mark))
            replace_file(volume.disk, folder_mark.NAME, change(rng, read_file(volume.disk, folder_mark.NAME)))
        with _bounded():
            outcome = self._start(objects, volume, seed=kind == "mark")
        if (kind, outcome) == ("damage", "restored"):
            assert _data_of(volume) == _data_of(self._restored), "damage has changed the data unnoticed"
        return f"{kind} {outcome}"

    def _start(self, objects: dict[str, bytes], volume: Volume, seed: int = 0) -> str:
        target, gate, reports = _Target(), Gate(), []
        target.objects, gate.on_name = objects, lambda name, _: _check_name(name)

        def report(text: str) -> None:
            if "waiting" in text:
                raise _WaitingError
            reports.append(text)

        starting = start.Start(
            Chain(target, _at_once),
            Directory(volume, gate),
            start.Options(False, self._version.increment.writer, lambda: [SECRET], _SEGMENT_BYTES),
            rng=random.Random(seed),
            offload=_at_once,
            report=report,
            dry_run=lambda *_: asyncio.sleep(0),
        )
        try:
            asyncio.run(starting.run())
        except TallymarkError, _WaitingError:
            return "refused"
        return "warned" if any("warning" in text for text in reports) else "restored"


def _versions(seed: int) -> list[Version]:
    with undisturbed():
        simulation = BucketSimulation(seed, _SAMPLE)
        simulation.run()
        versions = simulation.bucket.versions
        del simulation  # so that the block's end collects it
    return versions


def _is_rich(version: Version) -> bool:
    """Return whether a restore reads each kind of object."""
    if (contents := version.increment.contents) is None:
        return False
    partitions = layout.decode_manifest(
        version.objects[layout.manifest_name(contents.base.backup)]
    ).partitions
    numbers = range(contents.base.after + 1, version.increment.number + 1)
    chain = [increments.decode(version.objects[increments.name_of(number)], number) for number in numbers]
    return (
        len(partitions) > 1
        and all(one.checkpoint_files for one in partitions)
        and any(one.archive_files and one.log for one in partitions)
        and any(one.parts for one in chain[1:])
        and any(one.records for one in chain[1:])
    )


async def _at_once(call: Any, *args: Any, **options: Any) -> Any:
    return call(*args, **options)


def _check_name(name: str) -> None:
    assert name not in {"", ".", ".."}, "a name leads out of its folder"
    assert not {"/", "\0"} & set(name), "a name leads out of its folder"


def _data_of(volume: Volume) -> object:
    return volume.image, {name: inode.data.tobytes() for name, inode in volume.disk._memory.names.items()}


@contextlib.contextmanager
def _bounded() -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise AssertionError("the start doesn't end")

    handler = signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, _PROCESSOR_S_MAX, 1)
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < _MEMORY_BYTES_MAX, "the start needs too much memory"
    finally:
        tracemalloc.stop()
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, handler)


def main() -> int:
    """Run cases for some time, print the first case of each defect, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1, help="of the first case")
    args = parser.parse_args()
    fuzzer, outcomes, places = Fuzzer(), Counter[str](), set[str]()
    deadline = time.perf_counter() + args.seconds
    while not outcomes or time.perf_counter() < deadline:
        seed = args.seed + outcomes.total()
        try:
            outcomes[fuzzer.run_case(seed)] += 1
        except Exception as error:
            outcomes["failed"] += 1
            if (place := "".join(traceback.format_tb(error.__traceback__, -4))) not in places:
                places.add(place)
                print(f"{place}{error!r:.300}\nrepeat: make fuzz TARGET=bucket SEED={seed} SECONDS=0\n")
    print(", ".join(f"{name} {count}" for name, count in sorted(outcomes.items())))
    return 1 if places else 0


if __name__ == "__main__":
    sys.exit(main())
