"""Opens the folder, bucket or HDFS directory that a path or URL names."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores.targets import ArrowTarget, ConditionalTarget, FolderTarget, Target

_BUCKETS: Final = frozenset({"s3", "gs", "gcs", "abfs", "abfss"})  # schemes of URLs


def open_target(location: str, inside: str = "", *, tell: Callable[[str], None] = lambda _: None) -> Target:
    """Open the target that a command or a setting names, or a folder inside of it.

    Args:
        location: a folder's path, or a URL.
        inside: the folder inside of it.
        tell: called with a sentence about a feature that an object store lacks.

    Raises:
        InvalidRequestError: `location` names no target.
    """
    scheme, separator, path = location.partition("://")
    if not separator:
        return FolderTarget(Path(location) / inside)
    if scheme == "file":
        return FolderTarget(Path(path) / inside)
    if scheme in _BUCKETS:
        if importlib.util.find_spec("obstore") is None:
            raise InvalidRequestError(
                "buckets need additional packages: run pip install '.[server]' in Tallymark's repository"
            )
        from tallymark_runtime.object_stores.bucket_urls import open_bucket

        return open_bucket(location, inside, tell=tell)
    return ArrowTarget(location, inside)


def open_conditional_target(location: str) -> ConditionalTarget:
    """Open a folder or a bucket. Raises InvalidRequestError for any other location."""
    target = open_target(location)
    if not isinstance(target, ConditionalTarget):
        raise InvalidRequestError("backup_url needs conditional writes: choose a bucket or a folder")
    return target
