// The roll-forward on the balances screen: what became of paid credits in a calendar month, and the payments behind it.

import { ask, textOf } from "../common/api.js";
import { amountCell, amountText, badge, empty, h, link, moment, saveText, table } from "../common/elements.js";
import { day } from "../common/format.js";
import { titleOf } from "../common/names.js";
import { act, live } from "../common/parts.js";
import { nameOf } from "../common/spans.js";

/**
 * @import {Feature} from "../spend/figures.js"
 * @typedef {{kind: string, month: ?string, amount: string, time: ?string, label: ?string, stripe_id: ?string, is_by_hand: boolean}} Movement
 * @typedef {{account: string, currency: ?string, movements: Movement[]} & Record<string, any>} Line
 * @typedef {{unknown: ?string, is_final: boolean, lines: Line[], debts: Array<{open: string, written_off: string}>}} Part
 */

const RENEWED_MS = 60_000; // an open month is read from every paying account
/** @type {Record<string, string>} */
const ROWS = {
  opening: "Owed at the start", bought: "Bought", used: "Used", expired: "Expired", refunded: "Refunded", lost: "Lost in disputes", written_off: "Written off",
  corrections: "Corrections of earlier months", closing: "Owed at the end",
};
const PAYMENTS = ["bought", "refunded", "lost"];

/** @param {Feature} feature */
const creditsOf = ({ unit }) => unit?.name ?? "credits";

/** @param {?string} month */
const earlier = (month) => (month ? nameOf(month) : "over a year ago");

/**
 * Returns the tables of a feature's month.
 * @param {Feature} feature
 * @param {string} month
 * @param {Part} part
 */
function tablesOf(feature, month, { unknown, lines, debts }) {
  if (unknown) return empty(`This month can't be told: ${unknown}.`);
  const cell = (/** @type {string} */ amount, /** @type {Line} */ line) => amountCell(amount, line.currency ?? creditsOf(feature));
  const rows = Object.entries(ROWS).map(([name, words]) => [/^(opening|closing)$/.test(name) ? h("strong", {}, words) : words, ...lines.map((line) => cell(line[name], line))]);
  const corrections = lines.flatMap((line) => line.movements.filter((one) => one.month !== month).map((one) => [earlier(one.month), ROWS[one.kind], cell(one.amount, line)]));
  const columns = lines.map((line) => [line.currency ?? `${creditsOf(feature)} without a price`, true]);
  return [lines.length > 0 && h("div", { class: "history" }, table([["paid credits", false], ...columns], rows, "", `${feature.code} roll-forward ${month}`)),
    lines.some((line) => ["used", "expired", "written_off"].some((name) => Number(line[name]) > 0))
      && h("p", { class: "soft" }, "A positive amount of used, expired or written-off credits reverses an earlier one, for example because those credits were refunded."),
    corrections.length > 0 && [h("h3", {}, "Corrections"), table([["of", false], ["what", false], ["amount", true]], corrections, "")],
    debts.map(({ open, written_off }) => h("p", {}, "Apart from these amounts, customers had a debt of ", amountText(open, feature.unit?.name), " at the end. ",
      Number(written_off) !== 0 && ["Erasures have written off ", amountText(written_off, feature.unit?.name), " of debt."]))];
}

/**
 * Returns what to show for a feature without figures: the features that have some.
 * @param {string} month
 */
async function elsewhere(month) {
  const { features } = await ask("/v1/roll-forward", { month }).catch(() => ({ features: [] })); // the key may cover only this feature
  return [empty("No account had paid credits or debt of this feature in this month."),
    features.map((/** @type {{feature: string}} */ { feature }) => h("p", {}, link(["balances"], `See the paid credits of ${titleOf("feature", feature)}`, { feature, period: month })))];
}

/**
 * Returns a month's figures.
 * @param {Feature} feature
 * @param {string} month
 */
async function figures(feature, month) {
  const found = await ask("/v1/roll-forward", { feature: feature.code, month });
  return [h("p", { class: "soft" }, "A credit is worth what was paid for it, without tax. The month is the calendar month, whatever the billing days. ",
    found.is_final ? badge("final") : [badge("may change", "warn"), " until you ", link(["bills"], "close the month", { period: month }, { class: "in-text" }), "."]),
  ...found.features.flatMap((/** @type {Part} */ one) => tablesOf(feature, month, one)), !found.features.length && await elsewhere(month)];
}

/**
 * Returns each payment, refund and lost dispute of a month.
 * @param {Feature} feature
 * @param {string} month
 */
async function payments(feature, month) {
  const found = await ask("/v1/roll-forward", { feature: feature.code, month, by_account: true });
  /** @type {Line[]} */
  const lines = found.features.flatMap((/** @type {Part} */ one) => one.lines);
  const paid = lines.flatMap((line) => line.movements.filter(({ kind }) => PAYMENTS.includes(kind)).map((one) => ({ line, ...one })));
  const rows = paid.sort((one, other) => Date.parse(one.time ?? "") - Date.parse(other.time ?? "") || 0).map((one) => [
    one.time ? moment(one.time, day(one.time, feature.time_zone)) : "",
    link(["balances"], one.line.account, { feature: feature.code, account: one.line.account }),
    h("span", {}, ROWS[one.kind], one.label && `: ${one.label}`, one.is_by_hand && [" ", badge("lowered by hand", "warn")], one.month !== month && [" ", badge(`corrects ${earlier(one.month)}`, "warn")]),
    one.stripe_id ?? badge("none", "plain"), amountCell(one.amount, one.line.currency ?? creditsOf(feature))]);
  return [h("p", { class: "soft" }, "Stripe's totals also have tax, fees and subscriptions. A row without Stripe's id was granted by hand, or its account is erased. Stripe may know nothing of a grant that was lowered by hand."),
    table([["date", false], ["account", false], ["what", false], ["Stripe's id", false], ["amount", true]], rows, "Nothing was bought or paid back in this month.", `${feature.code} payments ${month}`)];
}

/**
 * Returns the sections of a month's roll-forward.
 * @param {Feature} feature
 * @param {string} month
 */
export function rollForward(feature, month) {
  const save = (/** @type {string} */ by) => async () => saveText(`${feature.code} roll-forward by ${by} ${month}`, "csv", await textOf("/v1/roll-forward/export", { feature: feature.code, month, by }));
  const files = h("p", { class: "row" }, act("Export by account", save("account")), act("Export by grant", save("grant")));
  return [live(`Paid credits in ${nameOf(month)}`, async () => [...await figures(feature, month), files], { class: "wide" }, RENEWED_MS),
    live("Payments and refunds", () => payments(feature, month), { class: "wide" }, RENEWED_MS)];
}
