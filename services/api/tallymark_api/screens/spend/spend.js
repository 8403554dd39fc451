// The spend screen: what all accounts, or one, have used of a feature, by day, dimension, metric and customer. Also the same split of bills.

import { allMetrics, ask, billingZoneOf, isInternal } from "../common/api.js";
import { amountText, h, link } from "../common/elements.js";
import { number } from "../common/format.js";
import { named, titleOf } from "../common/names.js";
import { live } from "../common/parts.js";
import { chosen, spanLinks } from "../common/spans.js";
import { chips, choiceOf, withoutFeatures } from "./choices.js";
import { chartSpend, fileOf, groupLink, headline, keysOf, settingsOf, spendBefore, spendChart, spendOf, splitTable, valueName } from "./figures.js";

/** @import {Feature, Scope, Spend} from "./figures.js" */

const LISTED = 1_000; // rows of a table

/** @param {Spend} spend */
const cutNote = ({ rows }) => rows.length >= LISTED && h("p", { class: "row tools soft" }, `The table and its file have the largest ${number(LISTED)} rows.`);

/**
 * @param {Scope} scope
 * @param {string} key
 * @param {boolean} isWide
 */
const split = (scope, key, isWide) => live(`By ${key === "account" ? "customer" : key}`, async () => {
  const found = await spendOf(scope, { group_by: key, limit: LISTED });
  return [splitTable(scope.feature, found, key, (value) => groupLink(scope, key, value), fileOf(scope, key)), cutNote(found)];
}, { class: isWide && "wide" });

/**
 * A feature's spend in a range. A click on a day, a value or a customer narrows it down.
 * @param {string[]} _
 * @param {URLSearchParams} settings
 */
export async function spend(_, settings) {
  const { feature, account, links, mayReadAll } = await choiceOf("spend", settings);
  if (!feature) return withoutFeatures("Spend");
  const [span, keys] = [chosen(settings, feature.time_zone, await billingZoneOf(account)), keysOf(feature, await allMetrics())];
  const [scope, key] = [{ feature, span, account }, keys.find((one) => one === settings.get("by")) ?? keys[0]];
  // A dimension that only refines the price, such as `priced_as`, gets a table when somebody chooses it.
  const isTelling = (/** @type {string} */ one) => !isInternal(one) && !feature.draws.some((draw) => draw.else_by && draw.by === one);
  const tables = [...new Set([key, ...(account ? [] : ["account"]), ...keys.filter(isTelling)])].filter(Boolean);
  const course = live(`${titleOf("feature", feature.code)} in ${span.name}`, async () => {
    const [now, then] = await Promise.all([chartSpend(scope, key), spendBefore(scope)]);
    return [headline(scope, now, then), chips("Split the chart", keys, key, (by) => [["spend"], `by ${by}`, { ...settingsOf(scope), by }]), spendChart(scope, now, key)];
  }, { class: "wide" });
  return [account ? `Spend of ${account}` : "Spend",
    h("h1", {}, account ? [link(["accounts", account], account, {}, { class: "in-text" }), " › Spend"] : "Spend", h("small", {},
      `Included usage and overage together, at the rates that customers pay, with any markup, by calendar days in ${feature.time_zone}. `, link(account ? ["bills", account] : ["bills"], "Bills", { period: span.period?.length === 7 && span.period }), " follow billing months. ",
      account && mayReadAll && link(["spend"], "All accounts", settingsOf({ feature, span })))),
    links,
    spanLinks(span, feature.time_zone, ["spend"], { feature: feature.code, account, by: settings.get("by") }),
    course,
    tables.map((one, index) => split(scope, one, index % 2 === 0 && index === tables.length - 1))];
}

/**
 * Returns the section that splits a feature's line on an account's bills of a month. It is hidden while the feature is unused.
 * @param {Feature} feature
 * @param {{account: string, period: string, by: ?string}} choice
 */
export async function billSplit(feature, { account, period, by }) {
  const keys = keysOf(feature, await allMetrics());
  const key = keys.find((one) => one === by) ?? keys[0];
  if (!key) return null;
  const section = live(`${titleOf("feature", feature.code)} by ${key}`, async () => {
    /** @type {Spend} */
    const found = await ask("/v1/spend", { feature: feature.code, account, period, billed: "true", group_by: key, limit: LISTED });
    section.hidden = !found.rows.length;
    return [h("p", {}, h("strong", {}, amountText(found.used, feature.unit?.name)), " used, with any later adjustments of this bill."),
      chips(`Split ${feature.code}`, keys, key, (one) => [["bills", account], `by ${one}`, { period, by: one }]),
      splitTable(feature, found, key, (value) => (key === "metric" ? named("metric", value) : valueName(value)), `${account} ${feature.code} bill ${period} by ${key}`), cutNote(found)];
  }, { class: "wide" });
  return section;
}
