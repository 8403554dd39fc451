// The overview's part about features: the spend, its chart, the largest customers and the largest changes.

import { sparkline } from "../common/chart.js";
import { amountCell, h, link, table } from "../common/elements.js";
import { change, difference } from "../common/format.js";
import { named } from "../common/names.js";
import { live } from "../common/parts.js";
import { barsOf, chartSpend, comparedSpend, groupLink, headline, settingsOf, spendBefore, spendChart, spendOf, splitTable, stepOf } from "./figures.js";

/** @import {Row, Scope} from "./figures.js" */

const ROWS = 6;

/** @param {Scope} scope */
export const spendLink = (scope) => link(["spend"], named("feature", scope.feature.code), settingsOf(scope));

/**
 * Returns the table of the accounts whose spend has changed most.
 * @param {Scope} scope
 * @param {Row[]} compared
 */
function movers(scope, compared) {
  const sizes = compared.map((row) => ({ ...row, size: Math.abs(Number(row.used) - Number(row.compared)) }));
  const rows = sizes.filter(({ size }) => size).sort((one, other) => other.size - one.size).slice(0, ROWS).map(({ group, used, compared: old = "0" }) =>
    [groupLink(scope, "account", group.account), ...[used, difference(used, old)].map((amount) => amountCell(amount, scope.feature.unit?.name)), change(used, old)]);
  return table([["account", false], ["used", true, false, true], ["difference", true], ["%", true, true]], rows, "No changes.");
}

/**
 * Returns the section of the feature that the overview starts with.
 * @param {Scope} scope
 * @param {string|undefined} key that splits the chart
 */
export const summary = (scope, key) => live(spendLink(scope), async () => {
  const { feature, span } = scope;
  const [course, now] = await Promise.all([chartSpend(scope, key), comparedSpend(scope, { group_by: "account", limit: ROWS })]);
  const then = now.compared === undefined ? null : { used: now.compared, rows: [] };
  return [headline(scope, course, then), spendChart(scope, course, key),
    h("div", { class: "halves" },
      h("div", {}, h("h3", {}, "Largest customers"), splitTable(feature, { used: now.used, rows: now.rows.filter(({ used }) => Number(used)).slice(0, ROWS) }, "account", (value) => groupLink(scope, "account", value))),
      then && h("div", {}, h("h3", {}, "Largest changes"), movers(scope, now.rows))),
    h("p", { class: "row tools soft" }, link(["spend"], `All spend of ${span.name}`, settingsOf(scope)), "·", link(["balances"], "Paid credits outstanding", { feature: feature.code }))];
}, { class: "wide" });

/**
 * Returns the content of another feature's tile; null if the feature is unused.
 * @param {Scope} scope
 */
export async function featureTile(scope) {
  const [now, then] = await Promise.all([spendOf(scope, { by: stepOf(scope.span) }), spendBefore(scope)]);
  return Number(now.used) || Number(then?.used) ? [headline(scope, now, then), sparkline(barsOf(scope, now))] : null;
}
