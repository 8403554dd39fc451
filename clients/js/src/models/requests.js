// Tells the requests that cost nothing from those that the server must see, and outlines the latter. Without I/O.

import { isObject } from "../documents.js";
import { documentIn } from "./events.js";
import { Outliner } from "./outlines.js";

// These paths are a rule of the client, because they pass without an account, and in an outage. Any base URL may precede them, but no part of a
// model's call: `/deployments/files/completions` calls the model "files".
const SEGMENT = String.raw`/(?!(?:completions|embeddings|responses|messages|interactions|deployments|models?|\.\.)(?:/|$))[\w.@~=-]*`;
const FREE_ENDINGS = [
  "messages/count_tokens|responses/input_tokens|moderations|token|files",
  `(?:responses|interactions|(?:messages/)?batches|jobs|runs)${SEGMENT}/cancel`,
  `uploads(?:${SEGMENT}/(?:parts|complete|cancel))?|conversations(?:${SEGMENT}(?:/items)?)?`,
  `vector_stores(?:${SEGMENT}(?:/search|/(?:files|file_batches)(?:${SEGMENT}(?:/cancel)?)?)?)?`,
  String.raw`models/[\w.@-]+:(?:count|compute)Tokens|models/count-tokens:rawPredict|model/[\w.:%-]+/count-tokens`,
];
const FREE = new RegExp(`^(?:${SEGMENT})*/(?:${FREE_ENDINGS.join("|")})$`);

/**
 * Returns whether a request may cost something.
 * @param {string} method
 * @param {string} path
 */
export const isMetered = (method, path) => method.toUpperCase() === "POST" && !FREE.test(path);

/**
 * Returns a request's document and its outline. Both are empty unless the body is a JSON object.
 * @param {string} text
 */
export function readRequest(text) {
  const [outliner, document] = [new Outliner({ isResponse: false }), documentIn(text)];
  if (document) outliner.add(document);
  return { document: document ?? {}, outline: outliner.outline() };
}

/**
 * Returns a body with more options in some of its fields; undefined if it stays as it is.
 * @param {Record<string, any>} document
 * @param {Record<string, Record<string, boolean>>} additions
 */
export function bodyWith(document, additions) {
  const fields = Object.entries(additions).map(([field, options]) => [field, { ...(isObject(document[field]) && document[field]), ...options }]);
  return fields.length ? JSON.stringify({ ...document, ...Object.fromEntries(fields) }) : undefined;
}
