// The metered `fetch` without a provider's client: bodies, formats of responses, strict servers, `close` and `waitUntil`.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";

import { billedTo, Client } from "../../clients/js/src/index.js";

const { TALLYMARK_URL: address, MODEL: model } = process.env;
const client = new Client(address, { onError: assert.ifError });
const ASKED = { model, messages: [{ role: "user", content: "Grüezi" }], max_tokens: 500, stream: true };
const PIECE = { model, choices: [{ index: 0, delta: { content: 'ä "}{\\ ' } }] }; // 8 bytes, or two tokens
const LAST = { model, choices: [{ index: 0, delta: {}, finish_reason: "stop" }], usage: { prompt_tokens: 20, completion_tokens: 300 } };
const eventOf = (document) => `data: ${JSON.stringify(document)}\n\n`;
const WHOLE = eventOf(PIECE) + eventOf(LAST);

let accounts = 0;

/** Returns calls for a new account to a provider of its own, which is a function. */
function callsTo(provider, owner = client) {
  const account = `account-${accounts++}`;
  const url = `http://127.0.0.1/${account}/v1/chat/completions`;
  const metered = owner.meteredFetch("ai", { fetch: async (...request) => provider(new Request(...request)), timeoutMs: 30_000 });
  const send = (...request) => billedTo(account, () => metered(...request));
  const output = async () => {
    await owner.flush();
    assert.equal((await client.entitlement(account, "ai")).held, "0");
    return Number((await client.query(account, "ai_output_tokens")).total);
  };
  return { url, send, output, ask: (fields) => send(url, { method: "POST", body: JSON.stringify({ ...ASKED, ...fields }) }) };
}

/** Returns a provider that has sent one piece, and sends the rest at `finish`. */
function stalling() {
  const found = { answer: () => new Response(body) };
  const body = new ReadableStream({
    start(controller) {
      controller.enqueue(Buffer.from(eventOf(PIECE)));
      found.finish = () => [controller.enqueue(Buffer.from(eventOf(LAST))), controller.close()];
    },
    cancel: () => Object.assign(found, { isCancelled: true }),
  });
  return found;
}

test("each kind of body is read, and reaches the provider", async () => {
  const text = JSON.stringify({ ...ASKED, stream: false });
  const { url, send, output } = callsTo(async (request) => {
    assert.deepEqual([await request.text(), request.headers.get("x-key")], [text, "k"]);
    return new Response(JSON.stringify(LAST));
  });
  const bytes = new TextEncoder().encode(text);
  const bodies = () => [text, bytes, bytes.buffer, new DataView(bytes.buffer), new Blob([text]), new Blob([text]).stream()];
  const init = { method: "post", headers: { "x-key": "k" }, duplex: "half" };
  for (const body of bodies()) await send(new URL(url), { ...init, body });
  for (const body of bodies()) await send(new Request(url, { ...init, body }));
  await send(new Request(url, { ...init, body: "{}" }), { body: new Blob([text]) });
  assert.equal(await output(), 13 * 300);
});

test("a Request follows a redirect", async (context) => {
  const server = createServer((request, response) => response.writeHead(request.url === "/moved" ? 200 : 307, { Location: "/moved", Connection: "close" }).end(JSON.stringify(LAST)));
  await new Promise((listening) => server.listen(0, "127.0.0.1", listening));
  context.after(() => server.close());
  const { send, output } = callsTo(fetch);
  await send(new Request(`http://127.0.0.1:${server.address().port}/v1/chat/completions`, { method: "POST", body: JSON.stringify({ ...ASKED, stream: false }) }));
  assert.equal(await output(), 300);
});

test("each format of a stream is counted, whatever its content type, and passes unchanged", async () => {
  const lines = `${JSON.stringify(PIECE)}\n${JSON.stringify(LAST)}\n`;
  const events = [WHOLE.trim(), `\ufeff: hello\n\n${WHOLE}`, ...["\r\n", "\r"].map((end) => WHOLE.replaceAll("\n", end)), WHOLE.replaceAll("\n\n", "\n")];
  for (const text of [...events, lines, JSON.stringify([PIECE, LAST], null, 2)]) {
    const { ask, output } = callsTo(() => new Response(text, { headers: { "content-type": "application/json" } }));
    for (const stream of [true, false]) assert.deepEqual(Buffer.from(await (await ask({ stream })).arrayBuffer()), Buffer.from(text));
    assert.equal(await output(), 600, text);
  }
});

test("one request precedes the model, and no text reaches Tallymark", async () => {
  const sent = [];
  const watching = (url, init) => sent.push(init.body) && fetch(url, init);
  const { ask, output } = callsTo(() => new Response(sent.length === 1 ? WHOLE : ""), new Client(address, { fetch: watching }));
  await (await ask()).text();
  assert.deepEqual([await output(), sent.length], [300, 2]);
  assert.doesNotMatch(sent.join(), /[äü]/);
});

