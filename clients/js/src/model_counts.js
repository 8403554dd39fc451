// Reads the provider's count from a response, or from the events of a stream, and estimates what is missing. Without I/O.
// The Python SDK's `models/counts.py` has the same rules, and their reasons.

import { EventSplitter, joined } from "./model_events.js";
import { bytesIn, count, fields, objects, tierOf, tokensIn, total } from "./model_requests.js";

const WITHHELD_MAX = 100; // events
const TEXT_FIELDS = ["choices", "delta", "message", "output", "content", "tool_calls", "function", "text", "arguments", "partial_json", "thinking", "reasoning_content", "refusal"];
const SEARCH_ITEMS = { webSearches: "web_search_call", fileSearches: "file_search_call" };
const INPUT_KINDS = ["inputTokens", "cacheReadTokens", "cacheWriteTokens", "longCacheWriteTokens"];

/** Returns the size of the text that a model has written in a document. */
const textBytesOf = (value) => (typeof value === "string" ? bytesIn(value) : total(objects(value).flatMap((one) => TEXT_FIELDS.map((field) => (field in one ? textBytesOf(one[field]) : 0)))));
/** Returns how many of a response's items are searches of a type. Opening a page of the results costs no fee. */
const searchesIn = (items, type) => objects(items).filter((one) => one.type === type && (one.action?.type ?? "search") === "search").length;

/** Returns a provider's count by kind. */
function countsOf(usage) {
  let input = count(usage.prompt_tokens ?? usage.input_tokens);
  const outputTokens = Math.max(count(usage.completion_tokens ?? usage.output_tokens), count(usage.total_tokens) - input);
  const details = fields(usage.prompt_tokens_details ?? usage.input_tokens_details);
  let [read, written, forLong] = [usage.cache_read_input_tokens, usage.cache_creation_input_tokens, usage.cache_creation?.ephemeral_1h_input_tokens].map(count);
  if (Object.keys(details).length) {
    read = Math.min(count(details.cached_tokens), input);
    written = Math.min(count(details.cache_write_tokens), input - read);
    forLong = count(details.cache_write_tokens_details?.ttl_12h_tokens);
    input -= read + written;
  }
  forLong = Math.min(forLong, written);
  return {
    inputTokens: input, outputTokens, cacheReadTokens: read, cacheWriteTokens: written - forLong, longCacheWriteTokens: forLong,
    webSearches: count(usage.server_tool_use?.web_search_requests), fileSearches: 0,
  };
}

/** What is known of one call's usage. */
export class Tally {
  isBilled = true; // whether the provider may have worked on the request
  hidesCount = false; // whether the client has asked for the count, and the caller hasn't
  #request;
  #tier;
  #usage; // the provider's; a later event replaces its fields
  #isFinal = false; // whether that has all the output
  #searches = { webSearches: 0, fileSearches: 0 };
  #pieces = 0; // events with text, each of at least one token
  #textBytes = 0;
  #finished = 0; // choices
  #splitter = new EventSplitter();
  #withheld = []; // events that wait for the count

  constructor(request) {
    this.#request = request;
    this.#tier = request.tier;
  }

  /**
   * Reads the next bytes of a response, and returns those for the caller. They lack a count that the caller hasn't asked for.
   * The last piece of an answer waits for the count, because many callers stop there.
   */
  read(piece, isLast) {
    for (const { bytes, documents } of this.#splitter.read(piece, isLast)) {
      for (const document of documents) this.#readEvent(document);
      if (!this.hidesCount || documents.length !== 1 || documents[0].choices?.length || !documents[0].usage) this.#withheld.push(bytes);
    }
    const isWaiting = this.#finished >= this.#request.choices && !this.#isFinal && !isLast && this.#withheld.length <= WITHHELD_MAX;
    return joined(isWaiting ? [] : this.#withheld.splice(0));
  }

  #readEvent(event) {
    if ((event.error || event.type === "error" || event.type === "response.failed") && !this.#pieces && !this.#usage) this.isBilled = false;
    if (event.type === "message_start") {
      this.#note(fields(event.message), false);
    } else if ("response" in event) {
      this.#note(fields(event.response), true);
    } else if (event.type === "response.output_item.done") {
      for (const [kind, type] of Object.entries(SEARCH_ITEMS)) this.#searches[kind] += searchesIn(event.item, type);
    } else {
      const choices = objects(event.choices);
      this.#finished += choices.filter((one) => one.finish_reason).length;
      this.#note(event, !choices.length || this.#finished >= this.#request.choices); // some servers send a running count with each piece
      const size = choices.length || ["delta", "output", "content"].some((name) => name in event) ? textBytesOf(event) : 0;
      this.#pieces += Number(size > 0);
      this.#textBytes += size;
    }
  }

  #note(document, isFinal) {
    const usage = Object.fromEntries(Object.entries(fields(document.usage)).filter(([, value]) => value !== null));
    if (document.service_tier) this.#tier = tierOf(document);
    else if ("speed" in usage) this.#tier = tierOf({ ...usage, service_tier: null });
    if (!["input_tokens", "output_tokens", "prompt_tokens"].some((name) => name in usage)) return;
    this.#usage = { ...this.#usage, ...usage };
    [this.#isFinal, this.isBilled] = [isFinal, true];
    for (const [kind, type] of Object.entries(SEARCH_ITEMS)) this.#searches[kind] = Math.max(this.#searches[kind], searchesIn(document.output, type));
  }

  /** Returns the usage so far: `used` by metric, the `estimated` metrics, and further `properties`. */
  settled({ metrics, variants }) {
    if (!this.isBilled) return { used: {}, estimated: [], properties: {} };
    const [request, usage, guessed] = [this.#request, this.#usage ?? {}, []];
    const counts = countsOf(usage);
    for (const kind of Object.keys(SEARCH_ITEMS)) counts[kind] = Math.max(counts[kind], this.#searches[kind]);
    for (const step of objects(usage.iterations).filter(({ type }) => type === "compaction")) { // Anthropic's totals leave these out
      for (const [kind, amount] of Object.entries(countsOf(step))) counts[kind] += amount;
    }
    if ("prompt_tokens" in usage && request.most.webSearches) counts.webSearches = 1; // a chat completion searches once, and doesn't say so
    if (!this.#usage) {
      counts.inputTokens = request.estimatedInput;
      guessed.push("inputTokens");
    }
    if (!this.#isFinal) {
      counts.outputTokens = Math.max(counts.outputTokens, Math.min(Math.max(this.#pieces, tokensIn(this.#textBytes)), request.most.outputTokens ?? 0));
      guessed.push("outputTokens");
    }
    const used = {};
    for (const [kind, amount] of Object.entries(counts)) if (amount && metrics[kind]) used[metrics[kind]] = (used[metrics[kind]] ?? 0) + amount;
    const tier = variants.some((one) => one.tier === this.#tier) ? this.#tier : request.tier;
    const variant = variants.findLast((one) => one.tier === tier && one.above < total(INPUT_KINDS.map((kind) => counts[kind])));
    return { used, estimated: guessed.map((kind) => metrics[kind]).filter((metric) => metric in used), properties: variant ? { priced_as: variant.name } : {} };
  }
}
