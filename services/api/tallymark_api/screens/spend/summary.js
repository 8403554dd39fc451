// The overview's part about features: the spend, its chart, the largest customers and the largest changes.

import { sparkline } from "../common/chart.js";
import { amountCell, h, link, table } from "../common/elements.js";
import { change, difference, many } from "../common/format.js";
import { named } from "../common/names.js";
import { live } from "../common/parts.js";
import { barsOf, groupLink, headline, settingsOf, spendBefore, spendChart, spendOf, splitTable, stepOf } from "./figures.js";

/** @import {Row, Scope} from "./figures.js" */

const ROWS = 6;
const COMPARED = 20_000; // accounts of each range

/** @param {Scope} scope */
export const spendLink = (scope) => link(["spend"], named("feature", scope.feature.code), settingsOf(scope));

/**
 * Returns the table of the accounts whose spend has changed most. An account that a cut ranking lacks has an unknown change, and is left out.
 * @param {Scope} scope
 * @param {Row[][]} rankings of the range, and of the range before
 */
function movers(scope, rankings) {
  const [now, then] = rankings.map((rows) => new Map(rows.map(({ group, used }) => [group.account, used])));
  const cut = [now, then].filter(({ size }) => size >= COMPARED);
  const known = [...new Set([...now.keys(), ...then.keys()])].filter((account) => cut.every((ranking) => ranking.has(account)));
  const sizes = known.map((account) => ({ account, size: Math.abs(Number(now.get(account) ?? 0) - Number(then.get(account) ?? 0)) }));
  const rows = sizes.filter(({ size }) => size).sort((one, other) => other.size - one.size).slice(0, ROWS).map(({ account }) => {
    const [used, old] = [now.get(account) ?? "0", then.get(account) ?? "0"];
    return [groupLink(scope, "account", account), ...[used, difference(used, old)].map((amount) => amountCell(amount, scope.feature.unit?.name)), change(used, old)];
  });
  return [table([["account", false], ["used", true, false, true], ["difference", true], ["%", true, true]], rows, "No changes."),
    cut.length > 0 && h("p", { class: "row tools soft" }, `Among the largest ${many(COMPARED, "account")}.`)];
}

/**
 * Returns the section of the feature that the overview starts with. It makes three requests.
 * @param {Scope} scope
 * @param {string|undefined} key that splits the chart
 */
export const summary = (scope, key) => live(spendLink(scope), async () => {
  const { feature, span } = scope;
  const ranking = { group_by: "account", limit: COMPARED };
  const [course, now, then] = await Promise.all([spendOf(scope, { by: stepOf(span), group_by: key }), spendOf(scope, ranking), spendBefore(scope, ranking)]);
  return [headline(scope, course, then), spendChart(scope, course, key),
    h("div", { class: "halves" },
      h("div", {}, h("h3", {}, "Largest customers"), splitTable(feature, { used: now.used, rows: now.rows.slice(0, ROWS) }, "account", (value) => groupLink(scope, "account", value))),
      then && !now.isBilled && h("div", {}, h("h3", {}, "Largest changes"), movers(scope, [now.rows, then.rows]))),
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
