// Sends tracked events from a box, an `Outbox` or a `MemoryBox`, and retries through any outage. An event leaves the box only once it is
// stored or its refusal is reported. Its text, with its id and time, never changes, so every sending after the first is a duplicate.

import { entriesOf, exact, isObject } from "./documents.js";
import { IngestError, invalid, UnavailableError } from "./errors.js";
import { OF_SOME_EVENT, postEvents, REQUEST_EVENTS } from "./queue.js";
import { EVENT_BYTES_MAX } from "./records.js";
import { ATTEMPT_MS, pause, pauseMs, TIMER_MS_MAX } from "./requests.js";

const TICK_MS = 1_000;
const OUTAGE_FAILURES = 10; // in a row, after which an outage is reported: about 7 seconds
// Parts of the time for which the server remembers ids, from when an event was tracked. The rest is for requests on their way.
const BEGUN_BY = 6 / 7; // no attempt begins later: 30 of the default 35 days
const ENDED_BY = 13 / 14; // no attempt goes on for longer
const WINDOW_SECONDS = 35 * 86_400; // of a server that doesn't tell
/** Begins the id of a local take that the server decides. If its answer is lost and it is tracked instead, a conflict means that the take is stored. */
export const TAKE_ID_PREFIX = "tallymark.take.";
const FIELDS = new Set(["account", "metric", "value", "time", "id", "properties", "operation"]);

const isAmount = (value) => typeof value === "string" || typeof value === "number" || typeof value === "bigint";

let [lastMs, lastTime] = [NaN, ""];

/** Returns a time in RFC 3339. Many events share a millisecond, and formatting is a large part of their cost. */
export function timeText(ms) {
  if (ms !== lastMs) [lastMs, lastTime] = [ms, new Date(ms).toISOString()];
  return lastTime;
}

function propertiesOf(properties) {
  if (!isObject(properties)) throw invalid('properties are values by name, such as { model: "small" }');
  const entries = entriesOf(properties);
  let isPlain = !(properties instanceof Map) && !properties.toJSON;
  for (const [name, value] of entries) {
    if (!isAmount(value) && typeof value !== "boolean" && value !== undefined && !(value instanceof Date)) throw invalid(`the property ${name} must be text or a number`);
    isPlain &&= exact(value) === value;
  }
  return isPlain ? properties : Object.fromEntries(entries.map(([name, value]) => [name, exact(value)]));
}

/** Returns an event as JSON, with an id and a time. Throws for what no server would take. */
export function eventText(event, id) {
  if (!isObject(event)) throw invalid("an event is an object with an account and a metric");
  for (const name in event) if (!FIELDS.has(name)) throw invalid(`an event has no field ${name}`);
  const { account, metric, value, time, properties, operation } = event;
  if (!isAmount(account) || account === "") throw invalid("an event needs an account, which is a name or a number");
  if (typeof metric !== "string" || !metric) throw invalid("an event needs the code of a metric");
  if (typeof id !== "string" || !id) throw invalid("an event's id is a text");
  if (value !== undefined && !isAmount(value)) throw invalid("an event's value is a number, a text or a BigInt");
  if ((time ?? null) !== null && typeof time !== "string" && !(time instanceof Date)) throw invalid("an event's time is a Date or a text in RFC 3339");
  if (operation !== undefined && operation !== "add" && operation !== "remove") throw invalid('an event\'s operation is "add" or "remove"');
  const text = JSON.stringify({
    account: exact(account), metric, value: exact(value), id, time: exact(time) ?? timeText(Date.now()), properties: properties === undefined ? undefined : propertiesOf(properties), operation,
  });
  if (3 * text.length > EVENT_BYTES_MAX) throw invalid(`the event has ${text.length} characters, far more than the server takes`);
  return text;
}

const tooOld = (windowMs) => ({
  code: "too_old",
  message: `the event has waited too long for a server that remembers ids for ${windowMs / 1_000} seconds (dedup_window_seconds), and may be stored already: look for it before you send it again`,
});

export class Tracker {
  #requests;
  #box;
  #lingerMs;
  #onError;
  #onRefused;
  #waiters = new Set(); // each has `isDone` and `end`
  #waking; // ends the pause or the attempt that is under way
  #ticker;
  #failure; // of the last attempt
  #windowMs; // for which the server remembers ids; undefined until it has told
  #isLingering = false;
  #isSending = false;
  #isClosed = false;
  #isTickFailing = false;
  #hasFailed = false; // whether an event was refused or damaged since the last flush

  /** The callbacks must not throw. */
  constructor(requests, box, { lingerMs, onError, onRefused }) {
    this.#requests = requests;
    this.#box = box;
    this.#lingerMs = lingerMs;
    this.#onError = onError;
    this.#onRefused = onRefused;
    if (!box.isDurable) return;
    this.#ticker = setInterval(() => this.#maintain(() => box.tick()), TICK_MS);
    this.#ticker.unref?.();
    this.#maintain(() => box.adopt());
  }

