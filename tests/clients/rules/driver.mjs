// An application for the table of cases, as driver.py is.

import { createInterface } from "node:readline";
import { setImmediate } from "node:timers/promises";
import { Client, OutboxFullError, UnavailableError } from "../../../clients/js/src/index.js";

const [options, refusals, reports] = [JSON.parse(process.argv[2]), [], []];
const client = new Client(options.api, {
  key: options.key,
  timeoutMs: 1_000,
  ...(options.outbox && { outbox: options.outbox, outboxBytes: options.outbox_bytes }),
  onRefused: ({ code, isKept }) => refusals.push([code, isKept]),
  onError: ({ message }) => reports.push(message),
});
let block;

const outcome = (promise, success) => promise.then(() => success, (error) => (error instanceof UnavailableError ? "unavailable" : "refused"));
const fullAfter = (done, error) => (error instanceof OutboxFullError ? { done, error: "outbox_full" } : Promise.reject(error));

const calls = {
  track({ count, account, metric, value, id }) {
    for (let done = 0; done < count; done++) {
      try {
        client.track({ account, metric, value, id: id ?? undefined });
      } catch (error) {
        return fullAfter(done, error);
      }
    }
    return { done: count };
  },
  // A first flush also returns false for refusals.
  flush: async ({ seconds }) => await client.flush({ timeoutMs: 1_000 * seconds }) || client.flush({ timeoutMs: 0 }),
  async take({ count, account, local, otherwise }) {
    let [done, retryAfter] = [0, null];
    for (let turn = 0; turn < count; turn++) {
      try {
        const taken = await client.take(account, "calls", 1, { local, otherwise: otherwise ?? undefined, timeoutMs: { null: 30_000, true: 300, false: 1_000 }[otherwise] });
        [done, retryAfter] = [done + taken.allowed, taken.retryAfter];
      } catch (error) {
        return fullAfter(done, error);
      }
      await setImmediate();
    }
    return { done, retry_after: retryAfter };
  },
  hold: async ({ account }) => Boolean(await client.hold(account, "api", 1_000, { id: "job" })),
  settle: ({ account, metric }) => outcome(client.settle(account, "api", "job", { [metric]: 30 }), "stored"),
  enter: ({ account }) => new Promise((entered) => {
    const ended = client.reserve(account, "api", 1_000, ({ use }) => new Promise((leave) => {
      calls.use = () => use({ calls: 30 }) ?? null;
      calls.use();
      block = () => (leave(), ended);
      entered(null);
    }));
  }),
  leave: () => outcome(block(), "returned"),
  close: () => client.close({ timeoutMs: 500 }),
  state: () => ({ refusals, reports, unchecked: client.uncheckedTakes }),
};
for await (const line of createInterface({ input: process.stdin })) {
  const [name, given] = JSON.parse(line);
  console.log(JSON.stringify(await calls[name](given)));
}
