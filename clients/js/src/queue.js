// Events on their way to the server. One request is under way at a time, so events arrive in the order of their calls.

import { entriesOf, isObject, newId, toDocument } from "./documents.js";
import { ownTimeText } from "./entries.js";
import { BackpressureError, IngestError, invalid, UnavailableError } from "./errors.js";
import { ATTEMPT_MS, pause, pauseMs, TIMER_MS_MAX } from "./requests.js";

export const REQUEST_EVENTS = 5_000;
const REQUEST_CHARACTERS = 1_000_000;
const ENTRY_BYTES = 300; // that an event takes in memory beside its text
export const OF_SOME_EVENT = new Set([400, 403, 413]); // statuses that one event can earn a whole request

export const bytesOf = (entry) => 2 * entry.text.length + ENTRY_BYTES;

/** Returns the first entries, as many as one request takes. */
export function nextRequest(entries, most) {
  let [count, characters] = [0, 0];
  while (count < Math.min(most, entries.length) && characters < REQUEST_CHARACTERS) characters += entries[count++].text.length;
  return entries.slice(0, count);
}

/** Makes one attempt to store the events of some entries. Returns the refusals by the entry's position; all other events are stored. */
export const postEvents = async (requests, entries, signal, timeoutMs = ATTEMPT_MS, { query = "", headers } = {}) => {
  const request = { body: `[${entries.map(({ text }) => text).join(",")}]`, headers, timeoutMs, signal };
  const answer = await requests.attempt("POST", `/v1/events${query}`, request).catch((error) => (error.code === "events_refused" ? error.problem : Promise.reject(error)));
  if (typeof answer?.stored !== "number") throw invalid("the address answers, but is not Tallymark's");
  return new Map((answer.events ?? []).map(({ index, code, detail, curable }) => [index, { code, message: detail, curable }]));
};

/** Returns an event with an id. An event without one also gets its time, because it may wait here beyond the end of a billing period. */
function identified(event) {
  if (!isObject(event)) throw invalid("an event is an object with an account and a metric");
  const own = { ...event, ...(isObject(event.properties) && { properties: Object.fromEntries(entriesOf(event.properties)) }) }; // the caller may change its objects
  return (own.id ?? null) === null ? { ...own, id: newId(), time: own.time ?? ownTimeText(Date.now()) } : own;
}

/** The events of one call of `ingest` or `record`. */
class Call {
  rejected = [];
  unknown = [];
  open = 0; // events without an outcome

  constructor(count, deadline) {
    this.count = count;
    this.deadline = deadline;
    this.result = new Promise((done, fail) => Object.assign(this, { done, fail }));
  }

  reject(index, event, { code, message }) {
    this.rejected.push({ index, code, message, event });
  }

  /** Gives the caller the result, once every event has an outcome. */
  conclude() {
    if (this.open) return;
    const rejected = this.rejected.sort((one, other) => one.index - other.index);
    if (!this.unknown.length) this.done({ ok: !rejected.length, nEvents: this.count, rejected });
    else this.fail(new IngestError(`${this.unknown.length} events may not be stored: ${this.cause.message}`, { events: this.unknown, rejected, code: this.cause.code, cause: this.cause }));
  }
}

export class Queue {
  #requests;
  #lingerMs;
  #bytesMax;
  #entries = []; // the oldest first
  #bytes = 0;
  #calls = new Set();
  #waking; // ends the pause or the attempt that is under way
  #timer; // for the first deadline of a call
  #failure; // of the last attempt
  #isLingering = false;
  #isSending = false;

  constructor(requests, { lingerMs, pendingBytesMax }) {
    this.#requests = requests;
    this.#lingerMs = lingerMs;
    this.#bytesMax = pendingBytesMax;
  }

  /** Takes the events of a call, and returns the promise of their receipt. */
  add(events, timeoutMs) {
    const call = new Call(events.length, Date.now() + timeoutMs);
    const entries = events.flatMap((given, index) => {
      try {
        const event = identified(given);
        return { call, index, event, text: JSON.stringify(toDocument(event)), wasSent: false };
      } catch (error) {
        call.reject(index, given, { code: "invalid_argument", message: error.message });
        return [];
      }
    });
    const bytes = entries.reduce((all, entry) => all + bytesOf(entry), 0);
    if (this.#bytes + bytes > this.#bytesMax) {
      const message = `${this.#entries.length} events wait, and pendingBytesMax leaves no room for ${entries.length} more`;
      return Promise.reject(new BackpressureError(message, { events: entries.map(({ event }) => event), rejected: call.rejected, code: "overloaded" }));
    }
    this.#bytes += bytes;
    for (const entry of entries) this.#entries.push(entry);
    call.open = entries.length;
    call.conclude();
    if (call.open) this.#watch(call);
    return call.result;
  }

