// Passes a model's response to its caller, and through a tally.

// A stream is read ahead of its caller. AI SDK 6 cancels nothing when a reader leaves, and the provider bills the whole answer then.
const AHEAD_BYTES_MAX = 32 * 2 ** 20;

/** @typedef {import("./counts.js").Tally} Tally */

/**
 * Reads a copy of a response that isn't a stream.
 * @param {Response} response
 * @param {Tally} tally
 */
export async function readWhole(response, tally) {
  const content = await response.clone().arrayBuffer().catch(() => {}); // the caller's own read fails too
  if (content) tally.read(new Uint8Array(content), true);
}

/**
 * Returns a response whose stream ends the call.
 * @param {Response} response with a body
 * @param {Tally} tally
 * @param {import("./open_calls.js").OpenCall} call
 */
export function tapped(response, tally, call) {
  // node-fetch has a stream of Node as the body.
  const source = /** @type {ReadableStream<Uint8Array>} */ (response.body?.getReader ? response.body : new Response(response.body).body);
  const reader = source.getReader();
  const hangUp = () => reader.cancel().catch(() => {});
  call.signal.addEventListener("abort", hangUp); // the caller's own `fetch` may ignore the signal
  let isCancelled = false;

  /** @param {ReadableStreamDefaultController<Uint8Array>} controller @returns {Promise<boolean>} whether the caller has got something */
  const passNext = async (controller) => {
    const { done, value = new Uint8Array() } = await reader.read();
    call.signal.throwIfAborted();
    const bytes = tally.read(value, done);
    if (bytes.length) controller.enqueue(bytes);
    if (done) await call.end();
    if (done && !isCancelled) controller.close();
    return done || bytes.length > 0;
  };
  const body = new ReadableStream({
    async pull(controller) {
      try {
        while (!await passNext(controller));
      } catch (error) {
        call.abort(error);
        await call.ended;
        if (!isCancelled) controller.error(error);
      }
    },
    cancel(reason) {
      isCancelled = true;
      call.abort(reason);
      return call.ended;
    },
  }, { highWaterMark: AHEAD_BYTES_MAX, size: (bytes) => bytes.length });
  const headers = new Headers(response.headers);
  for (const name of ["content-encoding", "content-length"]) headers.delete(name);
  return Object.defineProperty(new Response(body, { status: response.status, statusText: response.statusText, headers }), "url", { value: response.url });
}