test("a response whose outline is too large for the queue is billed", async () => {
  const notes = Array(900).fill("n".repeat(250));
  const { ask, output } = callsTo(() => new Response(eventOf({ ...LAST, usage: { ...LAST.usage, ["a".repeat(64)]: { ["b".repeat(64)]: notes } } })));
  await (await ask()).text();
  assert.equal(await output(), 300);
});

test("a settlement that an earlier attempt has stored with other usage is done", async () => {
  const twice = async (url, init) => {
    if (url.endsWith("/settle")) await fetch(url, { ...init, headers: { "Content-Type": "application/json" }, body: init.body.replace('completion_tokens":300', 'completion_tokens":200') });
    return fetch(url, init);
  };
  const errors = [];
  const { ask, output } = callsTo(() => new Response(WHOLE), new Client(address, { fetch: twice, onError: (error) => errors.push(error) }));
  await (await ask()).text();
  assert.deepEqual([await output(), errors], [200, []]);
});

test("a server that refuses stream_options is asked again without it, and remembered", async () => {
  const added = [];
  const answer = eventOf(PIECE) + eventOf({ ...LAST, choices: [] }); // the caller would get this count without metering too
  const { url, send, output } = callsTo(async (request) => {
    added.push("stream_options" in await request.json());
    return added.at(-1) ? new Response("Extra inputs are not permitted", { status: 422 }) : new Response(answer);
  });
  for (const _ of [1, 2]) assert.equal(await (await send(new Request(url, { method: "POST", body: JSON.stringify(ASKED) }))).text(), answer);
  assert.deepEqual([added, await output()], [[true, false, false], 600]);
});

test("a bad request doesn't switch the counts off", async () => {
  const { ask, output } = callsTo(async (request) => {
    const { temperature, stream, stream_options: options } = await request.json();
    if (temperature > 2 || (options && stream !== true)) return new Response("{}", { status: 400 });
    return new Response(options || stream !== true ? WHOLE : eventOf(PIECE));
  });
  assert.equal((await ask({ temperature: 9 })).status, 400);
  await (await ask({ stream: "false" })).text();
  await (await ask()).text();
  assert.equal(await output(), 600);
});

test("close waits for a call that has only begun, and refuses the next", async () => {
  const [owner, provider] = [new Client(address, { onError: assert.ifError }), stalling()];
  const { ask, output } = callsTo(provider.answer, owner);
  const [asking, closing] = [ask(), owner.close()];
  const response = await asking;
  await assert.rejects(ask(), /is closed/);
  provider.finish();
  assert.deepEqual([await closing, await response.text(), await output()], [true, WHOLE, 300]);
});

test("close aborts a call that outlasts its time, and bills an estimate", async () => {
  const [owner, provider] = [new Client(address, { onError: assert.ifError }), stalling()];
  const { ask, output } = callsTo(provider.answer, owner);
  const reader = (await ask()).body.getReader();
  await reader.read();
  assert.equal(await owner.close({ callsTimeoutMs: 0 }), true);
  await assert.rejects(reader.read(), /callsTimeoutMs/);
  assert.deepEqual([provider.isCancelled, await output()], [true, 2]);
});

test("close releases a call that it aborts before the model is asked", async () => {
  const owner = new Client(address, { onError: assert.ifError });
  const { ask, output } = callsTo(assert.fail, owner);
  await Promise.all([assert.rejects(ask(), /callsTimeoutMs/), owner.close({ callsTimeoutMs: 0 })]);
  assert.equal(await output(), 0);
});

test("waitUntil covers a settlement that the queue has to repeat", async () => {
  const promises = [];
  let isStored = false;
  const failing = async (url, init) => {
    if (url.endsWith("/settle") && "Idempotency-Key" in init.headers) throw new TypeError("fetch failed"); // the call's own attempts
    const response = await fetch(url, init);
    isStored ||= url.endsWith("/settle");
    return response;
  };
  const { ask, output } = callsTo(() => new Response(WHOLE), new Client(address, { fetch: failing, timeoutMs: 20, waitUntil: (promise) => promises.push(promise) }));
  ask();
  await Promise.all(promises);
  assert.deepEqual([isStored, await output()], [true, 300]);
});

test("a waitUntil that throws is reported, and breaks no call", async () => {
  const errors = [];
  const { ask, output } = callsTo(() => new Response(WHOLE), new Client(address, { waitUntil: () => assert.fail("Illegal invocation"), onError: (error) => errors.push(error) }));
  assert.deepEqual([await (await ask()).text(), await output(), errors.length], [WHOLE, 300, 1]);
  assert.throws(() => new Client(address, { waitUntil: {} }), /must be a function/);
});

test("the client works where getBuiltinModule throws, as in the edge runtime of Next.js", async () => {
  const { getBuiltinModule } = process;
  globalThis.AsyncLocalStorage = getBuiltinModule("node:async_hooks").AsyncLocalStorage; // a global of that runtime
  process.getBuiltinModule = assert.fail;
  try {
    assert.equal((await billedTo("acme", () => client.take("acme", "ai_input_tokens", 1, { otherwise: false }))).allowed, true);
  } finally {
    Object.assign(process, { getBuiltinModule });
    delete globalThis.AsyncLocalStorage;
  }
});