  /** Queues the text of an event. Returns a mark for `waitSettled`. */
  add(text) {
    this.#box.append(text, Date.now());
    if (!this.#isSending) this.#send();
    return this.#box.added;
  }

  /** Waits until the events up to a mark are stored or refused. Returns false if the time is over first, or the tracker is closed. */
  waitSettled(mark, timeoutMs) {
    return this.#wait(() => this.#box.settled >= mark, timeoutMs);
  }

  /** Waits for the queued events, also those of dead clients. Returns whether they are stored, and none was refused or damaged since the last flush. */
  async flush(timeoutMs) {
    if (this.#box.isDurable && !this.#isClosed) this.#maintain(() => this.#box.adopt());
    const mark = this.#box.added;
    const isSettled = await this.#wait(() => this.#box.settled >= mark && !this.#box.hasAdopted, timeoutMs);
    const hasFailed = this.#hasFailed;
    this.#hasFailed = false;
    return isSettled && !hasFailed;
  }

  /** Stops sending, and reports what is left. */
  close() {
    if (this.#isClosed) return;
    this.#isClosed = true;
    clearInterval(this.#ticker);
    this.#waking?.abort();
    for (const waiter of this.#waiters) waiter.end(false);
    const left = this.#box.close(this.#failure);
    if (left) this.#onError(left);
  }

  async #wait(isDone, timeoutMs) {
    if (isDone() || this.#isClosed) return isDone();
    if (this.#isLingering) this.#waking.abort();
    return new Promise((done) => {
      const timer = setTimeout(() => waiter.end(false), Math.min(timeoutMs, TIMER_MS_MAX));
      const end = (result) => {
        clearTimeout(timer);
        this.#waiters.delete(waiter);
        done(result);
      };
      const waiter = { isDone, end };
      this.#waiters.add(waiter);
    });
  }

  /** Does some upkeep of the outbox, which may find events to send. */
  #maintain(work) {
    try {
      work();
      this.#isTickFailing = false;
    } catch (error) {
      if (!this.#isTickFailing) this.#report("the outbox can't be maintained", error, "outbox_failed");
      this.#isTickFailing = true;
    }
    if (!this.#isSending && !this.#box.isEmpty) this.#send();
  }

  /** Sends until the box is empty. */
  async #send() {
    this.#isSending = true;
    for (let failures = 0, most = REQUEST_EVENTS, isBehind = false; !this.#isClosed && !this.#box.isEmpty;) {
      if (!isBehind) await this.#linger();
      if (this.#isClosed) break;
      const mark = this.#box.added;
      let batch;
      try {
        this.#windowMs ??= await this.#askWindow();
        if (this.#isClosed) break;
        batch = this.#box.next(most);
        await this.#store(batch);
        [failures, most, this.#failure] = [0, Math.min(REQUEST_EVENTS, 2 * most), undefined];
        isBehind = this.#box.settled < mark || this.#box.hasAdopted || this.#waiters.size > 0;
      } catch (error) {
        isBehind = true;
        if (this.#isClosed) break;
        if (OF_SOME_EVENT.has(error.status) && batch?.entries.length > 1) most = batch.entries.length >> 1; // the other events are not to blame
        else await this.#backOff(error, ++failures);
      }
      for (const waiter of this.#waiters) if (waiter.isDone()) waiter.end(true);
    }
    this.#isSending = false;
  }

  async #linger() {
    this.#isLingering = true;
    await pause(this.#lingerMs, this.#signal());
    this.#isLingering = false;
  }

  /** Reports a failure that waiting won't mend, or a long outage, once. Then waits before the next attempt. */
  async #backOff(error, failures) {
    const isNews = error instanceof UnavailableError ? failures === OUTAGE_FAILURES : error.message !== this.#failure?.message;
    if (isNews) this.#report("tracked events wait, and are retried", error, error.code);
    this.#failure = error;
    await pause(pauseMs(failures - 1, error), this.#signal(), { isBackground: this.#box.isDurable });
  }

  /** A key that may store no events fails here, which is no fault of the events: they wait. */
  async #askWindow() {
    const answer = await this.#requests.attempt("POST", "/v1/events", { body: "[]", timeoutMs: ATTEMPT_MS, signal: this.#signal() });
    if (typeof answer?.stored !== "number") throw invalid("the address answers, but is not Tallymark's");
    return 1_000 * (answer.dedup_window_seconds ?? WINDOW_SECONDS);
  }

  /** Sends a batch, reports its refused events, and takes it out of the box. Throws if the outcome of an event is unknown. */
  async #store(batch) {
    const oldestMs = Date.now() - BEGUN_BY * this.#windowMs;
    const fresh = batch.entries.filter(({ queuedMs }) => queuedMs > oldestMs);
    const endMs = fresh.reduce((least, { queuedMs }) => Math.min(least, queuedMs), Infinity) + ENDED_BY * this.#windowMs;
    const isOfEvent = (error) => batch.entries.length === 1 && OF_SOME_EVENT.has(error.status) && error.problem !== undefined;
    const refused = !fresh.length ? [] : await postEvents(this.#requests, fresh, this.#signal(), Math.min(ATTEMPT_MS, endMs - Date.now()))
      .catch((error) => (isOfEvent(error) ? [[0, { code: error.code, message: error.message }]] : Promise.reject(error)));
    if (this.#isClosed) return;
    const refusals = [
      ...batch.entries.filter(({ queuedMs }) => queuedMs <= oldestMs).map(({ text }) => ({ ...tooOld(this.#windowMs), event: JSON.parse(text) })),
      ...[...refused].map(([place, why]) => ({ ...why, event: JSON.parse(fresh[place].text) })).filter(({ code, event }) => code !== "conflict" || !event.id.startsWith(TAKE_ID_PREFIX)),
    ];
    if (refusals.length) this.#refuse(refusals);
    this.#hasFailed ||= refusals.length > 0 || batch.isDamaged === true;
    this.#box.settle(batch);
  }

  #refuse(refusals) {
    try {
      if (this.#box.isDurable) this.#box.keep(refusals);
    } catch (error) {
      this.#report("refused events can't be written to refused.jsonl", error, "outbox_failed"); // a full disk must not keep the outbox from draining
    }
    for (const refusal of refusals) this.#onRefused(refusal);
  }

  #report(what, cause, code) {
    this.#onError(new IngestError(`${what}: ${cause.message}`, { events: [], code, status: cause.status, cause }));
  }

  #signal() {
    this.#waking = new AbortController();
    return this.#waking.signal;
  }
}
