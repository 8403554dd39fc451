"""A headless Chromium, driven by its DevTools protocol."""

import asyncio
import atexit
import base64
import contextlib
import json
import re
import shutil
import subprocess
import tempfile
import time
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path

import aiohttp

_FLAGS = [
    "--headless",
    "--hide-scrollbars",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--remote-debugging-port=0",
]
_SECONDS = 60
PACKAGES = Path(__file__).parents[2] / ".tools/screens/node_modules"  # `make browser` installs them
_FRAMED_TEXT = """[document.body, document.querySelector("tallymark-usage")?.shadowRoot?.firstChild]
    .map((one) => one?.innerText ?? "").join("")"""
_AXE = """axe.run({ resultTypes: ["violations"] }).then(({ violations }) => violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .flatMap(({ id, nodes }) =>
      nodes.map((node) => `${id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`)))"""
# Keeps the files that a page saves.
SAVED = (
    "const make = URL.createObjectURL; window.saved = []; "
    "URL.createObjectURL = (blob) => { saved.push(blob); return make.call(URL, blob); }"
)


class NavigatedError(AssertionError):
    """The tab has left the document in which a call ran."""


class Page:
    """A tab.

    Attributes:
        errors: what the page has complained about: exceptions, refused contents, failed requests.
        bytes: how much it has loaded.
    """

    def __init__(self, socket):
        self.errors = []
        self.bytes = 0
        self._socket = socket
        self._session = None
        self._count = 0
        self._answers = {}
        self._reading = asyncio.create_task(self._read())

    async def _read(self):
        async for message in self._socket:
            found = json.loads(message.data)
            if "id" in found:
                self._answers.pop(found["id"]).set_result(found)
            elif found["method"] == "Runtime.exceptionThrown":
                self.errors.append(found["params"]["exceptionDetails"])
            elif found["method"] == "Log.entryAdded" and found["params"]["entry"]["level"] == "error":
                self.errors.append(found["params"]["entry"]["text"])
            elif found["method"] == "Network.loadingFinished":
                self.bytes += found["params"]["encodedDataLength"]

    async def call(self, method, **params):
        """Call a method of the protocol."""
        self._count += 1
        answer = self._answers[self._count] = asyncio.get_running_loop().create_future()
        message = {"id": self._count, "method": method, "params": params}
        if self._session is not None:
            message["sessionId"] = self._session
        await self._socket.send_str(json.dumps(message))
        async with asyncio.timeout(_SECONDS):
            found = await answer
        if "navigated" in found.get("error", {}).get("message", ""):
            raise NavigatedError(found)
        assert "error" not in found, found
        return found["result"]

    async def open(self):
        """Make the tab, in a context that ends with the connection."""
        context = await self.call("Target.createBrowserContext", disposeOnDetach=True)
        target = (await self.call("Target.createTarget", url="about:blank", **context))["targetId"]
        self._session = (await self.call("Target.attachToTarget", targetId=target, flatten=True))["sessionId"]
        for domain in ("Runtime", "Log", "Page", "Network"):
            await self.call(f"{domain}.enable")

    async def run(self, expression):
        """Return what a piece of JavaScript returns."""
        found = await self.call(
            "Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True, userGesture=True
        )
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def go(self, address):
        """Open an address, and wait until the screen has its figures."""
        await self.run(f"location.href = {json.dumps(address)}")
        return await self.settled()

    async def settled(self, seconds=_SECONDS):
        """Return the page's text once it has all figures."""
        ready = (
            "document.querySelector('main:not([aria-busy])') !== null && document.readyState === 'complete'"
        )
        # The text belongs to the very moment in which the page is ready.
        text = f"({ready}) ? document.body.innerText : null"
        async with asyncio.timeout(seconds):
            found = None
            while found is None:
                # The first look may reach the earlier document, if the browser has not begun to leave it.
                with contextlib.suppress(NavigatedError):
                    found = await self.run(f"new Promise((done) => setTimeout(() => done({text}), 50))")
        return found

    async def load(self, address):
        """Load a page with all its frames."""
        await self.call("Page.navigate", url=address)
        await self.run(
            "new Promise((done) => document.readyState === 'complete' ? done() : addEventListener('load', () "
            "=> done()))"
        )

    async def framed(self):
        """Return the text of the first frame in the page."""
        (frame,) = (await self.call("Page.getFrameTree"))["frameTree"]["childFrames"]
        world = await self.call("Page.createIsolatedWorld", frameId=frame["frame"]["id"])
        found = await self.call(
            "Runtime.evaluate",
            expression=_FRAMED_TEXT,
            contextId=world["executionContextId"],
            returnByValue=True,
        )
        return found["result"].get("value")

    async def click(self, text):
        """Click the link or button with a text."""
        found = await self.run(
            f"""(() => {{ const found = [...document.querySelectorAll("a, button, summary")]
              .find((one) => one.textContent === {json.dumps(text)});
            found?.dispatchEvent(new MouseEvent("click", {{ bubbles: true, cancelable: true }}));
            return Boolean(found); }})()"""
        )
        assert found, f"no link or button has the text {text!r}"
        return await self.settled()

    async def fill(self, name, text, within="main"):
        """Write a text into the field with a name, or choose it."""
        field = json.dumps(f'{within} [name="{name}"]')
        await self.run(
            f"""{{ const field = document.querySelector({field}); field.value = {json.dumps(text)};
            field.dispatchEvent(new Event("input", {{ bubbles: true }})); }}"""
        )

    async def text_with(self, words):
        """Return the page's text once it has some words."""
        until = asyncio.get_running_loop().time() + _SECONDS
        while words not in (text := await self.settled()):
            assert asyncio.get_running_loop().time() < until, f"no {words!r} in {text!r}"
        return text

    async def resize(self, width, height=800, theme="light"):
        """Give the window a size and a theme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        await self.call(
            "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}]
        )

    async def violations(self):
        """Return the serious and critical violations of accessibility that axe finds in the page as it is
        now.
        """
        if not await self.run("'axe' in window"):
            await self.run((PACKAGES / "axe-core/axe.min.js").read_text())
        return await self.run(_AXE)

    async def screenshot(self, path, width=1280, height=800, theme="light", *, is_whole=True):
        """Write a picture of the whole page, or of the window."""
        await self.resize(width, height, theme)
        found = await self.call("Page.captureScreenshot", captureBeyondViewport=is_whole)
        path.write_bytes(base64.b64decode(found["data"]))


@cache
def _chromium():
    """Start a browser that ends with this process, and return its address.

    A start takes longer than most tests.
    """
    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            ["chromium", *_FLAGS, f"--user-data-dir={folder}", "about:blank"], stdout=log, stderr=log
        )
    atexit.register(process.wait)
    atexit.register(process.terminate)
    for _ in range(_SECONDS * 20):
        if found := re.search(r"(ws://\S+)\n", text := (folder / "log").read_text(errors="replace")):
            return found[1]
        assert process.poll() is None, text
        time.sleep(0.05)
    raise AssertionError(text)


@asynccontextmanager
async def browser():
    """Return a tab that shares no storage and no cache with any other."""
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(await asyncio.to_thread(_chromium), max_msg_size=0) as socket,
    ):
        page = Page(socket)
        await page.open()
        yield page
