// The client for the HTTP API. The key is stored only in this browser tab.

import { followClock } from "./clock.js";
import { learn } from "./names.js";

/** The server's URL without a final slash. It has a path if a proxy serves it under one. */
export const SERVER = new URL("../..", import.meta.url).href.slice(0, -1);

const KEY = `tallymark-key${SERVER.slice(location.origin.length)}`; // another path may have another server
const ANSWER_MS = 60_000; // longer than the server lets a request wait for its turn and its answer

/** A refused or failed request. `status` 401: a key is needed. */
export class Problem extends Error {
  constructor(status, message, document = {}) {
    super(message);
    this.status = status;
    this.document = document;
  }
}

let secret;
let open = false;

/** Returns whether the last answer said that other machines can use the server without a key. */
export const isOpen = () => open;

export const key = {
  get: () => (secret ??= sessionStorage.getItem(KEY) ?? ""),
  set: (text) => {
    secret = text;
    if (text) sessionStorage.setItem(KEY, text);
    else sessionStorage.removeItem(KEY);
  },
};

function addressOf(path, parameters) {
  const query = new URLSearchParams(Object.entries(parameters)
    .flatMap(([name, values]) => [values ?? []].flat().map((value) => [name, value])));
  return `${SERVER}${path}${query.size ? `?${query}` : ""}`;
}

const headers = () => (key.get() ? { Authorization: `Bearer ${key.get()}` } : {});
const silence = () => new Problem(0, "the server doesn't answer");
const problemOf = (status, text) => new Problem(status, documentIn(text).detail ?? `the server answered ${status}`, documentIn(text));

/** Returns the text at a path. Parameters without a value are left out. `document` is sent as the request's body. */
export async function textOf(path, parameters = {}, { method = "GET", document: body, waitMs = ANSWER_MS } = {}) {
  const given = Object.fromEntries(Object.entries(parameters).filter(([, value]) => value !== ""));
  const signal = method === "GET" ? AbortSignal.timeout(waitMs) : undefined;
  const answer = await fetch(addressOf(path, given), { method, headers: headers(), body: body && JSON.stringify(body), signal }).catch(() => Promise.reject(silence()));
  followClock(answer);
  if (answer.ok) open = answer.headers.has("Tallymark-Open");
  const text = await answer.text().catch(() => Promise.reject(silence()));
  if (!answer.ok) throw problemOf(answer.status, text);
  return text;
}

/** Sends a file, and returns the answer's document. `progress` gets the part that is sent, which `fetch` doesn't tell. */
export const upload = (path, parameters, file, progress) => new Promise((done, fail) => {
  const request = new XMLHttpRequest();
  request.open("POST", addressOf(path, parameters));
  for (const header of Object.entries({ ...headers(), "Content-Type": "application/octet-stream" })) request.setRequestHeader(...header);
  request.upload.onprogress = ({ loaded, total }) => progress(loaded / total);
  request.onerror = () => fail(silence());
  request.onload = () => (request.status === 200 ? done(documentIn(request.responseText)) : fail(problemOf(request.status, request.responseText)));
  request.send(file);
});

/** Returns the document at a path, as `textOf` does. */
export const ask = async (path, parameters, request) => documentIn(await textOf(path, parameters, request));

function documentIn(text) {
  try {
    return JSON.parse(text);
  } catch {
    return {}; // a proxy's page
  }
}

const OWN = "tallymark."; // how the codes of metrics begin that features and senders keep their records in
let metrics;

/** How the code of the metric begins that has a feature's grants. */
export const GRANTS = `${OWN}grants.`;

/** Returns whether a metric is one in which a feature or a sender keeps its records. */
export const isInternal = (code) => code.startsWith(OWN);

/** Returns the metrics that people have made, as they were when the screen was opened. */
export function allMetrics() {
  metrics ??= ask("/v1/metrics").then((found) => learn("metric", found.metrics.filter((metric) => !isInternal(metric.code)))).catch((error) => {
    metrics = undefined;
    throw error;
  });
  return metrics;
}

