"""The JavaScript client: its own tests, its pages, its types, its examples, and every runtime that it
names.
"""

import asyncio
import datetime as dt
import json
import re
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tallymark import AggType, Allowance, AsyncClient, Draw, Event, Feature, MetricSchema
from tallymark_documents.problems import Problem, RefusedEvent
from tallymark_node import certificates, dev
from tallymark_node.config import Settings
from tallymark_protocol.limits import BLOCK_SILENCE_SECONDS
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_runtime.system.clock import ManualClock, RealClock
from tallymark_store.engine import store
from tallymark_store.partition import living_blocks
from tests.screens.browser import browser

from .conftest import ADMIN
from .javascript import (
    INSTALL,
    INSTALLED,
    PACKAGE,
    PROGRAMS,
    ROOT,
    configure_next,
    each_tsc,
    install,
    run,
    started,
)

pytestmark = pytest.mark.ci

BLOCK = re.compile(r"^```js\n(.*?)^```$", re.MULTILINE | re.DOTALL)
EXAMPLES = BLOCK.findall((ROOT / "docs/reference/javascript.md").read_text())
PAGE = "".join(EXAMPLES)
SAID = [found.split(",")[0] for found in re.findall(r"console\.log\(.*; // (.*)", PAGE)]
BIN = INSTALLED / "node_modules/.bin"
# Each optional property of an argument takes undefined, and errors have typed fields.
TYPED = """
import { type AlertChoice, type Cap, Client, type ClientOptions, type Event,
  type Feature, type Metric, type MigrateOptions, type Plan, TallymarkError } from "tallymark";

type Loose<T> = { [K in keyof T]: {} extends Pick<T, K> ? T[K] | undefined : T[K] };
type Last<F> = F extends (...all: infer A) => unknown
  ? (Required<A> extends [...unknown[], infer L] ? L : never) : never;
type Methods = Exclude<keyof Client, "alerts" | "corrections" | "metrics" | "features" | "plans" | "caps"
  | "keys" | "record" | "track" | "entitlement" | "entitlements" | "subscriptions" | "queryRealtime"
  | "release">;
type Arguments = { [M in Methods]: Last<Client[M]> }
  & { a: ClientOptions; b: Event; c: Metric; d: Feature; e: AlertChoice; f: Plan; g: MigrateOptions; h: Cap };
export const widened = (loose: { [K in keyof Arguments]: Loose<Arguments[K]> }): Arguments => loose;

export const described = (error: unknown): (string | undefined)[] =>
  error instanceof TallymarkError
    ? [error.id, error.idempotencyKey, error.problem?.detail, error.problem?.events?.[0]?.account] : [];
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return install(tmp_path_factory.mktemp("project"))


@pytest.fixture
def beside_others():
    """Return a project in which the packages of `make clients` are found, too."""
    with tempfile.TemporaryDirectory(dir=INSTALLED) as folder:
        yield install(Path(folder))


async def test_the_readmes_command_makes_a_project_that_builds_without_the_clone(project, tmp_path):
    """A Docker build has only the project's committed files, and bundlers follow no link out of a project."""
    assert INSTALL in (ROOT / "docs/reference/javascript.md").read_text()
    for file in [*project.glob("package*.json"), *project.glob("*.tgz")]:
        shutil.copy(file, tmp_path)
    await run("npm", "ci", "--offline", "--no-audit", "--cache", tmp_path / "empty", cwd=tmp_path)
    assert "clients/js" not in (tmp_path / "package-lock.json").read_text()
    found = await run("node", "-p", "require.resolve('tallymark')", cwd=tmp_path)
    assert Path(found.strip()).is_relative_to(tmp_path.resolve())


async def test_the_clients_own_tests_pass(address):
    output = await run("node", "test/client.test.js", cwd=PACKAGE, TALLYMARK_URL=address, TALLYMARK_KEY=ADMIN)
    assert re.search(r"\bpass 33\b", output), output


async def test_a_job_counts_once_and_whole_if_its_first_work_wakes(tmp_path, monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(
        store, "LivingBlocks", lambda epoch, _: living_blocks.LivingBlocks(epoch, clock.monotonic_ns)
    )
    monkeypatch.setattr(living_blocks, "_LISTEN_NS", 0)

    async def fall_silent(_):
        clock.advance(BLOCK_SILENCE_SECONDS * SECOND_NS)
        return web.Response()

    app = web.Application()
    app.router.add_get("/", fall_silent)
    settings = Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN)
    async with dev.running(settings) as node, TestServer(app) as silence:
        urls = {"TALLYMARK_URL": f"http://{node.api_address}", "SILENCE_URL": str(silence.make_url("/"))}
        output = await run("node", "test/takeovers.test.js", cwd=PACKAGE, TALLYMARK_KEY=ADMIN, **urls)
    assert re.search(r"\bpass 3\b", output), output


