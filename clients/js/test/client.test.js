// The client against a server, whose address and key are in the environment. tests/clients/test_javascript.py starts it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { BackpressureError, Client, IngestError, LimitReachedError, UnavailableError } from "tallymark";

const { TALLYMARK_URL: url, TALLYMARK_KEY: key } = process.env;
const admin = new Client(url, { key });
let metrics = 0;

async function newMetric(more = {}) {
  return (await admin.metrics.create({ code: `m${metrics++}`, aggregation: "sum", ...more })).code;
}

const totalOf = async (account, metric) => (await admin.query(account, metric, { period: "all" })).total;

/** Returns a `fetch` that loses the first answers. */
function losing(count) {
  return async (...request) => {
    const answer = await fetch(...request);
    if (count-- > 0) throw new TypeError(`lost ${await answer.text()}`);
    return answer;
  };
}

const unreachable = async () => Promise.reject(new TypeError("fetch failed"));

test("calls of a short time share a request, and each has its own receipt", async () => {
  const metric = await newMetric();
  let requests = 0;
  const client = new Client(url, { key, fetch: (...request) => (requests++, fetch(...request)) });
  const receipts = await Promise.all([
    client.ingest({ account: "a", metric, value: 1 }),
    client.ingest([{ account: "a", metric, value: 2 }, { account: "a", metric: "misspelt" }, { account: "a", metric, value: 2 ** 53 }, null]),
    client.ingest([]),
    client.ingest({ account: "a", metric, valeu: 4 }),
  ]);
  assert.deepEqual(receipts.map(({ rejected }) => rejected.map(({ index, code }) => `${index} ${code}`)),
    [[], ["1 unknown_metric", "2 invalid_argument", "3 invalid_argument"], [], ["0 malformed"]]);
  assert.deepEqual([requests, receipts[0].ok, receipts[1].ok, await totalOf("a", metric)], [1, true, false, "3"]);
});

test("an event that earns a whole request a refusal costs no other event", async () => {
  const metric = await newMetric();
  const { secret } = await admin.request("POST", "/v1/keys", { document: { name: "bound", allow: ["ingest"], accounts: ["mine"] } });
  const events = Array.from({ length: 9 }, (_, place) => ({ account: place === 5 ? "other" : "mine", metric, value: 1, properties: { text: place === 2 ? "\ud800" : "" } }));
  const { rejected } = await new Client(url, { key: secret }).ingest(events);
  assert.deepEqual(rejected.map(({ index }) => index), [2, 5]);
  assert.equal(await totalOf(null, metric), "7");
});

test("requests whose answers are lost count once", async () => {
  const metric = await newMetric();
  await new Client(url, { key, fetch: losing(1) }).features.create({ code: "lost", draws: [{ metric }], default: { amount: 100 } });
  assert.ok((await new Client(url, { key, fetch: losing(2) }).ingest({ account: "a", metric, value: 5 })).ok);
  assert.equal((await new Client(url, { key, fetch: losing(2) }).take("a", metric, 10)).left, "85");
  await new Client(url, { key, fetch: losing(2) }).grant("a", "lost", 7);
  assert.deepEqual([await totalOf("a", metric), (await admin.entitlement("a", "lost")).left], ["15", "92"]);
});

test("the events of an error can be sent again", async () => {
  const metric = await newMetric();
  const client = new Client(url, { key, fetch: losing(Infinity) });
  const properties = { model: "small" };
  const sending = client.ingest([{ account: "a", metric, value: 5, properties }, 7], { timeoutMs: 300 });
  properties.model = "changed";
  const error = await sending.catch((found) => found);
  assert.ok(error instanceof IngestError);
  assert.deepEqual([error.events.length, error.rejected.length], [1, 1]);
  assert.ok((await admin.ingest(JSON.parse(JSON.stringify(error.events)))).ok);
  assert.equal(await totalOf("a", metric), "5");
  await assert.rejects(new Client(url, { fetch: unreachable, timeoutMs: 50 }).query("a", metric), UnavailableError);
});

test("one function runs under a reservation's id, also after a lost answer", async () => {
  const metric = await newMetric();
  await admin.features.create({ code: "attempts", draws: [{ metric }], default: { amount: 100 } });
  let isLost = true;
  const lossy = async (address, request) => {
    const response = await fetch(address, request);
    return isLost ? (await response.text(), new Response("", { status: 504, headers: { "Retry-After": "60" } })) : response;
  };
  const client = new Client(url, { key, fetch: lossy });
  const reserve = (by, work) => by.reserve("a", "attempts", 30, work, { id: "key-1" });
  await assert.rejects(reserve(client, assert.fail), UnavailableError);
  isLost = false;
  await reserve(client, async ({ use }) => {
    for (const other of [client, admin]) await assert.rejects(reserve(other, assert.fail), /another attempt/);
    use({ [metric]: 20 });
  });
  assert.equal((await admin.entitlement("a", "attempts")).left, "80");
  await client.close();
});

