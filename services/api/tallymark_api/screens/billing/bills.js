// The bill screens: reviewing and closing a month's bills, and one account's bill.

import { allFeatures, allMetrics, ask, rights, textOf } from "../common/api.js";
import { amountCell, empty, h, link, saveText, table } from "../common/elements.js";
import { day, lastDay, many, number, sum } from "../common/format.js";
import { invoices } from "./invoices.js";
import { linesOf, stateOf } from "./lines.js";
import { metricLink, named, titleOf } from "../common/names.js";
import { act, changing, live, sure, NOT_BACKED_UP } from "../common/parts.js";
import { chosenMonth, days, daysLater, later, monthLinks, nameOf, spanOf, thisMonth } from "../common/spans.js";
import { billSplit } from "../spend/spend.js";
import { planInWords } from "../allowances/terms.js";

const LISTED = 200; // bills, at least
const LATER_ROWS = 5; // before a click
const ADDING = ["count", "sum", "time_sum"]; // aggregations

/** Returns the head of a column about a metric or a feature. A saved file has the code. */
const headOf = (kind, code, part) => h("span", { "data-code": `${code} ${part}`, title: code }, h("span", { class: "above" }, titleOf(kind, code)), ` ${part}`);

function plansOf({ plans }) {
  const seats = ({ quantity }) => (quantity > 1 ? ` × ${number(quantity)}` : "");
  const saved = plans.map((one) => `${one.plan}${seats(one)}, version ${one.version}`).join("; ");
  return h("div", { "data-code": saved }, plans.length ? plans.map((one) => h("div", { title: planInWords(one) }, titleOf("plan", one.plan), seats(one))) : "–");
}

/** Returns a metric's total on a bill. Several periods of a metric have one total only if its aggregation adds up. */
function totalOf({ usage }, code, metrics) {
  const totals = usage.filter(({ metric }) => metric === code).map(({ total }) => total);
  if (totals.length < 2) return totals[0] ?? null;
  return ADDING.includes(metrics.find((one) => one.code === code)?.aggregation) ? sum(totals) : h("span", {}, "several lines");
}

/** Returns a column for each line that some bill has: its head, whether it has numbers, and a function that returns a bill's cell. */
function columnsOf(period, found, metrics) {
  const codesOf = (lines, kind) => [...new Set(found.flatMap((bill) => bill[lines].map((line) => line[kind])))].sort();
  const partOf = (code, field) => ({ features }) => {
    const lines = features.filter(({ feature }) => feature === code);
    return lines.length ? amountCell(sum(lines.map((line) => line[field])), lines[0].unit) : null;
  };
  return [
    ["account", false, (bill) => link(["bills", bill.account], bill.account, { period })],
    ...(found.some((bill) => bill.plans.length) ? [["plans", false, plansOf]] : []),
    ...(found.some((bill) => Date.parse(bill.period.start) !== Date.parse(period)) ? [["billing period (UTC)", false, (bill) => days(bill.period, "UTC")]] : []),
    ...codesOf("features", "feature").flatMap((code) => [["used", "used"], ["overage", "over"]].map(([part, field]) => [headOf("feature", code, part), true, partOf(code, field)])),
    ...codesOf("usage", "metric").map((code) => [headOf("metric", code, "total"), true, (bill) => totalOf(bill, code, metrics)]),
    ...(found.some((bill) => bill.adjustments.length) ? [["adjustments", true, (bill) => bill.adjustments.length]] : []),
    ["state", false, (bill) => h("span", {}, stateOf(bill))],
  ];
}

/** Returns the first bills of a month. */
async function listed(period) {
  const [found, unanswered] = [[], []];
  let cursor = "";
  do {
    const page = await ask("/v1/bills", { period, cursor, limit: LISTED });
    found.push(...page.bills);
    unanswered.push(...Object.entries(page.unanswered));
    cursor = page.next;
  } while (cursor && found.length < LISTED);
  const columns = columnsOf(period, found, await allMetrics());
  const rows = found.sort((one, other) => one.account.localeCompare(other.account)).map((bill) => columns.map(([, , cellOf]) => cellOf(bill)));
  return [
    table(columns.map(([name, isNumber]) => [name, isNumber]), rows, "No bills with usage in this month.", `bills ${period}`, { isWide: true }),
    cursor && h("p", { class: "row tools soft" }, `The table, its order and its file cover the first ${many(found.length, "bill")}. The total and the exports cover all bills.`),
    unanswered.map(([account, reason]) => h("p", { class: "bad" }, `The bill of ${account} can't be computed: ${reason}`)),
  ];
}

/** Returns the accounts that have some days of a month on a bill of the next month. */
function laterBills({ later: listed, later_count: count }, period) {
  const next = later(period, 1);
  return count > 0 && [h("h3", {}, `Not in this total: ${many(count, "bill")} ending in ${nameOf(next)}`),
    h("p", { class: "soft" }, `These accounts have their own billing day, so some days of ${nameOf(period)} are on a later bill. `, count > listed.length && `${number(listed.length)} of them are listed.`),
    table([["account", false], ["billing period (UTC)", false]], listed.map((one) => [link(["bills", one.account], one.account, { period: next }), days(one.period, "UTC")]), "", "", { first: LATER_ROWS })];
}