async def test_warnings_are_logged_once(address):
    output = await run(
        "node", "test/warnings.test.js", cwd=PACKAGE, TALLYMARK_URL=address, TALLYMARK_KEY=ADMIN
    )
    assert re.search(r"\bpass 1\b", output), output


@pytest.mark.long
async def test_recharges_and_prices(address):
    output = await run(
        "node", "test/recharges.test.js", cwd=PACKAGE, TALLYMARK_URL=address, TALLYMARK_KEY=ADMIN
    )
    assert re.search(r"\bpass 3\b", output), output


async def test_a_wrong_setup_is_told_what_to_do(node, address, tmp_path):
    async with AsyncClient([node.address], key=ADMIN) as client:
        await client.keys.require()
    certificates.make(tmp_path, ["127.0.0.1"], dt.datetime.fromtimestamp(RealClock().now_ns() / 1e9, dt.UTC))
    output = await run(
        "node", "test/advice.test.js", cwd=PACKAGE, TALLYMARK_URL=address, CERTIFICATES=str(tmp_path)
    )
    assert re.search(r"\bpass 4\b", output), output


@pytest.mark.parametrize(
    "runtime",
    [
        pytest.param(["node"], id="node"),
        pytest.param([BIN / "bun"], marks=pytest.mark.long, id="bun"),
        pytest.param([BIN / "deno", "run", "--allow-net", "--allow-env"], marks=pytest.mark.long, id="deno"),
    ],
)
async def test_the_page_runs_and_prints_what_it_says(project, address, runtime):
    assert BLOCK.findall((PACKAGE / "README.md").read_text()) == EXAMPLES[:1]
    (project / "first.mjs").write_text(PAGE.replace("http://localhost:7080", address))
    output = await run(
        *runtime, "first.mjs", cwd=project, NO_COLOR="1", DENO_NO_UPDATE_CHECK="1", DO_NOT_TRACK="1"
    )
    assert output.splitlines() == SAID


@pytest.mark.parametrize("can_require_modules", [True, False])
async def test_the_page_runs_with_require(project, address, can_require_modules):
    """Jest can't require an ES module. Node can, and has the same classes by `require` and by `import`."""
    flags = [] if can_require_modules else ["--no-require-module"]
    page = re.sub(r'import (.*) from "tallymark"', r'const \1 = require("tallymark")', PAGE)
    (project / "first.cjs").write_text(f"""(async () => {{ {page.replace("http://localhost:7080", address)}
        const imported = await import("tallymark");
        console.log(String(Object.keys(imported)) === String(Object.keys(require("tallymark")).sort()),
          imported.Client === Client);
        }})();""")
    output = await run("node", *flags, "first.cjs", cwd=project, NO_COLOR="1")
    assert output.splitlines() == [*SAID, f"true {json.dumps(can_require_modules)}"]


async def test_the_types_have_each_field_of_a_problem():
    types = (PACKAGE / "src/index.d.ts").read_text()
    for struct in (Problem, RefusedEvent):
        body = re.search(rf"^export interface {struct.__name__} {{(.*?)^}}", types, re.MULTILINE | re.DOTALL)[
            1
        ]
        assert set(re.findall(r"^  (\w+)\??:", body, re.MULTILINE)) == set(struct.__struct_fields__)