test("work waits for the takeover of a dead worker's reservation, and a server without takeovers refuses it", async () => {
  const requests = [];
  const problem = (status, detail) => Response.json({ code: "refused", detail }, { status });
  const answers = [
    problem(409, "another attempt"), Response.json({ reservation: null, ticket: "1" }), Response.json({ reservation: { allowed: true, left: "70" } }),
    problem(400, "Object contains unknown field `attempt`"), new Response(null, { status: 204 }),
    problem(409, "another attempt"), problem(404, "no such route"),
  ];
  const scripted = async (address, { body }) => {
    if (address.endsWith("/alive")) return new Response(null, { status: 204 });
    requests.push(JSON.parse(body));
    return answers.shift();
  };
  const client = new Client(url, { fetch: scripted });
  assert.equal(await client.reserve("a", "credits", 30, ({ use, left }) => (use({ calls: 7 }), left), { id: "job-8" }), "70");
  assert.deepEqual([requests[1].ticket, requests[2].ticket], ["", "1"]);
  assert.match(requests[0].attempt, /^tallymark\.block\./);
  assert.deepEqual(requests.map(({ attempt }) => attempt), [...Array(4).fill(requests[0].attempt), undefined]);
  assert.deepEqual(requests[4].used, requests[3].used);
  await assert.rejects(client.reserve("a", "credits", 30, assert.fail, { id: "job-9" }), /another attempt/);
  await client.close();
});

test("usage after the end of the work names its reservation, and counts", async () => {
  const metric = await newMetric();
  await admin.features.create({ code: "late", draws: [{ metric }], default: { amount: 100 } });
  const settlements = [];
  const watched = (address, request) => {
    if (address.endsWith("/settle")) settlements.push(JSON.parse(request.body));
    return fetch(address, request);
  };
  const client = new Client(url, { fetch: watched });
  const report = await client.reserve("a", "late", 30, ({ use }) => (use({ [metric]: 7 }), use), { id: "job-8" });
  report({ [metric]: 2 });
  await client.close();
  assert.deepEqual([settlements[1].after, settlements[1].attempt], ["job-8", settlements[0].attempt]);
  assert.equal((await admin.entitlement("a", "late")).used, "9");
});

test("a write without an answer tells its id, and a repeat with the id counts once", async () => {
  const metric = await newMetric();
  await admin.features.create({ code: "unanswered", draws: [{ metric }], default: { amount: 100 } });
  // The write happens, whenever the attempt's time ends. The long Retry-After leaves no time for another attempt.
  const lost = async (address, request) => (await (await fetch(address, { ...request, signal: null })).text(), new Response("", { status: 504, headers: { "Retry-After": "60" } }));
  const client = new Client(url, { key, fetch: lost });
  const failure = async (call) => {
    const error = await call.then(assert.fail, (found) => found);
    assert.ok(error instanceof UnavailableError);
    return error;
  };
  const left = async () => (await admin.entitlement("a", "unanswered")).left;
  assert.equal((await admin.take("a", metric, 5, { id: (await failure(client.take("a", metric, 5))).id })).left, "95");
  assert.equal((await failure(client.take("a", metric, 5, { id: "own" }))).id, "own");
  await admin.grant("a", "unanswered", 10, { id: (await failure(client.grant("a", "unanswered", 10))).id });
  assert.equal(await left(), "100");
  for (const call of [() => client.hold("a", "unanswered", 30), () => client.reserve("a", "unanswered", 30, assert.fail, { id: "own" })]) {
    const { id } = await failure(call());
    assert.equal(await left(), "70");
    await admin.release("a", "unanswered", id);
    assert.equal(await left(), "100");
  }
  const document = { account: "b", metric, value: 7 };
  const { idempotencyKey } = await failure(client.request("POST", "/v1/events", { document }));
  await admin.request("POST", "/v1/events", { document, idempotencyKey });
  assert.equal(await totalOf("b", metric), "7");
  await assert.rejects(admin.request("POST", "/v1/events", { document, idempotencyKey: "" }), { code: "invalid_argument" });
});

test("an error has the server's problem, and no other program's document", async () => {
  const { problem } = await admin.request("POST", "/v1/events", { document: [{ account: "a", metric: "misspelt", id: "e-1" }] }).catch((found) => found);
  assert.deepEqual([problem.status, problem.code, problem.stored], [422, "events_refused", 0]);
  assert.deepEqual(problem.events.map(({ index, code, account, id }) => [index, code, account, id]), [[0, "unknown_metric", "a", "e-1"]]);
  const proxy = async () => new Response('{"message": "forbidden"}', { status: 403 });
  await assert.rejects(new Client(url, { fetch: proxy }).query("a", "m"), { code: "foreign_answer", problem: undefined });
});

