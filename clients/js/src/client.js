// The client. index.d.ts describes each method.

import { entriesOf, exact, fromDocument, isObject, newId, sumOf, toDocument } from "./documents.js";
import { errandText, eventText } from "./entries.js";
import { postSettlement } from "./errands.js";
import { checkNone, IngestError, invalid, LimitReachedError, UnavailableError } from "./errors.js";
import { OPTION_FIELDS } from "./fields.js";
import { newKeepAlive } from "./keep_alive.js";
import { LocalTakes } from "./local_takes.js";
import { MemoryBox } from "./memory_box.js";
import { newMeteredFetch } from "./models/fetch.js";
import { OpenCalls } from "./models/open_calls.js";
import { Outbox } from "./outbox.js";
import { Queue } from "./queue.js";
import { REFUND, REFUNDABLE, REPORT } from "./refunds.js";
import { pause, Requests } from "./requests.js";
import { BLOCK_PREFIX, keyOf, Takeovers } from "./takeovers.js";
import { Takes } from "./takes.js";
import { Tracker } from "./tracker.js";

const POLL_MS = 1_000;
const BRIEF_MS = 2_000; // for which the end of `reserve` waits if its settlement is in an outbox
const UNANSWERED_ATTEMPTS_MAX = 10_000; // that a client remembers
const CLOSE_MS = 10_000;
const CLOSE_CALLS_MS = 600_000; // as the timeout of the providers' clients
const OUTBOX_BYTES = 2 ** 28;

const listOf = (events) => (typeof events?.[Symbol.iterator] === "function" && typeof events !== "string" ? [...events] : [events]);

/** Refuses options that are no numbers, such as the text of a variable of the environment. */
function checkNumbers(options) {
  for (const [name, value] of Object.entries(options)) if (typeof value !== "number" || !(value >= 0)) throw invalid(`${name} must be a number, 0 or more`);
}

/** Returns a callback whose failure goes to `onFailure`, and doesn't end the background work that calls it. */
const guarded = (callback, onFailure) => (argument) => void (async () => callback(argument))().catch(onFailure);

/** Returns the error by which a refused event is reported without `onRefused`. */
const refusalError = (refusal) => new IngestError(`a tracked event is refused: ${refusal.message}${refusal.isKept ? "; `tallymark outbox resend` sends it again" : ""}`, { events: [], rejected: [{ index: 0, ...refusal }], code: "events_refused" });

/** Returns the properties of a take, a reservation, a settlement or an amendment, which are texts. */
const textsOf = (properties) => properties && Object.fromEntries(entriesOf(properties).filter(([, value]) => value !== undefined).map(([name, value]) => [name, ["number", "boolean"].includes(typeof value) ? String(value) : value]));

/** Returns the range and the filters of /v1/usage and /v1/spend. */
function usageQuery({ period, from, to, filters = {}, ...others }) {
  checkNone(others);
  for (const [key, values] of Object.entries(filters)) {
    if (![values].flat().length || [values].flat().some((one) => one === undefined || one === null)) throw invalid(`the filter ${key} has no value`);
  }
  return { period, from, to, ...Object.fromEntries(Object.entries(filters).map(([key, values]) => [`filter.${key}`, values])) };
}

/** Returns an account, or null for all. An account that is missing by mistake must not stand for all accounts. */
function named(account) {
  if (account !== null && !["string", "number", "bigint"].includes(typeof account)) throw invalid("an account is a name or a number: null asks for all accounts, or for the account of a customer's token");
  return account;
}

/** Returns an account as text, or null for all. */
const accountText = (account) => (named(account) === null ? null : String(exact(account)));

/** Returns a code or a name as a part of a path. A URL has no way to spell "." and "..". */
function segment(text, kind) {
  if (typeof text !== "string" || /^\.{0,2}$/.test(text)) throw invalid(`${JSON.stringify(text)} is no ${kind}`);
  return encodeURIComponent(text);
}

const planPath = (code) => `/v1/plans/${segment(code, "code")}`;
const correctionsPath = (metric) => `/v1/metrics/${segment(metric, "code")}/corrections`;

