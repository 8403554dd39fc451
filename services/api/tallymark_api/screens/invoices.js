// What invoices are made of, and what has to be looked at before they go out.

import { ask, isSealing, metricOf, metricPath, textOf } from "./api.js";
import { saveStatement } from "./corrections.js";
import { badge, h, link, saveText, table } from "./elements.js";
import { many, midnight, time } from "./format.js";
import { act, each, folded, form, live } from "./parts.js";
import { troublesOf } from "./senders.js";
import { isByMonth } from "./usage.js";

const MONTH_MS = 32 * 86_400_000;

/** Asks as `ask` does. A key that may not know the answer gets an empty document. */
const known = (route) => ask(route).catch((error) => (error.status === 403 ? {} : Promise.reject(error)));

/** Returns in words whether a metric's totals of a month can still change. */
function stateOf(metric, span) {
  const end = Date.parse(midnight(span.to, metric.time_zone));
  if (end > Date.now()) return "goes on";
  if (!isSealing(metric)) return "has ended; late events still count";
  if (!isByMonth(metric)) return "has ended; sealed by billing periods";
  const at = end + 1_000 * metric.grace_seconds;
  return at <= Date.now() ? badge("sealed") : `has ended; sealed at ${time(at, metric.time_zone).slice(0, 16)}`;
}

/** Returns a metric's row: its state, the corrections of a range, and the loads and adjustments that wait. */
async function rowOf(metric, span) {
  const [{ loads = [] }, { corrections = [] }, { adjustments = [] }] = await Promise.all([
    known(metricPath(metric.code, "loads")), known(metricPath(metric.code, "corrections")), isSealing(metric) ? known(metricPath(metric.code, "adjustments")) : {},
  ]);
  const [from, to] = [span.from, span.to].map((date) => Date.parse(midnight(date, metric.time_zone)));
  const between = (start, end) => corrections.filter(({ state, period }) => state !== "reverted" && Date.parse(period.start) < end && !(Date.parse(period.end) <= start));
  const within = between(from, to);
  // The month of an account with a billing day begins earlier.
  const earlier = isByMonth(metric) ? between(from - MONTH_MS, from).filter((one) => !within.includes(one)) : [];
  const named = (some) => some.map((one) => `${one.name} (${many(one.events, "event")})`).join(", ");
  const staged = loads.filter((load) => load.versions.length);
  const waiting = [staged.length && `${many(staged.length, "load")} not applied yet`, adjustments.length && `${many(adjustments.length, "adjustment")} not invoiced yet`].filter(Boolean);
  return [link(["metrics", metric.code], metric.code, span.settings), stateOf(metric, span),
    (named(within) || "none") + (earlier.length ? `; in the month before: ${named(earlier)}` : ""),
    waiting.length ? h("span", { class: "warn" }, waiting.join(", ")) : "nothing"];
}

async function senderLines() {
  const { senders = [] } = await known("/v1/senders");
  const lines = senders.map((one) => h("li", {}, link(["senders", one.id], `The sender of ${one.metric}`), ": ", troublesOf(one) ? h("span", { class: "warn" }, troublesOf(one)) : "at work"));
  return lines.length > 0 && h("ul", { class: "notes" }, lines);
}

/** Returns buttons that save the files of `tallymark export` for a month. */
async function exportButtons({ period, name }) {
  const { features = [] } = await known("/v1/features");
  const saving = (text, feature) => act(text, async () => saveText(`${feature ?? "usage"} ${period}`, "csv", await textOf("/v1/export", { period, feature })));
  return h("p", { class: "row tools" }, saving(`Export every account's totals of ${name}`), features.filter((one) => one.draws.length).map(({ code }) => saving(`Export the overage of ${code}`, code)));
}

/** Returns the period that an export of a month has for an account: with a billing day, the account's month that ends in it. */
const invoiced = (metric, span) => (span.period?.length === 7 && isByMonth(metric) ? { period: span.period, billing_day: "own" } : undefined);

const statementForm = (metrics, span) => form([["account", "Account", { required: true }], ["code", "Metric", { options: metrics.map(({ code }) => code) }]],
  "Save the statement", async ({ account, code }) => saveStatement(code, account, span, invoiced(await metricOf(code), span)));

/** Returns the section that says whether a range can be invoiced, with its exports and statements. */
export function invoices(metrics, span) {
  const section = live("Before invoices go out", async () => {
    const [rows, senders, exports] = await Promise.all([each(metrics, (metric) => rowOf(metric, span)), senderLines(), span.period?.length === 7 && exportButtons(span)]);
    return [table([["metric", false], [span.name, false], ["corrections", false], ["waiting", false]], rows, "No metric."), senders, exports];
  }, { class: "wide" });
  if (metrics.some(isSealing)) section.append(folded("An account's statement", async () => statementForm(metrics.filter(isSealing), span)));
  return section;
}
