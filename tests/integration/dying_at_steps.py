"""The `tallymark` command in a process that kills itself before each change that an operation makes, once.

It is called as `dying_at_steps.py FILE ARGUMENTS…`. While FILE exists, it lists the steps at which earlier
lives have died. Leases are short, so that the next life takes over soon.
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import msgspec

from tallymark_ingest.operations import runner
from tallymark_node.main import main
from tallymark_protocol import messages
from tallymark_runtime.auth.delegation import CallersRights

CHANGES = (
    messages.CorrectionApply | messages.CorrectionRevert | messages.LoadCreate | messages.LoadApply
    | messages.LoadRevert
    | messages.EventVoid | messages.AccountJoin | messages.AccountSeparate | messages.JoinSettle
    | messages.AdjustmentSettle
    | messages.AccountErase
)  # fmt: skip


def die_once(steps: Path, kind: str, content: bytes) -> None:
    step = f"{kind} {hashlib.sha256(content).hexdigest()}\n"
    if steps.exists() and step not in steps.read_text():
        with steps.open("a") as file:
            file.write(step)
        os.kill(os.getpid(), signal.SIGKILL)


def die_at_steps(steps: Path) -> None:
    end = runner.Runner._end

    def check_call(_, call):
        if isinstance(call, CHANGES):
            same = (
                (call.partition, call.terms) if hasattr(call, "terms") else call
            )  # each attempt has another random number
            same = (
                call.code if isinstance(call, messages.LoadApply | messages.LoadRevert) else same
            )  # and names the load's state
            die_once(steps, call.__struct_config__.tag, msgspec.msgpack.encode(same))

    async def die_and_end(self, run, *more):
        die_once(steps, "end", run.record.entry.name.encode())
        await end(self, run, *more)

    CallersRights.check_call = check_call
    CallersRights.check_chunk = lambda _, _kind, body: die_once(steps, "events", repr(body).encode())
    runner.Runner._end = die_and_end
    runner.LEASE_S, runner._REPORT_S, runner._CLAIM_S = 1.0, 0.2, 0.05


if __name__ == "__main__":
    die_at_steps(Path(sys.argv.pop(1)))
    main()
