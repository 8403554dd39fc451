// The section with invoice exports, and the checklist for invoicing.

import { ask, metricPath, textOf } from "../common/api.js";
import { h, link, saveText, table } from "../common/elements.js";
import { many, midnight } from "../common/format.js";
import { metricLink, titleOf } from "../common/names.js";
import { act, each, live } from "../common/parts.js";
import { troublesOf } from "./senders.js";
import { drawnFeatures } from "../spend/choices.js";
import { isByMonth } from "../metering/usage.js";

const MONTH_MS = 32 * 86_400_000;

/** Asks as `ask` does. A key that may not know the answer gets an empty document. */
const known = (route) => ask(route).catch((error) => (error.status === 403 ? {} : Promise.reject(error)));

/** Returns a metric's row: the corrections of a range, and the loads and adjustments that are still open. Null if there are none. */
async function rowOf(metric, span) {
  const [{ loads = [] }, { corrections = [] }, { adjustments = [] }] = await Promise.all([
    known(metricPath(metric.code, "loads")), known(metricPath(metric.code, "corrections")), known(metricPath(metric.code, "adjustments")),
  ]);
  const [from, to] = [span.from, span.to].map((date) => Date.parse(midnight(date, metric.time_zone)));
  const between = (start, end) => corrections.filter(({ state, period }) => state !== "reverted" && Date.parse(period.start) < end && !(Date.parse(period.end) <= start));
  const within = between(from, to);
  // The month of an account with a billing day begins earlier.
  const earlier = isByMonth(metric) ? between(from - MONTH_MS, from).filter((one) => !within.includes(one)) : [];
  const named = (some) => some.map((one) => `${one.name} (${many(one.events, "event")})`).join(", ");
  const staged = loads.filter((load) => load.versions.length);
  const waiting = [staged.length && `${many(staged.length, "load")} not applied yet`, adjustments.length && `${many(adjustments.length, "adjustment")} not invoiced yet`].filter(Boolean);
  if (!within.length && !earlier.length && !waiting.length) return null;
  return [metricLink(metric.code, span.settings),
    (named(within) || "none") + (earlier.length ? `; in the month before: ${named(earlier)}` : ""),
    waiting.length ? h("span", { class: "warn" }, waiting.join(", ")) : "none"];
}

/** Returns a feature's row if it has open adjustments, as after a backdated rate. */
async function featureRow({ code }) {
  const { adjustments = [] } = await known(metricPath(`tallymark.overage.${code}`, "adjustments"));
  return adjustments.length > 0 && [titleOf("feature", code), "–", h("span", { class: "warn" }, `${many(adjustments.length, "adjustment")} not invoiced yet`)];
}

async function senderLines() {
  const { senders = [] } = await known("/v1/senders");
  const lines = senders.map((one) => h("li", {}, link(["senders", one.id], `The sender of ${titleOf("metric", one.metric)}`), ": ", troublesOf(one) ? h("span", { class: "warn" }, troublesOf(one)) : "running"));
  return lines.length > 0 && h("ul", { class: "notes" }, lines);
}

/** Returns buttons that save the files of `tallymark bills export` for a month. */
async function exportButtons({ period, name }, features) {
  const { plans = [] } = await known("/v1/plans");
  const saving = (text, file = "usage", more = {}) => act(text, async () => saveText(`${file} ${period}`, "csv", await textOf("/v1/export", { period, ...more })));
  return [h("p", { class: "row tools" }, saving(`Export every account's totals of ${name}`), features.map(({ code }) => saving(`Export the overage of ${titleOf("feature", code)}`, code, { feature: code })),
    plans.length > 0 && saving("Export plans and seats", "plans", { plans: "true" }),
    !location.hash.startsWith("#/bills") && link(["bills"], `The bills of ${name}`, { period })),
  h("p", { class: "soft" }, "Export after closing the month: only a closed bill has its adjustments. If you sell overage, invoice from the file of the overage alone.")];
}

/** Returns the section that says whether a range can be invoiced, with its exports. */
export function invoices(metrics, span) {
  return live("Invoice checklist", async () => {
    const features = await drawnFeatures();
    const [adjusted, rows, senders, exports] = await Promise.all([each(features, featureRow), each(metrics, (metric) => rowOf(metric, span)), senderLines(), span.period?.length === 7 && exportButtons(span, features)]);
    return [table([["feature or metric", false], ["corrections", false], ["still open", false]], [...adjusted, ...rows].filter(Boolean), "No corrections, staged loads or open adjustments."), senders, exports];
  }, { class: "wide" });
}
