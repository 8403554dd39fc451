// A feature's customers with plan, percentage used, overage, refusals and run-out date. The server sorts, filters and pages them.

import { ask } from "../common/api.js";
import { nowMs } from "../common/clock.js";
import { amountCell, badge, h, link, meter, moment, options, save, table } from "../common/elements.js";
import { day, many, number } from "../common/format.js";
import { titleOf } from "../common/names.js";
import { act } from "../common/parts.js";

const [ROWS, SAVED_ROWS, DAY_MS, NEAR] = [50, 10_000, 86_400_000, 0.8];
// Each column's head, its order at the first click, and whether it has numbers.
const COLUMNS = [
  ["account", "account", false], ["plan", "plan", false], ["percentage used", "-share", false], ["used", "-used", true], ["amount", "-amount", true],
  ["overage", "-overage", true], ["refusals (30 days)", "-refusals", true], ["runs out (estimate)", "runs_out", false],
];
const FRACTIONS = [["", "any"], ["0.5", "50% or more"], ["0.8", "80% or more"], ["1", "100% or more"]];
const WITHIN = [["", "any"], ["0", "has run out"], ["7", "within 7 days"], ["30", "within 30 days"]];
const SAVED = ["account", "plan", "share", "total_used", "amount", "overage", "refusals", "last_refused_at", "runs_out_at", "period_share", "period_used", "period_amount"];

/** The settings of the list that an address has besides the feature. */
export const FILTERS = ["search", "plan", "min_share", "within", "has_overage", "was_refused", "outgrown"];

const reversed = (order) => (order.startsWith("-") ? order.slice(1) : `-${order}`);

function read({ within, search, ...choice }, limit, cursor) {
  const before = within && new Date(nowMs() + Number(within) * DAY_MS).toISOString();
  return ask("/v1/customers", { ...choice, search: search.trim(), runs_out_before: before, limit, cursor });
}

function percentageCell({ period_share: fraction, amount }) {
  if (fraction === null) return h("span", { class: "soft" }, amount === null ? "no limit" : Number(amount) ? "nothing left" : "nothing included");
  const tone = fraction >= 1 ? "bad" : fraction >= NEAR ? "warn" : "";
  return h("div", { class: "used-percentage" }, meter(fraction, tone), `${number(Math.floor(fraction * 100 + 1e-9))}%`);
}

function runOutCell({ estimate, share: fraction, used, amount }, zone) {
  if (fraction !== null && (used === amount || estimate?.has_run_out)) return badge("has run out", "bad");
  if (estimate?.runs_out_at) return moment(estimate.runs_out_at, day(estimate.runs_out_at, zone));
  return amount === null || fraction === null ? "" : h("span", { class: "soft" }, estimate ? "not at this pace" : "too few days to tell");
}

function cells(one, zone) {
  const last = one.refusals > 0 && h("small", {}, "last ", moment(one.last_refused_at, day(one.last_refused_at, zone)));
  return [link(["accounts", one.account], one.account), one.plan_name || one.plan || "", percentageCell(one), amountCell(one.period_used, one.unit),
    amountCell(one.period_amount, one.unit) ?? "", one.overage === "0" ? "" : amountCell(one.overage, one.unit), last ? h("span", {}, number(one.refusals), last) : "", runOutCell(one, zone)];
}

/** Gives a table heads that name an order in `data-order`, in place of those that sort the rows in the browser. */
function withOrders(shown, order) {
  shown.querySelectorAll("th").forEach((cell, index) => {
    const [name, first] = COLUMNS[index];
    if ([first, reversed(first)].includes(order)) cell.setAttribute("aria-sort", order.startsWith("-") ? "descending" : "ascending");
    cell.replaceChildren(h("button", { type: "button", "data-order": order === first ? reversed(first) : first, "data-focus": name }, name));
  });
  return shown;
}

async function saveAll(choice) {
  const { rows } = await read(choice, SAVED_ROWS);
  const columns = SAVED.map((name) => [name, !["account", "plan"].includes(name)]);
  save(`customers ${choice.feature}`, columns, rows.map((one) => SAVED.map((name) => ({ ...one, ...one.estimate })[name])));
}

/**
 * Returns a page of the list. Its buttons have `data-order`, or in `data-cursor` the next page's cursor; the way back has an empty one.
 * @param {object} feature
 * @param {object} choice `feature`, `order` and `FILTERS`
 * @param {string[]} cursors of the pages behind the first one, up to the one to show
 */
export async function customerPage(feature, choice, cursors) {
  const found = await read(choice, ROWS, cursors.at(-1));
  const nothing = FILTERS.some((name) => choice[name]) ? "No account meets these filters." : `No account has ${titleOf("feature", feature.code)} yet.`;
  const shown = table(COLUMNS.map(([name, , isNumber]) => [name, isNumber]), found.rows.map((one) => cells(one, feature.time_zone)), nothing);
  shown.classList.add("customers");
  const first = cursors.length * ROWS;
  const range = found.total > ROWS && found.rows.length > 0 ? `${number(first + 1)}–${number(first + found.rows.length)} of ` : "";
  return [withOrders(shown, choice.order), found.total > 0 && h("p", { class: "row tools" },
    h("span", { class: "soft" }, range + many(found.total, "account")),
    cursors.length > 0 && h("button", { type: "button", "data-cursor": "", "data-focus": "previous" }, "Previous"),
    found.cursor && h("button", { type: "button", "data-cursor": found.cursor, "data-focus": "next" }, "Next"),
    act(found.total > SAVED_ROWS ? `Save the first ${number(SAVED_ROWS)} as CSV` : "Save as CSV", () => saveAll(choice)))];
}

/** Returns the fields that choose the feature, the filters and, on a phone, the order. */
export function customerFields(features, plans, choice) {
  const select = (text, name, choices, attributes = {}) => h("label", attributes, text, h("select", { name }, options(choices, choice[name])));
  const check = (text, name) => h("label", { class: "check" }, h("input", { name, type: "checkbox", value: "true", checked: choice[name] === "true" }), text);
  const orders = COLUMNS.flatMap(([name, order]) => [[order, name], [reversed(order), `${name}, reversed`]]);
  const bases = plans.filter(({ kind = "base" }) => kind === "base").map(({ code }) => code);
  return [select("Feature", "feature", features.map(({ code }) => [code, titleOf("feature", code)])),
    bases.length > 0 && select("Plan", "plan", [["", "any"], ...bases.map((code) => [code, titleOf("plan", code)])]),
    select("Percentage used", "min_share", FRACTIONS), select("Runs out", "within", WITHIN), select("Sort by", "order", orders, { class: "phone" }),
    check("With overage", "has_overage"), check("Refused", "was_refused")];
}
