"""A real `tallymark serve` as a host runs it, from variables alone, and a slow line with TLS before it."""

import asyncio
import contextlib
import os
import ssl
import sys

import aiohttp
from processes import RoleProcess
from server import WAIT_SECONDS_MAX, own_host, own_port

from tallymark import AsyncClient, NotAllowedError

ADMIN = "a-long-admin-key-for-this-local-test-1234"
PROGRAM = [sys.executable, "-m", "tallymark_node.main"]


class Deployed(RoleProcess):
    """One server with its volume. The file `definitions` stands for that of its image."""

    def __init__(self, folder, definitions, port=7080):
        self.host, self.port = own_host(), own_port(port)
        super().__init__("", "serve", f"{self.host}:{own_port(7001)}", log=folder / "serve.log", settings={})
        self.url, self.data = f"http://{self.host}:{self.port}", folder / "data"
        self.definitions = folder / "image.toml"
        self.definitions.write_text(definitions)
        self.environment = {}
        self.set(host=self.host, port=0, api_port=self.port, data_dir=self.data, admin_key=ADMIN)
        self.set(definitions=self.definitions)

    def set(self, **settings):
        """Set variables for the next start."""
        self.environment |= {f"TALLYMARK_{name.upper()}": str(value) for name, value in settings.items()}

    async def start(self, *words):
        """Start `serve`, or the command that the words give."""
        self.command = [*PROGRAM, *(words or ["serve"])]
        await super().start()

    async def start_dev(self, *options):
        """Start `dev` on the same folder, with its gateway at `address`."""
        port = self.address.rpartition(":")[2]
        await self.start("dev", "--port", port, "--apply", str(self.definitions), *options)

    async def deploy(self):
        assert await self.stop() == 0
        await self.start()

    def client(self, key=ADMIN, **options):
        return AsyncClient(self.url, key=key, **options)

    async def key(self, name, *rights, **options):
        async with self.client() as admin:
            return (await admin.keys.create(name, rights, **options)).secret

    async def request(self, method, path, key=ADMIN, headers=(), **options):
        """Return the status and the text of an HTTP request."""
        headers = dict(headers) | ({"Authorization": f"Bearer {key}"} if key else {})
        async with aiohttp.request(method, self.url + path, headers=headers, **options) as response:
            return response.status, await response.text()

    async def wait_refused(self, key):
        async def is_refused():
            with contextlib.suppress(NotAllowedError):
                async with self.client(key) as client:
                    await client.metrics.list()
                    return False
            return True

        await wait_for_value(is_refused, True)


async def wait_for_value(read, expected):
    for _ in range(int(WAIT_SECONDS_MAX * 20)):
        if (found := await read()) == expected:
            return
        await asyncio.sleep(0.05)
    raise AssertionError(f"{found!r} didn't become {expected!r}")


async def command(*words, **settings):
    """Run the command as a process, which must succeed."""
    variables = {f"TALLYMARK_{name.upper()}": str(value) for name, value in settings.items()}
    process = await asyncio.create_subprocess_exec(
        *PROGRAM,
        *words,
        env=os.environ | variables,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output, _ = await process.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
    assert process.returncode == 0, output.decode()


class SlowLine:
    """A proxy that ends TLS. Its connections share one rate of upload.

    Attributes:
        uploaded: the bytes that it has passed to the server.
    """

    def __init__(self, server, bytes_per_second):
        self.uploaded = 0
        self._server, self._rate = server, bytes_per_second
        self._line, self._tasks = asyncio.Lock(), []

    @contextlib.asynccontextmanager
    async def open(self, certificates):
        """Yield the settings with which the command connects."""
        await command("cluster", "certificates", certificates)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates / "localhost.pem", certificates / "localhost-key.pem")
        async with await asyncio.start_server(self._accept, "127.0.0.1", 0, ssl=context) as listener:
            port = listener.sockets[0].getsockname()[1]
            try:
                yield {"server": f"https://localhost:{port}", "ca": certificates / "ca.pem"}
            finally:
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader, writer):
        self._tasks.append(asyncio.create_task(self._relay(reader, writer)))

    async def _relay(self, reader, writer):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            stack.callback(writer.transport.abort)
            answers, requests = await asyncio.open_connection(self._server.host, self._server.port)
            stack.callback(requests.transport.abort)
            stack.callback(asyncio.create_task(self._upload(reader, requests)).cancel)
            while data := await answers.read(2**16):
                writer.write(data)
                await writer.drain()

    async def _upload(self, reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (data := await reader.read(2**14)) and not writer.is_closing():
                writer.write(data)
                self.uploaded += len(data)
                await writer.drain()
                async with self._line:
                    await asyncio.sleep(len(data) / self._rate)
