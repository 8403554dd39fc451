// A feature's spend as a total, a chart and tables. The overview, the spend screen and the bills share them.

import { ask, nullIfDropped } from "../common/api.js";
import { chart } from "../common/chart.js";
import { nowMs } from "../common/clock.js";
import { address, amountCell, amountText, badge, barCell, figure, h, link, table } from "../common/elements.js";
import { change, day, difference, many, sum } from "../common/format.js";
import { named, titleOf } from "../common/names.js";
import { asked, before, boundsOf, later } from "../common/spans.js";

/**
 * @typedef {{code: string, time_zone: string, unit?: {name: string}, draws: {metric: string, by?: string, else_by?: string}[]}} Feature
 * @typedef {{code: string, dimensions: {key: string}[]}} Metric
 * @typedef {{from: string, to: string, name: string, by: string, period?: string, zone?: ?string, settings: object, filters: Record<string, string>}} Span
 * @typedef {{group: Record<string, string>, used: string, compared?: string, is_others?: boolean}} Row
 * @typedef {{used: string, rows: (Row & {period: ?{start: string}})[], compared?: string, other_groups?: number, isBilled?: boolean}} Spend
 * @typedef {{feature: Feature, span: Span, account?: string}} Scope
 */

const SERIES = 6; // that a chart has colours for
const FIRST_ROWS = 10;
const BARS_MAX = 1_200;
const NO_VALUES = ["", "(all)", "(other)"]; // groups that no filter selects

/** @param {string} value of a dimension */
export const valueName = (value) => value || "(missing)";

/**
 * Returns the keys by which a feature's spend can be split, the most telling first. There are none unless the reader may see all of its metrics.
 * @param {Feature} feature
 * @param {Metric[]} metrics
 */
export function keysOf({ draws }, metrics) {
  if (!draws.every(({ metric }) => metrics.some(({ code }) => code === metric))) return [];
  const dimensions = metrics.filter(({ code }) => draws.some(({ metric }) => metric === code)).flatMap((one) => one.dimensions.map(({ key }) => key));
  const first = ["model", ...draws.map((draw) => draw.else_by ?? draw.by ?? "")].filter((key) => dimensions.includes(key));
  return [...new Set([...first, ...dimensions])].map((key) => (["account", "metric"].includes(key) ? `properties.${key}` : key)).concat("metric");
}

/**
 * Returns the spend of a range. Where that needs dropped events, the bills of a month or a year stand in for it.
 * @param {Scope} scope
 * @param {object} more parameters of /v1/spend
 * @returns {Promise<Spend>}
 */
export async function spendOf({ feature, span, account }, more = {}) {
  const question = { feature: feature.code, account, ...asked(span), ...more };
  if (!/^\d{4}(-\d\d)?$/.test(span.period ?? "")) return ask("/v1/spend", question);
  return await ask("/v1/spend", question).catch(nullIfDropped) ?? { ...await ask("/v1/spend", { ...question, billed: "true" }), isBilled: true };
}

/**
 * Returns the spend of the range that another is compared with; null if that needs dropped events.
 * @param {Scope} scope
 * @returns {Promise<?Spend>}
 */
export const spendBefore = ({ feature, span, account }, more = {}) =>
  ask("/v1/spend", { feature: feature.code, account, ...asked(before(span, feature.time_zone)), ...more }).catch(nullIfDropped);

/**
 * Returns the spend of a range beside that of the range before, or alone if the comparison needs dropped events.
 * @param {Scope} scope
 * @param {object} more parameters of /v1/spend
 * @returns {Promise<Spend>}
 */
export async function comparedSpend(scope, more) {
  const { feature, span, account } = scope;
  const { from, to } = boundsOf(before(span, feature.time_zone));
  const question = { feature: feature.code, account, ...asked(span), compare_from: from, compare_to: to, ...more };
  return await ask("/v1/spend", question).catch(nullIfDropped) ?? spendOf(scope, more);
}

/**
 * Returns the settings of the spend screen's address.
 * @param {Scope} scope
 */
export const settingsOf = ({ feature, span, account }) => ({ feature: feature.code, account, ...span.settings });

/**
 * Returns what a bar stands for.
 * @param {Span} span
 */
export const stepOf = (span) => (span.by === "month" ? "month" : "day");

/**
 * @param {Scope} scope
 * @param {string} key
 */
export const fileOf = ({ feature, span, account }, key) => [account, feature.code, ...Object.values(span.filters), span.name, `by ${key}`].filter(Boolean).join(" ");

/**
 * Returns a total beside the total of the range before.
 * @param {Scope} scope
 * @param {Spend} now
 * @param {?Spend} then
 */
export function headline({ feature: { unit, time_zone: zone }, span }, now, then) {
  const total = figure(now.used, "", unit?.name);
  if (now.isBilled) return [total, h("p", { class: "soft warn" }, `These figures are those of the bills that end in ${span.name}. Figures by the calendar would need dropped or erased events.`)];
  return [total, then && h("p", { class: "soft" },
    Number(then.used) ? [badge(change(now.used, then.used), "plain"), " from ", amountText(then.used, unit?.name)] : "nothing counted towards this feature before", ` (${before(span, zone).name})`)];
}

