"""Messages are decoded by many threads: partitions load side by side, and each blocking client has a
thread.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.ci

RACE = """
import sys, threading
import msgspec
from tallymark_protocol.wire.codec import decode, encode

sys.setswitchinterval(1e-6)
data = encode([1, [[1, "a"], [[2, "b"]]], {"c": [3, "d"]}])
for _ in range(300):
    leaf = msgspec.defstruct("Leaf", [("number", int), ("text", str)], array_like=True)
    node = msgspec.defstruct("Node", [("leaf", leaf), ("leaves", list[leaf])], array_like=True)
    fields = [("number", int), ("node", node), ("named", dict[str, leaf])]
    root = msgspec.defstruct("Root", fields, array_like=True)
    begin = threading.Barrier(4)

    def run():
        begin.wait()
        assert all(decode(root, data).node.leaves[0].text == "b" for _ in range(10))

    threads = [threading.Thread(target=run) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
print("decoded")
"""


def test_a_type_may_be_decoded_first_by_several_threads():
    """msgspec learns a type at its first use; a version that let others see it half learnt crashed the
    process.
    """
    ended = subprocess.run([sys.executable, "-c", RACE], capture_output=True, text=True, timeout=60)
    assert (ended.returncode, ended.stdout.strip(), ended.stderr) == (0, "decoded", "")
