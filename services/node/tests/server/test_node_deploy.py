"""The deployment page, the compose file and the systemd units agree with the program."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path, PurePosixPath

import pytest
from tools.manual import telemetry as telemetry_page

from tallymark_node.config import SETTINGS, Settings, load

ROOT = Path(__file__).resolve().parents[4]
PAGE = "".join(
    (ROOT / name).read_text(encoding="utf-8")
    for name in ("docs/reference/deployment.md", "docs/guides/run-a-cluster.md")
)
COMPOSE = (ROOT / "deploy" / "compose" / "compose.yaml").read_text(encoding="utf-8")
DOCKERFILE = (ROOT / "deploy" / "compose" / "Dockerfile").read_text(encoding="utf-8")
UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))


def rows(*, columns: int) -> list[list[str]]:
    """Return the rows of the page's tables with this number of columns, without the heads."""
    found = [
        [cell.strip() for cell in line.strip().strip("|").split("|")]
        for line in PAGE.splitlines()
        if line.startswith("| `")
    ]
    return [row for row in found if len(row) == columns]


def variables(text: str) -> set[str]:
    """Return the settings that a text gives as environment variables."""
    return set(re.findall(r"^\s*(?:Environment=|ENV )?(TALLYMARK_[A-Z_]+)[:=]", text, re.MULTILINE))


def test_every_setting_has_the_documented_environment_variable() -> None:
    for field in SETTINGS.values():
        loaded = load(None, {f"TALLYMARK_{field.name.upper()}": str(field.default)})
        assert loaded == Settings(given_defaults=frozenset({field.name}))


def test_the_deployment_page_lists_the_variables_of_the_compose_file() -> None:
    """The table has the defaults of the compose file."""
    used = dict(re.findall(r"\$\{(\w+):-([^}]*)\}", COMPOSE))
    told: dict[str, str] = {}
    for names, values, _ in rows(columns=3):
        listed = re.findall(r"`(\w+)`", names)
        told.update(zip(listed, values.replace("`", "").split(", "), strict=True))
    assert set(told) == set(used)
    assert told.pop("ETCD_IMAGE") == "the etcd project's"
    assert told == {name: used[name] for name in told}