test("a metric without decimals rounds the noise of floats, and refuses a fraction", async () => {
  const metric = await newMetric();
  await admin.features.create({ code: "whole", draws: [{ metric }], default: { amount: 100 } });
  const { rejected } = await admin.ingest([3.0000000000000004, 2.9999999999999996, 2.5, "3.0000000000000004"].map((value) => ({ account: "a", metric, value })));
  assert.deepEqual([rejected.map(({ index }) => index), await totalOf("a", metric)], [[2, 3], "6"]);
  assert.equal((await admin.take("a", metric, 3.0000000000000004)).left, "91");
  await assert.rejects(admin.take("a", metric, 2.5), { status: 400 });
  await admin.reserve("a", "whole", 3.0000000000000004, ({ use }) => Array.from({ length: 30 }, () => use({ [metric]: 0.1 })));
  assert.equal(await totalOf("a", metric), "12");
});

test("the paths of a source keep their spelling", async () => {
  const source = { where: { "$.gen_ai.userType": ["chat"] } };
  const echo = async (_, { body }) => (assert.deepEqual(JSON.parse(body).source, source), new Response(body));
  assert.deepEqual((await new Client(url, { fetch: echo, timeoutMs: 0 }).metrics.create({ code: "m", source })).source, source);
});

test("the next address is tried, and another program's answer is no receipt", async () => {
  const metric = await newMetric();
  const atOne = (answer) => (address, request) => (address.startsWith("http://one") ? answer() : fetch(address, request));
  assert.ok((await new Client(["one", url], { key, fetch: atOne(unreachable) }).ingest({ account: "a", metric, value: 1 })).ok);
  const silent = (address, request) => (address.startsWith("http://one") ? new Promise((_, fail) => request.signal.addEventListener("abort", () => fail(new Error("aborted")))) : fetch(address, request));
  assert.equal((await new Client(["one", url, url, url], { key, fetch: silent, timeoutMs: 6_000 }).query("a", metric)).total, "1");
  for (const answer of [() => new Response("Welcome"), () => new Response("{}"), () => new Response(null, { status: 204 }), () => new Response("Too long", { status: 403 })]) {
    await assert.rejects(new Client("one", { fetch: atOne(answer) }).ingest({ account: "a", metric, value: 1 }), IngestError);
  }
});

test("memory is bounded, and every recorded event is stored or reported", async () => {
  const errors = [];
  const client = new Client(url, { fetch: unreachable, pendingBytesMax: 5_000, onError: (error) => errors.push(error) });
  for (let value = 0; value < 50; value++) client.record({ account: "a", metric: "m", value });
  assert.equal(await client.close({ timeoutMs: 50 }), false);
  client.record({ account: "a", metric: "m", value: 50 });
  assert.equal(await client.flush(), false);
  assert.ok(errors.filter((error) => error instanceof BackpressureError).length > 35);
  assert.deepEqual(errors.flatMap(({ events }) => events.map(({ value }) => value)).sort((one, other) => one - other), [...Array(51).keys()]);
});

test("recorded events keep their order, and a rejected one is reported", async () => {
  const [metric, errors] = [await newMetric({ aggregation: "latest" }), []];
  const client = new Client(url, { key, lingerMs: 60_000, fetch: losing(1), onError: (error) => errors.push(error) });
  for (let value = 1; value <= 6_000; value++) client.record({ account: "a", metric, value });
  client.record({ account: "a", metric: "misspelt" });
  assert.equal(await client.flush(), false);
  assert.deepEqual(errors.map(({ rejected }) => rejected[0].code), ["unknown_metric"]);
  const { total, count } = await admin.query("a", metric, { period: "all" });
  assert.deepEqual([total, count], ["6000", 6_000]);
});

test("no number is rounded, and no key of a user is renamed", async () => {
  const metric = await newMetric({ decimals: 2, timeZone: "Europe/Berlin", dimensions: [{ key: "plan_name" }, { key: "userType" }] });
  const [account, time, properties] = [2n ** 63n + 1n, new Date("2025-03-31T22:30:00Z"), { plan_name: "a&b", userType: "x" }];
  const forms = [properties, Object.assign(Object.create(null), properties), new Map(Object.entries(properties))];
  assert.ok((await admin.ingest([90_071_992_547_409_930n, "0.01", 0.1 + 0.2].map((value, place) => ({ account, metric, value, time, properties: forms[place] })))).ok);
  const [row] = await admin.breakdown(account, metric, { period: "2025-04", groupBy: ["plan_name", "userType"], filters: { plan_name: ["a&b"] } });
  assert.deepEqual([row.group, row.total], [properties, "90071992547409930.31"]);
  assert.equal((await admin.topAccounts(metric, { from: time, to: "2025-05-01T00:00:00Z" }))[0].account, String(account));
  assert.equal((await admin.series(account, metric, { period: "2025-04" })).length, 30);
  assert.equal((await admin.metrics.update({ ...await admin.metrics.get(metric), description: "new" })).timeZone, "Europe/Berlin");
});

