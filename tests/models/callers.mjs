// Calls the stand-in through the providers' JavaScript clients and Vercel's AI SDK. Arguments: the scene, Tallymark's URL and the stand-in's.

import assert from "node:assert/strict";

import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { generateText, stepCountIs, streamText, tool } from "ai";
import OpenAI from "openai";
import { billedTo, Client, LimitReachedError, UnavailableError } from "tallymark";
import { z } from "zod";

const [scene, address, url] = process.argv.slice(2);
const [GPT, CLAUDE, PROMPT] = ["gpt-6-sol", "claude-sonnet-4-6", "Say a few words about the weather in Zürich, please."];
const client = new Client(address, { outbox: "outbox", onError: assert.ifError });
const fetch = client.meteredFetch("ai");
const options = { baseURL: `${url}/v1`, apiKey: "k", fetch };
const [openai, anthropic] = [new OpenAI(options), new Anthropic({ ...options, baseURL: url })];
const models = { "ai chat": createOpenAI(options).chat(GPT), "ai responses": createOpenAI(options)(GPT), "ai messages": createAnthropic(options)(CLAUDE) };
const OWN = ["chat", "responses", "messages"];
const APIS = [...OWN, ...Object.keys(models)];

let calls = 0;
const headersOf = (fields) => ({ "X-Script": JSON.stringify({ customer: "acme", call: calls++, ...fields }) });
const isPiece = (event) => (event.choices ? Boolean(event.choices[0].delta.content) : ["response.output_text.delta", "content_block_delta", "text-delta"].includes(event.type));

/** Makes a call, and returns the number of its pieces if it is a stream. After `read` pieces, it hangs up. */
async function call(api, fields = {}, { prompt = PROMPT, most = 50, stream = false, read, ...request } = {}) {
  const [headers, messages, hangUp] = [headersOf(fields), [{ role: "user", content: prompt }], new AbortController()];
  const asked = { model: models[api], prompt, maxOutputTokens: most, headers, abortSignal: hangUp.signal, onError: () => {} };
  const found = await (api === "chat" ? openai.chat.completions.create({ model: GPT, messages, max_completion_tokens: most, stream }, { headers, ...request })
    : api === "responses" ? openai.responses.create({ model: GPT, input: prompt, max_output_tokens: most, stream }, { headers, ...request })
    : api === "messages" ? anthropic.messages.create({ model: CLAUDE, messages, max_tokens: most, stream }, { headers, ...request })
    : stream ? streamText(asked).fullStream : generateText(asked));
  let pieces = 0;
  for await (const event of stream ? found : []) {
    if (event.type === "error") throw event.error;
    pieces += isPiece(event);
    if (pieces === read) break;
  }
  hangUp.abort();
  return pieces;
}

/** Leaves a stream of the AI SDK after `read` pieces, without a signal and in another account's code. Waits for the settlement. */
async function leave(fields, read) {
  const result = billedTo("acme", () => streamText({ model: models["ai chat"], prompt: PROMPT, headers: headersOf(fields) }));
  await billedTo("reader", async () => {
    let pieces = 0;
    for await (const _ of result.textStream) if (++pieces === read) break;
  });
  while ((await client.entitlement("acme", "ai")).held !== "0");
}

