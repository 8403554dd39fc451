// `track` and the outbox, against a server. tests/clients/test_tracking.py starts it.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { appendFileSync, readdirSync, readFileSync, statSync, utimesSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Client, OutboxFullError } from "tallymark";
import { admin, key, newFolder, newMetric, totalOf, unreachable, url, waitUntil } from "./server.js";

const segmentsOf = (folder) => readdirSync(folder).filter((name) => name.endsWith(".node-outbox")).map((name) => join(folder, name));
const keptOf = (folder) => readdirSync(folder).filter((name) => name.startsWith("refused-")).flatMap((name) => readFileSync(join(folder, name), "utf8").trim().split("\n")).map((line) => JSON.parse(line));

/** Returns a client with the lists of what it has reported, and a switch for its way to the server. */
function watched(options) {
  const found = { errors: [], refusals: [], isAway: false };
  const fetching = (...request) => (found.isAway ? unreachable() : fetch(...request));
  found.client = new Client(url, { key, fetch: fetching, onError: (error) => found.errors.push(error), onRefused: (one) => found.refusals.push(one), ...options });
  return found;
}

/** Leaves events with some values in an outbox, and returns their file. */
async function left(outbox, metric, values) {
  const { client, errors } = watched({ outbox, fetch: unreachable });
  for (const value of values) client.track({ account: "a", metric, value });
  assert.equal(await client.close({ timeoutMs: 0 }), false);
  assert.deepEqual(errors.map(({ code }) => code), ["events_left"]);
  return segmentsOf(outbox)[0];
}

for (const kind of ["memory", "an outbox"]) {
  const boxed = (context) => (kind === "memory" ? {} : { outbox: newFolder(context) });

  test(`events in ${kind} count once through an outage and lost answers`, async (context) => {
    const metric = await newMetric();
    let attempts = 0;
    const failing = async (...request) => (++attempts <= 2 ? unreachable() : fetch(...request).then((answer) => (attempts % 2 ? unreachable() : answer)));
    const { client, errors, refusals } = watched({ ...boxed(context), fetch: failing });
    for (let value = 1; value <= 6_000; value++) client.track({ account: "a", metric, value, properties: { place: "Zürich" } });
    assert.equal(await client.flush({ timeoutMs: 0 }), false);
    assert.equal(await client.close(), true);
    assert.deepEqual([await totalOf("a", metric), errors, refusals], [String(3_000 * 6_001), [], []]);
    assert.throws(() => client.track({ account: "a", metric, value: 1 }), { code: "closed" });
  });

  test(`refused events in ${kind} are reported, and cost no other event`, async (context) => {
    const metric = await newMetric();
    const { secret } = await admin.request("POST", "/v1/keys", { document: { name: metric, allow: ["ingest"], accounts: ["a"] } });
    const options = boxed(context);
    const { client, refusals } = watched({ ...options, key: secret });
    const ids = [{}, { metric: "misspelt" }, {}, { account: "other" }, {}].map((more) => client.track({ account: "a", metric, value: 1, ...more }));
    assert.deepEqual([await client.flush(), await client.close(), await totalOf(null, metric)], [false, true, "3"]);
    const told = (all) => all.map(({ code, event }) => [code, event.id]);
    assert.deepEqual(told(refusals), [["unknown_metric", ids[1]], ["not_allowed", ids[3]]]);
    if (options.outbox) assert.deepEqual([keptOf(options.outbox).map((line) => line[3]).sort(), segmentsOf(options.outbox)], [[ids[1], ids[3]].sort(), []]);
  });

  test(`a full queue in ${kind} refuses the call, and has room again once it is sent`, async (context) => {
    const metric = await newMetric();
    const options = kind === "memory" ? { pendingBytesMax: 2 ** 16 } : { outbox: newFolder(context), outboxBytes: 2 ** 16 };
    const { client } = watched(options);
    let count = 0;
    assert.throws(() => {
      for (; count < 1_000; count++) client.track({ account: "a", metric, value: 1 });
    }, OutboxFullError);
    if (options.outbox) {
      const bytes = segmentsOf(options.outbox).reduce((all, path) => all + statSync(path).size, 0);
      assert.ok(bytes > 65_000 && bytes <= 2 ** 16, `${bytes}`);
      const other = new Client(url, options);
      assert.throws(() => other.track({ account: "a", metric, value: 1_000 }), OutboxFullError);
      await other.close();
    }
    await client.flush();
    client.track({ account: "a", metric, value: 1 });
    assert.deepEqual([await client.close(), await totalOf("a", metric)], [true, String(count + 1)]);
  });
}

