// The customers screen: all accounts, and whose usage changed.

import { allFeatures, allMetrics, ask, namesLike } from "./api.js";
import { address, amountCell, badge, h, link, options, share, table } from "./elements.js";
import { change, difference, many, number } from "./format.js";
import { live } from "./parts.js";
import { asked, before, spanLinks } from "./spans.js";
import { ranking, shownSpan } from "./usage.js";

const [ROWS, TYPING_MS] = [200, 150];
const ORDERS = [["total", "largest usage"], ["rise", "largest rise"], ["fall", "largest fall"]];
const LEFT = "left:"; // before a feature's code, in the name of an order

const listed = (accounts, rows) => `${many(accounts, "account")}${accounts > rows.length ? `, the first ${number(rows.length)} listed` : ""}`;

/** Returns links to accounts, behind some words; nothing without accounts. */
export const accountLinks = (words, names) => names.length > 0 && h("p", { class: "row" }, words, names.map((one) => link(["accounts", one], one)));

/**
 * Returns a table of accounts with their totals beside those of the time before.
 * @param {object} choice `order`, `search` and `limit` of /v1/changes
 * @param {string} file with it the table is a long one, which has bars and can be saved
 */
export async function compared(metric, span, choice, file = "") {
  const earlier = before(span, metric.time_zone);
  const found = await ask("/v1/changes", { metric: metric.code, ...asked({ ...span, filters: {} }), before_from: earlier.from, before_to: earlier.to, ...choice });
  const largest = Math.max(0, ...found.rows.map((row) => Number(row.total)));
  const columns = [["account", false], file && ["", false, false, true], [file ? span.name : "total", true], file && [earlier.name, true, false, true], ["difference", true], ["%", true, true]];
  const rows = found.rows.map((row) => [
    link(["accounts", row.account], row.account, span.settings), share(Number(row.total), largest), row.total, row.before, difference(row.total, row.before), change(row.total, row.before),
  ].filter((_, place) => columns[place]));
  const counts = [listed(found.accounts, rows),
    found.began > 0 && `${number(found.began)} new`, found.stopped > 0 && `${number(found.stopped)} with no more usage`].filter(Boolean);
  return [table(columns.filter(Boolean), rows, `No ${choice.search ? "such " : ""}account has used ${metric.code} in ${span.name} or the period before.`, file),
    rows.length > 0 && h("p", { class: "row tools soft" }, counts.join(" · "))];
}

/** Returns a table of the accounts that have the least left of a feature. */
async function leastLeft(feature, search) {
  const found = await ask("/v1/entitlements/least", { feature, search, limit: ROWS });
  const rows = found.rows.map((one) => [link(["accounts", one.account], one.account), one.allowed ? "" : badge("refused now", "bad"),
    ...[one.left, one.used, one.overage].map((amount) => amountCell(amount, one.unit) ?? "no limit")]);
  return [table([["account", false], ["", false, true, true], [`${feature} left`, true], ["used", true], ["over", true]], rows, `No ${search ? "such " : ""}account has used ${feature} lately.`, `customers ${feature}`),
    rows.length > 0 && h("p", { class: "row tools soft" }, `${listed(found.accounts, rows)} · ${number(found.refused)} refused now`)];
}

/** All accounts with usage, searched while somebody types. */
export async function customers(_, settings) {
  const [metrics, features] = await Promise.all([allMetrics(), allFeatures().catch(() => [])]);
  const { span, note, isEmpty, used } = await shownSpan(settings, metrics);
  if (isEmpty) return ["Customers", h("h1", {}, "Customers", h("small", {}, "An account appears here with its ", link(["log"], "first event"), "."))];
  const choice = { metric: (metrics.find(({ code }) => code === settings.get("metric")) ?? used).code, order: settings.get("order") || "total", search: settings.get("search") ?? "" };
  const list = live("", async () => {
    const [metric, search] = [metrics.find(({ code }) => code === choice.metric), choice.search.trim()];
    const [found, names] = await Promise.all([
      // Where too many accounts have usage to compare them, the largest ones and the search by names are left.
      (choice.order.startsWith(LEFT) ? leastLeft(choice.order.slice(LEFT.length), search) : compared(metric, span, { order: choice.order, search, limit: ROWS }, `customers ${metric.code} ${span.name}`))
        .catch(async (error) => (error.status === 400 ? [h("p", { class: "soft" }, error.message), !search && await ranking(metric, span, ROWS)] : Promise.reject(error))),
      search ? namesLike(search) : [],
    ]);
    const shown = new Set([...h("div", {}, found).querySelectorAll("a")].map((one) => one.textContent));
    return [found, accountLinks("Other names: ", names.filter((name) => !shown.has(name)))];
  }, { class: "wide" });
  const around = () => spanLinks(span, used.time_zone, ["customers"], choice);
  let [links, timer] = [around()];
  const onChoice = (event) => {
    choice[event.target.name] = event.target.value;
    history.replaceState(null, "", address(["customers"], { ...span.settings, ...choice }));
    links.replaceWith((links = around()));
    clearTimeout(timer);
    timer = setTimeout(list.refill, TYPING_MS);
  };
  return ["Customers", h("h1", {}, "Customers", h("small", {}, `Usage in ${note}`)), links,
    h("div", { class: "row wide", role: "search", input: onChoice },
      h("input", { name: "search", type: "search", value: choice.search, placeholder: "Part of a name", "aria-label": "Search customers", autocomplete: "off" }),
      h("label", {}, "Metric", h("select", { name: "metric" }, options(metrics.map(({ code }) => code), choice.metric))),
      h("label", {}, "Sort by", h("select", { name: "order" }, options([...ORDERS, ...features.filter((one) => one.draws.length).map(({ code }) => [LEFT + code, `least left of ${code}`])], choice.order)))),
    list];
}
