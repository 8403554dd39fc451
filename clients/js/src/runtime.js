// What the client uses of Node, where it runs there.

import { invalid } from "./errors.js";

/** Returns a module of Node, or undefined. An `import` would keep the client from loading in browsers and edge workers. */
export function optionalBuiltin(name) {
  try {
    return globalThis.process?.getBuiltinModule?.(`node:${name}`);
  } catch {
    return undefined; // the edge runtime of Next.js has a function that throws
  }
}

/** Returns a module of Node that an outbox needs. */
export function builtin(name) {
  const found = optionalBuiltin(name);
  if (!found) throw invalid("an outbox needs a file system, as in Node: leave the option outbox out to queue events in memory");
  return found;
}

/** Returns what `work` returns, or undefined if another process has renamed or deleted its file. */
export function unlessMissing(work) {
  try {
    return work();
  } catch (error) {
    if (error.code === "ENOENT") return undefined;
    throw error;
  }
}
