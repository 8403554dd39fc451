// Makes the outline of a request or a response: sizes, names and counts, without any text (ADR 54). Without I/O.
//
// This module decides what leaves the application, and the server decides what it means. It follows the Python SDK's `models/outlines.py`, and
// `tests/models/test_javascript_outlines.py` holds both to the same outlines.

import { isObject } from "../documents.js";

const PATHS_MAX = 1_000;
const NAMES_MAX = 64; // at one path
const CHARACTERS_MAX = 256; // of a path or a name
const DEPTH_MAX = 16;

/**
 * Returns a pattern of keys. Providers accept `max_tokens`, `maxTokens` and `MAX_TOKENS`.
 * @param {string[]} patterns
 */
const keys = (...patterns) => new RegExp(`^(${patterns.join("|").replaceAll("_", "_?")})$`, "i");

// The objects whose fields a provider defines.
const OPEN = keys(
  "messages?|system(_instruction)?|contents?|parts|output|source|requests|instances|steps?|item|action",
  "choices|candidates|delta|content_block(_delta)?|tools|tool_calls|executed_tools|function|environment",
  "tool_result|function_response|image|document|video|file|(image|video)_url|(inline|file)_data",
  "cache_(control|point)|(stream|prompt_cache)_options|(generation|inference|performance)_config|reasoning",
  "service_tier|plugins|fallbacks|grounding_(metadata|chunks)|predictions|embeddings|statistics",
  "stop_details|trigger",
);
const OPEN_AT_TOP = keys("input|response|interaction|x_groq"); // further down, the first two are a tool's
const SETTING = keys(
  "\\w*(models?|tier|(token|candidate)_count|modalities)|max\\w+|n|best_of|model_version|speed",
  "inference_geo|region|latency|mode|ttl|stop_reason|category",
);
const USAGE = keys("\\w*usage\\w*");
const DATA_KEYS = ["data", "file_data", "url", "image_url"];
const MEDIA = /^data:(\w{1,16})\/(?:[\w.-]{1,40}\+)?([\w.-]{1,40})/;
const NAME = new RegExp(`^[^\\x00-\\x1f\\p{Surrogate}]{1,${CHARACTERS_MAX}}$`, "u");

/** @typedef {{ count: number, size?: number, sum?: number, names?: string[] }} Field */
/** @typedef {{ isOpen?: boolean, isSetting?: boolean }} Role */

const encoder = new TextEncoder();
/** @param {string} text */
const bytesIn = (text) => encoder.encode(text).length;
/** @param {string} text */
const wordOf = (text) => (/^[\w.:-]{1,64}$/.test(text) ? text : "?");

/**
 * Returns `[image.png]` for a data URL, or for data whose object names its type; else "".
 * @param {string} data
 * @param {Record<string, unknown>} document
 */
function mediaTypeOf(data, document) {
  const named = [document.mimeType, document.mime_type, document.media_type].filter((one) => typeof one === "string");
  const found = [data, ...named.map((one) => `data:${one}`)].map((one) => MEDIA.exec(one)).find(Boolean);
  return found ? `[${found[1]}.${found[2]}]` : "";
}

/** Adds documents to one outline: a request, or the events of a response. */
export class Outliner {
  #isResponse;
  /** @type {Map<string, Field>} by path */
  #fields = new Map();
  /** @type {Map<string, number | string>} the latest values in the provider's usage, by path */
  #counts = new Map();
  /** @type {Set<string>} */
  #queries = new Set([""]);
  #size = 0; // of a request's JSON
  #isCut = false;

  /** @param {{ isResponse: boolean }} options */
  constructor({ isResponse }) {
    this.#isResponse = isResponse;
  }