  /** Sends the waiting events at once, and waits for their outcomes. Returns whether all of them are stored. */
  async flush(timeoutMs) {
    const calls = [...this.#calls];
    for (const call of calls) this.#endBy(call, Date.now() + timeoutMs);
    if (this.#isLingering) this.#waking.abort();
    const results = await Promise.allSettled(calls.map((call) => call.result));
    return results.every(({ value }) => value?.ok);
  }

  #watch(call) {
    this.#calls.add(call);
    this.#endBy(call, call.deadline);
    if (!this.#isSending) this.#send();
  }

  #endBy(call, deadline) {
    call.deadline = Math.min(call.deadline, deadline);
    if (call.deadline < (this.#timer?.due ?? Infinity)) this.#arm(call.deadline);
  }

  /** Sets the one timer of all calls. */
  #arm(due) {
    clearTimeout(this.#timer?.id);
    this.#timer = Number.isFinite(due) ? { due, id: setTimeout(() => this.#expire(), Math.min(due - Date.now(), TIMER_MS_MAX)) } : undefined;
  }

  /** Gives up the calls whose time is over. */
  #expire() {
    const now = Date.now();
    const cause = this.#failure ?? new UnavailableError("no answer came in time", { code: "unavailable" });
    this.#settle(this.#entries.filter(({ call }) => call.deadline <= now), (entry) => giveUp(entry, cause));
    this.#arm([...this.#calls].reduce((first, call) => Math.min(first, call.deadline), Infinity));
  }

  /** Takes some events out of the queue; `outcome` notes in its call what has become of each. */
  #settle(entries, outcome) {
    entries.forEach((entry, position) => {
      if (entry.isSettled) return; // its call was given up while the request was under way
      outcome(entry, position);
      entry.isSettled = true;
      this.#bytes -= bytesOf(entry);
      if (--entry.call.open) return;
      this.#calls.delete(entry.call);
      entry.call.conclude();
    });
    this.#entries = this.#entries.filter((entry) => !entry.isSettled);
    if (this.#entries.length) return;
    this.#arm(Infinity); // no timer keeps the process alive
    this.#waking?.abort();
  }

  /** Sends until no event waits. */
  async #send() {
    this.#isSending = this.#isLingering = true;
    await pause(this.#lingerMs, this.#signal());
    this.#isLingering = false;
    for (let failures = 0, most = REQUEST_EVENTS; this.#entries.length;) {
      const entries = nextRequest(this.#entries, most);
      try {
        await this.#attempt(entries);
        [failures, most, this.#failure] = [0, Math.min(REQUEST_EVENTS, 2 * most), undefined];
      } catch (error) {
        if (error instanceof UnavailableError) {
          this.#failure = error;
          for (const entry of entries) entry.wasSent = true;
          if (this.#entries.length) await pause(pauseMs(failures++, error), this.#signal());
        } else if (OF_SOME_EVENT.has(error.status) && entries.length > 1) {
          most = entries.length >> 1; // the other events of the request are not to blame
        } else {
          const isOfEvent = OF_SOME_EVENT.has(error.status) && error.problem?.code !== undefined;
          this.#settle(entries, (entry) => (isOfEvent && !entry.wasSent ? entry.call.reject(entry.index, entry.event, error) : giveUp(entry, error)));
        }
      }
    }
    this.#isSending = false;
  }

  #signal() {
    this.#waking = new AbortController();
    return this.#waking.signal;
  }

  /** Sends some events, and settles them if the answer has the outcome of each. */
  async #attempt(entries) {
    const refused = await postEvents(this.#requests, entries, this.#signal());
    this.#settle(entries, (entry, position) => refused.has(position) && entry.call.reject(entry.index, entry.event, refused.get(position)));
  }
}

function giveUp({ call, event }, cause) {
  call.unknown.push(event);
  call.cause = cause;
}
