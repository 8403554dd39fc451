"""Loads the presets for well-known exports, whose columns `presets.toml` describes."""

from __future__ import annotations

from functools import cache
from importlib import resources
from typing import Final

import msgspec

from tallymark_files.mapping import plain

ANY: Final = ".*"  # behind a name: the members of that object


class Preset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An export that is known by its columns. `presets.toml` describes the fields."""

    name: str
    columns: list[str]
    account: list[str]
    time: list[str]
    measures: dict[str, str]
    dimensions: dict[str, str]
    metric: str | None = None
    only: dict[str, dict[str, list[str]]] = {}
    id: str | None = None
    zone: str | None = None


class _File(msgspec.Struct, forbid_unknown_fields=True):
    preset: list[Preset]


@cache
def presets() -> list[Preset]:
    """Return all presets."""
    text = resources.files("tallymark_files").joinpath("presets.toml").read_bytes()
    return msgspec.toml.decode(text, type=_File).preset


def preset_of(names: list[str]) -> Preset | None:
    """Return the preset for a file with these columns."""
    known = {plain(name) for name in names}
    return next(
        (preset for preset in presets() if all(plain(column) in known for column in preset.columns)), None
    )
