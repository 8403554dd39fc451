// The balances screen: the paid credits of all accounts, or what one account's balance consists of and how it came about.

import { ask, isUnknown, textOf } from "../common/api.js";
import { address, amountCell, amountText, badge, empty, figure, h, link, moment, saveText, table } from "../common/elements.js";
import { day, dayInWords, endInWords, isCurrency, lastDay, many } from "../common/format.js";
import { titleOf } from "../common/names.js";
import { act, form, live } from "../common/parts.js";
import { chosenMonth, days, later, monthLinks, nameOf, thisMonth } from "../common/spans.js";
import { choiceOf, withoutFeatures } from "../spend/choices.js";
import { stateOf } from "./lines.js";
import { rollForward } from "./roll_forward.js";

/**
 * @import {Feature} from "../spend/figures.js"
 * @typedef {{kind: string, amount: string, paid: boolean, label: ?string, plan: ?string}} Part
 * @typedef {Part & {left: string, rolled_over: string, ends: ?string}} Source
 * @typedef {{feature: Feature, account: string, zone: string}} Holder
 */

/** @type {Record<string, string>} */
const KINDS = {
  allowance: "Allowance", grant: "Credits", used: "Used", expired: "Expired", refunded: "Refunded", moved: "Moved between accounts", debt_paid: "Debt paid",
  paused: "Paused or resumed", reserved: "Kept for a reservation", unlimited: "Covered without a limit", correction: "Correction of an earlier month",
};

/** @param {Part} part */
function partName({ kind, label, plan, paid }) {
  const source = label || (plan && titleOf("plan", plan));
  return h("span", {}, KINDS[kind] ?? kind, source && `: ${source}`, paid && [" ", badge("paid")]);
}

/**
 * Returns what is left now, and of which allowances and grants.
 * @param {Holder} holder
 */
async function holdings({ feature, account, zone }) {
  const [question, unit] = [{ account, feature: feature.code }, feature.unit?.name];
  const [{ left, held, debt }, { sources }] = await Promise.all([ask("/v1/entitlements", question), ask("/v1/balance-history", question)]);
  const endOf = (/** @type {Source} */ { kind, ends }) => (ends ? (kind === "allowance" ? `resets ${dayInWords(ends, zone)}` : `last day ${endInWords(ends, zone)}`) : "never expires");
  const rows = sources.map((/** @type {Source} */ one) => [
    h("span", {}, partName(one), h("small", {}, endOf(one), Number(one.rolled_over) > 0 && [", includes ", amountText(one.rolled_over, unit, "down"), " rolled over"])),
    amountCell(one.amount, unit), amountCell(one.left, unit, "down")]);
  return [left === null ? h("p", { class: "figure" }, "no limit") : figure(left, " left", unit, "down"),
    Number(held) > 0 && h("p", {}, "Reservations hold another ", amountText(held, unit), " of these amounts."),
    Number(debt) > 0 && h("p", {}, "The next credits first pay a debt of ", amountText(debt, unit, "up"), "."),
    rows.length > 0 && table([["from", false], ["amount", true], ["left", true]], rows)];
}

/**
 * Returns a month's history. An entry adds up the usage of many days, so there is no balance between two entries.
 * @param {Holder} holder
 * @param {string} month
 */
