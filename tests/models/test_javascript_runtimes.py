"""The manual's program for workers in workerd, both runtimes of Next.js, Bun and Deno.

`make clients` installs them.
"""

import asyncio
import contextlib
import json
import re
import tempfile
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, unused_port

from tallymark_protocol.periods.boundaries import ALL_TIME
from tests.clients.javascript import INSTALLED, ROOT, configure_next, install, run, started

from .conftest import GPT
from .test_javascript_clients import MAJORS, link_libraries

pytestmark = pytest.mark.long

BIN = INSTALLED / "node_modules/.bin"
PAGE = (ROOT / "docs/reference/model-calls.md").read_text(encoding="utf-8")
QUIET = dict.fromkeys(
    ("NEXT_TELEMETRY_DISABLED", "NEXT_IGNORE_INCORRECT_LOCKFILE", "DENO_NO_UPDATE_CHECK", "DO_NOT_TRACK"), "1"
)
FLAGS = ("nodejs_compat", "enable_request_signal")


def block(page, language):
    return re.search(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[1]


def program(platform):
    """Return the manual's `chat` with a platform's handler."""
    handler = re.search(rf"^\| {platform}[^|]*\| `(.*)` \|$", PAGE, re.MULTILINE)[1]
    return block(PAGE, "javascript").replace("export ", "").replace("gpt-5.4-mini", GPT) + handler


async def answer_slowly(request):
    """Stream a completion. The prompt says how many words come."""
    words = (await request.json())["messages"][0]["content"]
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)

    async def send(**fields):
        await response.write(f"data: {json.dumps({'model': GPT, **fields})}\n\n".encode())

    for _ in range(int(words)):
        await asyncio.sleep(0.1)  # the handler returns while the model writes
        await send(choices=[{"index": 0, "delta": {"content": "abc "}}])
    await send(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}])
    await send(choices=[], usage={"prompt_tokens": 20, "completion_tokens": 300})
    await response.write(b"data: [DONE]\n\n")
    return response


@pytest.fixture
async def environment(world):
    application = web.Application()
    application.router.add_post("/v1/chat/completions", answer_slowly)
    async with TestServer(application) as model:
        yield QUIET | {
            "TALLYMARK_URL": f"http://{world.node.api_address}",
            "OPENAI_BASE_URL": str(model.make_url("/v1")),
            "OPENAI_API_KEY": "k",
        }


@pytest.fixture
def project():
    with tempfile.TemporaryDirectory(dir=INSTALLED) as folder:
        yield install(Path(folder))


@contextlib.asynccontextmanager
async def serving(port, *command, **options):
    """Yield a server's URL once it listens."""
    async with started(*command, **options) as process:
        while True:
            assert process.returncode is None, (await process.stdout.read()).decode()
            with contextlib.suppress(ConnectionError):
                (await asyncio.open_connection("127.0.0.1", port))[1].close()
                break
            await asyncio.sleep(0.05)
        yield f"http://127.0.0.1:{port}"


@pytest.fixture
def worker(project, environment):
    """Return a function that serves a program in workerd, which reaches only this machine."""

    @contextlib.asynccontextmanager
    async def serve(text):
        (project / "main.js").write_text(text)
        await run(BIN / "esbuild", "main.js", "--bundle", "--format=esm", "--outfile=worker.js", cwd=project)
        port = unused_port()
        bindings = ", ".join(f'(name = "{name}", text = "{value}")' for name, value in environment.items())
        (project / "config.capnp").write_text(f"""using Workerd = import "/workerd/workerd.capnp";
            const config :Workerd.Config = (
              services = [
                (name = "main", worker = (modules = [(name = "worker.js", esModule = embed "worker.js")],
                  compatibilityDate = "2026-01-01", compatibilityFlags = {json.dumps(FLAGS)},
                  bindings = [{bindings}])),
                (name = "internet", network = (allow = ["local"]))],
              sockets = [(name = "http", address = "127.0.0.1:{port}",
                http = (), service = "main")]);""")
        async with serving(port, BIN / "workerd", "serve", "config.capnp", cwd=project) as url:
            yield url

    return serve


def ask(url, customer, words):
    return aiohttp.request("POST", url, headers={"X-Customer": customer}, data=str(words))


async def check_whole(world, url, customer):
    async with ask(url, customer, 5) as response:
        assert (await response.text()).count("abc ") == 5
    assert await world.settled(customer) == (
        {(customer, GPT, "input"): 20, (customer, GPT, "output"): 300},
        {},
    )


async def hang_up(world, url, customer):
    """Read three words of an answer of 50 seconds, and return the estimate of the output."""
    async with ask(url, customer, 500) as response:
        for _ in range(3):
            assert await response.content.readuntil(b"abc ")
        response.close()
    counted, estimated = await world.settled(customer)
    assert not counted
    assert estimated[customer, GPT, "input"] > 0
    return estimated[customer, GPT, "output"]


async def check_program(world, url, name="acme"):
    await check_whole(world, url, f"{name}-whole")
    assert 3 <= await hang_up(world, url, f"{name}-left") < 100
    await world.client.grant(name, "ai", 0, every="month")
    async with ask(url, name, 5) as response:
        assert response.status == 429
    assert await world.settled(name) == ({}, {})


async def test_workerd(world, worker):
    async with worker(program("Cloudflare")) as url:
        await check_program(world, url)


