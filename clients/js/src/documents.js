// Arguments and answers as the HTTP API has them: its names have underscores, and no number is rounded on the way.

import { invalid } from "./errors.js";
import { MAPS_OF_DOCUMENTS, MAPS_OF_VALUES } from "./fields.js";

/** Returns whether a value has entries by name. */
export const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

/** Returns the entries of an object or a Map. */
export const entriesOf = (value) => (value instanceof Map ? [...value] : Object.entries(value));

const VERBATIM = new Set(["request", "response", "additions"]); // the fields of a model call whose keys are the provider's

function renamed(value, rename, leaf) {
  if (Array.isArray(value)) return value.map((one) => renamed(one, rename, leaf));
  if (value === null || typeof value !== "object" || value instanceof Date) return leaf(value);
  const nested = (inner) => renamed(inner, rename, leaf);
  const field = (name, inner) => {
    if (VERBATIM.has(name)) return inner;
    if (isObject(inner) && MAPS_OF_VALUES.has(name)) return withSameKeys(inner, leaf);
    return isObject(inner) && MAPS_OF_DOCUMENTS.has(name) ? withSameKeys(inner, nested) : nested(inner);
  };
  return Object.fromEntries(Object.entries(value).map(([name, inner]) => [rename(name), field(name, inner)]));
}

const withSameKeys = (value, convert) => Object.fromEntries(entriesOf(value).map(([name, inner]) => [name, convert(inner)]));

/** Returns a value that JSON can hold exactly. */
export function exact(value) {
  if (typeof value === "bigint") return String(value);
  if (value instanceof Date) {
    if (Number.isNaN(value.getTime())) throw invalid("a Date is invalid");
    return value.toISOString();
  }
  if (typeof value === "number" && !(Math.abs(value) <= Number.MAX_SAFE_INTEGER)) {
    throw invalid(Number.isFinite(value) ? `${value} is above 2^53, where numbers are rounded: give it as text or as a BigInt` : `${value} is no amount`);
  }
  return value;
}

/** Returns an argument as a document of the API. */
export const toDocument = (value) => renamed(value, (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`), exact);

/** Returns a document of the API as an answer. */
export const fromDocument = (value) => renamed(value, (name) => name.replace(/_([a-z])/g, (_, letter) => letter.toUpperCase()), (same) => same);

function digitsOf(amount) {
  const found = /^(-?\d+)(?:\.(\d+))?(?:e([+-]\d+))?$/.exec(String(typeof amount === "number" && !Number.isInteger(amount) ? Number(amount.toPrecision(15)) : amount)); // without the noise of floats
  if (!found) throw invalid(`${amount} is no amount`);
  const [, whole, fraction = "", exponent = 0] = found;
  return [BigInt(whole + fraction), fraction.length - exponent];
}

/** Returns the sum of two amounts. The sum of numbers is a number, which the server rounds to the metric's decimals; any other sum is exact text. */
export function sumOf(one, other) {
  const both = [one, other].map(exact);
  if (both.every((amount) => typeof amount === "number") && Math.abs(one + other) <= Number.MAX_SAFE_INTEGER) return one + other;
  const parts = both.map(digitsOf);
  const places = Math.max(0, ...parts.map(([, own]) => own));
  const sum = parts.reduce((all, [digits, own]) => all + digits * 10n ** BigInt(places - own), 0n);
  const text = String(sum < 0n ? -sum : sum).padStart(places + 1, "0");
  return `${sum < 0n ? "-" : ""}${places ? `${text.slice(0, -places)}.${text.slice(-places)}` : text}`;
}

let prefix; // made at the first call: edge workers have no randomness while their modules load
let count = 0;

/** Returns an id that no other call, process or machine makes. */
export function newId() {
  prefix ??= globalThis.crypto?.randomUUID?.() ?? [0, 1, 2].map(() => Math.random().toString(36).slice(2)).join("");
  return `${prefix}-${(count++).toString(36)}`;
}