const scenes = {
  async whole() {
    for (const api of APIS) {
      for (const gzip of [false, true]) {
        const fields = { input: 150, cached: 0.5, written: 0.2, words: 7, gzip };
        await billedTo("acme", { member: "ann" }, () => call(api, fields));
        assert.equal(await billedTo("acme", () => call(api, fields, { stream: true })), 7);
      }
    }
    assert.equal((await client.entitlement("acme", "ai")).held, "0");
  },

  async refused() {
    for (const api of APIS) {
      await assert.rejects(call(api), /has no account/);
      for (const stream of [false, true]) await assert.rejects(billedTo("acme", () => call(api, {}, { most: 5_000, stream })), LimitReachedError);
    }
    await assert.rejects(billedTo("acme", () => openai.responses.create({ model: "gpt-9", input: "" })), /no rate .* 'gpt-9'/);
    await assert.rejects(billedTo("acme", () => openai.images.generate({ prompt: "a cat" })), /can't count POST/);
    const asked = { messages: [{ role: "user", content: PROMPT }], max_tokens: 5_000 };
    // With a signal and a `fetchWithTimeout` of its own, OpenAI's client reads `body` early, as it does in the edge runtime of Next.js.
    const hooked = Object.assign(new OpenAI(options), { fetchWithTimeout(...request) { return OpenAI.prototype.fetchWithTimeout.apply(this, request); } });
    await assert.rejects(billedTo("acme", () => hooked.chat.completions.create({ model: GPT, ...asked }, { signal: new AbortController().signal })), LimitReachedError);
    for (const helper of [() => anthropic.messages.stream({ model: CLAUDE, ...asked }), () => openai.chat.completions.stream({ model: GPT, ...asked })]) {
      await assert.rejects(billedTo("acme", helper).done(), ({ cause }) => cause instanceof LimitReachedError);
    }
    const away = new Client(process.env.AWAY).meteredFetch("ai", { timeoutMs: 100 });
    await assert.rejects(billedTo("acme", () => generateText({ model: createOpenAI({ ...options, fetch: away })(GPT), prompt: PROMPT })), UnavailableError);
    assert.throws(() => client.meteredFetch("ai", { fetch }), /count twice/);
    assert.throws(() => client.meteredFetch("ai", { account: "acme" }), /no option account/);
  },

  async retried() {
    for (const api of APIS) await billedTo("acme", () => call(api, { statuses: [429, OWN.includes(api) ? "cut" : 500] }));
    for (const api of APIS) await assert.rejects(billedTo("acme", () => call(api, { statuses: [400, 400] }, { stream: true })));
  },

  async interrupted() {
    for (const api of APIS) {
      await billedTo("left", () => call(api, { customer: "left", words: 40, stall: 12 }, { stream: true, read: 12 }));
      await billedTo("failed", () => call(api, { customer: "failed", words: 40, error: 12 }, { stream: true })).catch(() => {});
    }
    await assert.rejects(billedTo("slow", () => call("chat", { statuses: ["silent"] }, { timeout: 500, maxRetries: 0 })), OpenAI.APIConnectionTimeoutError);
  },

  // The second step of a stream starts while another account's code reads it.
  async agent() {
    const tools = { weather: tool({ inputSchema: z.object({}), execute: async () => "dry" }) };
    const begin = (customer, fields) => billedTo(customer, () => streamText({ model: models["ai chat"], prompt: PROMPT, tools, stopWhen: stepCountIs(2), headers: headersOf({ customer, ...fields }) }));
    const results = ["acme", "globex"].map((customer) => begin(customer, { tool: true }));
    await billedTo("reader", async () => {
      for (const result of results) for await (const _ of result.textStream);
    });
  },

  // AI SDK 6 cancels nothing when a reader leaves, and AI SDK 7 hangs up on the provider.
  abandoned: () => leave({ words: 2_000 }, 1),
  cancelled: () => leave({ words: 40, stall: 12 }, 12),

  // The settlement finds no server, or with KEPT no feature, and stays in the outbox of a client that closes.
  async unsettled() {
    const missing = () => Response.json({ code: "not_found", detail: "there is no such feature" }, { status: process.env.KEPT ? 404 : 503 });
    const failing = async (to, init) => (to.endsWith("/settle") ? missing() : globalThis.fetch(to, init));
    const first = new Client(address, { outbox: "outbox", fetch: failing, timeoutMs: 100, onError() {} });
    await billedTo("acme", () => generateText({ model: createOpenAI({ ...options, fetch: first.meteredFetch("ai") })(GPT), prompt: PROMPT, headers: headersOf() }));
    assert.notEqual((await client.entitlement("acme", "ai")).held, "0");
    await client.close();
    await first.close({ timeoutMs: 0 });
  },

  async idle() {
    assert.equal(await client.flush(), true);
  },

  async crowd() {
    const outcomes = { answered: 0, hungUp: 0 };
    await Promise.all(Array.from({ length: 64 }, async (_, number) => {
      let state = number + 1;
      const random = () => (state = (state * 48_271 + 12_345) % 2_147_483_647) / 2_147_483_647;
      const choice = (values) => values[Math.floor(random() * values.length)];
      for (let refusals = 0; refusals < 3;) {
        const [most, hangsUp] = [10 + Math.floor(50 * random()), random() < 0.2];
        const fields = { words: choice([most, 8]), dense: choice([true, false]), cached: choice([0, 0.5]), written: choice([0, 0.5]), stall: hangsUp ? 3 : undefined };
        const request = { prompt: "größe 字 ".repeat(1 + 120 * random()), most, stream: hangsUp || random() < 0.5, read: hangsUp ? 3 : undefined };
        await billedTo("acme", { member: number }, () => call(choice(APIS), fields, request)).then(
          () => (outcomes[hangsUp ? "hungUp" : "answered"] += 1),
          (error) => (error instanceof LimitReachedError ? (refusals += 1) : Promise.reject(error)));
      }
    }));
    console.log(JSON.stringify(outcomes));
  },
};

await scenes[scene]();
await client.flush();