  /** Returns a copy of the outline so far, with the names of the HTTP API. */
  outline() {
    const fields = Object.fromEntries([...this.#fields].map(([path, field]) => [path, { ...field }]));
    return { fields, counts: Object.fromEntries(this.#counts), size: this.#size, is_cut: this.#isCut };
  }

  /** @param {unknown} document */
  add(document) {
    try {
      this.#add("", document, { isOpen: true }, 0);
      if (!this.#isResponse) this.#size += bytesIn(JSON.stringify(document));
    } catch {
      this.#isCut = true; // the document is too deep for JSON.stringify, and each engine has another error for that
    }
  }

  /** @type {(path: string, value: any, role: Role, depth: number) => void} */
  #add(path, value, role, depth) {
    if (value === null || value === false || value === "" || (Array.isArray(value) && !value.length)) return;
    // The numbers of an array are tokens or an embedding.
    if (Array.isArray(value) && value.some((item) => typeof item !== "number") && depth < DEPTH_MAX) {
      for (const item of value) this.#add(path, item === "" ? 0 : item, role, depth + 1); // an empty prompt gets an answer
    } else if (isObject(value) && role.isOpen && depth < DEPTH_MAX) {
      this.#addObject(path, value, depth);
    } else {
      this.#addValue(path, value, role);
    }
  }

  /** @type {(path: string, value: unknown, role: Role) => void} */
  #addValue(path, value, { isSetting }) {
    const field = this.#counted(path);
    if (!field) return;
    if (typeof value === "string" || isObject(value)) field.size = (field.size ?? 0) + bytesIn(typeof value === "string" ? value : JSON.stringify(value));
    if (typeof value === "string" && isSetting && NAME.test(value)) {
      const names = [...(field.names ?? []).filter((name) => name !== value), value];
      this.#isCut ||= names.length > NAMES_MAX;
      field.names = names.slice(-NAMES_MAX);
    } else if (value === true || (typeof value === "number" && isSetting && value > 0)) {
      field.sum = Math.min((field.sum ?? 0) + Math.ceil(Number(value)), Number.MAX_SAFE_INTEGER);
    }
  }

  /** @type {(parent: string, document: Record<string, unknown>, depth: number) => void} */
  #addObject(parent, document, depth) {
    const [isTop, entries] = [!parent, Object.entries(document)];
    const path = typeof document.type === "string" ? `${parent}[${wordOf(document.type)}]` : parent;
    if (!this.#counted(path)) return;
    for (const [key, value] of entries) {
      if (key === "type") continue;
      const word = wordOf(key);
      const isOpen = OPEN.test(word) || (isTop && OPEN_AT_TOP.test(word))
        || (key === "metadata" && isTop && this.#isResponse && entries.length === 1) // Bedrock's event
        || (key === "parameters" && path.startsWith("/tools[openrouter:")); // elsewhere a schema
      const isSetting = SETTING.test(word) || (key === "id" && path === "/plugins");
      const media = DATA_KEYS.includes(key) && typeof value === "string" ? mediaTypeOf(value, document) : "";
      const isQueries = key === "webSearchQueries" && Array.isArray(value); // Google bills each query once
      if (this.#isResponse && USAGE.test(word)) this.#addCounts(`${path}/${word}`, value);
      else this.#add(`${path}/${word}${media}`, isQueries ? value.filter((one) => this.#isNewQuery(one)) : value, { isOpen, isSetting }, depth + 1);
    }
  }

  /** @param {unknown} query */
  #isNewQuery(query) {
    if (typeof query !== "string" || this.#queries.has(query)) return false;
    if (this.#queries.size < PATHS_MAX) this.#queries.add(query);
    return true;
  }

  /** @type {(path: string, value: unknown) => void} */
  #addCounts(path, value) {
    if (path.length > CHARACTERS_MAX) {
      this.#isCut = true;
    } else if (value && typeof value === "object") {
      // The totals come before a long list of steps, which may not fit.
      const items = Object.entries(value).sort(([, one], [, other]) => Number(Array.isArray(one)) - Number(Array.isArray(other)));
      for (const [key, item] of items) this.#addCounts(`${path}/${wordOf(key)}`, item);
    } else if (!this.#counts.has(path) && this.#counts.size >= PATHS_MAX) {
      this.#isCut = true;
    } else if (typeof value === "string") {
      if (NAME.test(value)) this.#counts.set(path, value);
    } else if (value !== null && Math.abs(Number(value)) <= Number.MAX_SAFE_INTEGER) {
      this.#counts.set(path, Number(value)); // true is 1
    }
  }

  /**
   * Counts a value, and returns its path's field; undefined if the outline has no room for it.
   * @param {string} path
   */
  #counted(path) {
    const field = this.#fields.get(path) ?? { count: 0 };
    if (!field.count && (this.#fields.size >= PATHS_MAX || path.length > CHARACTERS_MAX)) {
      this.#isCut = true;
      return undefined;
    }
    field.count++;
    this.#fields.set(path, field);
    return field;
  }
}
