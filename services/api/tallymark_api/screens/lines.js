// The tables with a bill's lines, for the bill screen and the customer page.

import { badge, h, table } from "./elements.js";
import { day, number } from "./format.js";

const STATES = { running: "running", ended: "ended, not closed", closed: "closed" };

/** Returns the first and the last day of a period. */
const days = ({ start, end }, zone) => `${day(start, zone)} to ${day(Date.parse(end) - 1, zone)}`;

export const stateOf = (bill) => [bill.state === "closed" ? badge("closed") : STATES[bill.state], bill.is_changing && ", being changed"];

export const PLANS = "tallymark.plans"; // the metric of the adjustments of plans and seats

export const causeOf = (one) => (one.metric === PLANS ? "backdated subscription" : one.is_revert ? `revert of ${one.correction}` : one.correction || "late, voided or loaded usage");

function adjustmentRows(one, zone) {
  const row = (name, difference, period = one.period) => [name, days(period, zone(one)), difference, causeOf(one)];
  if (one.metric === PLANS) return one.plans.map((line) => row(`${line.plan}, quantity`, String(line.quantity), line.period));
  const amounts = (label, included, over, period) => [["included", included], ["over", over]]
    .filter(([, amount]) => Number(amount)).map(([name, amount]) => row(`${label}, ${name}`, amount, period));
  const parts = one.plans.length > 1 ? one.plans.flatMap(({ plan, period, features: [part] }) => amounts(`… on ${plan}`, part.included, part.over, period)) : [];
  if (one.feature) return [...amounts(one.feature, one.included, one.difference), ...parts];
  const groups = (one.groups ?? []).map(({ group, total }) => `${Object.values(group).map((value) => (value?.other ? "(other)" : value ?? "(missing)")).join(", ")}: ${number(total)}`);
  return [row(one.metric + (groups.length ? ` (${groups.join("; ")})` : ""), one.difference)];
}

/** Returns the rows of a feature on each plan line; none if one line has all of it. */
function planRows(bill, line, zone) {
  const rows = bill.plans.flatMap(({ plan, period, features }) => features.filter((one) => one.feature === line.feature)
    .map((one) => [`… on ${plan}`, days(period, zone), one.used, one.included, one.over]));
  return rows.length === 1 && rows[0][2] === line.used ? [] : rows;
}

/**
 * Returns the tables of a bill.
 * @param {(line: object) => string} zone by whose clocks a line's days are shown
 * @param {(line: object) => string|Element} named shows the metric of a line; without it, the bill is for its customer, who gets no causes
 */
export function linesOf(bill, zone, named) {
  const usage = bill.usage.flatMap((line) => [[named?.(line) ?? line.metric, days(line.period, zone(line)), line.total, line.count],
    ...line.accounts.map((one) => [`… from ${one.account}`, "", one.total, one.count])]);
  const features = bill.features.flatMap((line) => [line, ...line.accounts].map((one) => [
    one === line ? line.feature : `… from ${one.account}`, days(one.period, zone(line)), one.used, one.included, one.over]).concat(planRows(bill, line, zone(line))));
  const plans = bill.plans.map((one) => [h("span", {}, one.plan, " ", one.term === "year" && badge("yearly", "plain"), one.is_trial && badge("trial", "warn"), one.is_default && badge("default", "plain"),
    one.account !== bill.account && ` from ${one.account}`), days(one.period, zone(one)), one.version, one.quantity]);
  const adjustments = bill.adjustments.flatMap((one) => adjustmentRows(one, zone));
  const width = named ? 4 : 3;
  const hard = bill.features.filter((line) => Number(line.over_hard_limit));
  return [
    plans.length > 0 && table([["plan", false], ["period", false], ["version", true], ["quantity", true]], plans),
    usage.length > 0 && table([["metric", false], ["period", false], ["total", "mixed"], ["events", true]], usage),
    features.length > 0 && table([["feature", false], ["period", false], ["used", "mixed"], ["included", "mixed"], ["over", "mixed"]], features),
    hard.map((line) => h("p", { class: "soft warn" }, `${number(line.over_hard_limit)} of the overage of ${line.feature} was incurred under a hard limit or in a trial.`)),
    adjustments.length > 0 && table([["adjustment of", false], ["period", false], ["difference", "mixed"], ["cause", false]].slice(0, width), adjustments.map((row) => row.slice(0, width))),
    plans.length + usage.length + features.length + adjustments.length === 0 && h("p", { class: "soft" }, "The bill has no lines."),
  ];
}
