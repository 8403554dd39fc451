"""Finds the files that may limit this process's memory, in its own cgroup and all ancestors.

A service manager or container engine gives each service its own group, somewhere below the root of a
hierarchy. A limit on any ancestor applies to the process. A machine may use both cgroup versions: version 2
has one hierarchy, and version 1 has one for each kind of resource. See cgroups(7).
"""

from __future__ import annotations

import re
from pathlib import PurePosixPath

from tallymark_runtime.system.system_calls import process_facts

_V2_FILES = ("memory.max", "memory.high")  # above memory.high the kernel throttles the process heavily
_V1_FILES = ("memory.limit_in_bytes",)


def memory_limit_files(groups: str, mountinfo: str) -> list[str]:
    """Return the files that may limit a process's memory, from its cgroup up to the visible root.

    Args:
        groups: the content of `/proc/self/cgroup`.
        mountinfo: the content of `/proc/self/mountinfo`.
    """
    paths: dict[str, str] = {}  # the path of the process's cgroup, by cgroup version
    for line in groups.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if not controllers:
            paths["cgroup2"] = path
        elif "memory" in controllers.split(","):
            paths["cgroup"] = path
    files = []
    for line in mountinfo.splitlines():
        mount, _, rest = line.partition(" - ")
        fields, kind = mount.split(), rest.split()
        if len(fields) < 5 or len(kind) < 3 or kind[0] not in paths:
            continue
        if kind[0] == "cgroup" and "memory" not in kind[2].split(","):
            continue
        top = PurePosixPath(_unescape_path(fields[4]))
        names = _V2_FILES if kind[0] == "cgroup2" else _V1_FILES
        group = top / _path_below_mount(
            PurePosixPath(paths[kind[0]]), PurePosixPath(_unescape_path(fields[3]))
        )
        while True:
            files += [str(group / name) for name in names]
            if group == top:
                break
            group = group.parent
    return files


def _path_below_mount(group: PurePosixPath, root: PurePosixPath) -> PurePosixPath:
    """Return a cgroup's path relative to a mount's root; an empty path if it is outside the mount."""
    if ".." in group.parts or not group.is_relative_to(root):
        return PurePosixPath()
    return group.relative_to(root)


def _unescape_path(path: str) -> str:
    """Decode the octal escapes with which mountinfo writes spaces and other special characters."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)


def own_memory_limit_files() -> list[str]:
    """Return the files that may limit this process's memory; none on a system without cgroups."""
    return memory_limit_files(process_facts("cgroup"), process_facts("mountinfo"))