test("a mistake in a question is refused, and never widens it", async () => {
  for (const asked of [[undefined, "m0"], [[], "m0"], ["a", "m0", { periode: "all" }], ["a", "m0", { filters: { model: [] } }], ["a", "m0", { filters: { model: undefined } }]]) {
    await assert.rejects(admin.query(...asked), { code: "invalid_argument" });
  }
  await assert.rejects(admin.query("a", "misspelt"), { code: "unknown_metric", status: 404 });
  assert.throws(() => new Client(url, { timeout: 5 }), /no option timeout/);
  assert.throws(() => new Client(url, { timeoutMs: "5000" }), /must be a number/);
  await assert.rejects(admin.keys.token(null), { status: 400 });
  assert.equal((await new Client(url, { key, timeoutMs: Infinity }).query("nobody", "m0")).count, 0);
});

test("a reservation stores the reported usage, also after an exception", async () => {
  const metric = await newMetric({ decimals: 3 });
  await admin.features.create({ code: "credits", draws: [{ metric }], default: { amount: 10 } });
  const failing = async ({ use, left }) => {
    assert.equal(left, "4");
    await assert.rejects(admin.reserve("a", "credits", 5, assert.fail), (error) => error instanceof LimitReachedError && error.left === "4");
    for (const amount of [0.1, 0.2, "1.001", 1n, -0.05]) use({ [metric]: amount });
    assert.throws(() => use(10), /by metric/);
    throw new RangeError("the work has failed");
  };
  await assert.rejects(admin.reserve("a", "credits", 6, failing, { properties: { attempt: 1 } }), RangeError);
  assert.equal(await admin.reserve("a", "credits", 1, () => "unused"), "unused");
  const { used, held } = await admin.entitlement("a", "credits");
  assert.deepEqual([used, held], ["2.251", "0"]);
});

test("a subscription goes on from the cursor of an alert", async () => {
  const metric = await newMetric({ thresholds: [{ code: "any", value: 1 }] });
  const first = async (cursor) => {
    for await (const alert of admin.alerts.subscribe({ metric, cursor })) return alert;
    return undefined;
  };
  await admin.ingest({ account: "a", metric, value: 1 });
  const alert = await first();
  const next = first(alert.cursor);
  await admin.ingest({ account: "b", metric, value: 2 });
  assert.deepEqual([alert.thresholdValue, (await next).account], ["1", "b"]);
  for await (const one of admin.alerts.subscribe({ metric, signal: AbortSignal.abort() })) assert.fail(one);
});

test("a repeated void leaves newer usage with the same id alone", async () => {
  const metric = await newMetric();
  const use = (value) => admin.ingest({ account: 7, metric, value, id: "job" });
  await use(1);
  let attempts = 0;
  const usedMeanwhile = async (...request) => {
    const answer = await fetch(...request);
    if (attempts++) return answer;
    await answer.text();
    await use(20);
    throw new TypeError("lost");
  };
  const { event, isNew, reason } = await new Client(url, { key, fetch: usedMeanwhile }).void(7, metric, { id: "job", reason: "failed" });
  assert.deepEqual([attempts, event.value, isNew, reason, await totalOf(7, metric)], [2, "1", true, "failed", "20"]);
  const lost = async (...request) => (await (await fetch(...request)).text(), new Response("", { status: 504, headers: { "Retry-After": "60" } }));
  const { idempotencyKey } = await new Client(url, { key, fetch: lost }).void(7, metric, { id: "job" }).then(assert.fail, (found) => found);
  await use(300);
  assert.equal((await admin.void(7, metric, { id: "job", idempotencyKey })).event.value, "20");
  assert.equal(await totalOf(7, metric), "300");
  await assert.rejects(admin.void(7, metric, { id: "unknown" }), { status: 404 });
});

