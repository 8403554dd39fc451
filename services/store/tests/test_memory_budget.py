"""The setting `memory_bytes`: the budgets of its value, and the warning at a start."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallymark_runtime.system.control_groups import memory_limit_files
from tallymark_runtime.system.memory import available_memory
from tallymark_store import memory_budget

V2_MOUNT = "35 24 0:30 {} {} rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n"
V1_MOUNT = "40 24 0:35 {} {} rw,nosuid shared:9 - cgroup cgroup rw,{}\n"


@pytest.mark.parametrize("setting", [1, 1024 * 1024, 16 * 1024 * 1024 - 1])
def test_a_small_setting_gets_a_warning(setting: int) -> None:
    """The warning names the setting and a better value."""
    warning = memory_budget.small_limit_warning(setting)
    assert warning.startswith(f"memory_bytes is {setting}: ")
    assert "16 MiB" in warning


@pytest.mark.parametrize("setting", [-1, 0, 16 * 1024 * 1024, 1 << 40])
def test_other_settings_get_no_warning(setting: int) -> None:
    """That includes the setting for no bound."""
    assert memory_budget.small_limit_warning(setting) == ""


def test_the_limit_of_a_container_counts(tmp_path: Path) -> None:
    """A control group's limit is used where it is a number below the machine's memory."""
    machine = available_memory([])
    says = tmp_path / "limit"
    for text, bytes_ in (
        ("1048576\n", 1_048_576),
        ("max\n", machine),
        (f"{2**63}\n", machine),
        ("", machine),
    ):
        says.write_text(text)
        assert available_memory([str(tmp_path / "missing"), str(says)]) == bytes_
    assert 0 < (memory_budget.limit_bytes_of(0) or 0) <= machine // 2


def test_the_budgets_leave_a_rest() -> None:
    """The rest is for data without a bound of its own. Without a bound for all, no budget has one."""
    parts = (
        memory_budget.cell_budget,
        memory_budget.event_id_budget,
        memory_budget.alert_budget,
        memory_budget.footer_budget,
    )
    assert [part(1_600) for part in parts] == [800, 400, 200, 100]
    assert {part(memory_budget.UNBOUNDED) for part in parts} == {None}


def test_only_a_large_state_near_its_limit_is_crowded() -> None:
    gib = 2**30
    assert memory_budget.is_crowded(4 * gib, 2 * gib)
    assert not memory_budget.is_crowded(4 * gib, gib)
    assert not memory_budget.is_crowded(gib // 4, gib // 4)
    assert not memory_budget.is_crowded(None, 100 * gib)


def test_event_ids_make_room_for_many_cells() -> None:
    budgets = [memory_budget.event_id_budget(1_200, cells) for cells in (0, 450, 510, 600, 900)]
    assert budgets == [300, 300, 220, 150, 150]


def test_the_lowest_limit_of_all_groups_around_a_service_counts(tmp_path: Path) -> None:
    """A store under systemd's `MemoryMax=` would else use half of the machine's memory, and be killed for
    it.
    """
    service = tmp_path / "system.slice" / "system-tallymark.slice" / "tallymark@store.service"
    service.mkdir(parents=True)
    (service / "memory.max").write_text("3000000\n")
    (service / "memory.high").write_text("max\n")
    (service.parent / "memory.max").write_text("max\n")
    (tmp_path / "system.slice" / "memory.max").write_text("5000000\n")
    groups = f"0::/{service.relative_to(tmp_path)}\n"
    files = memory_limit_files(groups, V2_MOUNT.format("/", tmp_path))
    assert available_memory(files) == 3_000_000
    (service / "memory.high").write_text("2000000\n")
    assert available_memory(files) == 2_000_000
    (tmp_path / "system.slice" / "memory.max").write_text("1000000\n")
    assert available_memory(files) == 1_000_000


@pytest.mark.parametrize(
    ("groups", "mounts", "expected"),
    [
        # A container with a control group namespace sees its own group as the root.
        ("0::/\n", V2_MOUNT.format("/", "/cg"), ["/cg/memory.max", "/cg/memory.high"]),
        # A container without a namespace sees the machine's path, and only its own group mounted. Some see no
        # path to their group.
        ("0::/docker/ab\n", V2_MOUNT.format("/docker/ab", "/cg"), ["/cg/memory.max", "/cg/memory.high"]),
        ("0::/../other\n", V2_MOUNT.format("/", "/cg"), ["/cg/memory.max", "/cg/memory.high"]),
        (
            "5:cpu,cpuacct:/c\n4:memory:/a/b\n1:name=systemd:/s\n0::/u\n",
            V1_MOUNT.format("/", "/cg/cpu", "cpu,cpuacct")
            + V1_MOUNT.format("/", "/cg/my\\040memory", "memory"),
            [f"/cg/my memory/{group}memory.limit_in_bytes" for group in ("a/b/", "a/", "")],
        ),
        ("", V2_MOUNT.format("/", "/cg"), []),
        ("0::/\n", "", []),
    ],
)
def test_the_files_of_limits_are_found(groups: str, mounts: str, expected: list[str]) -> None:
    """Both versions of control groups work, with and without namespaces."""
    assert memory_limit_files(groups, mounts) == expected
