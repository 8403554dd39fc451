"""The image's entry point and health check, and the hosts' files. tests/containers runs the image itself."""

import re
import tomllib
from pathlib import Path

import pytest
import yaml

from tallymark_node.config import SETTINGS
from tallymark_node.container import HOME, is_on_volume
from tallymark_node.health import address_of

ROOT = Path(__file__).resolve().parents[4]
HOSTS = ROOT / "deploy/hosts"
MOUNTS = """\
/dev/vda / ext4 rw 0 0
/dev/vdb /data ext4 rw 0 0
tmpfs /data/cache tmpfs rw 0 0
/dev/vdc /my\\040disk xfs rw 0 0
"""


def test_only_a_folder_on_a_mounted_disk_outlasts_its_container() -> None:
    kept, lost = ["/data", "/data/restored", "/my disk"], ["/", HOME, "/data2", "/data/cache/usage"]
    assert [folder for folder in kept + lost if is_on_volume(Path(folder), MOUNTS)] == kept


@pytest.mark.parametrize(
    ("command", "variables", "address"),
    [
        ("tallymark serve", {}, ":7080"),
        ("tallymark serve", {"TALLYMARK_API_PORT": "81", "TALLYMARK_HOST": "::1"}, "::1:81"),
        ("tallymark serve", {"TALLYMARK_API_PORT": "81", "PORT": "82"}, ":82"),
        ("tallymark serve --port=83", {"PORT": "82"}, ":83"),
        ("sh -c tallymark serve --port $PORT", {"PORT": "82"}, ":82"),
        ("tallymark dev --port 83", {"PORT": "82"}, ":9100"),
    ],
)
def test_the_health_check_asks_where_the_command_listens(command: str, variables: dict, address: str) -> None:
    assert address_of(command.split(), variables | {"TALLYMARK_TELEMETRY": ":9100"}) == address


def test_flys_file_fits_the_image() -> None:
    app = tomllib.loads((HOSTS / "fly.toml").read_text())
    assert (HOSTS / app["build"]["dockerfile"]).is_file()
    assert [mount["destination"] for mount in app["mounts"]] == [HOME]
    assert app["http_service"]["internal_port"] == int(app["env"]["PORT"])


def test_renders_file_fits_the_image() -> None:
    (service,) = yaml.safe_load((HOSTS / "render.yaml").read_text())["services"]
    assert (ROOT / service["dockerfilePath"]).is_file()
    assert service["disk"]["mountPath"] == HOME


def test_railways_file_fits_the_image() -> None:
    text = (HOSTS / "railway.ts").read_text()
    assert (ROOT / re.search(r'RAILWAY_DOCKERFILE_PATH: "(.*)"', text)[1]).is_file()
    assert f'volumeMounts: {{ "{HOME}":' in text


@pytest.mark.parametrize("name", ["fly.toml", "render.yaml", "railway.ts"])
def test_a_hosts_file_is_in_the_guide_and_gives_only_existing_settings(name: str) -> None:
    assert f"deploy/hosts/{name}" in (ROOT / "docs/guides/deploy.md").read_text("utf-8")
    assert {one.lower() for one in re.findall(r"TALLYMARK_(\w+)", (HOSTS / name).read_text())} <= set(
        SETTINGS
    )