test("an amendment is exact, and changes only what it names", async () => {
  const metric = await newMetric({ decimals: 2 });
  await admin.ingest({ account: "a", metric, value: 1, id: "job", properties: { userType: "x", plan_name: "y", gone: "z" } });
  const time = new Date("2025-03-31T22:30:00Z");
  await admin.amend("a", metric, { id: "job", value: "90071992547409930.31", time, properties: { userType: 2, gone: null } });
  const [amended] = (await admin.corrections.preview("a", metric, { period: "2025-03", where: { userType: ["2", "3"] } })).examples;
  assert.deepEqual([amended.value, new Date(amended.time), amended.properties], ["90071992547409930.31", time, { userType: "2", plan_name: "y" }]);
  await admin.void("a", metric, { place: amended.place });
  assert.equal(await totalOf("a", metric), "0");
});

test("a correction covers the events of its preview, and is reverted by any name", async () => {
  const [metric, name] = [await newMetric(), "a/b ?c#d%2F ü"];
  const use = (account, value) => admin.ingest({ account, metric, value, properties: { model: "small" } });
  await Promise.all([use("a", 1), use("b", 20)]);
  const where = { model: "small" };
  const preview = await admin.corrections.preview(null, metric, { from: new Date(0), where, factor: "2" });
  where.model = "changed";
  assert.deepEqual(preview.changes.map(({ account, before, after }) => `${account} ${before} ${after}`).sort(), ["a 1 2", "b 20 40"]);
  await use("a", 300);
  const applied = await new Client(url, { key, fetch: losing(1) }).corrections.apply(JSON.parse(JSON.stringify(preview)), name, { author: "ada" });
  assert.deepEqual([applied.events, applied.isNew, (await admin.corrections.apply(preview, name, { author: "ada" })).isNew], [2, true, false]);
  assert.deepEqual([await totalOf("a", metric), await totalOf("b", metric)], ["302", "40"]);
  await assert.rejects(admin.corrections.revert("a", metric, name), { status: 400 });
  await admin.corrections.revert(null, metric, name);
  const [listed] = await admin.corrections.list(null, metric);
  assert.deepEqual([listed.name, listed.kind, listed.state, listed.ofAllAccounts, listed.author, await totalOf(null, metric)], [name, "amend", "reverted", true, "ada", "321"]);
});

test("a mistake in a correction is refused, and never widens it", async () => {
  const [metric, period] = [await newMetric(), "all"];
  await admin.ingest({ account: "a", metric, value: 1 });
  const none = await admin.corrections.preview("b", metric, { period });
  const { corrections } = new Client(url, { fetch: unreachable, timeoutMs: 0 });
  for (const call of [
    () => corrections.preview(undefined, metric, { period }),
    () => corrections.preview(2 ** 53, metric, { period }),
    () => corrections.preview(null, metric, { period, account: "a" }),
    () => corrections.preview("a", metric, { period, filters: { model: "small" } }),
    () => corrections.preview("a", metric, { period, where: { model: undefined } }),
    () => corrections.apply({ ...none, until: undefined }, "name"),
    () => corrections.apply({ ...none, choice: { period } }, "name"),
    () => corrections.apply(none, ".."),
    () => corrections.revert(undefined, metric, "name"),
    () => corrections.list(undefined, metric),
    () => admin.void("a", metric, { id: "job", value: 5 }),
  ]) await assert.rejects(call(), { code: "invalid_argument", status: undefined }, String(call));
  await admin.ingest({ account: "b", metric, value: 2 });
  await assert.rejects(admin.corrections.apply(none, "nothing"), { status: 400 });
  await assert.rejects(admin.corrections.preview("a", metric, {}), { status: 400 });
  assert.equal(await totalOf(null, metric), "3");
});

test("a late event is an adjustment on the next bill", async () => {
  const [metric, account] = [await newMetric({ period: "calendar" }), `billed ${Date.now()}`];
  const use = (value) => admin.ingest({ account, metric, value, time: new Date("2025-03-05T00:00:00Z") });
  await use(5);
  assert.equal((await admin.closeBills(account, "2025-03")).closed, 1);
  await use(2);
  const march = await admin.bill(account, "2025-03");
  assert.deepEqual([march.state, march.usage[0].total, march.isChanging], ["closed", "5", false]);
  const april = [];
  for await (const bill of admin.bills(null, "2025-04", { limit: 1 })) april.push(bill);
  assert.equal(april.find((bill) => bill.account === account).adjustments[0].difference, "2");
  await assert.rejects(admin.closeBills(undefined, "2025-04"), { code: "invalid_argument" });
});

