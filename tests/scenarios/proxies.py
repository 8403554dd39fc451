"""Runs real proxies on loopback."""

import contextlib
import os
import shutil
import socket
import subprocess
import threading
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TEMPORARY = "".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return listening.getsockname()[1]


@contextlib.contextmanager
def running(port, name, *arguments, **environment):
    program = shutil.which(name) or shutil.which(name, path=f"/usr/sbin:{ROOT}/.tools/{name}/bin")
    assert program, f"{name} isn't there: run `make proxies`"
    with subprocess.Popen([program, *arguments], env=os.environ | environment) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
                    break
                threading.Event().wait(0.02)
            assert process.poll() is None, f"{name} has ended"
            yield
        finally:
            process.kill()


def nginx(folder, port, site):
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}} http "
        f"{{ access_log off; {TEMPORARY} {site} }}"
    )
    return running(port, "nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr")


def caddy(folder, port, site, options=""):
    (folder / "Caddyfile").write_text(
        f"{{\n admin off\n auto_https off\n default_bind 127.0.0.1\n {options}\n}}\n{site}"
    )
    homes = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(folder))
    return running(port, "caddy", "run", "--config", folder / "Caddyfile", **homes)


def traefik(folder, port, site):
    (folder / "site.yaml").write_text(site)
    options = [
        f"--entryPoints.web.address=127.0.0.1:{port}",
        f"--providers.file.filename={folder / 'site.yaml'}",
    ]
    return running(
        port, "traefik", *options, "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"
    )
