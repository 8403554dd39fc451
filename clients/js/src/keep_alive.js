// Tells a platform that ends a request's work with its response, such as Cloudflare Workers, what it has to wait for.

import { IngestError, invalid } from "./errors.js";

const QUEUE_MS = 25_000; // for which the platform waits for the queue: Cloudflare allows 30 seconds after the response

/**
 * Returns a function that returns its argument, and has the platform wait for that work and then for the queue.
 * @param {((promise: Promise<unknown>) => unknown) | undefined} waitUntil the platform's
 * @param {(timeoutMs: number) => Promise<boolean>} waitQueued
 * @param {(error: Error) => void} report
 * @returns {<Work>(work: Work) => Work}
 */
export function newKeepAlive(waitUntil, waitQueued, report) {
  if (waitUntil === undefined) return (work) => work;
  if (typeof waitUntil !== "function") throw invalid("waitUntil must be a function, such as (promise) => context.waitUntil(promise)");
  try {
    clearTimeout(setTimeout(() => {})); // workerd allows no timers outside a request
  } catch {
    throw invalid("create the client inside the handler: in this runtime, one request can't send the events of another");
  }
  let isFailing = false; // whether a failure has been reported since the queue was last stored in time
  /** @type {(why: string, cause?: unknown) => void} */
  const fail = (why, cause) => {
    if (!isFailing) report(new IngestError(`usage may be lost when this request ends: ${why}`, { events: [], code: "events_left", cause }));
    isFailing = true;
  };
  const waitStored = async () => {
    if (await waitQueued(QUEUE_MS)) isFailing = false;
    else fail(`the server hasn't stored it within ${QUEUE_MS / 1_000} seconds`);
  };
  return (work) => {
    try {
      waitUntil(Promise.resolve(work).then(waitStored, waitStored));
    } catch (cause) {
      fail(`waitUntil has thrown ${cause}`, cause);
    }
    return work;
  };
}