/**
 * Returns one row for each value of a key, the largest first.
 * @param {Row[]} rows
 * @param {string} key
 * @returns {Row[]}
 */
function summed(rows, key) {
  const totals = new Map();
  for (const { group, used } of rows) totals.set(group[key], sum([totals.get(group[key]) ?? "0", used]));
  return [...totals].map(([value, used]) => ({ group: { [key]: value }, used })).sort((one, other) => other.used - one.used);
}

/**
 * Returns a bar with its rows for each day or month of a range. A range that goes on has empty bars until its end.
 * @param {Scope} scope
 * @param {Spend} spend by `stepOf` the range
 */
export function barsOf({ feature, span, account }, { rows }) {
  const length = stepOf(span) === "month" ? 7 : 10;
  /** @type {Map<string, Row[]>} */
  const periods = new Map();
  for (let name = span.from.slice(0, length); `${name}-01`.slice(0, 10) < span.to && periods.size < BARS_MAX; name = later(name, 1)) periods.set(name, []);
  for (const row of rows) if (row.period) periods.get(day(row.period.start, feature.time_zone).slice(0, length))?.push(row);
  const today = day(nowMs(), feature.time_zone);
  return [...periods].map(([name, own]) => ({
    name, rows: own, total: sum(own.map(({ used }) => used)), isAhead: name > today && !own.length, href: address(["spend"], { feature: feature.code, account, period: name, ...span.filters }),
  }));
}

/**
 * Returns the spend that a chart shows: by `stepOf` the range, and by a key's largest values if there is a key.
 * @param {Scope} scope
 * @param {string} [key]
 */
export const chartSpend = (scope, key) => spendOf(scope, { by: stepOf(scope.span), group_by: key, top: key && SERIES - 1 });

/**
 * Returns a chart whose bars have a colour for each of a key's largest values, and one for the others.
 * @param {Scope} scope
 * @param {Spend} spend from `chartSpend`
 */
export function spendChart(scope, spend, key = "") {
  const values = key ? summed(spend.rows.filter((row) => !row.is_others), key).map(({ group }) => group[key]) : [];
  const series = values.map((value) => (key === "metric" ? titleOf("metric", value) : valueName(value))).concat(spend.other_groups ? [many(spend.other_groups, "other")] : []);
  const placeOf = (/** @type {Row} */ row) => (row.is_others ? values.length : values.indexOf(row.group[key]));
  const bars = barsOf(scope, spend).map((bar) => ({ ...bar, parts: series.map((_, place) => sum(bar.rows.filter((row) => placeOf(row) === place).map(({ used }) => used))) }));
  const [unit, undrawn] = [scope.feature.unit?.name, difference(spend.used, sum(bars.map(({ total }) => total)))];
  return [chart(bars, "used", stepOf(scope.span), fileOf(scope, stepOf(scope.span)), { unit, series }),
    Number(undrawn) !== 0 && h("p", { class: "soft" }, amountText(undrawn, unit), " of the total is not in the chart, because its days are unknown or outside these dates.")];
}

/**
 * Returns a group's value as a link to its details.
 * @param {Scope} scope
 * @param {string} key
 * @param {string} value
 */
export function groupLink(scope, key, value) {
  if (key === "account") return link(["spend"], value, { ...settingsOf(scope), account: value });
  if (NO_VALUES.includes(value)) return valueName(value);
  if (key === "metric") return link(scope.account ? ["accounts", scope.account, value] : ["metrics", value], named("metric", value), scope.span.settings);
  return link(["spend"], value, { ...settingsOf(scope), [`filter.${key.replace(/^properties\.(?=(account|metric)$)/, "")}`]: value });
}

/**
 * Returns a table with each value's amount, and its percentage of the total.
 * @param {Feature} feature
 * @param {{used: string, rows: Row[]}} spend
 * @param {string} key
 * @param {(value: string) => Element|string} show returns the cell of a value
 */
export function splitTable({ unit }, { used, rows }, key, show, file = "") {
  const percent = (/** @type {Row} */ row) => (Number(used) ? `${(100 * Number(row.used) / Number(used)).toFixed(1)} %` : "");
  const cells = rows.map((row) => [show(row.group[key]), barCell(Number(row.used), Number(rows[0].used)), amountCell(row.used, unit?.name), percent(row)]);
  return [table([[key, false], ["", false, false, true], ["used", true], ["%", true, true]], cells, "No usage.", file, { first: FIRST_ROWS }),
    key !== "account" && rows.some(({ group }) => group[key] === "(all)") && h("p", { class: "row tools soft" }, "(all) is usage that can't be split, for example because its raw events are dropped or erased.")].flat();
}