async function monthHistory({ feature, account, zone }, month) {
  const [found, unit] = [await ask("/v1/balance-history", { account, feature: feature.code, period: month }), feature.unit?.name];
  const { start, end } = found.period;
  if (start === end) return empty("No billing period of this account ends in this month.");
  if (found.unknown) return empty(found.unknown);
  const dayOf = (/** @type {string} */ time) => moment(time, Date.parse(time) < Date.parse(end) ? day(time, zone) : lastDay(end, zone));
  const entries = found.entries.map((/** @type {Part & {time: string}} */ one) => [partName(one), h("span", {}, one.kind === "used" && "up to ", dayOf(one.time)), amountCell(one.amount, unit)]);
  const isRunning = found.state === "running";
  const [opening, closing] = [[dayOf(start), "Opening balance", found.opening], isRunning ? ["", "Balance now", found.closing] : [dayOf(end), "Closing balance", found.closing]]
    .map(([date, name, amount]) => [h("strong", {}, name), date, amountCell(amount, unit, "down")]);
  const notes = [[found.paid_closing, " of the balance is paid credits. ", "down"], [found.rolled_over, " of the balance rolled over. ", "down"], [found.over, " of overage was used beyond the balance. "]];
  return [h("p", {}, `${days(found.period, zone)} `, stateOf(found)),
    h("div", { class: "history" }, table([["entry", false], ["date", false], ["amount", true]], [opening, ...entries, closing], "", `${account} ${feature.code} balance ${month}`, { first: Infinity })),
    h("p", { class: "soft" }, notes.filter(([amount]) => Number(amount)).map(([amount, words, rounding]) => [amountText(amount, unit, rounding), words]), found.is_unlimited && "Unlimited amounts are no part of the balance. ",
      isCurrency(unit) && "Each amount is rounded by itself, and a balance is rounded down. Tooltips and the file have all digits.")];
}

/**
 * Returns the paid credits of all accounts now.
 * @param {Feature} feature
 */
async function outstanding({ code, unit }) {
  const found = await ask("/v1/paid-credits", { feature: code });
  return [figure(found.outstanding, "", unit?.name, "down"), h("p", { class: "soft" }, `Paid credits of ${many(found.accounts, "account")}, at face value.`)];
}

/**
 * Returns the sections about all accounts.
 * @param {Feature} feature
 * @param {string} month
 */
function ofAllAccounts(feature, month) {
  const present = thisMonth(feature.time_zone);
  const save = async () => saveText(`${feature.code} balances ${month}`, "csv", await textOf("/v1/balance-history/export", { feature: feature.code, month }));
  const open = (/** @type {{holder: string}} */ { holder }) => location.assign(address(["balances"], { feature: feature.code, account: holder }));
  return [monthLinks(["balances"], month, { feature: feature.code }, present),
    ...rollForward(feature, month),
    live("Outstanding now", () => outstanding(feature), { class: "wide" }),
    h("section", {}, h("h2", {}, "All accounts"), h("p", {}, "The file has each account's billing month, also with its allowances and gifts: the opening balance, what was granted, used and expired, and the closing balance, with paid credits apart."),
      act(`Export the balances of ${nameOf(month)}`, save)),
    h("section", {}, h("h2", {}, "One account"), form([["holder", "Its name", { required: true }]], "Show its balance", open))];
}

/**
 * The balances of a feature.
 * @param {string[]} _
 * @param {URLSearchParams} settings
 */
export async function balances(_, settings) {
  const { feature, account, links, mayReadAll } = await choiceOf("balances", settings);
  if (!feature) return withoutFeatures("Balances");
  const name = titleOf("feature", feature.code);
  if (!account) {
    return ["Balances", h("h1", {}, "Balances", h("small", {}, `${name}: what customers have bought and not yet used. Only grants that are marked as paid count.`)),
      links, ofAllAccounts(feature, chosenMonth(settings, later(thisMonth(feature.time_zone), -1)))];
  }
  if (await isUnknown(account)) throw new Error(`no account has the name ${account}`); // a default allowance would make a balance up
  const [billing, { bills: [running] }] = await Promise.all([ask("/v1/billing", { account }), ask("/v1/bills", { account })]);
  const [holder, month] = [{ feature, account, zone: billing.time_zone ?? feature.time_zone }, chosenMonth(settings, running.month)];
  return [`Balance of ${account}`,
    h("h1", {}, link(["accounts", account], account, {}, { class: "in-text" }), " › Balance", h("small", {}, link(["bills", account], "Its bill", { period: month }), " · ", link(["spend"], "Its spend", { feature: feature.code, account }),
      mayReadAll && [" · ", link(["balances"], "All accounts", { feature: feature.code })])),
    links,
    live(`${name} now`, () => holdings(holder), { class: "wide" }),
    monthLinks(["balances"], month, { feature: feature.code, account }, running.month),
    live("History", () => monthHistory(holder, month), { class: "wide" })];
}