/** Returns the sums of all bills of a month. */
async function total(period) {
  const found = await ask("/v1/bills/total", { period }, { waitMs: 900_000 }); // it reads each bill, which takes minutes for 100,000
  const isAdjusted = found.features.some((one) => Number(one.adjusted_used) || Number(one.adjusted_over));
  const parts = Object.entries({ used: "used", included: "of it included", over: "of it overage", ...(isAdjusted && { adjusted_used: "adjustments of used", adjusted_over: "adjustments of overage" }) });
  const features = found.features.map((one) => [named("feature", one.feature), ...parts.map(([field]) => amountCell(one[field], one.unit))]);
  const metrics = found.metrics.length > 0 && table([["metric", false], ["total", "mixed"]], found.metrics.map((one) => [named("metric", one.metric), one.total]));
  return [h("p", { class: "soft" }, `${many(found.bills, "bill")}, ${number(found.closed)} closed.`),
    features.length ? [table([["feature", false], ...parts.map(([, name]) => [name, "mixed"])], features), metrics && h("details", {}, h("summary", {}, "Totals of the metrics"), metrics)] : metrics,
    laterBills(found, period)];
}

/** Returns the button that closes a month, for one account or for all, and says what it has done. */
function closing(period, account) {
  const said = h("p", { role: "status" });
  const close = async () => {
    const found = await changing("POST", "/v1/bills/close", { month: period, account });
    const left = Object.entries(found.unanswered).map(([name, reason]) => ` The bill of ${name} stays open: ${reason}`);
    said.replaceChildren(`Closed ${many(found.closed, "bill")}.`, found.running ? ` Still running, and left open: ${many(found.running, "bill")}.` : "", found.lacks_backup ? ` ${NOT_BACKED_UP}` : "", ...left,
      ...account === undefined ? [" ", link(["balances"], "See the month's paid credits", { period }, { class: "in-text" }), "."] : []);
  };
  return h("section", { class: "wide" }, h("h2", {}, `Closing ${nameOf(period)}`),
    h("p", { class: "soft" }, "A closed bill never changes. Late usage and corrections become adjustments on the next bill. ",
      account === undefined && "Once the calendar month has ended, closing also makes its paid credits final, and those of all earlier months. ", "Closing can't be undone."),
    sure(account === undefined ? "Close the month" : "Close this bill", close), said);
}

/** All bills of a month; without a choice, of the last one. */
export async function bills(_, settings) {
  const period = chosenMonth(settings, later(thisMonth("UTC"), -1));
  const { accounts } = await rights();
  if (accounts) return ["Bills", h("h1", {}, "Bills", h("small", {}, "The key is bound to these accounts.")), h("p", { class: "row" }, accounts.map((one) => link(["bills", one], one, { period })))];
  return ["Bills",
    h("h1", {}, "Bills", h("small", {}, `Billing periods that end in ${nameOf(period)}.`)),
    monthLinks(["bills"], period),
    live("Total", () => total(period), { class: "wide" }),
    live("Accounts", () => listed(period), { class: "wide" }, 5_000),
    invoices(await allMetrics(), spanOf(period)),
    closing(period)];
}

/** The bills of an account that end in a month; without a choice, the running one. */
export async function bill([account], settings) {
  const nothing = (otherwise) => (error) => (error.status === 401 ? Promise.reject(error) : otherwise);
  const [metrics, features, billing] = await Promise.all([allMetrics(), allFeatures().catch(nothing([])), ask("/v1/billing", { account }).catch(nothing({}))]);
  const period = chosenMonth(settings) ?? (await ask("/v1/bills", { account })).bills[0].month;
  const zoneOf = (code, among) => among.find((one) => one.code === code)?.time_zone ?? "UTC";
  const zone = (line) => billing.time_zone ?? (line.feature ? zoneOf(line.feature, features) : zoneOf(line.metric, metrics));
  const linkOf = ({ metric, period: { start, end } }) => {
    const own = zoneOf(metric, metrics);
    return metricLink(metric, { from: day(start, own), to: daysLater(lastDay(end, own), 1) }, ["accounts", account, metric]);
  };
  const statement = ({ metric, period: { start, end } }) => act(`Save the statement of ${titleOf("metric", metric)}`,
    async () => saveText(`${account} ${metric} ${period} statement`, "json", await textOf("/v1/statement", { account, metric, from: start, to: end })), "Statement");
  const closes = Object.assign(closing(period, account), { hidden: true });
  const shown = async () => {
    const found = (await ask("/v1/bills", { account, period })).bills;
    if (found.some((one) => one.state === "ended")) closes.hidden = false;
    return found.length ? found.map((one) => [
      h("p", {}, "State: ", stateOf(one)), linesOf(one, zone, linkOf), one.state === "closed" && h("p", { class: "row tools" }, one.usage.map(statement)),
    ]) : [empty("No billing period of this account ends in this month.")];
  };
  return [`Bill of ${account}`,
    h("h1", {}, link(["accounts", account], account), h("small", {}, `Bill for the period that ends in ${nameOf(period)}. `, link(["bills"], "All bills", { period }))),
    monthLinks(["bills", account], period),
    live("Bill", shown, { class: "wide" }),
    await Promise.all(features.filter(({ draws }) => draws.length).map((one) => billSplit(one, { account, period, by: settings.get("by") }))),
    closes];
}
