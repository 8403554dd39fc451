"""A separate network, in which parts of a cluster can be cut off from one another, also in one direction
only.

Each part is in a network namespace with one address. A bridge in another namespace joins them, where the
rules of the machine's own firewall don't apply. This process takes part through one interface, and keeps all
its others. The addresses are from the range reserved for such tests, and are routed nowhere.
"""

import os
import subprocess
from collections.abc import Sequence

from cluster import Place

_ME = "me"  # this process's own place


class Network:
    """Namespaces on a bridge. Call `close` when the processes in them are dead.

    It needs the rights to make namespaces, and iptables.

    Attributes:
        places: the parts' places by name, and this process's under the empty name.
    """

    def __init__(self, names: Sequence[str]) -> None:
        pid = os.getpid()
        self._prefix = f"tallymark-{pid}"
        self._bridge = f"{self._prefix}-bridge"
        self._interface = f"tm{pid}"
        subnet = f"198.{18 + (pid >> 8) % 2}.{pid % 256}"
        self.places = {
            name: Place(f"{subnet}.{10 + n}", f"{self._prefix}-{name}") for n, name in enumerate(names)
        }
        self.places[""] = Place(f"{subnet}.1")
        try:
            self._build()
        except BaseException:
            self.close()
            raise

    def _build(self) -> None:
        _ip("netns", "add", self._bridge)
        _ip("-n", self._bridge, "link", "add", "bridge", "type", "bridge")
        _ip("-n", self._bridge, "link", "set", "bridge", "up")
        for name, place in self.places.items():
            port = f"to-{name or _ME}"
            if place.namespace:
                _ip("netns", "add", place.namespace)
                _ip(
                    "-n",
                    self._bridge,
                    "link",
                    "add",
                    port,
                    "type",
                    "veth",
                    "peer",
                    "eth0",
                    "netns",
                    place.namespace,
                )
                where, interface = ["-n", place.namespace], "eth0"
                _ip(*where, "link", "set", "lo", "up")
            else:
                pid = str(os.getpid())
                _ip(
                    "-n",
                    self._bridge,
                    "link",
                    "add",
                    port,
                    "type",
                    "veth",
                    "peer",
                    self._interface,
                    "netns",
                    pid,
                )
                where, interface = [], self._interface
            _ip("-n", self._bridge, "link", "set", port, "master", "bridge", "up")
            _ip(*where, "address", "add", f"{place.host}/24", "dev", interface)
            _ip(*where, "link", "set", interface, "up")

    def cut(self, source: str, target: str) -> None:
        """Drop all packets from `source` to `target`. The other direction stays open."""
        rule = ["-A", "INPUT", "-s", self.places[source].host, "-j", "DROP"]
        _run(["ip", "netns", "exec", self.places[target].namespace, "iptables", "-w", *rule])

    def separate(self, one: str, other: str) -> None:
        """Cut both ways."""
        self.cut(one, other)
        self.cut(other, one)

    def heal(self) -> None:
        """Undo all cuts."""
        for place in self.places.values():
            if place.namespace:
                _run(["ip", "netns", "exec", place.namespace, "iptables", "-w", "-F", "INPUT"])

    def close(self) -> None:
        """Remove the network."""
        # Namespaces are removed later by the kernel, so delete the visible interface now.
        subprocess.run(["ip", "link", "delete", self._interface], capture_output=True)
        for namespace in [*(place.namespace for place in self.places.values()), self._bridge]:
            if namespace:
                # This also deletes its interfaces and their other ends.
                subprocess.run(["ip", "netns", "delete", namespace], capture_output=True)


def _ip(*arguments: str) -> None:
    _run(["ip", *arguments])


def _run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