@pytest.mark.parametrize("majors", MAJORS)
async def test_the_ai_sdk_in_a_worker(world, worker, project, majors):
    link_libraries(project, majors)
    text = f"""import {{ createOpenAI }} from "@ai-sdk/openai";
        import {{ streamText }} from "ai";
        import {{ billedTo, Client }} from "tallymark";
        export default {{ async fetch(request, env, context) {{
          const client = new Client(env.TALLYMARK_URL, {{ waitUntil: (work) => context.waitUntil(work) }});
          const openai = createOpenAI({{ baseURL: env.OPENAI_BASE_URL, fetch: client.meteredFetch("ai") }});
          const asked = {{ model: openai.chat("{GPT}"), prompt: await request.text() }};
          const customer = request.headers.get("X-Customer");
          const begin = (options) => billedTo(customer, () => streamText({{ ...asked, ...options }}));
          if (request.url.endsWith("/no-signal")) {{
            return begin().toUIMessageStreamResponse({{ onError: String }});
          }}
          return begin({{ abortSignal: request.signal }}).toTextStreamResponse();
        }} }};"""
    async with worker(text) as url:
        await check_whole(world, url, "globex")
        assert 3 <= await hang_up(world, url, "acme") < 100
        async with ask(f"{url}/no-signal", "initech", 5) as response:
            assert "pass abortSignal: request.signal" in await response.text()
    assert await world.settled("initech") == ({}, {})


async def test_a_worker_that_closes_its_client_bills_the_whole_stream(world, worker):
    text = program("Cloudflare").replace(", waitUntil }", " }")
    text = text.replace("return new Response(stream", "waitUntil(client.close()); return new Response(stream")
    async with worker(text) as url:
        await check_program(world, url)


async def test_a_worker_stores_what_it_has_not_awaited(world, worker):
    text = """import { Client } from "tallymark";
        let refusal;
        try { new Client("127.0.0.1:1", { waitUntil() {} }); } catch (error) { refusal = error.message; }
        export default { async fetch(request, env, context) {
          const client = new Client(env.TALLYMARK_URL, { waitUntil: (work) => context.waitUntil(work) });
          const [account, metric, how] = ["acme", "ai_input_tokens", await request.text()];
          const later = () => new Promise((done) => setTimeout(done, 50));
          if (how === "take") client.take(account, metric, 1, { local: true });
          else if (how !== "reserve") client[how]({ account, metric, value: 1 });
          else client.reserve(account, "ai", 1, ({ use }) => later().then(() => use({ [metric]: 1 })));
          return new Response(refusal);
        } };"""
    async with worker(text) as url, asyncio.timeout(30):
        for how in ("track", "record", "take", "reserve"):
            async with ask(url, "acme", how) as response:
                assert "inside the handler" in await response.text()
        while (await world.client.query("acme", "ai_input_tokens", ALL_TIME)).sum != 4:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert not (await world.client.entitlement("acme", "ai")).held


async def test_bun(world, project, environment):
    port = unused_port()
    address = f'default {{ hostname: "127.0.0.1", port: {port},'
    (project / "main.js").write_text(program("Bun").replace("default {", address))
    async with serving(port, BIN / "bun", "main.js", cwd=project, **environment) as url:
        await check_program(world, url)


async def test_deno(world, project, environment):
    (project / "main.js").write_text(program("Bun, Deno"))
    (project / "package.json").write_text(
        '{"type": "module", "dependencies": {"openai": "*", "tallymark": "*"}}'
    )
    # The command in `.bin` is a program of Node, whose child would outlive it.
    deno = next(INSTALLED.glob("node_modules/@deno/*/deno"))
    port = unused_port()
    options = "--allow-net=127.0.0.1", "--allow-env", "--host=127.0.0.1", f"--port={port}"
    async with serving(port, deno, "serve", *options, "main.js", cwd=project, **environment) as url:
        await check_program(world, url)


async def test_next_builds_the_react_example_and_meters_in_both_runtimes(world, project, environment):
    runtimes = "nodejs", "edge"
    options = {"strict": True, "module": "esnext", "moduleResolution": "bundler"}
    files = {
        "app/usage.tsx": block(
            (ROOT / "docs/reference/usage-component.md").read_text(encoding="utf-8"), "tsx"
        ),
        "app/page.tsx": 'import { Usage } from "./usage"; export default () => <Usage />;',
        "app/layout.jsx": "export default ({ children }) => <html><body>{children}</body></html>;",
        "tsconfig.json": json.dumps({"compilerOptions": options}),
        **{f"app/{one}/route.js": f'{program("Next")}\nexport const runtime = "{one}";' for one in runtimes},
    }
    for name, text in files.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    configure_next(project)
    output = await run(BIN / "next", "build", cwd=project, **environment)
    assert "node_modules/tallymark" not in output  # as in a warning of Node's API in the edge runtime
    port = unused_port()
    command = BIN / "next", "start", "-H", "127.0.0.1", "-p", str(port)
    async with serving(port, *command, cwd=project, **environment) as url:
        async with aiohttp.request("GET", url) as response:
            assert '<tallymark-usage upgrade-url="/billing"' in await response.text()
        for runtime in runtimes:
            await check_program(world, f"{url}/{runtime}", runtime)