test("a balance's history names a top-up", async () => {
  const [feature, account] = [`history_${Date.now()}`, "buyer"];
  const metric = await newFeature(feature);
  await admin.grant(account, feature, 10, { id: "payment", paid: true, label: "Top-up" });
  await admin.ingest({ account, metric, value: 3 });
  const { entries, paidClosing } = await admin.balanceHistory(account, feature);
  assert.deepEqual(entries.map(({ kind, amount, label }) => [kind, amount, label]), [["grant", "10", "Top-up"], ["used", "-3", "Top-up"]]);
  assert.deepEqual([paidClosing, (await admin.paidCredits(feature)).outstanding], ["7", "7"]);
  const { features: [{ lines: [line] }] } = await admin.rollForward(new Date().toISOString().slice(0, 7), { feature, byAccount: true });
  assert.deepEqual([line.account, line.bought, line.used, line.closing], [account, "10", "-3", "7"]);
});

/** Returns the code of a new metric, on which a new feature draws. */
async function newFeature(code, more) {
  const metric = await newMetric(more);
  await admin.features.create({ code, draws: [{ metric }] });
  return metric;
}

const statesOf = (subscriptions) => subscriptions.map(({ plan, state, next }) => [plan, state, next && next.plan]);

test("codes of features and plans keep their spelling, and their allowances get the names of JavaScript", async () => {
  const codes = ["api_calls", "gpuHours", "properties", "features", "__proto__"];
  for (const code of codes) await newFeature(code, { decimals: 2 });
  const each = (allowance) => Object.fromEntries(codes.map((code) => [code, allowance]));
  const plan = await admin.plans.create({ code: "snake_and_Camel", stripePrices: ["price_x"], features: each({ amount: 1.5, limit: "soft", maxOverage: 2n, perSeat: true, rollover: { max: "3" } }) });
  assert.deepEqual(plan.features, each({ amount: "1.5", every: "month", limit: "soft", maxOverage: "2", perSeat: true, rollover: { max: "3", months: null } }));
  assert.deepEqual([await admin.plans.update(plan), await admin.plans.get(plan.code), await admin.plans.list()], [plan, plan, [plan]]);
  const { overrides } = await admin.subscribe("spelt", plan.code, { quantity: 2, overrides: new Map(Object.entries(each({ amount: 4, perSeat: true }))) });
  assert.deepEqual(overrides, each({ amount: "4", every: "month", perSeat: true }));
  const entitlements = await admin.entitlements("spelt");
  assert.deepEqual(codes.map((code) => [entitlements[code].feature, entitlements[code].left, entitlements[code].rolledOver]), codes.map((code) => [code, "8", "0"]));
  assert.deepEqual(await admin.plans.subscriberCounts(), { snake_and_Camel: { 1: 1 } });
});

test("a subscription is changed, withdrawn and cancelled, and is on the bill", async () => {
  const [metric, account] = [await newFeature("tiered"), "subscriber"];
  await admin.plans.create({ code: "small", features: { tiered: { amount: 10 } } });
  await admin.plans.create({ code: "large", features: { tiered: { amount: 100, rollover: { max: 30 } } } });
  const started = await new Client(url, { key, fetch: losing(1) }).subscribe(account, "large", { when: new Date("2025-03-01T00:00:00Z"), trialDays: 14, afterTrial: "continue", source: "shop" });
  assert.deepEqual([started.state, started.source, new Date(started.startedAt)], ["active", "shop", new Date("2025-03-01T00:00:00Z")]);
  assert.deepEqual([(await admin.take(account, metric, 5)).left, (await admin.entitlement(account, "tiered")).rolledOver], ["125", "30"]);
  assert.deepEqual((await admin.bill(account, "2025-03")).plans.map(({ plan, version, isTrial }) => [plan, version, isTrial]), [["large", 1, true], ["large", 1, false]]);
  const [running] = (await admin.bill(account)).plans;
  assert.deepEqual([running.account, running.features], [account, [{ feature: "tiered", used: "5", included: "5", over: "0", overHardLimit: "0" }]]);
  assert.deepEqual(statesOf([await admin.subscribe(account, "small")]), [["large", "active", "small"]]);
  assert.deepEqual(statesOf(await admin.withdrawChange(account)), [["large", "active", null]]);
  assert.equal((await admin.cancel(account))[0].endsAt, (await admin.bill(account)).period.end);
  assert.deepEqual([await admin.cancel(account, "large", { when: "now" }), await admin.subscriptions(account)], [[], []]);
});

test("a yearly subscription with an anchor gets seats, and is paused", async () => {
  assert.equal((await admin.plans.create({ code: "annual", term: "year" })).term, "year");
  const anchor = new Date(Math.floor(Date.now() / 1000 - 60) * 1000);
  const { term, termEndsAt, anchor: shown } = await admin.subscribe("yearly", "annual", { anchor });
  assert.deepEqual([term, new Date(shown), new Date(termEndsAt).getUTCFullYear()], ["year", anchor, anchor.getUTCFullYear() + 1]);
  await admin.cancel("yearly", null, { when: "term_end" });
  assert.equal((await admin.changeSubscription("yearly", "annual", { quantity: 3 })).endsAt, termEndsAt);
  assert.equal((await admin.withdrawChange("yearly", null, { kind: "pause" }))[0].endsAt, termEndsAt);
  const paused = await admin.pause("yearly");
  assert.deepEqual([await admin.subscriptions("yearly"), await admin.subscriptions("yearly", { includePaused: true }), paused[0].state], [[], paused, "paused"]);
  assert.deepEqual((await admin.resume("yearly", "annual")).map(({ state, quantity }) => [state, quantity]), [["active", 3]]);
});

