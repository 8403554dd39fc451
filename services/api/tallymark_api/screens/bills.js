// The bill screens: reviewing and closing a month's bills, and one account's bill.

import { allFeatures, allMetrics, ask, textOf } from "./api.js";
import { amountCell, h, link, saveText, table } from "./elements.js";
import { day, inUnit, isCurrency, many, number, sum } from "./format.js";
import { invoices } from "./invoices.js";
import { linesOf, stateOf } from "./lines.js";
import { act, changing, live, sure } from "./parts.js";
import { daysLater, later, nameOf, spanOf, thisMonth } from "./spans.js";
import { planInWords } from "./terms.js";

const LISTED = 200; // bills, at least

const monthOf = (settings, otherwise) => (/^\d{4}-(0[1-9]|1[0-2])$/.test(settings.get("period") ?? "") ? settings.get("period") : otherwise);

const monthLinks = (parts, period) => h("nav", { class: "row wide", "aria-label": "Month" },
  link(parts, "←", { period: later(period, -1) }, { class: "step", "aria-label": `Before ${nameOf(period)}` }),
  h("strong", {}, nameOf(period)),
  period <= thisMonth("UTC") && link(parts, "→", { period: later(period, 1) }, { class: "step", "aria-label": `After ${nameOf(period)}` }));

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
  const amounts = (bill) => [...bill.usage.map((line) => `${line.metric} ${number(line.total)}`), ...bill.features.filter((line) => Number(line.over)).map((line) => `${line.feature} ${inUnit(line.over, line.unit)} over`)];
  const hasPlans = found.some((bill) => bill.plans.length);
  const costly = [...new Map(found.flatMap((bill) => bill.features).filter(({ unit }) => isCurrency(unit)).map(({ feature, unit }) => [feature, unit]))].sort();
  const costs = (bill) => costly.map(([feature, unit]) => amountCell(sum(bill.features.filter((line) => line.feature === feature).map(({ used }) => used)), unit));
  const rows = found.sort((one, other) => one.account.localeCompare(other.account)).map((bill) => [
    link(["bills", bill.account], bill.account, { period }), h("span", {}, stateOf(bill)), ...(hasPlans ? [bill.plans.map(planInWords).join("; ")] : []), amounts(bill).join(", "), ...costs(bill), bill.adjustments.length]);
  return [
    table([["account", false], ["state", false], ...(hasPlans ? [["plans", false]] : []), ["lines", false], ...costly.map(([feature]) => [`cost of ${feature}`, true]), ["adjustments", true]], rows, "No bills with usage in this month."),
    cursor && h("p", { class: "soft" }, `Showing ${many(found.length, "bill")}. The export contains all bills.`),
    unanswered.map(([account, reason]) => h("p", { class: "bad" }, `The bill of ${account} can't be computed: ${reason}`)),
  ];
}

/** Returns the button that closes a month, for one account or for all, and says what it has done. */
function closing(period, account) {
  const said = h("p", { role: "status" });
  const close = async () => {
    const found = await changing("POST", "/v1/bills/close", { month: period, account });
    const left = Object.entries(found.unanswered).map(([name, reason]) => ` The bill of ${name} stays open: ${reason}`);
    said.replaceChildren(`Closed ${many(found.closed, "bill")}.`, found.running ? ` Still running, and left open: ${many(found.running, "bill")}.` : "", ...left);
  };
  return h("section", { class: "wide" }, h("h2", {}, "Closing"),
    h("p", { class: "soft" }, "A closed bill never changes. Late usage and corrections become adjustments on the next bill. Closing can't be undone."),
    sure(account === undefined ? "Close the month" : "Close this bill", close), said);
}

/** All bills of a month; without a choice, of the last one. */
export async function bills(_, settings) {
  const period = monthOf(settings, later(thisMonth("UTC"), -1));
  return ["Bills",
    h("h1", {}, "Bills", h("small", {}, `Billing periods that end in ${nameOf(period)}.`)),
    monthLinks(["bills"], period),
    live("Accounts", () => listed(period), { class: "wide" }, 5_000),
    invoices(await allMetrics(), spanOf(period)),
    closing(period)];
}

/** The bills of an account that end in a month; without a choice, the running one. */
export async function bill([account], settings) {
  const nothing = (otherwise) => (error) => (error.status === 401 ? Promise.reject(error) : otherwise);
  const [metrics, features, billing] = await Promise.all([allMetrics(), allFeatures().catch(nothing([])), ask("/v1/billing", { account }).catch(nothing({}))]);
  const period = monthOf(settings) ?? (await ask("/v1/bills", { account })).bills[0].month;
  const zoneOf = (code, among) => among.find((one) => one.code === code)?.time_zone ?? "UTC";
  const zone = (line) => billing.time_zone ?? (line.feature ? zoneOf(line.feature, features) : zoneOf(line.metric, metrics));
  const named = ({ metric, period: { start, end } }) => {
    const own = zoneOf(metric, metrics);
    return link(["accounts", account, metric], metric, { from: day(start, own), to: daysLater(day(Date.parse(end) - 1, own), 1) });
  };
  const statement = ({ metric, period: { start, end } }) => act(`Save the statement of ${metric}`,
    async () => saveText(`${account} ${metric} ${period} statement`, "json", await textOf("/v1/statement", { account, metric, from: start, to: end })), "Statement");
  const closes = Object.assign(closing(period, account), { hidden: true });
  const shown = async () => {
    const found = (await ask("/v1/bills", { account, period })).bills;
    if (found.some((one) => one.state === "ended")) closes.hidden = false;
    return found.length ? found.map((one) => [
      h("p", {}, "State: ", stateOf(one)), linesOf(one, zone, named), one.state === "closed" && h("p", { class: "row tools" }, one.usage.map(statement)),
    ]) : [h("p", { class: "soft" }, "No billing period of this account ends in this month.")];
  };
  return [`Bill of ${account}`,
    h("h1", {}, link(["accounts", account], account), h("small", {}, `Bill for the period that ends in ${nameOf(period)}. `, link(["bills"], "All bills", { period }))),
    monthLinks(["bills", account], period),
    live("Bill", shown, { class: "wide" }),
    closes];
}
