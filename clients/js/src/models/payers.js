// The context that says which account pays for model calls.

import { entriesOf, isObject } from "../documents.js";
import { invalid } from "../errors.js";
import { optionalBuiltin } from "../runtime.js";

const OWN = ["model", "priced_as", "tallymark.estimated"];
const STORAGE = Symbol.for("tallymark.payers"); // a program may load this module twice, by `import` and by `require`

export function billedTo(account, properties, work) {
  if (work === undefined) [properties, work] = [{}, properties];
  if (!["string", "number", "bigint"].includes(typeof account) || account === "") throw invalid("billedTo needs an account, which is a name or a number");
  if (!isObject(properties) || typeof work !== "function") throw invalid('billedTo takes an account, optional properties such as { member: "ann" }, and a function');
  const given = entriesOf(properties).filter(([, value]) => value !== undefined);
  for (const [name, value] of given) {
    if (OWN.includes(name)) throw invalid(`each model call sets the property ${name} itself`);
    if (!["string", "number", "boolean", "bigint"].includes(typeof value)) throw invalid(`the property ${name} must be text or a number`);
  }
  const Storage = globalThis.AsyncLocalStorage ?? optionalBuiltin("async_hooks")?.AsyncLocalStorage;
  if (!Storage) throw invalid("billedTo needs AsyncLocalStorage, as in Node, or in a Cloudflare Worker with the flag nodejs_compat");
  globalThis[STORAGE] ??= new Storage();
  return globalThis[STORAGE].run({ account, properties: Object.fromEntries(given.map(([name, value]) => [name, String(value)])) }, work);
}

/** Returns the `account` and the `properties` of the running `billedTo`, or undefined. */
export const currentPayer = () => globalThis[STORAGE]?.getStore();