test("a lower rate is dated back", async () => {
  await admin.metrics.create({ code: "repriced", aggregation: "sum" });
  const [at, since] = [(rate) => ({ code: "repriced", draws: [{ metric: "repriced", rate }], default: { amount: 100 } }), new Date(2020, 0)];
  await admin.features.create(at(10));
  await admin.ingest([{ account: "early", metric: "repriced", value: 3 }]);
  const { accounts, amount, closedBills } = await admin.features.backdate(at(2), since, { preview: true });
  assert.deepEqual([accounts, amount, closedBills], [1, "24", 0]);
  await assert.rejects(admin.features.update(at(2), { since, preview: true }), /preview/);
  await assert.rejects(admin.features.update(at(2), { since, only: ["small"] }), /no such rate/);
  await assert.rejects(admin.features.update(at(2), { only: ["all"] }), /requires `since`/);
  const { lowered } = await admin.features.backdate(at(2), since, { only: ["repriced:all"], preview: true });
  assert.deepEqual(lowered, [{ metric: "repriced", value: "all", former: 10, rate: 2 }]);
  assert.equal((await admin.features.update(at(2), { since })).draws[0].rate, 2);
  assert.equal((await admin.entitlement("early", "repriced")).left, "94");
});

test("subscribers keep their version until they are migrated", async () => {
  await newFeature("versioned");
  const first = await admin.plans.create({ code: "growing", features: { versioned: { amount: 10 } } });
  const accounts = ["v1", "v2", "v3", "v4", "v5"];
  for (const account of accounts) await admin.subscribe(account, "growing");
  const second = { ...first, features: { versioned: { amount: 20 } } };
  assert.deepEqual([(await admin.plans.preview(second)).version, await admin.plans.versions("growing")], [2, [first]]);
  await admin.plans.update(second);
  const preview = await admin.plans.migrate("growing", { fromVersion: 1, preview: true });
  assert.deepEqual([preview.atOnce, preview.changes[0].after.amount, (await admin.entitlement("v1", "versioned")).left], [{ 1: 5 }, "20", "10"]);
  assert.deepEqual(await admin.plans.migrate("growing"), preview);
  const found = [];
  for await (const { account, version } of admin.plans.subscribers("growing")) found.push([account, version]);
  assert.deepEqual(found.sort(), accounts.map((account) => [account, 2]));
  await assert.rejects(admin.plans.delete("growing"), /has subscribers/);
  for (const account of accounts) await admin.cancel(account, null, { when: "now" });
  await admin.plans.delete("growing");
  await assert.rejects(admin.plans.get("growing"), { status: 404 });
});

test("a replay and an estimate say what would happen", async () => {
  const [metric, daysAgo] = [await newMetric(), (days) => new Date(Date.now() - days * 86_400_000)];
  const feature = await admin.features.create({ code: "printing", name: "Printing", draws: [{ metric }], alertOnPace: true });
  assert.deepEqual([feature.name, feature.alertOnPace], ["Printing", true]);
  const allowing = (amount) => ({ code: "printer", features: { printing: { amount, every: null } } });
  await admin.plans.create(allowing(1000));
  await admin.subscribe("steady", "printer", { when: daysAgo(20) });
  await admin.ingest([...Array(9).keys()].map((day) => ({ account: "steady", metric, value: 100, time: daysAgo(day) })));
  const { totalUsed, estimate } = await admin.entitlement("steady", "printing");
  assert.deepEqual([totalUsed, estimate.perDay, estimate.hasRunOut], ["900", "100", false]);
  const [{ worse, rows: [row] }] = (await admin.plans.whatIf(allowing(500), { months: 2 })).features;
  assert.deepEqual([worse, row.account, row.actual.left, row.whatIf.beyondLimit], [1, "steady", "100", "400"]);
  await assert.rejects(admin.plans.whatIf(allowing(500), { weeks: 2 }), { code: "invalid_argument" });
});

