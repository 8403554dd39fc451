// The plans screen: metrics, features and grants.

import { allFeatures, allMetrics, ask, forget } from "./api.js";
import { h, link, options, table } from "./elements.js";
import { many, number, sum } from "./format.js";
import { asking, changing, folded, live } from "./parts.js";
import { UNITS, unitOf } from "./usage.js";

const GRANTS = "tallymark.grants."; // begins the code of the metric that has a feature's grants
const LARGEST = 10_000; // accounts that a preview looks at
const PERIODS = [["calendar", "a calendar month"], ["30-days", "30 days"], ["day", "a day"], ["year", "a year"], ["lifetime", "all time"]];
const EVERY = [["month", "each month"], ["day", "each day"], ["year", "each year"], ["", "once"]];
const LIMITS = [["hard", "refuse further usage"], ["soft", "allow overage"]];
const AMOUNT = { required: true, inputmode: "decimal", pattern: "\\d+(\\.\\d+)?", title: "A number such as 1000 or 2.5" };

const wordsOf = (choices, value) => choices.find(([one]) => one === (value ?? ""))?.[1] ?? value;
const pathOf = (kind, code) => `/v1/${kind}/${encodeURIComponent(code)}`;

/** Deletes a new definition, unless a metric has events that would go with it. */
async function deleteUnused(path, metric, what) {
  const { count } = await ask("/v1/usage", { metric, period: "all", limit: "0" });
  if (count) throw new Error(`${many(count, what)} would be lost: delete it from the command line instead`);
  await changing("DELETE", path);
}

/** Returns in words how many accounts have at least a total in a period. */
async function reaching(metric, period, total) {
  const { rows, accounts } = await ask("/v1/usage", { metric, period, limit: LARGEST });
  const count = rows.filter((row) => Number(row.total) >= total).length;
  return `${count === LARGEST ? "at least " : ""}${number(count)} of ${many(accounts, "account")}`;
}

const newMetric = () => asking([
  ["code", "Code", { required: true, placeholder: "tokens" }],
  ["aggregation", "Aggregation", { options: Object.entries(UNITS).map(([name, text]) => [name, `${name}: ${text}`]) }],
  ["unit", "Unit of time, for time_sum", { options: ["hour", "second", "minute", "day", "calendar_day", "calendar_month"] }],
  ["decimals", "Decimals of values", { type: "number", min: 0, max: 9, placeholder: "none" }],
  ["dimensions", "Dimensions, comma-separated", { placeholder: "region, model" }],
  ["period", "A billing period is", { options: PERIODS }],
  ["zone", "Time zone", { required: true, value: "UTC" }],
], "Create the metric", async ({ code, aggregation, unit, decimals, dimensions, period, zone }) => {
  forget();
  if ((await allMetrics()).some((one) => one.code === code)) throw new Error(`there is a metric ${code} already`);
  const keys = dimensions.split(",").map((text) => text.trim()).filter(Boolean);
  const metric = { code, aggregation, period, time_zone: zone, dimensions: keys.map((key) => ({ key })), decimals: decimals ? Number(decimals) : null, time_unit: aggregation === "time_sum" ? unit : undefined };
  return {
    says: `${code} tracks each account's ${unitOf(metric)} in ${wordsOf(PERIODS, period)} (${zone}), by ${many(keys.length, "dimension")}. Its aggregation, period and zone can't change later.`,
    work: () => changing("POST", "/v1/metrics", metric),
    undo: () => deleteUnused(pathOf("metrics", code), code, "event"),
  };
});

const newThreshold = (codes) => asking([["code", "Metric", { options: codes }], ["name", "Name", { required: true, placeholder: "budget" }], ["value", "At a total of", AMOUNT]],
  "Add the threshold", async ({ code, name, value }) => {
    if ((await ask(pathOf("metrics", code))).thresholds.some((one) => one.code === name)) throw new Error(`${code} has or had a threshold ${name}: choose another name`);
    const change = async (changed) => {
      const metric = await ask(pathOf("metrics", code));
      await changing("PUT", pathOf("metrics", code), { ...metric, thresholds: changed(metric.thresholds) });
    };
    return {
      says: `An alert is raised when an account's ${code} reaches ${number(value)}. Already reached in the current billing period: ${await reaching(code, "current", Number(value))}.`,
      work: () => change((known) => [...known, { code: name, value }]),
      undo: () => change((known) => known.map((one) => (one.code === name ? { ...one, retired: true } : one))),
    };
  });