async def test_a_page_of_a_named_site_reads_with_a_token_and_in_no_other_way(tmp_path):
    application = web.Application()
    application.router.add_static("/", PACKAGE / "src", show_index=True)
    async with TestServer(application) as site, TestServer(web.Application()) as stranger:
        origin = f"http://127.0.0.1:{site.port}"
        settings = Settings(port=0, data_dir=str(tmp_path), admin_key=ADMIN, api_origins=origin)
        async with (
            dev.running(settings) as node,
            AsyncClient(node.address, key=ADMIN) as client,
            browser() as page,
        ):
            await client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM))
            await client.ingest([Event("acme", "gb", 5), Event("rival", "gb", 70)])
            secret = (await client.keys.create("site", ["read"])).secret
            async with AsyncClient(node.address, key=secret) as issuer:
                token = await issuer.keys.token("acme")
            address = f"http://{node.api_address}"

            async def asked(key, account=None):
                return await page.run(f"""import("/index.js").then(({{ Client }}) =>
                    new Client("{address}", {{ key: {json.dumps(key)},
                      timeoutMs: {30_000 if key == token else 300} }})
                      .query({json.dumps(account)}, "gb"))
                    .then(({{ total }}) => total, ({{ code }}) => code)""")

            await page.load(f"{origin}/")
            assert [await asked(token), await asked(token, "rival")] == ["5", "not_allowed"]
            assert [await asked(secret), await asked(None)] == ["unavailable"] * 2
            async with aiohttp.ClientSession() as session:
                for method, source in (("POST", origin), ("GET", f"http://127.0.0.1:{stranger.port}")):
                    headers = {"Origin": source, "Authorization": f"Bearer {token}"}
                    async with session.request(
                        method, f"{address}/v1/usage?metric=gb", headers=headers
                    ) as answer:
                        assert (await answer.json())["code"] == "foreign_origin"


@pytest.mark.long
@pytest.mark.parametrize("packages", [(), ("react",), ("react", "@types/react")], ids=len)
@each_tsc
async def test_the_components_tag_has_types_and_the_package_needs_no_react(tmp_path, packages, tsc):
    for name in packages:
        (tmp_path / "node_modules" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "node_modules" / name).symlink_to(INSTALLED / "node_modules" / name)
    shutil.copytree(PACKAGE, tmp_path / "node_modules/tallymark")
    tags = """<tallymark-usage key="k" className="wide" ontallymark-update={({ detail }) => detail.state} />;
        // @ts-expect-error
        <tallymark-usage theme="blue" />;"""
    has_types = "@types/react" in packages
    (tmp_path / "page.tsx").write_text('import type {} from "tallymark";' + (tags if has_types else ""))
    options = "--strict", "--noEmit", "--module", "preserve", "--target", "es2022", "--jsx", "react-jsx"
    await run(tsc, *options, "--skipDefaultLibCheck", "page.tsx", cwd=tmp_path)


@pytest.mark.long
@each_tsc
async def test_the_types_take_the_page_and_refuse_mistakes(beside_others, tsc):
    mistakes = [
        'client.ingest({ account: "acme" });',
        'client.query("acme", "tokens", { period: "soon" });',
        'const total: number = (await client.query(1, "m")).total;',
        'client.ingest({ account: undefined, metric: "m" });',
        'client.void(null, "m", { id: "job-1" });',
        'client.corrections.preview(undefined, "m", { period: "month" });',
        'client.corrections.apply({ period: "month" }, "no preview");',
        'client.subscribe(null, "pro");',
        'client.subscribe("acme", "pro", { firstMonth: "half" });',
        'client.plans.create({ code: "pro", features: { api: 100 } });',
    ]
    text = (
        "declare const process: { env: Record<string, string | undefined> };\n"
        + PAGE
        + "".join(f"// @ts-expect-error\n{line}\n" for line in mistakes)
    )
    (beside_others / "page.ts").write_text(text)
    (beside_others / "required.cts").write_text(TYPED)
    (beside_others / "imported.mts").write_text(TYPED)
    await run(
        tsc,
        "--strict",
        "--exactOptionalPropertyTypes",
        "--noEmit",
        "--module",
        "node16",  # which refuses to require an ES module
        "--target",
        "es2022",
        "page.ts",
        "required.cts",
        "imported.mts",
        cwd=beside_others,
    )
    methods = await run(
        "node",
        "-e",
        'import("tallymark").then(({ Client }) => '
        "console.log(...Object.getOwnPropertyNames(Client.prototype)))",
        cwd=beside_others,
    )
    types = (PACKAGE / "src/index.d.ts").read_text()
    assert [
        name for name in methods.split() if not re.search(rf"^  (readonly )?{name}[(<:]", types, re.MULTILINE)
    ] == []


@pytest.fixture
async def client(node):
    """Return a client of a server with the metrics of the examples."""
    async with AsyncClient(node.address, key=ADMIN) as found:
        for code in ("api_calls", "searches"):
            await found.metrics.create(MetricSchema(code=code))
        await found.features.create(Feature("plan", [Draw("searches")], default=Allowance(2)))
        yield found


async def statuses(port, *paths):
    """Ask an application for some paths, once it listens."""
    found = []
    async with (
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers={"X-Account": "acme"}) as session,
        asyncio.timeout(120),
    ):
        while len(found) < len(paths):
            try:
                async with session.get(paths[len(found)]) as answer:
                    found.append(answer.status)
            except aiohttp.ClientConnectorError:
                await asyncio.sleep(0.05)
    return found


