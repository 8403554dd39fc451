"""The image's entry point. It prepares the data folder for `serve`, and then becomes the `tallymark` command.

- A data folder outside a volume is refused: the host would delete it at the next deployment. With
  `backup_wait` the folder is only a cache, and needs no volume.
- Some hosts mount volumes for root alone. If the container starts as root, the image's user gets the data
  folder, and the server runs as that user.

Other commands run unchanged.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path

from tallymark_node.early_stop import SERVER_COMMANDS, hold_signals
from tallymark_runtime.system.system_calls import process_facts

USER_ID = 10001  # of the image's user and group
HOME = "/var/lib/tallymark"
_IN_MEMORY = frozenset({"tmpfs", "ramfs"})


def option(arguments: list[str], name: str) -> str:
    """Return the last value of an option such as `--port`, or "" if the arguments have none."""
    words = [word for argument in arguments for word in argument.split("=", 1)]
    values = [words[index + 1] for index, word in enumerate(words[:-1]) if word == name]
    return values[-1] if values else ""


def is_on_volume(folder: Path, mounts: str) -> bool:
    """Return whether a folder outlasts its container. `mounts` is the text of /proc/mounts."""
    kinds = {}  # of file systems, by mount point; a later mount hides an earlier mount
    for line in mounts.splitlines():
        point, kind = line.split(" ")[1:3]
        kinds[Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), point))] = kind
    below_root = [folder, *folder.parents][:-1]
    return next((kinds[path] not in _IN_MEMORY for path in below_root if path in kinds), False)


def keeps_data(folder: Path, mounts: str, environment: Mapping[str, str]) -> bool:
    """Return whether all acknowledged data outlasts the container, in the data folder or in the backup."""
    backup = environment.get("TALLYMARK_BACKUP_URL", "").strip().removeprefix("file://")
    waits = environment.get("TALLYMARK_BACKUP_WAIT", "").lower() in {"true", "1"}
    is_backed_up = waits and ("://" in backup or is_on_volume(Path(backup).resolve(), mounts))
    return is_backed_up or is_on_volume(folder, mounts)


def _become_owner(folder: Path) -> None:
    """Give a folder with all its files to the image's user, and become that user."""
    folder.mkdir(parents=True, exist_ok=True)
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in (".", *names)):
            if path.lstat().st_uid != USER_ID:
                os.lchown(path, USER_ID, USER_ID)
    os.setgroups([])
    os.setgid(USER_ID)
    os.setuid(USER_ID)
    os.environ["HOME"] = HOME


def _prepare(folder: Path, environment: Mapping[str, str]) -> None:
    """Make the data folder fit for the server, or exit with the reason why it isn't."""
    mounts = process_facts("mounts")
    if not keeps_data(folder, mounts, environment) and environment.get("ALLOW_NO_VOLUME") != "true":
        sys.exit(
            f"error: the data folder {folder} is on no volume, so the next deployment would delete all "
            f"usage. Mount a volume there (Docker: -v tallymark:{folder}). Or set TALLYMARK_BACKUP_URL to a "
            "bucket, and TALLYMARK_BACKUP_WAIT=true. For data that you will throw "
            "away, set the variable ALLOW_NO_VOLUME=true"
        )
    if os.getuid() == 0:
        _become_owner(folder)
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    if not os.access(existing, os.W_OK):
        sys.exit(
            f"error: user {os.getuid()} can't write to {existing}. If the volume belongs to root, start the "
            "container as root (Docker: --user root; Railway: RAILWAY_RUN_UID=0; other hosts: the build "
            f"argument START_USER=root). The server then takes over the volume, and runs as user {USER_ID}"
        )


def main(arguments: list[str], environment: Mapping[str, str]) -> None:
    """Replace this process with `tallymark`, so that the server gets the host's signals."""
    if arguments[:1] == ["serve"] and not {"-h", "--help"} & set(arguments):
        folder = option(arguments, "--data-dir") or environment.get("TALLYMARK_DATA_DIR", HOME)
        try:
            _prepare(Path(folder).resolve(), environment)
        except OSError as error:
            sys.exit(f"error: the data folder {folder} can't be used: {error}")
    command = str(Path(sys.executable).with_name("tallymark"))
    os.execv(command, [command, *arguments])  # noqa: S606


if __name__ == "__main__":
    if SERVER_COMMANDS.intersection(sys.argv[1:2]):
        hold_signals()
    main(sys.argv[1:], os.environ)