/** Returns the form that changes a metric's description, and has its billing periods sealed. */
const changedMetric = (codes) => asking([
  ["code", "Metric", { options: codes }],
  ["description", "Description", { placeholder: "unchanged" }],
  ["days", "Grace period in days, after which a billing period is sealed", { type: "number", min: 0, placeholder: "unchanged" }],
], "Change the metric", async ({ code, description, days }) => {
  if (!description && !days) throw new Error("fill in a description, or a number of days");
  const path = pathOf("metrics", code);
  const [known, { count, accounts }] = await Promise.all([ask(path), ask("/v1/usage", { metric: code, period: "all", limit: "0" })]);
  if (days && known.grace_seconds !== null) throw new Error(`the periods of ${code} are sealed ${many(known.grace_seconds / 86_400, "day")} after their end, and that can't be changed`);
  const set = async (fields) => changing("PUT", path, { ...await ask(path), ...fields });
  const sealing = `Each billing period of ${code}, including past ones, is sealed ${many(days, "day")} after its end: its late events are refused, and its corrections become adjustments. The metric has ${many(count, "event")} of ${many(accounts, "account")}.`;
  return {
    says: [description && `The description of ${code} becomes “${description}”.`, days && sealing].filter(Boolean).join(" "),
    work: () => set({ ...(description && { description }), ...(days && { grace_seconds: days * 86_400 }) }),
    undo: days ? undefined : () => set({ description: known.description }),
  };
});

const allowanceFields = [["amount", "Amount", AMOUNT], ["every", "Given", { options: EVERY }], ["limit", "When nothing is left", { options: LIMITS }]];
const termsOf = ({ amount, every, limit = "hard", max_overage: most }) =>
  `${amount === null ? "no limit" : number(amount)} ${wordsOf(EVERY, every)}, ${limit} limit${most ? ` with up to ${number(most)} over` : ""}`;

/** Returns a listener that fills a form with the present terms of the feature whose code is typed. */
const fillIn = (features) => ({ target: { value, form } }) => {
  const known = features.find(({ code }) => code === value);
  if (!known?.default || !known.draws.length) return;
  const { amount, every, limit = "hard" } = known.default;
  for (const [name, text] of Object.entries({ metric: known.draws[0].metric, amount, every, limit })) form.elements[name].value = text ?? "";
};

/** Returns the form that creates a feature, or changes what a feature includes. */
const featureForm = (codes, features) => asking([["code", "Feature: a new one, or one to change", { required: true, placeholder: "included_tokens", list: "features", input: fillIn(features) }], ["metric", "Used up by", { options: codes }], ...allowanceFields],
  "Set the feature", async ({ code, metric, amount, every, limit }) => {
    const known = (await allFeatures()).find((one) => one.code === code);
    if (known && !known.draws.some((draw) => draw.metric === metric)) throw new Error(`${metric} doesn't draw on ${code}: choose one of the feature's metrics`);
    const feature = { code, draws: [{ metric }], ...known, default: { amount, every: every || null, limit, max_overage: limit === "soft" ? known?.default?.max_overage : undefined } };
    const setDefault = async (allowance) => changing("PUT", pathOf("features", code), { ...await ask(pathOf("features", code)), default: allowance });
    const [draw, ...others] = feature.draws;
    const effect = every === "month" && !others.length && !draw.by && ` Already reached this month by ${await reaching(metric, "month", Number(amount) / (draw.rate ?? 1))}${known ? "" : "; a new feature counts usage from now on"}.`;
    return {
      says: `Each account without a recurring grant gets ${termsOf(feature.default)}${known?.default ? `, instead of ${termsOf(known.default)}` : ""}.${effect || ""}`,
      work: () => (known ? setDefault(feature.default) : changing("POST", "/v1/features", feature)),
      undo: () => (known ? setDefault(known.default) : deleteUnused(pathOf("features", code), GRANTS + code, "grant")),
    };
  }, h("datalist", { id: "features" }, options(features.map(({ code }) => code))));