async def counted(client, count):
    async with asyncio.timeout(60):
        while (found := (await client.query("acme", "api_calls", ALL_TIME)).count) < count:
            pass
    return found


@pytest.mark.long
async def test_the_express_example_meters_and_limits(beside_others, client, address, unused_tcp_port):
    program = shutil.copy(PACKAGE / "examples/express.js", beside_others / "app.js")
    async with started(
        "node", program, cwd=beside_others, TALLYMARK_URL=address, PORT=str(unused_tcp_port)
    ) as process:
        assert await statuses(unused_tcp_port, *["/search"] * 3, "/none", "/status") == [
            200,
            200,
            429,
            404,
            200,
        ]
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
    assert (await client.query("acme", "api_calls", ALL_TIME)).count == 3


@pytest.mark.release
async def test_the_next_example_meters(beside_others, client, address, unused_tcp_port):
    shutil.copytree(PACKAGE / "examples/next", beside_others, dirs_exist_ok=True)
    given = {
        "cwd": beside_others,
        "TALLYMARK_URL": address,
        "NEXT_TELEMETRY_DISABLED": "1",
        "NEXT_IGNORE_INCORRECT_LOCKFILE": "1",
    }
    configure_next(beside_others)
    await run(BIN / "next", "build", **given)
    async with started(BIN / "next", "start", "-H", "127.0.0.1", "-p", str(unused_tcp_port), **given):
        assert await statuses(unused_tcp_port, "/api/status", "/api/status") == [200, 200]
        assert await counted(client, 2) == 2


@pytest.mark.long
async def test_an_edge_worker_stores_events_after_its_answer(tmp_path, client, address, unused_tcp_port):
    shutil.copytree(PACKAGE / "src", tmp_path / "worker")
    (tmp_path / "worker/worker.js").write_text(f"""import {{ Client }} from "./index.js";
        export default {{ fetch(request, _, context) {{
          const client = new Client("{address}");
          client.record({{ account: request.headers.get("X-Account"), metric: "api_calls" }});
          context.waitUntil(client.close());
          return new Response();
        }} }};""")
    names = sorted(
        (str(path.relative_to(tmp_path / "worker")) for path in (tmp_path / "worker").rglob("*.js")),
        key=lambda name: name != "worker.js",
    )
    modules = ", ".join(f'(name = "{name}", esModule = embed "{name}")' for name in names)
    (tmp_path / "worker/config.capnp").write_text(f"""using Workerd = import "/workerd/workerd.capnp";
        const config :Workerd.Config = (
          services = [(name = "main", worker = (modules = [{modules}], compatibilityDate = "2026-01-01")),
            (name = "internet", network = (allow = ["local"]))],
          sockets = [(name = "http", address = "127.0.0.1:{unused_tcp_port}",
            http = (), service = "main")]);""")
    async with started(BIN / "workerd", "serve", "config.capnp", cwd=tmp_path / "worker"):
        assert await statuses(unused_tcp_port, "/", "/") == [200, 200]
        assert await counted(client, 2) == 2


@pytest.mark.long
async def test_each_event_counts_once_though_answers_are_lost_and_the_server_is_killed(
    project, tmp_path, unused_tcp_port
):
    serving = [
        Path(sys.executable).with_name("tallymark"),
        "dev",
        "--port",
        "0",
        "--api-port",
        str(unused_tcp_port),
    ]
    program = shutil.copy(PROGRAMS / "many_events.mjs", project)
    async with started("node", program, cwd=project, TALLYMARK_URL=f"127.0.0.1:{unused_tcp_port}") as sender:
        for _ in range(3):
            async with started(*serving, cwd=tmp_path):
                assert await sender.stdout.readline() == b"true\n"
                await statuses(
                    unused_tcp_port, *["/v1/usage?metric=tokens"] * 5
                )  # the next events are under way
        async with started(*serving, cwd=tmp_path) as server:
            while not (found := re.search(rb"gateway=(\S+)", await server.stdout.readline())):
                pass
            output = (await sender.communicate())[0].decode()
            assert sender.returncode == 0, output
            print(output)
            async with AsyncClient(found[1].decode()) as client:
                totals = {
                    row.account: (row.value.count, row.value.sum)
                    async for row in client.list_totals("tokens", ALL_TIME)
                }
    assert totals == {
        f"account {rest}": (2_000, sum(range(rest or 100, 200_001, 100))) for rest in range(100)
    }
