"""What git says about a checkout."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path


def git(root: Path, *arguments: str) -> str:
    """Return the output of a git command. Raises CalledProcessError."""
    command = ["git", "--literal-pathspecs", *arguments]
    return os.fsdecode(subprocess.run(command, cwd=root, capture_output=True, check=True).stdout)


def file_names(root: Path, *arguments: str) -> list[str]:
    """Return the files that a git command lists."""
    return git(root, *arguments, "-z").split("\0")[:-1]


def new_files(root: Path) -> list[str]:
    """Return the files that git neither tracks nor ignores."""
    return file_names(root, "ls-files", "--others", "--exclude-standard")


def commit_of(root: Path) -> str:
    """Return the name of a checkout's commit, with a digest of its uncommitted changes if it has any."""
    commit = git(root, "rev-parse", "HEAD")[:8]
    changes = [os.fsencode(git(root, "diff", "HEAD", "--binary", "--no-ext-diff"))]
    for name in new_files(root):
        changes += [os.fsencode(name), (root / name).read_bytes() if (root / name).is_file() else b""]
    digest = hashlib.sha256(b"\0".join(changes)).hexdigest()[:8]
    return f"{commit}-changed-{digest}" if any(changes) else commit
