// Local takes and the middleware, against a server. tests/clients/test_tracking.py starts it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as httpRequest } from "node:http";
import { test } from "node:test";
import { Client, metering } from "tallymark";
import { admin, key, newFolder, newMetric, totalOf, unreachable, url, waitUntil } from "./server.js";

const LOCAL = { local: true };

/** Returns the code of a metric, and of the feature that it draws on. */
async function limited(amount, metric = {}) {
  const code = await newMetric(metric);
  await admin.features.create({ code, draws: [{ metric: code }], default: { amount, every: "month" } });
  return code;
}

const leftOf = async (feature) => (await admin.entitlement("a", feature)).left;

/** Returns a client with its errors and refusals, and its requests by path. Requests to the paths in `away` fail, and those in `lost` lose their answers. */
function watched(options) {
  const found = { problems: [], asked: {}, away: new Set(), lost: new Set() };
  const counting = async (address, request) => {
    const path = new URL(address).pathname;
    found.asked[path] = (found.asked[path] ?? 0) + 1;
    const answer = await (found.away.has(path) ? unreachable() : fetch(address, request));
    return found.lost.has(path) ? unreachable() : answer;
  };
  found.client = new Client(url, { key, fetch: counting, onError: (error) => found.problems.push(error), ...options });
  return found;
}

/** Takes until a take is answered without the server. Returns the number of takes. */
async function warm({ client, asked }, metric, value = 1) {
  for (let count = 1; ; count++) {
    const before = asked["/v1/take"];
    assert.ok((await client.take("a", metric, value, LOCAL)).allowed);
    if (asked["/v1/take"] === before) return count;
  }
}

test("several clients serve exactly the limit, most of it without asking", async (context) => {
  const [metric, outbox] = [await limited(5_000, { aggregation: "count" }), newFolder(context)];
  const all = [watched({ outbox }), watched({ outbox }), watched()];
  let served = 0;
  await Promise.all([...all, ...all].map(async ({ client }) => {
    while ((await client.take("a", metric, 1, LOCAL)).allowed) if (++served % 10 === 0) await new Promise(setImmediate);
  }));
  assert.deepEqual(await Promise.all(all.map(({ client }) => client.close())), [true, true, true]);
  assert.deepEqual([served, await totalOf("a", metric), await leftOf(metric), all.flatMap(({ problems }) => problems)], [5_000, "5000", "0", []]);
  assert.ok(all.reduce((sum, { asked }) => sum + asked["/v1/take"], 0) < 2_500);
});

test("a take gets what the client's own share holds", async () => {
  const [metric, one] = [await limited(1_000), watched()];
  const count = await warm(one, metric);
  const taken = await one.client.take("a", metric, 1_000 - count, LOCAL);
  assert.deepEqual([taken.allowed, (await one.client.take("a", metric, 1, LOCAL)).reason], [true, "limit_reached"]);
  assert.deepEqual([await one.client.close(), await totalOf("a", metric)], [true, "1000"]);
});

test("an idle share goes back, but not before its events are stored", async () => {
  const [metric, one] = [await limited(1_000), watched()];
  one.away.add("/v1/events");
  const count = await warm(one, metric);
  await waitUntil(() => one.asked["/v1/events"] >= 8); // the pauses between them add up to more than 1.5 seconds
  assert.deepEqual([one.asked["/v1/reservations/settle"], await totalOf("a", metric)], [undefined, String(count - 1)]);
  one.away.clear();
  await waitUntil(async () => await leftOf(metric) === String(1_000 - count));
  assert.deepEqual([await totalOf("a", metric), await one.client.close()], [String(count), true]);
});

test("a share whose answer is lost goes back", async () => {
  const [metric, one] = [await limited(1_000), watched()];
  one.lost.add("/v1/shares");
  for (const _ of [1, 2]) await one.client.take("a", metric, 1, LOCAL);
  await waitUntil(async () => await leftOf(metric) !== "998");
  one.lost.clear();
  assert.deepEqual([await one.client.close(), await leftOf(metric)], [true, "998"]);
});

test("a local answer looks like the server's, and its event has the server's time", async (context) => {
  const [metric, one] = [await limited(1_000, { decimals: 2 }), watched()];
  const first = await one.client.take("a", metric, 0, { ...LOCAL, id: "asks the server" });
  const count = await warm(one, metric, 0.25);
  const now = Date.now;
  const clock = context.mock.method(Date, "now", () => now() + 86_400_000);
  const taken = one.client.take("a", metric, "0.5", { ...LOCAL, properties: { size: 5 } });
  clock.mock.restore();
  assert.deepEqual({ ...await taken, left: null }, { ...first, left: null });
  assert.ok(Math.abs((await taken).left - (999.5 - count / 4)) <= 1, (await taken).left);
  assert.deepEqual([await one.client.close(), one.problems, await totalOf("a", metric)], [true, [], String(count / 4 + 0.5)]);
});