test("close hands back the events in memory, which count once if they are sent again", async () => {
  const metric = await newMetric();
  const { client, errors } = watched({ fetch: (path, request) => fetch(path, request).then((answer) => (request.body === "[]" ? answer : unreachable())) });
  client.track({ account: "a", metric, value: 5 });
  await waitUntil(async () => await totalOf("a", metric) === "5");
  assert.equal(await client.close({ timeoutMs: 0 }), false);
  assert.deepEqual([(await admin.ingest(errors[0].events)).ok, errors[0].events.length, await totalOf("a", metric)], [true, 1, "5"]);
});

test("a key that the server doesn't take is reported, and costs no event", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const { client, errors, refusals } = watched({ outbox, fetch: async () => Response.json({ code: "unauthenticated", detail: "the key is revoked" }, { status: 401 }) });
  client.track({ account: "a", metric, value: 5 });
  await waitUntil(() => errors.length);
  await client.close({ timeoutMs: 0 });
  assert.deepEqual([errors[0].status, refusals, await watched({ outbox }).client.close(), await totalOf("a", metric)], [401, [], true, "5"]);
});

test("a survivor sends what a killed process left, and not what it had sent", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const survivor = watched({ outbox });
  const program = `import { Client } from "tallymark";
    const client = new Client("${url}", { key: process.env.TALLYMARK_KEY, outbox: ${JSON.stringify(outbox)} });
    client.track({ account: "a", metric: "misspelt" });
    client.track({ account: "a", metric: "${metric}", value: 1000 });
    await client.flush();
    for (let count = 0; count < 500; count++) client.track({ account: "a", metric: "${metric}", value: 1 });
    process.kill(process.pid, "SIGKILL");`;
  assert.equal(spawnSync(process.execPath, ["--input-type=module", "-e", program]).signal, "SIGKILL");
  await waitUntil(() => !segmentsOf(outbox).length);
  assert.deepEqual([await totalOf("a", metric), survivor.refusals, survivor.errors, await survivor.client.close()], ["1500", [], [], true]);
});

test("a process with an outbox exits during an outage", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const program = `import { Client } from "tallymark";
    new Client("${url}", { outbox: ${JSON.stringify(outbox)}, fetch: () => Promise.reject(new Error("away")) }).track({ account: "a", metric: "${metric}", value: 7 });`;
  assert.equal(spawnSync(process.execPath, ["--input-type=module", "-e", program], { timeout: 30_000 }).status, 0);
  assert.deepEqual([await watched({ outbox }).client.close(), await totalOf("a", metric)], [true, "7"]);
});

test("a client that is taken for dead loses nothing, and a living one keeps its files", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const [paused, other] = [watched({ outbox }), watched({ outbox })];
  paused.isAway = true;
  paused.client.track({ account: "a", metric, value: 1 });
  await other.client.flush();
  assert.equal(await totalOf("a", metric), "0");
  utimesSync(segmentsOf(outbox)[0], 0, 0);
  await other.client.flush();
  assert.deepEqual([await totalOf("a", metric), segmentsOf(outbox)], ["1", []]);
  paused.client.track({ account: "a", metric, value: 10 });
  await paused.client.close({ timeoutMs: 0 });
  assert.deepEqual([await other.client.close(), await totalOf("a", metric)], [true, "11"]);
});

test("a torn tail is reported at any length", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const path = await left(outbox, metric, [1, 2]);
  const whole = readFileSync(path);
  const first = 12 + (whole.length - 12) / 2;
  for (const size of [0, 5, 12, 20, first + 1, first + 8, first + 13, whole.length - 1]) {
    writeFileSync(path, whole.subarray(0, size));
    utimesSync(path, 0, 0);
    const { client, errors } = watched({ outbox });
    const isWhole = size === 0 || size === 12;
    assert.deepEqual([await client.close(), errors.map(({ code }) => code), segmentsOf(outbox), await totalOf("a", metric)], [isWhole, isWhole ? [] : ["outbox_damaged"], [], size > first ? "1" : "0"]);
  }
});

