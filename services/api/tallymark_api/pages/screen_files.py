"""Serves the static files of the screens and of the usage component, which use only the routes of this API.

The content security policy lets browsers load resources only from this server, and blocks markup injected
through text. Only the customer's page can be framed by other sites, and only if the operator allows it.

A proxy may serve all files under a path that the server doesn't know, so every URL in them is relative.
"""

from __future__ import annotations

import base64
import hashlib
import json
import posixpath
import re
from collections.abc import Sequence
from graphlib import TopologicalSorter
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final

from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.permissions import Right

COMPONENT_PATH: Final = "/tallymark-usage.js"  # any site may load it
_SECURITY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'; frame-ancestors "
)
_PATHS: Final = {"index.html": "/", "customer.html": "/customer"}
_SCRIPTS: Final = {"index.html": "main.js", "customer.html": "customer.js"}
_MODULES: Final = b"<!-- MODULES -->"
_INLINE: Final = re.compile(rb"<script>(.*?)</script>", re.DOTALL)
_RIGHTS: Final = b"{/* RIGHTS */}"
_TEST_CLOCK: Final = b'<meta name="test-clock">\n'
_IMPORT: Final = re.compile(rb'^import .* from "(\.[a-z./]+\.js)";$', re.MULTILINE)
_DOC_COMMENT: Final = re.compile(rb"^ */\*\*.*?\*/", re.MULTILINE | re.DOTALL)
_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}
_PICTURES: Final = {".png": "image/png", ".jpg": "image/jpeg", ".jpeg": "image/jpeg", ".svg": "image/svg+xml"}


def screen_files(
    frames: Sequence[str], color: str = "", logo: str = "", *, has_test_clock: bool = False
) -> dict[str, tuple[str, bytes, str]]:
    """Return the files by their paths, each with its type and its content security policy.

    Args:
        frames: origins of sites that may show a customer's page in a frame.
        color: of the bars on a customer's page; "": Tallymark's.
        logo: the path of a picture for that page; "": none.
        has_test_clock: whether the pages ask for the server's time, and show it.

    Raises:
        InvalidRequestError: the picture can't be read.
    """
    contents = _read(resources.files("tallymark_api").joinpath("screens"))
    rights = json.dumps({right.value: right.description for right in Right})
    contents["admin/keys.js"] = contents["admin/keys.js"].replace(_RIGHTS, rights.encode())
    brand = [
        f":root {{ --tallymark-accent: {color}; }}" if color else "",
        '.logo { content: url("logo"); display: block; }' if logo else "",
    ]
    contents["customer.css"] += "\n".join(brand).encode()
    found = {"/screens/logo": (*_picture(Path(logo)), _SECURITY + "'none'")} if logo else {}
    found[COMPONENT_PATH] = (_TYPES["js"], _component(), _SECURITY + "'none'")
    for name, content in contents.items():
        is_framed = name == "customer.html" and frames
        security = _SECURITY + (" ".join(frames) if is_framed else "'none'")
        if name.endswith(".html"):
            content = content.replace(
                _MODULES, _TEST_CLOCK * has_test_clock + _preloads(contents, _SCRIPTS[name])
            )
            security = security.replace("script-src", f"script-src{_inline_sources(content)}")
        found[_PATHS.get(name, f"/screens/{name}")] = (_TYPES[name.rpartition(".")[2]], content, security)
    return found


def _inline_sources(page: bytes) -> str:
    """Return what lets a content security policy allow exactly the inline scripts of a page."""
    digests = (base64.b64encode(hashlib.sha256(script).digest()) for script in _INLINE.findall(page))
    return "".join(f" 'sha256-{digest.decode()}'" for digest in digests)


def _read(folder: Traversable, prefix: str = "") -> dict[str, bytes]:
    """Return the contents of the files below a folder, by their relative paths.

    Scripts lose their documentation comments, which no browser needs, and keep their line numbers.
    """
    contents: dict[str, bytes] = {}
    for entry in folder.iterdir():
        if entry.is_dir():
            contents |= _read(entry, f"{prefix}{entry.name}/")
        elif entry.name.endswith(".js"):
            script = entry.read_bytes()
            contents[prefix + entry.name] = _DOC_COMMENT.sub(lambda one: b"\n" * one[0].count(b"\n"), script)
        elif entry.name.rpartition(".")[2] in _TYPES:
            contents[prefix + entry.name] = entry.read_bytes()
    return contents


def _imports(path: str, module: bytes) -> list[str]:
    """Return the paths of the modules that the module at `path` imports."""
    folder = posixpath.dirname(path)
    return [posixpath.normpath(posixpath.join(folder, found.decode())) for found in _IMPORT.findall(module)]


def _component() -> bytes:
    """Return the modules of the usage component as one script, each behind the modules that it imports.

    A page then needs one request, and never mixes the modules of two releases.
    """
    modules = _read(resources.files("tallymark_api").joinpath("component"))
    imports = {name: _imports(name, modules[name]) for name in sorted(modules)}
    return b"\n".join(_IMPORT.sub(b"", modules[name]) for name in TopologicalSorter(imports).static_order())


def _picture(path: Path) -> tuple[str, bytes]:
    """Return the type and the content of a picture. Raises InvalidRequestError."""
    kind = _PICTURES.get(path.suffix.lower())
    if kind is None:
        raise InvalidRequestError(
            f"api_brand_logo must name a file that ends with {', '.join(_PICTURES)}, not {path.name!r:.80}"
        )
    try:
        return kind, path.read_bytes()
    except OSError as error:
        raise InvalidRequestError(f"api_brand_logo can't be read: {error}") from None


def _preloads(contents: dict[str, bytes], script: str) -> bytes:
    """Return preload links for the modules that a script imports, then for the screens that it may import.

    Without the links a browser would discover the modules one after the other, and wait for each.
    """
    needed = [script]
    for name in needed:  # the list grows
        needed += [found for found in _imports(name, contents[name]) if found not in needed]
    if b"await import(" in contents[script]:
        # The screens are in folders. The customer page's modules aren't, and would load the component too.
        needed += sorted({name for name in contents if name.endswith(".js") and "/" in name} - {*needed})
    return "\n".join(f'<link rel="modulepreload" href="screens/{name}">' for name in needed[1:]).encode()