/** Returns the document that chooses the events of a correction. JSON would drop a condition that is undefined, and so choose more events. */
function choiceDocument({ account, period, from, to, where = {}, idPrefix, load, repeats, value, factor, properties, ...others }) {
  checkNone(others);
  if (!isObject(where)) throw invalid('where takes values by property, such as { model: "small" }');
  for (const [key, values] of entriesOf(where)) if (values === undefined) throw invalid(`the condition ${key} has no value`);
  return { account: accountText(account), period, from, to, where, idPrefix, load, repeats, value, factor, properties: textsOf(properties) };
}

export class Client {
  #requests;
  #queue;
  #tracker;
  #localTakes;
  #takes;
  #takeovers;
  #report;
  #keepAlive;
  #isShortLived; // whether the platform may stop the process between requests
  #modelCalls = new OpenCalls();
  #timeoutMs;
  #recordTimeoutMs;
  #onError;
  #unansweredAttempts = new Map(); // by account, feature and id: the attempts whose work never began for lack of an answer
  #blocks = new Set(); // for each running block of `reserve`, a function that ends it and returns its settlement
  #isClosed = false;
  #hasFailed = false; // whether a recorded event has failed since the last flush

  constructor(addresses, { key, tls, fetch, timeoutMs = 30_000, recordTimeoutMs = 600_000, lingerMs = 5, pendingBytesMax = 64 * 2 ** 20, onError = console.error, outbox, outboxBytes, onRefused, waitUntil, ...others } = {}) {
    checkNone(others);
    checkNumbers({ timeoutMs, recordTimeoutMs, lingerMs, pendingBytesMax, outboxBytes: outboxBytes ?? 0 });
    if (outboxBytes !== undefined && outbox === undefined) throw invalid("outboxBytes needs an outbox: pendingBytesMax limits the events in memory");
    if (onRefused !== undefined && typeof onRefused !== "function") throw invalid("onRefused must be a function");
    this.#requests = new Requests(addresses, { key, tls, fetch });
    this.#queue = new Queue(this.#requests, { lingerMs, pendingBytesMax });
    const report = guarded(onError, console.error);
    this.#keepAlive = newKeepAlive(waitUntil, (ms) => this.#tracker.waitQueued(ms), report);
    this.#isShortLived = waitUntil !== undefined;
    const box = outbox === undefined ? new MemoryBox(pendingBytesMax) : new Outbox(outbox, { bytesMax: outboxBytes ?? OUTBOX_BYTES, addresses: this.#requests.addresses, onError: report });
    this.#tracker = new Tracker(this.#requests, box, { lingerMs, onError: report, onRefused: guarded(onRefused ?? ((refusal) => report(refusalError(refusal))), report) });
    this.#localTakes = new LocalTakes(this.#requests, this.#tracker, report);
    this.#takes = new Takes(this.#requests, this.#localTakes, this.#tracker, report);
    this.#takeovers = new Takeovers(this.#requests, (path, document) => this.#postWithId(path, document));
    this.#report = report;
    this.#timeoutMs = timeoutMs;
    this.#recordTimeoutMs = recordTimeoutMs;
    this.#onError = onError;
  }

  async request(method, path, { query, document, timeoutMs = this.#timeoutMs, signal, idempotencyKey, ...others } = {}) {
    checkNone(others);
    checkNumbers({ timeoutMs });
    return this.#requests.call(method, path, { query, document, timeoutMs, signal, idempotencyKey });
  }

  #get = (path, query) => this.request("GET", path, { query });
  #post = (path, document) => this.request("POST", path, { document });

  /** Sends a write with the options of its caller. */
  #write(path, content, { timeoutMs, signal, idempotencyKey, ...others }, method = "POST") {
    checkNone(others);
    return this.request(method, path, { ...content, timeoutMs, signal, idempotencyKey });
  }

  /** Sends a write whose document gets the options that `fields` names. */
  #writeOptions(path, document, fields, options) {
    const others = Object.fromEntries(Object.entries(options).filter(([name]) => !fields.includes(name)));
    return this.#write(path, { document: { ...document, ...Object.fromEntries(fields.map((name) => [name, options[name]])) } }, others);
  }

  /** Posts a document that has an id. An error gets the id, because the write may have happened and its repeat needs the id. */
  #postWithId = (path, document, timeoutMs) => this.request("POST", path, { document, timeoutMs }).catch((error) => Promise.reject(Object.assign(error, { id: document.id })));

  // Events

  async ingest(events, { timeoutMs = this.#timeoutMs, ...others } = {}) {
    checkNone(others);
    checkNumbers({ timeoutMs });
    if (this.#isClosed) throw new IngestError("the client is closed", { events: listOf(events), code: "closed" });
    return this.#keepAlive(this.#queue.add(listOf(events), timeoutMs));
  }

  record(events) {
    const fail = (error) => {
      this.#hasFailed = true;
      this.#onError(error);
    };
    const report = ({ rejected }) => rejected.length && fail(new IngestError(`${rejected.length} events are refused: ${rejected[0].message}`, { events: [], rejected, code: "events_refused" }));
    this.ingest(events, { timeoutMs: this.#recordTimeoutMs }).then(report, fail);
  }

  track(event) {
    if (this.#isClosed) throw new IngestError("the client is closed", { events: [event], code: "closed" });
    const id = event?.id ?? newId();
    this.#tracker.add(eventText(event, id));
    this.#keepAlive();
    return id;
  }

  async flush({ timeoutMs = Infinity, ...others } = {}) {
    checkNone(others);
    checkNumbers({ timeoutMs });
    const results = await Promise.all([this.#queue.flush(timeoutMs), this.#tracker.flush(timeoutMs)]);
    await pause(0); // `onError` has been called
    const hasFailed = this.#hasFailed;
    this.#hasFailed = false;
    return results.every(Boolean) && !hasFailed;
  }

  async close(options = {}) {
    const { timeoutMs = CLOSE_MS, callsTimeoutMs = options.timeoutMs ?? CLOSE_CALLS_MS, ...others } = options;
    checkNone(others);
    checkNumbers({ timeoutMs, callsTimeoutMs });
    this.#isClosed = true;
    for (const end of this.#blocks) {
      try {
        this.#tracker.add(errandText("settlement", end()));
      } catch (error) {
        this.#hasFailed = true;
        this.#report(error);
      }
    }
    const flushing = this.#modelCalls.close(callsTimeoutMs).then(() => Promise.all([this.flush({ timeoutMs }), this.#modelCalls.waitEnded(timeoutMs)]));
    const [[isStored]] = await Promise.all([flushing, this.#localTakes.close(timeoutMs)]);
    this.#takes.close();
    this.#tracker.close();
    return isStored;
  }

  async advanceClock({ months, days, hours, minutes, seconds, to, timeoutMs = 300_000, ...options } = {}) {
    checkNumbers({ timeoutMs });
    await Promise.all([this.#queue.flush(timeoutMs), this.#tracker.waitQueued(timeoutMs)]); // these events belong to the time before the move
    return new Date((await this.#write("/v1/clock/advance", { document: { months, days, hours, minutes, seconds, to } }, { timeoutMs, ...options })).now);
  }

  // Totals

  async query(account, metric, options = {}) {
    const { rows, ...usage } = await this.#get("/v1/usage", { account: named(account), metric, limit: 0, ...usageQuery(options) });
    return usage;
  }

  async queryRealtime(account, metric) {
    return this.query(account, metric);
  }

  async series(account, metric, { unit = "day", timeZone, ...options } = {}) {
    return (await this.#get("/v1/usage", { account: named(account), metric, by: unit, time_zone: timeZone, ...usageQuery(options) })).rows;
  }

  async breakdown(account, metric, { groupBy, unit, timeZone, ...options } = {}) {
    if (!groupBy?.length) throw invalid("a breakdown needs groupBy");
    return (await this.#get("/v1/usage", { account: named(account), metric, group_by: [groupBy].flat().join(","), by: unit, time_zone: timeZone, ...usageQuery(options) })).rows;
  }

  async topAccounts(metric, { limit = 10, ...options } = {}) {
    return (await this.#get("/v1/usage", { metric, limit, ...usageQuery(options) })).rows;
  }

  async spend(account, feature, { groupBy = [], unit, timeZone, limit, top, billed, ...options } = {}) {
    return this.#get("/v1/spend", { account: named(account), feature, group_by: [groupBy].flat().join(",") || undefined, by: unit, time_zone: timeZone, limit, top, billed, ...usageQuery(options) });
  }

  // Limits

  async take(account, metric, value = 1, { local = false, timeoutMs = this.#timeoutMs, id, time, properties, otherwise, [REFUNDABLE]: refundable, ...others } = {}) {
    checkNone(others);
    checkNumbers({ timeoutMs });
    if (typeof local !== "boolean") throw invalid("local is true or false");
    if (otherwise !== undefined && typeof otherwise !== "boolean") throw invalid("otherwise is true or false");
    const texts = textsOf(properties);
    // Only the server knows whether an id is a repeat, and what was left at another time. A stopped process would give no share back.
    const taken = local && !this.#isShortLived && (id ?? time ?? null) === null && this.#takes.takeLocally(account, metric, value, texts, refundable?.id);
    return taken || this.#keepAlive(this.#takes.ask({ account, metric, value, id: id ?? undefined, time, properties: texts }, { local, otherwise, refundable, timeoutMs }));
  }

  get uncheckedTakes() {
    return this.#takes.unchecked;
  }

  [REFUND](account, metric, { secret }) {
    this.#takes.refund(account, metric, secret);
    this.#keepAlive();
  }

  [REPORT](error) {
    this.#report(error);
  }

  async entitlement(account, feature) {
    return this.#get("/v1/entitlements", { account: named(account), feature });
  }

  async entitlements(account) {
    return (await this.#get("/v1/entitlements/all", { account: named(account) })).entitlements;
  }

  async grant(account, feature, amount, options = {}) {
    await this.#postWithId("/v1/grants", { ...options, id: options.id ?? newId(), account, feature, amount });
  }

  async hold(account, feature, amount, options = {}) {
    return this.#hold(account, feature, amount, options);
  }

  /** `isBlock`: the attempt sends signs of life, and may take over from a dead one. */
  async #hold(account, feature, amount, options, isBlock = false) {
    const id = options.id ?? newId();
    const document = { ...options, id, account, feature, amount, properties: textsOf(options.properties) };
    const orTakeOver = (refusal) => (isBlock && refusal.status === 409 ? this.#takeovers.takeOver(document, refusal, this.#timeoutMs) : Promise.reject(refusal));
    const { allowed, left, expiresAt, cap, capLeft, message, retryAfter } = await this.#postWithId("/v1/reservations", document).catch(orTakeOver);
    if (allowed && isBlock) this.#takeovers.add(document);
    await this.#tracker.learnCluster();
    if (!allowed) throw new LimitReachedError(message, left, { cap, capLeft, retryAfter });
    return { id, left, expiresAt };
  }

  /** Throws the error of a reservation whose work is given up. If there was no answer, the server may have reserved the amount. */
  #giveUp(account, feature, error) {
    if (error instanceof UnavailableError && !error.isUnsent) this.#tracker.leave(errandText("settlement", { account, feature, id: error.id }));
    throw error;
  }

  /** Reserves for one attempt. An unanswered attempt may have its reservation, so the next call with that id continues the attempt. */
  async #holdForAttempt(account, feature, amount, options) {
    if ((options.id ?? null) === null) return this.#hold(account, feature, amount, options).catch((error) => this.#giveUp(account, feature, error));
    if ((options.attempt ?? null) !== null) return this.#hold(account, feature, amount, options);
    const attempts = this.#unansweredAttempts;
    const key = keyOf({ account, feature, id: options.id });
    const attempt = attempts.get(key) ?? BLOCK_PREFIX + newId();
    attempts.delete(key);
    return this.#hold(account, feature, amount, { ...options, attempt }, true).then((held) => ({ ...held, attempt }), (error) => {
      if (error instanceof UnavailableError && !attempts.has(key)) attempts.set(key, attempt);
      if (attempts.size > UNANSWERED_ATTEMPTS_MAX) attempts.delete(attempts.keys().next().value);
      throw error;
    });
  }

  async settle(account, feature, id, used, options = {}) {
    await this.#keepAlive(this.#settle({ ...options, account, feature, id, used, properties: textsOf(options.properties) }, this.#timeoutMs));
  }

  #settle = (document, timeoutMs) => this.#tracker.attempt(errandText("settlement", document), () => postSettlement("settlement", document, (method, path, sent) => this.request(method, path, { document: sent, timeoutMs })));

  async release(account, feature, id) {
    await this.settle(account, feature, id, {});
  }

  async reserve(account, feature, amount, work, options = {}) {
    if (typeof work !== "function") throw invalid("reserve takes a function that does the work; hold reserves without one");
    return this.#keepAlive(this.#runBlock(account, feature, amount, work, options));
  }

  async #runBlock(account, feature, amount, work, options) {
    const properties = textsOf(options.properties); // a copy: the settlement must count where the reservation did
    const { attempt, ...held } = await this.#holdForAttempt(account, feature, amount, { ...options, properties });
    const used = new Map();
    const settlementOf = (id, amounts) => ({ account, feature, id, used: Object.fromEntries(amounts), properties });
    const end = () => {
      this.#takeovers.remove(attempt);
      return this.#blocks.delete(end) && { ...settlementOf(held.id, used), attempt };
    };
    const use = (amounts) => {
      if (!isObject(amounts)) throw invalid("use takes amounts by metric, such as { tokens: 812 }");
      const sums = this.#blocks.has(end) ? used : new Map();
      for (const [metric, one] of entriesOf(amounts)) sums.set(metric, sumOf(sums.get(metric) ?? 0, one));
      if (sums === used || !sums.size) return;
      const late = { ...settlementOf(newId(), sums), ...(attempt && { attempt, after: held.id }) }; // usage after the block counts too, unless it was taken over
      this.#keepAlive(this.#tracker.add(errandText("settlement", late)));
    };
    this.#blocks.add(end);
    let cause;
    try {
      return await work({ ...held, use });
    } catch (error) {
      cause = error;
      throw error;
    } finally {
      const [settlement, { isDurable }] = [end(), this.#tracker];
      // The error has the arguments for another call of `settle`, and the work's own error as its cause.
      if (settlement) await this.#settle(settlement, isDurable ? Math.min(BRIEF_MS, this.#timeoutMs) : this.#timeoutMs).catch((error) => {
        if (!(isDurable && error.isQueued)) throw Object.assign(error, { reservation: { id: held.id, used: settlement.used } }, cause && { cause });
      });
    }
  }

  meteredFetch(feature, options) {
    const begin = (signal) => {
      const call = this.#modelCalls.begin(signal);
      this.#keepAlive(call.ended);
      return call;
    };
    // An error would make the provider's client repeat a call that the model has answered.
    const settle = (type, document) => this.#settleModelCall(type, document).catch((error) => error.isQueued || this.#report(error));
    const isInWorker = this.#isShortLived && globalThis.navigator?.userAgent === "Cloudflare-Workers";
    return newMeteredFetch({ begin, reserve: (document, timeoutMs) => this.#reserveModelCall(document, timeoutMs), settle, isInWorker }, feature, options);
  }

  async #reserveModelCall(document, timeoutMs) {
    const id = newId();
    const answer = await this.#postWithId("/v1/model-calls", { ...document, id }, timeoutMs).catch((error) => this.#giveUp(document.account, document.feature, error));
    if (!answer.allowed) throw new LimitReachedError(answer.message, answer.left, answer);
    this.#tracker.learnCluster(); // while the model answers
    return { ...answer, id };
  }

  async #settleModelCall(type, document) {
    const post = (timeoutMs) => postSettlement(type, document, (method, path) => this.request(method, path, { document, timeoutMs }));
    let text;
    try {
      text = errandText(type, document);
    } catch {
      return post(this.#timeoutMs); // the outline is too large for the queue
    }
    return this.#tracker.attempt(text, () => post(Math.min(BRIEF_MS, this.#timeoutMs)));
  }

  caps = {
    list: async (account, feature, { value, limit, ...others } = {}) => {
      checkNone(others);
      return (await this.#get("/v1/caps", { account: named(account), feature, value, limit })).caps;
    },
    set: async (account, feature, cap, { expiresAt, byCustomer, ...options } = {}) =>
      (await this.#write("/v1/caps", { document: { account: accountText(account), feature, cap, expiresAt, byCustomer } }, options, "PUT")).caps,
    remove: async (account, feature, code, { byCustomer, temporary, ...options } = {}) =>
      (await this.#write("/v1/caps/remove", { document: { account: accountText(account), feature, code, byCustomer, temporary } }, options)).caps,
  };

  recharges = {
    set: async (account, feature, terms, options = {}) => {
      await this.#write("/v1/recharges", { document: { ...terms, account: accountText(account), feature } }, options, "PUT");
    },
    remove: async (account, feature, options = {}) => (await this.#write("/v1/recharges/remove", { document: { account: accountText(account), feature } }, options)).removed,
    list: async (account, feature, { stuck, ...others } = {}) => {
      checkNone(others);
      const found = [];
      for (let cursor; cursor !== null;) {
        const page = await this.#get("/v1/recharges", { account: named(account), feature, stuck, cursor });
        found.push(...page.recharges);
        cursor = page.next;
      }
      return found;
    },
    paid: async (id, paymentId, { paidAt, ...options } = {}) => (await this.#write("/v1/recharges/paid", { document: { id, paymentId, paidAt } }, options)).granted,
    failed: async (id, options = {}) => (await this.#write("/v1/recharges/failed", { document: { id } }, options)).closed,
  };

  // Plans and subscriptions

  async subscribe(account, plan, options = {}) {
    return this.#writeOptions("/v1/subscriptions", { account: accountText(account), plan }, OPTION_FIELDS.SubscribeOptions, options);
  }

  async changeSubscription(account, plan, options = {}) {
    return (await this.#writeOptions("/v1/subscriptions/change", { account: accountText(account), plan }, OPTION_FIELDS.ChangeSubscriptionOptions, options)).subscription;
  }

  async cancel(account, plan, { when, ...options } = {}) {
    return this.#schedule("cancel", account, { plan, when }, options);
  }

  async pause(account, plan, { when, ...options } = {}) {
    return this.#schedule("pause", account, { plan, when }, options);
  }

  async resume(account, plan, { when, ...options } = {}) {
    return this.#schedule("resume", account, { plan, when }, options);
  }

  async withdrawChange(account, plan, { kind, ...options } = {}) {
    return this.#schedule("withdraw", account, { plan, kind }, options);
  }

  async #schedule(action, account, fields, options) {
    return (await this.#write(`/v1/subscriptions/${action}`, { document: { account: accountText(account), ...fields } }, options)).subscriptions;
  }

  async subscriptions(account, { includePaused, ...others } = {}) {
    checkNone(others);
    return (await this.#get("/v1/subscriptions", { account: named(account), include_paused: includePaused })).subscriptions;
  }

  plans = {
    ...this.#definitions("plans"),
    preview: async (plan) => this.#post(`${planPath(plan.code)}/preview`, plan),
    whatIf: async (plan, options = {}) => this.#writeOptions("/v1/what-if", { plan }, OPTION_FIELDS.WhatIfOptions, options),
    versions: async (code) => (await this.#get(`${planPath(code)}/versions`)).plans,
    subscriberCounts: async () => (await this.#get("/v1/subscriber-counts")).subscribers,
    subscribers: (code) => this.#subscribers(code),
    migrate: async (code, options = {}) => this.#writeOptions(`${planPath(code)}/migrate`, {}, OPTION_FIELDS.MigrateOptions, options),
  };

  async* #subscribers(plan) {
    let cursor;
    do {
      const page = await this.#get("/v1/subscribers", { plan, cursor });
      yield* page.subscriptions;
      cursor = page.next;
    } while (cursor);
  }

  // Corrections

  async void(account, metric, { id, place, reason, ...options } = {}) {
    return this.#write("/v1/events/void", { document: { account: accountText(account), metric, id, place, reason } }, options);
  }

  async amend(account, metric, { id, place, reason, value, time, properties, ...options } = {}) {
    return this.#write("/v1/events/amend", { document: { account: accountText(account), metric, id, place, reason, value, time, properties: textsOf(properties) } }, options);
  }

  corrections = {
    preview: async (account, metric, { timeoutMs = this.#timeoutMs, signal, ...options } = {}) => {
      checkNumbers({ timeoutMs });
      if ("account" in options) throw invalid("there is no option account");
      const choice = fromDocument(toDocument(choiceDocument({ ...options, account }))); // a copy that JSON can hold: the caller may change its objects
      // As a read, an attempt isn't cut short: the next one would begin the work again.
      const effect = await this.#requests.call("POST", `${correctionsPath(metric)}/preview`, { document: choice, timeoutMs, signal, isRead: true });
      return { ...effect, metric, choice };
    },
    apply: async (preview, name, { reason, author, withLoad, ...options } = {}) => {
      // Without `until`, the server would also cover the events that came after the preview.
      if (!isObject(preview?.choice) || !isObject(preview.until)) throw invalid("apply takes what preview has returned");
      segment(name, "name"); // or it could not be reverted
      const document = { ...choiceDocument(preview.choice), until: preview.until, previewed: preview.period, name, reason, author, withLoad };
      return this.#write(correctionsPath(preview.metric), { document }, options);
    },
    revert: async (account, metric, name, options = {}) => this.#write(`${correctionsPath(metric)}/${segment(name, "name")}/revert`, { query: { account: accountText(account) } }, options),
    list: async (account, metric) => (await this.#get(correctionsPath(metric), { account: accountText(account) })).corrections,
  };

  // Bills

  async* bills(account, period = "current", { groupBy = [], limit, ...others } = {}) {
    checkNone(others);
    const query = { account: accountText(account), period, group_by: [groupBy].flat().join(","), limit };
    const unanswered = [];
    let cursor;
    do {
      const page = await this.#get("/v1/bills", { ...query, cursor });
      yield* page.bills;
      unanswered.push(...Object.entries(page.unanswered));
      cursor = page.next;
    } while (cursor);
    if (unanswered.length) throw invalid(`the bills of ${unanswered.map(([name]) => name).join(", ")} can't be made: ${unanswered[0][1]}`);
  }

  async bill(account, period = "current", options = {}) {
    if (account === null) throw invalid("a bill is of one account");
    const found = [];
    for await (const one of this.bills(account, period, options)) found.push(one);
    // A first subscription on the first of a month leaves a bill of a few hours, usually with nothing on it.
    const filled = found.filter(({ usage, features, adjustments, plans }) => usage.length || features.length || adjustments.length || plans.some((one) => !one.isDefault));
    if (filled.length === 1) return filled[0];
    if (found.length !== 1) throw invalid(`${found.length} bills of the account end in ${period}: \`bills\` returns all of them`);
    return found[0];
  }

  async balanceHistory(account, feature, period = "current") {
    return this.#get("/v1/balance-history", { account: named(account), feature, period });
  }

  async paidCredits(feature, month) {
    return this.#get("/v1/paid-credits", { feature, month });
  }

  async rollForward(month, { feature, byAccount } = {}) {
    return this.#get("/v1/roll-forward", { month, feature, by_account: byAccount });
  }

  async closeBills(account, month, options = {}) {
    return this.#write("/v1/bills/close", { document: { account: accountText(account), month } }, options);
  }

  // Alerts

  async listAlerts({ signal, ...query } = {}) {
    return this.request("GET", "/v1/alerts", { query, signal });
  }

  alerts = { subscribe: (options) => this.#subscribe(options) };

  async* #subscribe({ cursor, signal, ...choice } = {}) {
    while (!signal?.aborted && !this.#isClosed) {
      const page = await this.listAlerts({ ...choice, cursor, signal }).catch((error) => (signal?.aborted || error.code === "unavailable" ? undefined : Promise.reject(error)));
      // The cursor of a page's last alert goes on behind the page; that of the others repeats the page.
      if (page) yield* page.alerts.map((alert, index) => ({ ...alert, cursor: index === page.alerts.length - 1 ? page.cursor : cursor }));
      cursor = page?.cursor ?? cursor;
      if (!page?.more) await pause(POLL_MS, signal);
    }
  }

  // Definitions

  metrics = this.#definitions("metrics");
  features = {
    ...this.#definitions("features"),
    update: async (feature, options) => {
      const { since, only, ...others } = typeof options === "object" ? options ?? {} : {}; // `map` passes an index
      checkNone(others);
      if (since === undefined && only !== undefined) throw invalid("`only` chooses the rates to date back, so it requires `since`");
      if (since === undefined) return this.#definitions("features").update(feature);
      await this.features.backdate(feature, since, { only });
      return this.features.get(feature.code);
    },
    backdate: async (feature, since, { only, preview, ...options } = {}) =>
      this.#write(`/v1/features/${segment(feature.code, "code")}/backdate`, { document: { feature, since, only, preview } }, options),
  };
  keys = { token: async (account, options = {}) => (await this.#post("/v1/tokens", { ...options, account: named(account) === null ? null : String(account) })).token };

  #definitions(kind) {
    const pathOf = (code) => `/v1/${kind}/${segment(code, "code")}`;
    return {
      create: async (definition) => this.#post(`/v1/${kind}`, definition),
      get: async (code, options = {}) => {
        checkNone(options); // such as the version of a plan
        return this.#get(pathOf(code));
      },
      list: async () => (await this.#get(`/v1/${kind}`))[kind],
      update: async (definition) => this.request("PUT", pathOf(definition.code), { document: definition }),
      delete: async (code) => void await this.request("DELETE", pathOf(code)),
    };
  }
}