test("damage is reported, and the events behind it are sent", async (context) => {
  for (const [place, total] of [[(size) => 12 + size + 2, "5"], [(size) => 12 + size + 40, "5"], [(size) => 12 + 2 * size + 1, "3"]]) {
    const [metric, outbox] = [await newMetric(), newFolder(context)];
    const path = await left(outbox, metric, [1, 2, 4]);
    const bytes = readFileSync(path);
    bytes[place((bytes.length - 12) / 3)] ^= 1;
    bytes[5] ^= 1; // and the header
    writeFileSync(path, bytes);
    if (total === "5") appendFileSync(path, "torn");
    utimesSync(path, 0, 0);
    const { client, errors } = watched({ outbox });
    assert.deepEqual([await client.close(), errors.map(({ code }) => code), await totalOf("a", metric)], [false, Array(total === "5" ? 3 : 2).fill("outbox_damaged"), total]);
    assert.match(readFileSync(join(outbox, readdirSync(outbox).find((name) => name.endsWith(".damaged"))), "latin1"), /"value":[24]/);
  }
});

test("an event whose id the server may have forgotten is not sent", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  for (const minutes of [50, 52]) { // the server remembers ids for an hour
    const then = Date.now() - minutes * 60_000;
    const clock = context.mock.method(Date, "now", () => then);
    await left(outbox, metric, [minutes]);
    clock.mock.restore();
    const { client, refusals } = watched({ outbox });
    assert.deepEqual([await client.close(), await totalOf("a", metric)], [minutes === 50, "50"]);
    assert.deepEqual(refusals.map(({ code, message }) => [code, message.includes("3600 seconds")]), minutes === 50 ? [] : [["too_old", true]]);
  }
});

test("events wait for a key that may store them", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  const { secret } = await admin.request("POST", "/v1/keys", { document: { name: metric, allow: ["read"] } });
  const { client, errors, refusals } = watched({ outbox, key: secret });
  client.track({ account: "a", metric, value: 5 });
  await waitUntil(() => errors.length + refusals.length);
  await client.close({ timeoutMs: 0 });
  assert.deepEqual([refusals, errors[0].status, await watched({ outbox }).client.close(), await totalOf("a", metric)], [[], 403, true, "5"]);
});

test("mistakes throw at the call, and a failing callback stops nothing", async (context) => {
  const metric = await newMetric();
  const { client, errors } = watched({ onRefused: async () => Promise.reject(new Error("of the callback")) });
  const wrong = [{ account: undefined }, { metric: 5 }, { valeu: 1 }, { value: 2 ** 53 }, { value: {} }, { id: 7 }, { time: new Date(NaN) }, { properties: { a: [] } }, { operation: "drop" }];
  for (const more of wrong) assert.throws(() => client.track({ account: "a", metric, ...more }), { code: "invalid_argument" });
  assert.throws(() => client.track(null), { code: "invalid_argument" });
  for (const options of [{ outbox: "" }, { outboxBytes: 2 ** 20 }, { outbox: newFolder(context), outboxBytes: 5 }, { onRefused: true }]) {
    assert.throws(() => new Client(url, options), { code: "invalid_argument" });
  }
  assert.throws(() => new Client(url, { outbox: join(import.meta.filename, "below a file") }), { code: "outbox_failed" });
  client.track({ account: "a", metric: "misspelt" });
  await client.flush();
  client.track({ account: "a", metric, value: 2n ** 60n, properties: new Map([["size", 5n]]) });
  assert.deepEqual([await client.close(), errors.map(({ message }) => message), await totalOf("a", metric)], [true, ["of the callback"], String(2n ** 60n)]);
});

test("without Node's modules, only an outbox is refused", async (context) => {
  const [metric, outbox] = [await newMetric(), newFolder(context)];
  context.mock.method(process, "getBuiltinModule", () => undefined);
  assert.throws(() => new Client(url, { outbox }), /needs a file system/);
  const { client } = watched();
  client.track({ account: "a", metric, value: 3 });
  assert.deepEqual([await client.close(), await totalOf("a", metric)], [true, "3"]);
});
