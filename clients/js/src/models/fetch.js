// The `fetch` that puts a reservation around each attempt of OpenAI's and Anthropic's clients, and of Vercel's AI SDK.

import { checkNone, invalid, TallymarkError } from "../errors.js";
import { Tally } from "./counts.js";
import { bodyWith, isMetered, readRequest } from "./requests.js";
import { readWhole, tapped } from "./responses.js";
import { currentPayer } from "./payers.js";
import { isStrict, noteStrict } from "./strict_servers.js";

const REFUSED_BODY = new Set([400, 422]); // statuses
const AI_SDK_AGENT = /ai-sdk[/-]/; // "ai-sdk/openai/…" in AI SDK 6, and "ai-sdk-openai/…" in AI SDK 7

const asksForStream = (document, url) => document.stream || /stream[^/]*$/i.test(url.pathname);

/**
 * Returns a response whose status and headers throw an error. The providers' clients take a rejected `fetch` for a lost connection, and retry.
 * The body doesn't throw, because OpenAI's client can look at it while an error still counts as a rejected `fetch`.
 */
function throwing(error) {
  const get = () => {
    throw error;
  };
  return Object.defineProperties({}, Object.fromEntries(["ok", "status", "headers"].map((name) => [name, { get }])));
}

/** Returns the `text` of a request's body, and a `body` that can be sent twice. A stream can be read only once, and the caller may change a buffer. */
async function contentOf(input, { body }) {
  if (typeof body === "string") return { text: body, body };
  if (!body) return { text: await input.clone?.().text() ?? "" }; // a Request keeps its own body
  const bytes = new Uint8Array(await new Response(body).arrayBuffer());
  return { text: new TextDecoder().decode(bytes), body: body instanceof Blob ? body : bytes };
}

/** Sends a request that asks for the count. If the server refuses that, sends the caller's own body. */
async function sendCounted(send, { url, body, document, countedBody, tally }) {
  const server = `${url.origin}${url.pathname} ${JSON.stringify(document.model)}`; // a gateway has another server behind each model
  if (!countedBody || isStrict(server)) return send(body);
  const first = await send(countedBody);
  tally.hidesCount = !REFUSED_BODY.has(first.status);
  if (tally.hidesCount) return first;
  first.body?.cancel?.().catch(() => {});
  const second = await send(body);
  // Any server may refuse the option beside an odd value, such as `stream: "false"`. Such a request must not switch the counts off for others.
  if (second.ok && document.stream === true && !document.stream_options) noteStrict(server);
  return second;
}

/**
 * Returns a metered `fetch`. `begin(signal)` returns an `OpenCall`. `reserve(document, timeoutMs)` returns the answer of `/v1/model-calls` with
 * the reservation's `id`. `settle(type, document)` queues an errand, waits briefly, and never fails. `isInWorker`: the client depends on
 * Cloudflare's `waitUntil`.
 */
export function newMeteredFetch({ begin, reserve, settle, isInWorker }, feature, { fetch, requireAccount = true, unmeasuredTokens = 10_000, outputTokens = 4_096, seconds = 900, timeoutMs = 5_000, ...others } = {}) {
  checkNone(others);
  if (typeof feature !== "string" || !feature) throw invalid("meteredFetch needs the code of a feature");
  if (fetch !== undefined && typeof fetch !== "function") throw invalid("fetch must be a function");
  if (typeof requireAccount !== "boolean") throw invalid("requireAccount is true or false");
  for (const [name, value] of Object.entries({ unmeasuredTokens, outputTokens, seconds, timeoutMs })) {
    if (!Number.isSafeInteger(value) || value <= 0) throw invalid(`${name} must be a whole number above 0`);
  }

  /** Returns a reserved attempt; undefined for a request that isn't metered. */
  async function prepare(input, init, headers) {
    const [payer, url] = [currentPayer(), new URL(input.url ?? input)];
    if ((!payer && !requireAccount) || !isMetered(init.method ?? input.method ?? "GET", url.pathname)) return undefined;
    if (!payer) throw invalid("this model call has no account: make it inside billedTo(account, …), or give meteredFetch requireAccount: false");
    const call = begin(init.signal ?? input.signal);
    try {
      const { text, body } = await contentOf(input, init);
      const [{ document, outline }, { account, properties }, tally] = [readRequest(text), payer, new Tally()];
      // The AI SDK can read a stream to its end after a hang-up, and Cloudflare stops the Worker before a long answer is settled.
      if (isInWorker && !init.signal && asksForStream(document, url) && AI_SDK_AGENT.test(headers.get("user-agent") ?? "")) {
        throw invalid("in a Worker, this stream could go unbilled if its reader hangs up: pass abortSignal: request.signal, or another signal if there is no request");
      }
      const asked = { account, feature, properties, host: url.hostname, path: url.pathname, request: outline, unmeasuredTokens, outputTokens, seconds };
      const { id, terms, additions, choices } = await reserve(asked, timeoutMs);
      tally.choices = choices;
      call.settle = () => (tally.isBilled
        ? settle("model_settlement", { account, feature, id, properties, terms, response: tally.outline(), isWhole: tally.isWhole })
        : settle("settlement", { account, feature, id }));
      const isSigned = headers.get("authorization")?.startsWith("AWS4"); // the signature covers the body
      return { call, url, body, document, countedBody: !isSigned && bodyWith(document, additions), tally };
    } catch (error) {
      call.end();
      throw error;
    }
  }

  const metered = async (input, given) => {
    const [send, init] = [fetch ?? globalThis.fetch, given ?? {}];
    const headers = new Headers(init.headers ?? input.headers);
    let attempt;
    try {
      attempt = await prepare(input, init, headers);
    } catch (error) {
      if (headers.has("x-stainless-lang")) return throwing(error);
      // The AI SDK would take a cause such as ECONNREFUSED for a lost connection to the provider, and retry.
      if (error instanceof TallymarkError) delete error.cause;
      throw error;
    }
    if (!attempt) return send(input, init);
    const { call, tally, document } = attempt;
    headers.delete("content-length");
    const sendBody = async (body) => {
      call.signal.throwIfAborted();
      tally.isBilled = true; // the provider goes on working if the caller gives up
      try {
        const response = await send(input, { ...init, ...(body !== attempt.body && { headers }), body, signal: call.signal });
        tally.isBilled = response.ok;
        return response;
      } catch (error) {
        tally.isBilled = error?.cause?.code === "UND_ERR_HEADERS_TIMEOUT"; // and not if the connection has failed
        throw error;
      }
    };
    try {
      const response = await sendCounted(sendBody, attempt);
      call.signal.throwIfAborted();
      const isStream = asksForStream(document, attempt.url) || /stream|ndjson/i.test(response.headers.get("content-type"));
      if (response.ok && response.body && isStream) return tapped(response, tally, call);
      if (response.ok) await readWhole(response, tally);
      await call.end();
      return response;
    } catch (error) {
      await call.end();
      throw error;
    }
  };
  if (fetch?.isMetered) throw invalid("this fetch is metered already, and its calls would count twice");
  return Object.assign(metered, { isMetered: true });
}
