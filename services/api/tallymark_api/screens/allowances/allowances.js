// The tiles that show what an account has of each feature: what is used and left, and where its recent pace leads.

import { ask } from "../common/api.js";
import { amountText, badge, figure, h, meter } from "../common/elements.js";
import { day, dayInWords, difference, endInWords, inCents, inUnit, many } from "../common/format.js";
import { named } from "../common/names.js";
import { live } from "../common/parts.js";

const NEARLY = 0.8; // of what is included

/** Returns an entitlement's limit in words. */
export const limitOf = ({ limit, max_overage: most, unit }) => (limit === "hard" ? "Hard limit." : `Soft limit${most === null ? "" : `, up to ${inUnit(most, unit)} of overage`}.`);

/** Returns an estimated amount, without the digits that nobody can know. */
const about = (amount, unit) => inCents(Number(amount).toLocaleString("en", { maximumSignificantDigits: 3, useGrouping: false }), unit);

/** Returns when an allowance runs out, and where the month ends; nothing while there is too little usage to go by. */
function estimateOf({ estimate, unit }, zone) {
  if (!estimate) return null;
  const { per_day: pace, runs_out_at: runsOut, month_total: total, month_ends_at: end, days } = estimate;
  return h("div", { class: "estimate" },
    h("p", {}, badge("estimate", "plain"), " ", runsOut && h("strong", { class: "warn" }, `Runs out around ${day(runsOut, zone)}. `),
      `About ${about(total, unit)} used by the month's end, on ${endInWords(end, zone)}.`),
    h("p", { class: "soft" }, Number(pace) ? `At about ${about(pace, unit)} a day, the average of the last ${many(days, "day")}.` : `Nothing was used on the last ${many(days, "day")}.`));
}

function balance(found, zone) {
  const { period_used: used, period_overage: over, period_amount: whole } = found;
  const shown = (amount, rounding) => amountText(amount, found.unit, rounding);
  const parts = Number(over) > 0 && h("p", {}, shown(difference(used, over)), " included + ", badge([shown(over), " overage"], "warn"));
  const debt = Number(found.debt) > 0 && h("p", {}, badge([shown(found.debt, "up"), " debt"], "bad"), " The next credits pay it first.");
  if (found.left === null) return [h("p", { class: "figure" }, "no limit"), h("p", {}, shown(used), " used"), parts, debt];
  if (!Number(found.amount)) {
    return [h("p", { class: "figure" }, "none"), h("p", { class: "soft" }, "No plan or credits include it now."), Number(used) > 0 && h("p", {}, shown(used), " used"), parts, debt];
  }
  const part = 1 - Number(found.left) / (Number(whole) || 1);
  return [
    figure(found.left, " left", found.unit, "down"),
    meter(part, !found.allowed ? "bad" : part >= NEARLY ? "warn" : ""),
    h("p", {}, shown(used), Number(whole) > 0 && [" of ", shown(whole)], " used ", !found.allowed && badge("refused now", "bad")),
    parts,
    debt,
    h("p", { class: "soft" }, Number(found.rolled_over) > 0 && ["Includes ", shown(found.rolled_over, "down"), " rolled over. "], Number(found.held) > 0 && [shown(found.held), " reserved. "],
      limitOf(found), found.resets_at && ` Resets on ${dayInWords(found.resets_at, zone)}.`),
  ];
}

/**
 * Returns the tile of a feature that metrics draw on.
 * @param {string} zone of the account's days
 * @param {() => Promise<Array>} more returns the end of the tile
 */
export const allowance = (account, feature, zone, more) => live(named("feature", feature), async () => {
  const [found, end] = await Promise.all([ask("/v1/entitlements", { account, feature }), more()]);
  return [balance(found, zone), estimateOf(found, zone), end];
});

/** Returns one tile for the features that no metric draws on: a switch is on or off, and seats are a number. */
export const switches = (account, features) => live("Access", async () => {
  const { entitlements } = await ask("/v1/entitlements/all", { account });
  const stateOf = ({ allowed, amount, unit }) => (Number(amount) ? h("strong", {}, inUnit(amount, unit)) : allowed ? badge("on") : badge("off", "plain"));
  return h("dl", { class: "facts" }, features.filter(({ code }) => Object.hasOwn(entitlements, code)).map(({ code }) =>
    h("div", {}, h("dt", {}, named("feature", code)), h("dd", {}, stateOf(entitlements[code])))));
});
