// The section with an account's rules for recharges, and its open recharge.

import { ask } from "../common/api.js";
import { badge, h, table } from "../common/elements.js";
import { dayInWords, endInWords, inUnit } from "../common/format.js";
import { named } from "../common/names.js";
import { live } from "../common/parts.js";

/**
 * @typedef {{below: string, credits: string, price: string, currency: string, monthly_max: string, spent: string, resets_at: string,
 *   paused_by: ?keyof typeof PAUSED, failures: number, retry_at: ?string}} Rule
 * @typedef {{id: string, credits: string, price: string, currency: string, opened_at: string, posted_at: ?string, is_overdue: boolean}} Recharge
 * @typedef {{feature: string, rule: ?Rule, open: ?Recharge}} State
 */

const PAUSED = { failures: "Three payments in a row have failed.", join: "The account was joined into another one.", restore: "The server was restored from a backup." };

/**
 * @param {Rule} rule
 * @param {string} zone
 */
function stateOf({ paused_by: cause, retry_at: retry, failures }, zone) {
  if (cause) return h("span", {}, badge("paused", "warn"), h("small", {}, `${PAUSED[cause]} Setting the rule again resumes it.`));
  const failed = failures ? "A payment has failed. " : "";
  return h("span", {}, badge("active"), retry && h("small", {}, `${failed}No recharge before ${dayInWords(retry, zone)}.`));
}

/**
 * @param {Rule} rule
 * @param {string|undefined} unit
 * @param {string} zone
 */
const cellsOf = (rule, unit, zone) => [
  inUnit(rule.below, unit), `${inUnit(rule.credits, unit)} for ${inUnit(rule.price, rule.currency)}`,
  h("span", {}, `${inUnit(rule.spent, rule.currency)} of ${inUnit(rule.monthly_max, rule.currency)}`, h("small", {}, `until ${endInWords(rule.resets_at, zone)}`)),
  stateOf(rule, zone),
];

/**
 * @param {string} feature
 * @param {Recharge} open
 * @param {string|undefined} unit
 * @param {string} zone
 */
const openLine = (feature, open, unit, zone) => h("p", {},
  open.is_overdue ? badge("overdue", "bad") : badge("open", "plain"), " ", named("feature", feature),
  `: a recharge of ${inUnit(open.credits, unit)} for ${inUnit(open.price, open.currency)} has waited for its payment since ${dayInWords(open.opened_at, zone)}.`,
  !open.posted_at && " It is no longer posted.", h("br"), h("small", { class: "id" }, open.id));

/**
 * Returns the section, which is hidden while the account has neither a rule nor an open recharge.
 * @param {string} account
 * @param {(feature: string) => string|undefined} unitOf
 * @param {(feature: string) => string} zoneOf
 * @param {string[]} features the codes of those whose rules are shown
 */
export function rechargeSection(account, unitOf, zoneOf, features) {
  const section = live("Recharges", async () => {
    /** @type {{recharges: State[]}} */
    const { recharges } = await ask("/v1/recharges", { account }).catch((/** @type {Error} */ error) => {
      section.hidden = false;
      throw error;
    });
    const found = recharges.filter(({ feature }) => features.includes(feature));
    section.hidden = !found.length;
    const rows = found.flatMap(({ feature, rule }) => (rule ? [[named("feature", feature), ...cellsOf(rule, unitOf(feature), zoneOf(feature))]] : []));
    return [
      table([["feature", false], ["below", false], ["buys", false], ["this month", false], ["rule", false]], rows, "No rule."),
      found.map(({ feature, open }) => open && openLine(feature, open, unitOf(feature), zoneOf(feature))),
    ];
  }, { class: "wide", hidden: true });
  return section;
}