test("the server judges what a share can't", async () => {
  const [metric, one] = [await limited(1_000), watched()];
  const count = await warm(one, metric);
  for (const value of [0.5, 0.5, "0.5", -1, "many", null]) await assert.rejects(one.client.take("a", metric, value, LOCAL), { code: "invalid_argument" });
  await assert.rejects(one.client.take("a", metric, 1, { ...LOCAL, propertis: {} }), { code: "invalid_argument" });
  for (const _ of [1, 2]) assert.ok((await one.client.take("a", metric, 5, { ...LOCAL, id: "once" })).allowed);
  await admin.caps.set("b", metric, { code: "few", amount: 5, every: "month" });
  const caps = [];
  for (let turn = 0; turn < 8; turn++) caps.push((await one.client.take("b", metric, 1, LOCAL)).cap);
  assert.deepEqual(caps, [null, null, null, null, null, "few", "few", "few"]);
  assert.deepEqual([await one.client.close(), one.problems, await leftOf(metric)], [true, [], String(995 - count)]);
});

/** Serves a middleware, and returns a function that asks it for an account. */
async function served(context, middleware) {
  const server = createServer((request, response) => middleware(request, response, (error) => response.writeHead(error ? error.status ?? 500 : 200).end(error?.message)));
  context.after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return (account) => fetch(`http://127.0.0.1:${server.address().port}`, { headers: account && { account } });
}

const account = (request) => request.headers.account;

test("the middleware counts what it serves, and refuses with 429 and Retry-After", async (context) => {
  const [take, track, { client }] = [await limited(100), await newMetric(), watched()];
  const ask = await served(context, metering(client, { account, take, track, timeoutMs: 30_000 }));
  for (let count = 0; count < 100; count++) assert.equal((await ask("a")).status, 200);
  const refused = await ask("a");
  assert.deepEqual([refused.status, refused.headers.get("Retry-After") > 0, (await refused.json()).status, (await ask()).status], [429, true, 429, 200]);
  const mistaken = await served(context, metering(client, { account, take: track, timeoutMs: 30_000 }));
  assert.match(await (await mistaken("a")).text(), /draws on no feature/);
  const misspelt = await served(context, metering(client, { account, take: "no_such_metric", timeoutMs: 30_000 }));
  assert.equal((await misspelt("a")).status, 500); // and not the 404 that Tallymark gave the application
  assert.deepEqual([await client.close(), await totalOf("a", take), await totalOf(null, track)], [true, "100", "100"]);
  for (const options of [{ take }, { account }, { account, take, track: take }, { account, take, limit: 5 }]) assert.throws(() => metering(client, options), { code: "invalid_argument" });
});

test("without an answer the middleware serves and counts once, or responds with 503", async (context) => {
  const [take, one] = [await limited(100), watched()];
  const [open, closed] = await Promise.all([true, false].map((otherwise) => served(context, metering(one.client, { account, take, otherwise }))));
  one.lost.add("/v1/take");
  assert.equal((await open("stored")).status, 200);
  assert.equal((await closed("withdrawn")).status, 503);
  one.away.add("/v1/take");
  assert.deepEqual([(await open("unsent")).status, (await closed("refused")).status, await one.client.close(), one.client.uncheckedTakes], [200, 503, true, 2]);
  assert.deepEqual([...new Set(one.problems.map(({ code }) => code))], ["unchecked"]);
  assert.deepEqual(await Promise.all(["stored", "unsent", "refused", "withdrawn"].map((name) => totalOf(name, take))), ["1", "1", "0", "0"]);
});

test("a refusal holds if the server is silent once the shares are back", async () => {
  const metric = await limited(1_000);
  let isSilent = false;
  const one = watched();
  const refusing = new Client(url, { key, onError() {}, fetch: (address, request) => {
    if (address.endsWith("/settle")) isSilent = true;
    one.asked[new URL(address).pathname] = (one.asked[new URL(address).pathname] ?? 0) + 1;
    return isSilent && address.endsWith("/v1/take") ? unreachable() : fetch(address, request);
  } });
  const count = await warm({ client: refusing, asked: one.asked }, metric);
  const taken = await refusing.take("a", metric, 2_000, { ...LOCAL, otherwise: true, timeoutMs: 1_000 });
  assert.deepEqual([taken.allowed, taken.reason, await refusing.close(), await totalOf("a", metric)], [false, "limit_reached", true, String(count)]);
});

/** Serves an application that answers with the status in its path. Returns its server, and a function that asks it. */
async function application(context, client, options) {
  const server = createServer((request, response) => middleware(request, response, () => response.writeHead(Number(request.url.slice(1)), { "Content-Length": 6, Allow: "GET" }).end("secret")));
  const middleware = metering(client, { account, timeoutMs: 30_000, ...options, websockets: options.websockets ? { server, account } : false });
  server.on("upgrade", (request, socket) => socket.end(request.url === "/500" ? "HTTP/1.1 500 \r\n\r\n" : "HTTP/1.1 101 \r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"));
  context.after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return (status, { body, ...more } = {}) => new Promise((done, fail) => {
    const asking = httpRequest(`http://127.0.0.1:${server.address().port}/${status}`, { ...more, headers: { account: "a", ...more.headers } });
    asking.on("response", async (answer) => done([answer.statusCode, (await answer.toArray()).join(""), answer.headers.allow])).on("error", fail);
    asking.on("upgrade", (answer, socket) => done([answer.statusCode, socket.destroy() && ""])).end(body);
  });
}