test("a mistake in a subscription is refused, and changes nothing", async () => {
  await admin.plans.create({ code: "kept" });
  const kept = await admin.subscribe("careful", "kept");
  for (const call of [
    () => admin.subscribe(undefined, "kept"),
    () => admin.subscribe("careful", "kept", { seats: 5 }),
    () => admin.withdrawChange("careful", "kept", { when: "now" }),
    () => admin.plans.migrate("kept", { dryRun: true }),
    () => admin.plans.get("kept", { version: 1 }),
    () => admin.plans.versions(".."),
    () => admin.entitlements(undefined),
  ]) await assert.rejects(call(), { code: "invalid_argument", status: undefined }, String(call));
  for (const call of [
    () => admin.cancel(null),
    () => admin.cancel("careful", ""),
    () => admin.cancel("careful", { when: "now" }),
    () => admin.plans.subscribers("").next(),
  ]) await assert.rejects(call(), { status: 400 }, String(call));
  assert.deepEqual(await admin.subscriptions("careful"), [kept]);
});

test("caps keep the spelling of their values, and name themselves in refusals and alerts", async () => {
  const metric = await newMetric();
  const window = { every: "5 hours", fromFirstUse: true };
  const member = { code: "member", name: "Per member", amount: "10", ...window, per: "teamMember", amounts: { bigBoss: "30", no_limit: null }, alertAtPercent: [100] };
  const large = { code: "large", amount: "15", ...window, where: { model_name: "extraLarge" }, ifMissing: "share" };
  assert.deepEqual((await admin.features.create({ code: "capped", draws: [{ metric }], caps: [member] })).caps, [member]);
  assert.deepEqual((await admin.plans.create({ code: "capped", features: { capped: { amount: 1000, caps: [large] } } })).features.capped.caps, [large]);
  await admin.subscribe("team", "capped");
  const of = (teamMember, model_name = "small") => ({ properties: { teamMember, model_name } });

  assert.equal((await admin.take("team", metric, 30, of("bigBoss"))).cap, null);
  const refused = await admin.take("team", metric, 1, of("bigBoss"));
  assert.deepEqual([refused.allowed, refused.cap, refused.capLeft, refused.retryAfter > 17_000], [false, "member", "0", true]);
  assert.match((await admin.take("team", metric, 1)).message, /needs the property 'teamMember'/);
  await admin.reserve("team", "capped", 8, async (job) => {
    await assert.rejects(admin.hold("team", "capped", 8, of(8, "extraLarge")), (error) => error instanceof LimitReachedError && error.cap === "large" && error.retryAfter > 17_000 && /the cap 'large'/.test(error.message));
    job.use({ [metric]: 6 });
  }, of(7, "extraLarge"));
  const [ofModel, ofMembers] = await admin.caps.list("team", "capped");
  assert.deepEqual([ofModel.source, ofModel.left, ofMembers.valueCount, ofMembers.values.map(({ value, used }) => `${value} ${used}`)], ["plan", "9", 2, ["bigBoss 30", "7 6"]]);
  assert.equal((await admin.caps.list("team", null, { value: "no_limit" }))[1].values[0].left, null);
  for await (const alert of admin.alerts.subscribe({ account: "team" })) {
    assert.deepEqual([alert.cap, alert.capValue], ["member", "bigBoss"]);
    break;
  }
});

test("an account's cap is set and removed, by a customer only with a token that allows it", async () => {
  await admin.features.create({ code: "budgeted", draws: [{ metric: await newMetric() }], default: { amount: 5, limit: "soft" } });
  const budget = { code: "budget", amount: 20, every: "month", counts: "overage" };
  const expiresAt = new Date((Math.floor(Date.now() / 1000) + 3600) * 1000);
  await admin.caps.set("thrifty", "budgeted", { ...budget, amount: 10 });
  const [set] = await admin.caps.set("thrifty", "budgeted", budget, { expiresAt });
  assert.deepEqual([set.source, set.left, new Date(set.expiresAt)], ["account", "20", expiresAt]);
  assert.equal((await admin.caps.remove("thrifty", "budgeted", "budget", { temporary: true }))[0].left, "10");
  assert.deepEqual(await admin.caps.remove("thrifty", "budgeted", "budget"), []);
  await assert.rejects(admin.caps.set("thrifty", "budgeted", budget, { expires: expiresAt }), /no option expires/);

  const [reader, customer] = await Promise.all([false, true].map(async (setsCaps) => new Client(url, { key: await admin.keys.token("thrifty", { setsCaps }) })));
  await assert.rejects(reader.caps.set("thrifty", "budgeted", budget), { code: "not_allowed" });
  await customer.caps.set("thrifty", "budgeted", budget);
  assert.equal((await reader.caps.list(null, "budgeted"))[0].source, "customer");
  assert.deepEqual(await admin.caps.remove("thrifty", "budgeted", "budget", { byCustomer: true }), []);
});
