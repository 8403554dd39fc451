// The `fetch` that puts a reservation around each attempt of OpenAI's and Anthropic's clients, and of Vercel's AI SDK.

import { checkNone, invalid, TallymarkError } from "./errors.js";
import { Tally } from "./model_counts.js";
import { isMetered, readRequest } from "./model_requests.js";
import { currentPayer } from "./payers.js";

// A stream is read ahead of its caller. The AI SDK cancels nothing when a reader leaves, and the provider bills the whole answer then.
const AHEAD_BYTES_MAX = 32 * 2 ** 20;

/** Returns a response whose first use throws an error. The providers' clients take a rejected `fetch` for a lost connection, and retry. */
function throwing(error) {
  const get = () => {
    throw error;
  };
  return Object.defineProperties({}, Object.fromEntries(["ok", "status", "headers", "body"].map((name) => [name, { get }])));
}

/** Returns a response whose events pass through a tally. `end` settles, and may be called again. */
function tapped(response, tally, end) {
  const [reader, decoder, encoder] = [response.body.getReader(), new TextDecoder(), new TextEncoder()];
  let isCancelled = false;
  const pull = async (controller) => {
    for (;;) {
      const { done, value } = await reader.read().catch((error) => end().then(() => Promise.reject(error)));
      const events = tally.readStream(decoder.decode(value, { stream: !done }), done);
      if (events && !isCancelled) controller.enqueue(encoder.encode(events));
      if (done) await end();
      if (done && !isCancelled) controller.close();
      if (done || events) return;
    }
  };
  const cancel = (reason) => {
    isCancelled = true;
    return Promise.all([end(), reader.cancel(reason).catch(() => {})]);
  };
  const headers = new Headers(response.headers);
  for (const name of ["content-encoding", "content-length"]) headers.delete(name);
  const body = new ReadableStream({ pull, cancel }, new ByteLengthQueuingStrategy({ highWaterMark: AHEAD_BYTES_MAX }));
  return Object.defineProperty(new Response(body, { status: response.status, statusText: response.statusText, headers }), "url", { value: response.url });
}

/**
 * Returns a metered `fetch`. `reserve(call, usageOf)` reserves what a call can cost, and returns a function that settles
 * `usageOf(quote)` once, waits briefly, and never fails.
 */
export function newMeteredFetch(reserve, feature, { fetch, requireAccount = true, unmeasuredTokens = 10_000, outputTokens = 4_096, seconds = 900, timeoutMs = 5_000, ...others } = {}) {
  checkNone(others);
  if (typeof feature !== "string" || !feature) throw invalid("meteredFetch needs the code of a feature");
  if (fetch !== undefined && typeof fetch !== "function") throw invalid("fetch must be a function");
  if (typeof requireAccount !== "boolean") throw invalid("requireAccount is true or false");
  for (const [name, value] of Object.entries({ unmeasuredTokens, outputTokens, seconds, timeoutMs })) {
    if (!Number.isSafeInteger(value) || value <= 0) throw invalid(`${name} must be a whole number above 0`);
  }

  /** Returns the `request`, its `tally` and its `end`; undefined for a request that isn't metered. */
  async function begin(input, init, headers) {
    const [payer, path] = [currentPayer(), new URL(input.url ?? input).pathname];
    if ((!payer && !requireAccount) || !isMetered((init.method ?? input.method ?? "GET").toUpperCase(), path)) return undefined;
    if (!payer) throw invalid("this model call has no account: make it inside billedTo(account, …), or give meteredFetch requireAccount: false");
    const content = typeof init.body === "string" ? init.body : init.body instanceof Uint8Array ? new TextDecoder().decode(init.body) : await input.clone?.().text();
    const request = readRequest(path, content, { unmeasuredTokens, outputTokens });
    if (headers.get("authorization")?.startsWith("AWS4")) request.countedBody = undefined; // the signature covers the body
    const tally = new Tally(request);
    const call = { account: payer.account, feature, request, properties: { ...payer.properties, model: request.model }, seconds, timeoutMs };
    return { request, tally, end: await reserve(call, (quote) => tally.settled(quote)) };
  }

  const metered = async (input, init = {}) => {
    const [send, headers, signal] = [fetch ?? globalThis.fetch, new Headers(init.headers ?? input.headers), init.signal ?? input.signal];
    let call;
    try {
      call = await begin(input, init, headers);
    } catch (error) {
      if (headers.has("x-stainless-lang")) return throwing(error);
      // The AI SDK would take a cause such as ECONNREFUSED for a lost connection to the provider, and retry.
      if (error instanceof TallymarkError) delete error.cause;
      throw error;
    }
    if (!call) return send(input, init);
    const { request: { countedBody }, tally, end } = call;
    const wasAborted = Boolean(signal?.aborted);
    headers.delete("content-length");
    // The provider goes on working if the caller has given up, and not if the connection has failed.
    const response = await (async () => send(input, countedBody ? { ...init, headers, body: countedBody } : init))().catch(async (error) => {
      tally.isBilled = (Boolean(signal?.aborted) && !wasAborted) || error?.cause?.code === "UND_ERR_HEADERS_TIMEOUT";
      await end();
      throw error;
    });
    tally.isBilled = response.ok;
    if (response.ok && response.body && response.headers.get("content-type")?.includes("text/event-stream")) return tapped(response, tally, end);
    if (response.ok) tally.readBody(await response.clone().text().catch(() => "")); // the caller's own read fails too
    await end();
    return response;
  };
  if (fetch?.isMetered) throw invalid("this fetch is metered already, and its calls would count twice");
  return Object.assign(metered, { isMetered: true });
}
