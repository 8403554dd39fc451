// The section that lists, creates and changes metrics, and what the forms of other definitions share with it.

import { allMetrics, allUsage, ask, forget, may, pathOf } from "../common/api.js";
import { offer, opening } from "../common/dialogs.js";
import { nameField } from "./editors.js";
import { h, table } from "../common/elements.js";
import { listOf, many, number, wordsOf } from "../common/format.js";
import { choicesOf, codeOf, metricLink, titleOf } from "../common/names.js";
import { AMOUNT, asking, changing, group, input, live, shownIf } from "../common/parts.js";
import { differences } from "./terms.js";
import { UNITS, unitOf } from "../metering/usage.js";

const LARGEST = 10_000; // accounts that a preview looks at
const PERIODS = [["calendar", "a calendar month"], ["30-days", "30 days"], ["day", "a day"], ["year", "a year"], ["lifetime", "all time"]];

/** Deletes a new definition, unless a metric has events that would go with it. */
export async function deleteUnused(path, metric, what) {
  const usage = await allUsage(metric);
  if (usage?.count !== 0) throw new Error(`${usage ? many(usage.count, what) : "its usage"} would be lost: delete it from the command line instead`);
  await changing("DELETE", path);
}

/** Returns in words how many accounts have at least a total in a period. */
export async function reaching(metric, period, total) {
  const { rows, accounts } = await ask("/v1/usage", { metric, period, limit: LARGEST });
  const count = rows.filter((row) => Number(row.total) >= total).length;
  return `${count === LARGEST ? "at least " : ""}${number(count)} of ${many(accounts, "account")}`;
}

const newMetric = () => asking([], "Create the metric", async ({ code, name, aggregation, unit, decimals, dimensions, period, zone }) => {
  forget();
  if ((await allMetrics()).some((one) => one.code === code)) throw new Error(`there is a metric ${code} already`);
  const keys = listOf(dimensions);
  const metric = { code, name, aggregation, period, time_zone: zone, dimensions: keys.map((key) => ({ key })), decimals: decimals ? Number(decimals) : null, time_unit: aggregation === "time_sum" ? unit : undefined };
  return {
    says: `${code} tracks each account's ${unitOf(metric)} in ${wordsOf(PERIODS, period)} (${zone}), by ${many(keys.length, "dimension")}. Its aggregation, period and zone can't change later.`,
    work: () => changing("POST", "/v1/metrics", metric),
    undo: () => deleteUnused(pathOf("metrics", code), code, "event"),
  };
},
group("Metric", input("code", "Code", { required: true, placeholder: "tokens" }), nameField("", undefined, "API calls"), input("dimensions", "Dimensions, comma-separated", { placeholder: "region, model" })),
group("Totals",
  input("aggregation", "Aggregation", { options: Object.entries(UNITS).map(([name, text]) => [name, `${name}: ${text}`]) }),
  shownIf((valueOf) => valueOf("aggregation") === "time_sum", input("unit", "Unit of time", { options: ["hour", "second", "minute", "day", "calendar_day", "calendar_month"] })),
  input("decimals", "Decimals of values", { type: "number", min: 0, max: 9, placeholder: "none" }),
  input("period", "A billing period is", { options: PERIODS }),
  input("zone", "Time zone", { required: true, value: "UTC" })));

const newThreshold = (codes) => asking([["code", "Metric", { options: choicesOf("metric", codes) }], ["name", "Name", { required: true, placeholder: "budget" }], ["value", "At a total of", AMOUNT]],
  "Add the threshold", async ({ code, name, value }) => {
    if ((await ask(pathOf("metrics", code))).thresholds.some((one) => one.code === name)) throw new Error(`${code} has or had a threshold ${name}: choose another name`);
    const change = async (changed) => {
      const metric = await ask(pathOf("metrics", code));
      await changing("PUT", pathOf("metrics", code), { ...metric, thresholds: changed(metric.thresholds) });
    };
    return {
      says: `An alert is raised when an account's ${titleOf("metric", code)} reaches ${number(value)}. Already reached in the current billing period: ${await reaching(code, "current", Number(value))}.`,
      work: () => change((known) => [...known, { code: name, value }]),
      undo: () => change((known) => known.map((one) => (one.code === name ? { ...one, retired: true } : one))),
    };
  });

/** Returns the form that changes a metric's name and description, and has its billing periods sealed. */
const changedMetric = (opened) => asking([], "Change the metric", async ({ name, description, days }) => {
  const [code, path] = [opened.code, pathOf("metrics", opened.code)];
  const [known, usage] = await Promise.all([ask(path), allUsage(code)]);
  const inWords = (metric) => new Map([["Name", metric.name], ["Description", metric.description]].filter(([, words]) => words));
  const notes = differences(inWords(known), inWords({ name, description }));
  if (!notes.length && !days) throw new Error("the form has no changes");
  if (days && known.grace_seconds !== null) throw new Error(`the periods of ${code} are sealed ${many(known.grace_seconds / 86_400, "day")} after their end, and that can't be changed`);
  const set = async (fields) => changing("PUT", path, { ...await ask(path), ...fields });
  const sealing = `Each billing period of ${code}, including past ones, is sealed ${many(days, "day")} after its end: its late events are refused, and its corrections become adjustments.${usage ? ` The metric has ${many(usage.count, "event")} of ${many(usage.accounts, "account")}.` : ""}`;
  return {
    says: days ? sealing : `The metric ${code} keeps its code and its totals.`,
    notes,
    work: () => set({ name, description, ...(days && { grace_seconds: days * 86_400 }) }),
    undo: days ? undefined : () => set({ name: known.name ?? "", description: known.description }),
  };
},
nameField("", opened, "API calls"),
input("description", "Description", { value: opened.description }),
input("days", "Grace period in days, after which a billing period is sealed", { type: "number", min: 0, placeholder: "unchanged" }));

async function metricList(mayChange) {
  const rows = (await allMetrics()).map((one) => [h("span", {}, metricLink(one.code), codeOf(one)), [one.aggregation, one.time_unit].filter(Boolean).join(" in "), `${wordsOf(PERIODS, one.period)}, ${one.time_zone}`,
    one.dimensions.map(({ key }) => key).join(", ") || "–", one.thresholds.filter((threshold) => !threshold.retired).map((threshold) => `${threshold.code} at ${number(threshold.value)}`).join(", ") || "–",
    mayChange && opening("Change", () => changedMetric(one), `Change the metric ${one.name || one.code}`, `metric ${one.code}`)]);
  return [table([["metric", false], ["aggregation", false], ["billing period", false, false, true], ["dimensions", false, false, true], ["thresholds", false], ["", false]], rows, "No metrics yet. A metric says how events become a total.")];
}

/** Returns some definitions. Without any it raises an error that names the missing kind. */
export function some(found, kind) {
  if (!found.length) throw new Error(`Create ${kind} first.`);
  return found;
}

/** Returns the codes of the metrics with one of some aggregations. */
export const codesOf = async (aggregations = Object.keys(UNITS)) => (await allMetrics()).filter((one) => aggregations.includes(one.aggregation)).map(({ code }) => code);

/** Returns the section with the metrics, and the forms that the key may use. */
export async function metricSection() {
  const mayChange = await may("manage");
  const section = live("Metrics", () => metricList(mayChange), { class: "wide" });
  if (mayChange) offer(section, opening("New threshold", async () => newThreshold(some(await codesOf(), "a metric"))), opening("New metric", newMetric));
  return section;
}
