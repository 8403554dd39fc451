"""The files that differ from a commit, as git reports them."""

from __future__ import annotations

import subprocess
from pathlib import Path

from ..long_run.checkout import file_names, git, new_files


def changes_since(root: Path, since: str) -> dict[str, str]:
    """Return the changed lines of each file that differs from `since`, committed or not.

    Commits that only `since` has are no change. A renamed file is a deleted and a new file. The lines include
    git's heading of each change, which names the function around it.

    Raises:
        ValueError: `since` names no commit that shares a history with HEAD.
    """
    try:
        base = git(root, "merge-base", "--end-of-options", since, "HEAD").strip()
    except subprocess.CalledProcessError:
        raise ValueError(
            f"{since} names no commit of this history. SINCE= takes a branch or a commit, such as HEAD~3"
        ) from None
    diff = ("diff", "--no-renames", "--no-ext-diff", "--no-color", base)
    changes = {}
    for name in file_names(root, *diff, "--name-only"):
        changes[name] = git(root, *diff, "--unified=0", "--", name).partition("\n@@")[2]
    for name in new_files(root):
        changes[name] = text_of(root / name)
    return changes


def files_of(root: Path) -> list[str]:
    """Return the files of the checkout that git doesn't ignore."""
    names = file_names(root, "ls-files", "--cached", "--others", "--exclude-standard")
    return sorted(name for name in set(names) if (root / name).is_file())


def text_of(file: Path) -> str:
    return file.read_text("utf-8", errors="ignore") if file.is_file() else ""