/** Returns the form that grants an amount; without an account it asks for one. */
export const grantForm = (features, name) => asking([...(name ? [] : [["account", "Account", { required: true }]]), ["feature", "Feature", { options: features.map(({ code }) => code) }], ...allowanceFields],
  "Grant the amount", async ({ account = name, feature, amount, every, limit }) => {
    const grant = { account, feature, id: `screens ${new Date().toISOString()}` };
    const [{ left, as_of: now }, { grants }] = await Promise.all(["entitlements", "grants"].map((route) => ask(`/v1/${route}`, { account, feature })));
    // The first recurring grant takes the place of the feature's default allowance.
    const inForce = grants.filter((one) => one.id !== null && Date.parse(one.starts_at) <= Date.parse(now) && !(Date.parse(one.expires_at) <= Date.parse(now)));
    const replaced = every && features.find(({ code }) => code === feature).default && !inForce.some((one) => one.every);
    const kept = replaced ? inForce.map((one) => one.left) : [left];
    const then = !kept.includes(null) && sum([...kept, amount]);
    return {
      says: `${account} gets ${termsOf({ amount, every, limit })}, of ${feature}${replaced ? ", instead of the feature's default" : ""}. It has ${left === null ? "no limit" : `${number(left)} left`} now${then ? `, and up to ${number(then)} afterwards` : ""}.`,
      work: () => changing("POST", "/v1/grants", { ...grant, amount, every: every || null, limit }),
      undo: async () => changing("PUT", "/v1/grants", { ...grant, expires_at: (await ask("/v1/entitlements", { account, feature })).as_of }),
    };
  });

async function metricList() {
  const rows = (await allMetrics()).map((one) => [link(["metrics", one.code], one.code), [one.aggregation, one.time_unit].filter(Boolean).join(" in "), `${wordsOf(PERIODS, one.period)}, ${one.time_zone}`,
    one.dimensions.map(({ key }) => key).join(", "), one.thresholds.filter((mark) => !mark.retired).map((mark) => `${mark.code} at ${number(mark.value)}`).join(", ")]);
  return [table([["metric", false], ["aggregation", false], ["billing period", false, false, true], ["dimensions", false, false, true], ["thresholds", false]], rows, "No metrics yet. A metric says how events become a total.")];
}

async function featureList() {
  const rows = (await allFeatures()).map((one) => [one.code, one.draws.map(({ metric, rate = 1 }) => (rate === 1 ? metric : `${metric} × ${number(rate)}`)).join(", "), one.default ? termsOf(one.default) : "nothing"]);
  return [table([["feature", false], ["used up by", false], ["default allowance", false]], rows, "No features yet. A feature limits what accounts may use.")];
}

/** Returns some definitions. Without any it raises an error that names the missing kind. */
export function some(found, kind) {
  if (!found.length) throw new Error(`Create ${kind} first.`);
  return found;
}

/** Returns the codes of the metrics with one of some aggregations. */
export const codesOf = async (aggregations = Object.keys(UNITS)) => (await allMetrics()).filter((one) => aggregations.includes(one.aggregation)).map(({ code }) => code);

/** The definitions, with forms that say what a change would do. */
export async function plans() {
  const [ofMetrics, ofFeatures] = [live("Metrics", metricList, { class: "wide" }), live("Features", featureList, { class: "wide" })];
  ofMetrics.append(folded("New metric", async () => newMetric()), folded("Change a metric", async () => changedMetric(some(await codesOf(), "a metric"))),
    folded("New threshold", async () => newThreshold(some(await codesOf(), "a metric"))));
  ofFeatures.append(folded("New or changed feature", async () => featureForm(some(await codesOf(["count", "sum"]), "a count or a sum"), await allFeatures())),
    folded("New grant", async () => grantForm(some(await allFeatures(), "a feature"))));
  return ["Plans", h("h1", {}, "Plans", h("small", {}, "What is counted, and what customers may use.")), ofMetrics, ofFeatures];
}
