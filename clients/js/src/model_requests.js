// Reads a request to OpenAI's or Anthropic's API: which model it calls, and the most that it can use. Without I/O.
// The Python SDK's `models/requests.py` has the same rules, and their reasons.

import { isObject } from "./documents.js";
import { invalid } from "./errors.js";

const BYTES_PER_TOKEN = 4; // in estimates
const FRAME_TOKENS = 100; // that a provider may add to any prompt
const TOOL_FRAME_TOKENS = 1_000; // the same for a prompt with tools or a schema
const SEARCHES = 5; // that are reserved for a tool without a maximum

const FREE = /\/(count_tokens|input_tokens|moderations|cancel|token)$|\/(files|uploads|conversations|vector_stores)(\/|$)/;
const METERED = /\/(completions|embeddings|responses|responses\/compact|v1\/messages)$/;
const STANDARD_TIERS = new Set(["auto", "default", "standard", "standard_only", "global", "not_available"]);
const UNMEASURED_PARTS = new Set(["image_url", "input_image", "image", "input_file", "file", "document", "item_reference", "container_upload", "computer_screenshot"]);
const UNMEASURED_FIELDS = ["previous_response_id", "conversation", "mcp_servers", "context_management", "container", "thread"];
const SCHEMA_FIELDS = ["tools", "functions", "response_format", "text", "output_config", "output_format"];
const OUTPUT_FIELDS = ["max_tokens", "max_completion_tokens", "max_output_tokens"];

/** Returns a JSON value if it is a count, and else 0. */
export const count = (value) => (Number.isSafeInteger(value) && value >= 0 ? value : 0);
/** Returns a JSON value if it is an object, and else an empty one. */
export const fields = (value) => (isObject(value) ? value : {});
/** Returns the objects in a JSON array, or a JSON object by itself. */
export const objects = (value) => [value].flat().filter(isObject);
export const total = (numbers) => numbers.reduce((sum, one) => sum + one, 0);
export const bytesIn = (text) => new TextEncoder().encode(text).length;
/** Returns an estimate of the tokens in a text of so many bytes. */
export const tokensIn = (bytes) => Math.ceil(bytes / BYTES_PER_TOKEN);
/** Returns the tier of service that a request asks for, or that a response names. */
export const tierOf = (document) => [document.service_tier, document.speed, document.inference_geo].filter((one) => one && typeof one === "string" && !STANDARD_TIERS.has(one)).join(" ");

/** Returns the object in a JSON text, or an empty one. */
export function documentIn(text) {
  try {
    return fields(JSON.parse(text));
  } catch {
    return {};
  }
}

const isSet = (value) => Boolean(value) && (typeof value !== "object" || Object.keys(value).length > 0);
const unsupported = (what) => invalid(`Tallymark can't count ${what}: send it with a client that isn't metered, and use reserve`);
const isUnmeasured = (part) => UNMEASURED_PARTS.has(part.type) && !["text", "content"].includes(part.source?.type);
/** Returns the messages and the parts of their content. The arguments of a tool call are the application's own JSON, and no parts. */
const partsOf = (value) => objects(value).flatMap((part) => [part, ...(isUnmeasured(part) ? [] : [part.content, part.output, part.source].flatMap(partsOf))]);
const searchesOf = (body, tools, prefix) => total(tools.filter(({ type }) => String(type).startsWith(prefix)).map((tool) => count(tool.max_uses) || count(body.max_tool_calls) || SEARCHES));

/** Returns whether a request calls a model; false if it costs nothing. Throws if it may cost something that can't be counted. */
export function isMetered(method, path) {
  if (method !== "POST" || FREE.test(path)) return false;
  if (!METERED.test(path)) throw unsupported(`POST ${path.slice(0, 120)}`);
  return true;
}

function checkCountable(body, parts, tools) {
  if (body.background) throw unsupported("a background response");
  if (isSet(body.audio) || parts.some((part) => part.type === "input_audio" || isSet(part.audio))) throw unsupported("audio");
  if (isSet(body.fallbacks) || tools.some(({ type }) => /^(image_generation|advisor)/.test(type))) throw unsupported("a call that uses a second model");
}

/** Returns a body that asks for the count, which a streamed completion otherwise lacks; undefined if the request gets one as it is. */
function countedBodyOf(path, body) {
  if (!path.endsWith("/completions") || !body.stream || body.stream_options?.include_usage) return undefined;
  return JSON.stringify({ ...body, stream_options: { ...fields(body.stream_options), include_usage: true } });
}

/** Returns what a metered request can use. Throws if it names no model, or may cost something that can't be counted. */
export function readRequest(path, content, { unmeasuredTokens, outputTokens }) {
  const body = documentIn(content);
  if (typeof body.model !== "string" || !body.model) throw invalid("a metered request needs a JSON body that names its model");
  const parts = [body.messages, body.input, body.system].flatMap(partsOf);
  const tools = [...(isObject(body.web_search_options) ? [{ type: "web_search", max_uses: 1 }] : []), ...objects(body.tools)];
  checkCountable(body, parts, tools);
  const unmeasured = parts.filter(isUnmeasured);
  const textBytes = Math.max(bytesIn(content) - total(unmeasured.map((part) => bytesIn(JSON.stringify(part)))), 0);
  const [webSearches, fileSearches] = ["web_search", "file_search"].map((prefix) => searchesOf(body, tools, prefix));
  const providersTools = tools.filter(({ type }) => type && type !== "function" && type !== "custom");
  const unknowns = unmeasured.length + UNMEASURED_FIELDS.filter((field) => isSet(body[field])).length + Number(isObject(body.prompt)) + providersTools.length + webSearches + fileSearches;
  const inputTokens = textBytes + (SCHEMA_FIELDS.some((field) => isSet(body[field])) ? TOOL_FRAME_TOKENS : FRAME_TOKENS) + unknowns * unmeasuredTokens;
  const prompts = Array.isArray(body.prompt) && typeof body.prompt[0] !== "number" ? body.prompt.length || 1 : 1;
  const choices = Math.max(count(body.n), count(body.best_of), 1) * prompts;
  const output = (Math.max(...OUTPUT_FIELDS.map((field) => count(body[field]))) || outputTokens) + (isSet(body.prediction) ? bytesIn(JSON.stringify(body.prediction)) : 0);
  const ttls = [...[body, ...parts, ...tools].map((one) => one.cache_control?.ttl), body.prompt_cache_options?.ttl];
  const most = {
    inputTokens,
    outputTokens: path.endsWith("/embeddings") ? 0 : choices * output,
    longCacheWriteTokens: ttls.some((ttl) => typeof ttl === "string" && ttl.endsWith("h")) ? inputTokens : 0,
    webSearches,
    fileSearches,
  };
  return {
    model: body.model, tier: tierOf(body), most: Object.fromEntries(Object.entries(most).filter(([, one]) => one)), estimatedInput: tokensIn(textBytes), choices, countedBody: countedBodyOf(path, body),
  };
}