test("a preflight costs nothing, and gets no body", async (context) => {
  const [take, { client }] = [await limited(100), watched()];
  const ask = await application(context, client, { take });
  const headers = { origin: "https://shop.example", "access-control-request-method": "GET" };
  assert.deepEqual(await ask(200, { method: "OPTIONS", headers }), [200, "", "GET"]);
  assert.deepEqual(await ask(200, { method: "OPTIONS", headers: { ...headers, "content-length": 4 }, body: "work" }), [400, "", undefined]);
  assert.deepEqual(await ask(200, { method: "OPTIONS" }), [200, "secret", "GET"]);
  assert.deepEqual(await ask(200, { headers: { account: "" } }), [200, "secret", "GET"]);
  assert.deepEqual([await client.close(), await totalOf(null, take)], [true, "1"]);
});

test("errors are refunded on request, with a key that may only take", async (context) => {
  for (const [refundErrors, total] of [[false, "60"], [true, "40"]]) {
    const [take, track] = [await limited(10_000), await newMetric()];
    const { client, problems } = watched({ key: (await admin.request("POST", "/v1/keys", { document: { name: take, allow: ["ingest"] } })).secret });
    const ask = await application(context, client, { take, track, refundErrors });
    for (let turn = 0; turn < 60; turn++) await ask([200, 404, 503][turn % 3]);
    assert.deepEqual([await client.close(), problems, await totalOf("a", take), await totalOf("a", track), await leftOf(take)], [true, [], total, total, String(10_000 - total)]);
  }
});

test("a retry right after an error gets the refunded unit", async (context) => {
  const [take, { client }] = [await limited(1), watched()];
  const ask = await application(context, client, { take, refundErrors: true });
  const statuses = [];
  for (const status of [503, 503, 503, 200, 200]) statuses.push((await ask(status))[0]);
  assert.deepEqual([statuses, await client.close(), await totalOf("a", take)], [[503, 503, 503, 200, 429], true, "1"]);
});

test("a handshake is a request on request", async (context) => {
  for (const [websockets, statuses, total] of [[false, [101, 101], "0"], [true, [101, 429], "1"]]) {
    const [take, { client }] = [await limited(1), watched()];
    const ask = await application(context, client, { take, websockets, refundErrors: true, account: (request) => request.user?.id });
    const shake = async (status = 200) => (await ask(status, { headers: { connection: "Upgrade", upgrade: "websocket" } }))[0];
    assert.equal(await shake(500), 500);
    assert.deepEqual([[await shake(), await shake()], await client.close(), await totalOf("a", take)], [statuses, true, total]);
  }
  for (const websockets of [true, createServer(), { server: createServer() }, { account }, { server: Object.assign(() => {}, { emit() {}, listen() {} }), account }]) {
    assert.throws(() => metering(admin, { account, take: "m", websockets }), /http\.Server, and a function/);
  }
});

test("a flood is no outage, and a refusal holds in one", async () => {
  const [metric, { client, away }] = [await limited(20), watched()];
  const take = (account) => client.take(account, metric, 1, { ...LOCAL, otherwise: true, timeoutMs: 1 });
  const flood = await Promise.all(Array.from({ length: 150 }, (_, index) => take(`flood ${index % 2}`)));
  assert.deepEqual([flood.filter((one) => one.allowed).length, client.uncheckedTakes], [40, 0]);
  away.add("/v1/take");
  const [spent, other] = await Promise.all([take("flood 0"), take("other")]);
  assert.deepEqual([spent.reason, other.allowed, await client.close(), await totalOf(null, metric)], ["limit_reached", true, true, "41"]);
});

test("a server that is too busy is no outage, but a full disk is", async () => {
  const metric = await limited(20);
  const take = async (problem, options) => {
    const busy = (address, request) => (address.endsWith("/v1/take") ? Response.json({ detail: "wait", ...problem }, { status: 429, headers: { "Retry-After": "1" } }) : fetch(address, request));
    const client = new Client(url, { key, fetch: busy, onError() {} });
    return client.take("a", metric, 1, { otherwise: true, timeoutMs: 1, ...options }).then((taken) => taken.allowed, (error) => error.id).finally(() => client.close());
  };
  const overloaded = { code: "overloaded" };
  const found = await Promise.all([take(overloaded), take(overloaded, { id: "job" }), take({ ...overloaded, outage: true }), take({ code: "disk_full" })]);
  assert.deepEqual([found, await totalOf("a", metric)], [[false, "job", true, true], "2"]);
});