def test_every_alert_rule_is_documented_and_uses_existing_telemetry() -> None:
    """A rule with a misspelt name would never raise an alert."""
    rules = (ROOT / "deploy" / "prometheus" / "rules.yaml").read_text(encoding="utf-8")
    page = (ROOT / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    alerts = re.findall(r"- alert: (\w+)\n +expr: (.+)", rules)
    assert len(alerts) == rules.count("alert: ")
    rows = "".join(line.split("|")[1] for line in page.splitlines() if line.startswith("| `"))
    labels = {family.name: {"instance", "le", *family.labels} for family in telemetry_page.families()}
    for alert, expression in alerts:
        assert f"`{alert}`" in rows
        names = [name.removesuffix("_bucket") for name in re.findall(r"tallymark_\w+", expression)]
        assert names
        for listed in re.findall(r"by \(([^)]*)\)", expression):
            assert set(listed.split(", ")) <= labels[names[0]], alert
        assert set(names) <= set(labels), alert


def test_etcd_has_the_documented_quota_and_compaction() -> None:
    """The page, the compose file and the systemd unit give the same values."""
    unit = (ROOT / "deploy" / "systemd" / "etcd.service").read_text(encoding="utf-8")
    given = [
        dict(re.findall(r"^\s*(?:Environment=)?(ETCD_(?:AUTO|QUOTA)\w+)(?:=|: )\"?(\w+)", text, re.MULTILINE))
        for text in (PAGE, COMPOSE, unit)
    ]
    wanted = {"AUTO_COMPACTION_MODE": "periodic", "AUTO_COMPACTION_RETENTION": "1h"}
    wanted["QUOTA_BACKEND_BYTES"] = str(2 * 1024**3)
    assert given == [{f"ETCD_{name}": value for name, value in wanted.items()}] * 3
    for name, value in wanted.items():
        assert f"--{name.lower().replace('_', '-')}={value}" in PAGE


@pytest.mark.parametrize(
    "path", [*UNITS, Path("compose"), Path("image"), Path("page")], ids=lambda path: path.stem
)
def test_deployment_files_give_only_existing_settings(path: Path) -> None:
    """A misspelt environment variable would have no effect."""
    text = {"compose": COMPOSE, "image": DOCKERFILE, "page": PAGE}.get(str(path)) or path.read_text()
    given = variables(text) - {"TALLYMARK_ROLE"}  # the unit's own variable
    assert given <= {f"TALLYMARK_{name.upper()}" for name in SETTINGS}


def test_the_compose_file_has_valid_settings() -> None:
    """The program accepts the environment of each service with the file's defaults."""
    filled = re.sub(r"\$\{\w+:-([^}]*)\}", r"\1", COMPOSE)
    common = dict(re.findall(r"^  (TALLYMARK_\w+): (.*)$", filled, re.MULTILINE))
    assert "TALLYMARK_COORDINATOR" in common
    services = re.findall(r"^  (\w+):\n((?:    .*\n)+)", filled.split("\nservices:\n", 1)[1], re.MULTILINE)
    seen = []
    for name, body in services:
        role = re.search(r'command: \["run", "--role", "(\w+)"\]', body)
        if role is None:
            assert name.startswith("etcd")
            continue
        own = dict(re.findall(r"^      (TALLYMARK_\w+): (.*)$", body, re.MULTILINE))
        settings = load(None, common | own)
        assert settings.node_id == name
        assert settings.replication_factor == 3
        assert settings.advertise.endswith(f":{settings.port}")
        assert ("ports: [" in body) == (role.group(1) != "store"), "what applications use is published"
        seen.append(role.group(1))
    assert seen == ["store"] * 3 + ["ingest"] * 2 + ["query"] * 2 + ["alerts"] * 2 + ["api"]


def test_the_compose_file_publishes_ports_on_loopback() -> None:
    """`BIND_ADDRESS` chooses another address."""
    published = re.findall(r'ports: \["(.*?)"\]', COMPOSE)
    assert len(published) == 7
    assert all(port.startswith("${BIND_ADDRESS:-127.0.0.1}:") for port in published)


def writable(unit: str, instance: str) -> list[PurePosixPath]:
    """Return the folders that a unit lets its role write to."""
    found = []
    for setting, root in (
        ("StateDirectory", "/var/lib"),
        ("ReadWritePaths", "/"),
    ):
        for line in re.findall(rf"^{setting}=(.*)$", unit, re.MULTILINE):
            found += [PurePosixPath(root, name.lstrip("-").replace("%i", instance)) for name in line.split()]
    return found


def test_systemd_lets_a_store_write_to_the_documented_folders() -> None:
    """They are the data directory and the archive's folder."""
    unit = (ROOT / "deploy" / "systemd" / "tallymark@.service").read_text(encoding="utf-8")
    assert "ProtectSystem=strict" in unit
    archive = (ROOT / "docs/reference/archive.md").read_text(encoding="utf-8")
    settings = (ROOT / "docs/reference/settings.md").read_text(encoding="utf-8")
    folders = [
        *re.findall(r"`file://(/[^`]+)`", archive),
        *re.findall(r'^data_dir = "([^"]+)"', settings, re.MULTILINE),
        *re.findall(r"^Environment=TALLYMARK_DATA_DIR=(.+)$", unit.replace("%i", "store"), re.MULTILINE),
    ]
    assert len(folders) >= 3
    for folder in folders:
        assert any(PurePosixPath(folder).is_relative_to(parent) for parent in writable(unit, "store")), folder


def test_the_documented_drop_in_gives_a_store_another_folder() -> None:
    """The drop-in requires the folder's mount, and lets the role write there."""
    dropin = re.search(r"cat > /etc/systemd/system/(\S+)\.d/\S+ <<'END'\n(.*?)END\n", PAGE, re.DOTALL)
    assert dropin is not None
    assert dropin[1] == "tallymark@store.service"
    made = re.findall(r"^install -d -o tallymark .* (/\S+)$", PAGE, re.MULTILINE)
    assert writable(dropin[2], "store") == [PurePosixPath(folder) for folder in made]
    assert re.findall(r"^RequiresMountsFor=(.*)$", dropin[2], re.MULTILINE) == made


@pytest.mark.ci
def test_systemd_accepts_the_role_unit(tmp_path: Path) -> None:
    """systemd knows every setting of the unit."""
    text = (ROOT / "deploy" / "systemd" / "tallymark@.service").read_text(encoding="utf-8")
    unit = tmp_path / "tallymark@store.service"
    unit.write_text(
        re.sub(r"^ExecStart=\S+", "ExecStart=/bin/true", text, flags=re.MULTILINE), encoding="utf-8"
    )
    found = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False
    )
    assert unit.name not in found.stderr, found.stderr