/** Returns the features. */
export const allFeatures = async () => learn("feature", (await ask("/v1/features")).features);

/** Returns the name of each feature's unit, as a function of the feature's code. */
export const unitsOf = (features) => (code) => features.find((one) => one.code === code)?.unit?.name;

/** Returns `unitsOf` the features that the key covers. */
export const allUnits = async () => unitsOf(await allFeatures().catch(ifForbidden([])));

/** Returns the current version of each plan. */
export const allPlans = async () => learn("plan", (await ask("/v1/plans")).plans);

/** Returns the path of a definition. */
export const pathOf = (kind, code) => `/v1/${kind}/${encodeURIComponent(code)}`;

/** Returns all versions of a plan, the oldest first. */
export const versionsOf = async (code) => (await ask(`${pathOf("plans", code)}/versions`)).plans;

/** Returns a handler that answers with `otherwise` if the key doesn't cover a request. */
export const ifForbidden = (otherwise) => (error) => (error.status === 403 ? otherwise : Promise.reject(error));

/** Returns null for the error of a request that needs dropped events, and raises any other error. */
export const nullIfDropped = (error) => (error.document?.code === "events_dropped" ? null : Promise.reject(error));

/** Returns a metric's usage of all time; null where retention has deleted some of it. */
export const allUsage = (metric) => ask("/v1/usage", { metric, period: "all", limit: "0" }).catch(nullIfDropped);

const rightsByKey = new Map(); // a key's rights never change

/** Returns what the key allows: the answer of /v1/rights. */
export function rights() {
  const own = key.get();
  if (!rightsByKey.has(own)) {
    rightsByKey.set(own, ask("/v1/rights").catch((error) => {
      rightsByKey.delete(own);
      throw error;
    }));
  }
  return rightsByKey.get(own);
}

/**
 * Returns whether the key has a right, to decide which forms a screen offers.
 * @param {object} scope `account`: the only account that a change concerns; none: all. `isOfPlans`: the change concerns all metrics.
 */
export async function may(right, { account, isOfPlans = false } = {}) {
  const { allow, accounts, metrics } = await rights();
  return allow.includes(right) && (!accounts || accounts.includes(account)) && !(metrics && isOfPlans);
}

/** Forgets the metrics, which may have changed. */
export function forget() {
  metrics = undefined;
}

/** Returns a metric; one that was deleted has its code alone. */
export async function metricOf(code) {
  return (await allMetrics()).find((metric) => metric.code === code) ?? { code, aggregation: "", dimensions: [], thresholds: [], time_zone: "UTC" };
}

/** Returns whether a metric's billing periods are sealed a while after their end. */
export const isSealing = (metric) => typeof metric.grace_seconds === "number";

/** Returns the path of a route below a metric. */
export const metricPath = (code, rest) => `/v1/metrics/${encodeURIComponent(code)}/${rest}`;

const NAMES = 20;

const namesBy = async (choice) => (await ask("/v1/accounts", { ...choice, limit: NAMES })).accounts.map((one) => one.account);

/** Returns the names of accounts that begin with a text, and then those that have its words, whatever their case and accents. */
export async function namesLike(text) {
  const found = await Promise.all([{ prefix: text }, { search: text }].map((choice) => namesBy(choice).catch(() => [])));
  return [...new Set(found.flat())].slice(0, NAMES);
}

/** Returns whether it is certain that no account has a name. Each number is an account. */
export const isUnknown = async (name) => !/^\d+$/.test(name) && namesBy({ prefix: name }).then((names) => !names.includes(name), () => false);

/** Returns an account's billing zone, in which typed dates are read; null without an account, or if it has no billing day. */
export const billingZoneOf = async (account) => (account ? (await ask("/v1/billing", { account })).time_zone : null);
