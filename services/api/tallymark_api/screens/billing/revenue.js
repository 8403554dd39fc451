// The overview's card of the usage that nobody pays for, and of the definitions that allow it.

import { ask, may } from "../common/api.js";
import { amountCell, amountText, h, link, table } from "../common/elements.js";
import { dayInWords, many } from "../common/format.js";
import { named } from "../common/names.js";
import { live } from "../common/parts.js";

/**
 * @typedef {{account: string, amount: string}} Part
 * @typedef {{title: string, advice: string, feature: ?string, metric: ?string, unit: ?string, amount: string, requests: ?number, account_count: number, accounts: Part[]}} Row
 * @typedef {{feature: string, model: string, kind: string, count: string, billed_as: ?string, advice: string, accounts: Part[]}} Unrated
 * @typedef {{kind: string, code: string, feature: ?string, line: string, detail: string, command: ?string}} Leak
 */

const RENEWED_MS = 60_000; // the check reads every account with unpaid usage

/**
 * @param {Part[]} parts
 * @param {?string} unit
 */
const largest = (parts, unit) => h("span", {}, parts.map((one, index) => [index > 0 && ", ", link(["accounts", one.account], one.account), " (", amountText(one.amount, unit), ")"]));

/** @param {string} text has its commands in backticks */
const withCommands = (text) => h("span", {}, text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part)));

/** @param {Unrated[]} rows */
const unratedTable = (rows) => table(
  [["feature", false], ["model", false], ["kind", false], ["count", "mixed"], ["billed as", false], ["largest", false], ["what to do", false]],
  rows.map((row) => [named("feature", row.feature), row.model, row.kind, amountCell(row.count, null), row.billed_as ?? "free", largest(row.accounts, null), withCommands(row.advice)]),
  "",
);

/** @param {Row[]} rows */
const tableOf = (rows, heading = "cause", nothing = "") => table(
  [["feature", false], [heading, false], ["amount", "mixed"], ["accounts", true], ["largest", false], ["what to do", false]],
  rows.map((row) => [
    row.feature ? named("feature", row.feature) : named("metric", row.metric),
    row.requests ? many(row.requests, "request") : row.title,
    amountCell(row.amount, row.unit),
    row.account_count,
    largest(row.accounts, row.unit),
    withCommands(row.advice),
  ]),
  nothing,
);

/** @param {Leak} leak */
const leakItem = ({ kind, code, line, detail, command }) => h("li", {},
  `The ${kind} `, link(kind === "feature" ? ["plans"] : [`${kind}s`, code], code), `: ${detail}. ${command ? "Run" : "Add"} `, h("code", {}, command ?? line));

/** Returns the card, or nothing if the key may not see it. */
export async function revenueCard() {
  if (!(await may("manage", { isOfPlans: true }))) return null;
  return live("Served and not paid for", async () => {
    /** @type {{period: {start: string}, unpaid: Row[], unchecked: Row[], unrated: Unrated[], leaks: Leak[], unanswered: string[]}} */
    const { period, unpaid, unchecked, unrated, leaks, unanswered } = await ask("/v1/revenue");
    return [
      h("p", { class: "soft" }, `From ${dayInWords(period.start, "UTC")} on, whichever dates are chosen above.`),
      unanswered.map((text) => h("p", { class: "bad" }, `Can't read ${text}`)),
      (unpaid.length > 0 || unrated.length === 0) && tableOf(unpaid, "cause", unanswered.length ? "Nothing in what could be read." : "Nothing."),
      unrated.length > 0 && [h("h3", {}, "Model calls without a rate"), unratedTable(unrated)],
      unchecked.length > 0 && [h("h3", {}, "Served while the server didn't answer, and counted later"), tableOf(unchecked, "unchecked")],
      leaks.length > 0 && [h("h3", {}, "Definitions that allow a leak"), h("ul", { class: "notes" }, leaks.map(leakItem))],
    ];
  }, { class: "wide" }, RENEWED_MS);
}
