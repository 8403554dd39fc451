// The tables with a bill's lines.

import { amountCell, amountText, badge, empty, h, table } from "../common/elements.js";
import { day, lastDay, number } from "../common/format.js";
import { named, titleOf } from "../common/names.js";

const STATES = { running: ["running", "plain"], ended: ["not closed", "warn"], closed: ["closed"] };

/** Returns the first and the last day of a period. */
const days = ({ start, end }, zone) => `${day(start, zone)} to ${lastDay(end, zone)}`;

export const stateOf = (bill) => [badge(...STATES[bill.state]), bill.is_changing && ", being changed"];

const PLANS = "tallymark.plans"; // the metric of the adjustments of plans and seats

export const causeOf = (one) => (one.metric === PLANS ? "backdated subscription" : one.is_revert ? `revert of ${one.correction}` : one.correction || (one.feature || one.metric.startsWith("tallymark.overage.") ? "late or changed usage, or a backdated rate" : "late, voided or loaded usage"));

const debtOf = (line) => [["debt incurred", line.debt_incurred], ["debt paid", line.debt_paid]].filter(([, amount]) => Number(amount));

function adjustmentRows(one, zone) {
  const row = (name, difference, period = one.period) => [name, days(period, zone(one)), difference, causeOf(one)];
  if (one.metric === PLANS) return one.plans.map((line) => row(`${titleOf("plan", line.plan)}, quantity`, String(line.quantity), line.period));
  const amounts = (label, included, over, period) => [["included", included], ["overage", over]]
    .filter(([, amount]) => Number(amount)).map(([name, amount]) => row(`${label}, ${name}`, amountCell(amount, one.unit), period));
  const parts = one.plans.length > 1 ? one.plans.flatMap(({ plan, period, features: [part] }) => amounts(`… on ${titleOf("plan", plan)}`, part.included, part.over, period)) : [];
  const debt = debtOf(one).map(([name, amount]) => row(`${titleOf("feature", one.feature)}, ${name}`, amountCell(amount, one.unit)));
  if (one.feature) return [...amounts(titleOf("feature", one.feature), one.included, one.difference), ...debt, ...parts];
  const groups = (one.groups ?? []).map(({ group, total }) => `${Object.values(group).map((value) => (value?.other ? "(other)" : value ?? "(missing)")).join(", ")}: ${number(total)}`);
  return [row(titleOf("metric", one.metric) + (groups.length ? ` (${groups.join("; ")})` : ""), one.difference)];
}

const usageCells = ({ used, included, over }, unit) => [used, included, over].map((amount) => amountCell(amount, unit));

/** Returns the rows of a feature on each plan line; none if one line has all of it. */
function planRows(bill, line, zone) {
  const parts = bill.plans.flatMap(({ plan, period, features }) => features.filter((one) => one.feature === line.feature).map((one) => ({ ...one, plan, period })));
  return parts.length === 1 && parts[0].used === line.used ? [] : parts.map((one) => [`… on ${titleOf("plan", one.plan)}`, days(one.period, zone), ...usageCells(one, line.unit)]);
}

/**
 * Returns the tables of a bill.
 * @param {(line: object) => string} zone by whose clocks a line's days are shown
 * @param {(line: object) => Element} linkOf shows the metric of a line
 */
export function linesOf(bill, zone, linkOf) {
  const usage = bill.usage.flatMap((line) => [[linkOf(line), days(line.period, zone(line)), line.total, line.count],
    ...line.accounts.map((one) => [`… from ${one.account}`, "", one.total, one.count])]);
  const features = bill.features.flatMap((line) => [line, ...line.accounts].map((one) => [
    one === line ? named("feature", line.feature) : `… from ${one.account}`, days(one.period, zone(line)), ...usageCells(one, line.unit)]).concat(planRows(bill, line, zone(line))));
  const plans = bill.plans.map((one) => [h("span", {}, named("plan", one.plan), " ", one.term === "year" && badge("yearly", "plain"), one.is_trial && badge("trial", "warn"), one.is_default && badge("default", "plain"),
    one.account !== bill.account && ` from ${one.account}`), days(one.period, zone(one)), one.version, one.quantity]);
  const adjustments = bill.adjustments.flatMap((one) => adjustmentRows(one, zone));
  const hard = bill.features.filter((line) => Number(line.over_hard_limit));
  return [
    plans.length > 0 && table([["plan", false], ["period", false], ["version", true], ["quantity", true]], plans),
    features.length > 0 && table([["feature", false], ["billing period", false], ["used", "mixed"], ["of it included", "mixed"], ["of it overage", "mixed"]], features),
    ...hard.map((line) => h("p", { class: "soft warn" }, amountText(line.over_hard_limit, line.unit), ` of the overage of ${titleOf("feature", line.feature)} was incurred under a hard limit or in a trial.`)),
    ...bill.features.flatMap((line) => debtOf(line).map(([name, amount]) => h("p", { class: "soft" }, `${titleOf("feature", line.feature)}, ${name}: `, amountText(amount, line.unit)))),
    usage.length > 0 && table([["metric", false], ["billing period", false], ["total", "mixed"], ["events", true]], usage),
    adjustments.length > 0 && table([["adjustment of", false], ["period", false], ["difference", "mixed"], ["cause", false]], adjustments),
    plans.length + usage.length + features.length + adjustments.length === 0 && empty("The bill has no lines."),
  ];
}
