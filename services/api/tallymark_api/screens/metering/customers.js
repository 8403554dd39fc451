// The customers screen: the accounts with their limits, or whose usage changed.

import { allFeatures, allMetrics, allPlans, ask, namesLike } from "../common/api.js";
import { address, barCell, h, link, options, table } from "../common/elements.js";
import { FILTERS, customerFields, customerPage } from "./customerlist.js";
import { change, difference, many, number } from "../common/format.js";
import { choicesOf, titleOf } from "../common/names.js";
import { live } from "../common/parts.js";
import { asked, before, spanLinks } from "../common/spans.js";
import { ranking, shownSpan } from "./usage.js";

const [ROWS, TYPING_MS] = [200, 150];
const ORDERS = [["total", "largest usage"], ["rise", "largest rise"], ["fall", "largest fall"]];
const CANDIDATES = { order: "runs_out", outgrown: "true" };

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
    link(["accounts", row.account], row.account, span.settings), barCell(Number(row.total), largest), row.total, row.before, difference(row.total, row.before), change(row.total, row.before),
  ].filter((_, index) => columns[index]));
  const counts = [listed(found.accounts, rows),
    found.began > 0 && `${number(found.began)} new`, found.stopped > 0 && `${number(found.stopped)} with no more usage`].filter(Boolean);
  return [table(columns.filter(Boolean), rows, `No ${choice.search ? "such " : ""}account has used ${titleOf("metric", metric.code)} in ${span.name} or the period before.`, file),
    rows.length > 0 && h("p", { class: "row tools soft" }, counts.join(" · "))];
}

/** Returns links to the accounts whose names match a search, and that a list doesn't have. */
async function withOtherNames(reading, search) {
  const [found, names] = await Promise.all([reading, search ? namesLike(search) : []]);
  const shown = new Set([...h("div", {}, found).querySelectorAll("a")].map((one) => one.textContent));
  return [found, accountLinks("Other names: ", names.filter((name) => !shown.has(name)))];
}

const searchField = (value) => h("input", { name: "search", type: "search", value, placeholder: "Part of a name", "aria-label": "Search customers", autocomplete: "off" });

/** Returns the links to the screen's views. */
function views(current, feature, metric) {
  const all = [["Limits", { feature }], ["Upgrade candidates", { feature, ...CANDIDATES }], ["Usage by metric", { metric }]];
  return h("nav", { class: "row chips wide", "aria-label": "Views" }, all.map(([text, settings]) => link(["customers"], text, settings, { class: "chip", "aria-current": text === current && "true" })));
}

/** The accounts with their limits of a feature; or with their usage of a metric, if the address has one or no metric draws on a feature. */
export async function customers(_, settings) {
  const [metrics, features, plans] = await Promise.all([allMetrics(), allFeatures().catch(() => []), allPlans().catch(() => [])]);
  const drawn = features.filter(({ draws }) => draws.length > 0);
  return drawn.length > 0 && !settings.has("metric") ? byFeature(settings, drawn, plans) : byMetric(settings, metrics, drawn[0]);
}

function byFeature(settings, features, plans) {
  const chosen = (code) => features.find((one) => one.code === code) ?? features[0];
  const choice = { feature: chosen(settings.get("feature")).code, order: settings.get("order") || "-share", ...Object.fromEntries(FILTERS.map((name) => [name, settings.get(name) ?? ""])) };
  let [cursors, timer] = [[]];
  const around = () => views(choice.outgrown ? "Upgrade candidates" : "Limits", choice.feature, chosen(choice.feature).draws[0].metric);
  let links = around();
  const keep = () => {
    history.replaceState(null, "", address(["customers"], choice));
    links.replaceWith((links = around()));
  };
  const onClick = async ({ target }) => {
    const { order, cursor, focus } = target.dataset;
    if (!focus) return;
    cursors = order ? [] : cursor ? [...new Set([...cursors, cursor])] : cursors.slice(0, -1);
    choice.order = fields.querySelector("[name=order]").value = order ?? choice.order;
    keep();
    target.blur(); // a section with the focus keeps its figures
    await list.refill();
    list.querySelector(`[data-focus="${focus}"]`)?.focus({ preventScroll: true });
    if (!order) list.scrollIntoView();
  };
  const list = live("", () => withOtherNames(customerPage(chosen(choice.feature), { ...choice }, cursors), choice.search.trim()), { class: "wide", click: onClick });
  const onChoice = ({ target }) => {
    choice[target.name] = target.type === "checkbox" && !target.checked ? "" : target.value;
    cursors = [];
    keep();
    clearTimeout(timer);
    timer = setTimeout(list.refill, TYPING_MS);
  };
  const fields = h("div", { class: "filters wide", role: "search", input: onChoice }, searchField(choice.search), customerFields(features, plans, choice));
  return ["Customers", h("h1", {}, "Customers", h("small", {}, choice.outgrown ? "Accounts that run out within 30 days, or that were refused or had overage in the last 30 days." : "What each account has used of its allowance and credits in this period, and when they run out at the last week's pace.")), links, fields, list];
}

/** All accounts with usage, searched while somebody types. */
async function byMetric(settings, metrics, feature) {
  const { span, note, isEmpty, used } = await shownSpan(settings, metrics);
  if (isEmpty) return ["Customers", h("h1", {}, "Customers", h("small", {}, "An account appears here with its ", link(["log"], "first event"), "."))];
  const choice = { metric: (metrics.find(({ code }) => code === settings.get("metric")) ?? used).code, order: settings.get("order") || "total", search: settings.get("search") ?? "" };
  const list = live("", async () => {
    const [metric, search] = [metrics.find(({ code }) => code === choice.metric), choice.search.trim()];
    // Where too many accounts have usage to compare them, the largest ones and the search by names are left.
    return withOtherNames(compared(metric, span, { order: choice.order, search, limit: ROWS }, `customers ${metric.code} ${span.name}`)
      .catch(async (error) => (error.status === 400 ? [h("p", { class: "soft" }, error.message), !search && await ranking(metric, span, ROWS)] : Promise.reject(error))), search);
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
  return ["Customers", h("h1", {}, "Customers", h("small", {}, `Usage in ${note}`)), feature && views("Usage by metric", feature.code, choice.metric), links,
    h("div", { class: "row wide", role: "search", input: onChoice },
      searchField(choice.search),
      h("label", {}, "Metric", h("select", { name: "metric" }, options(choicesOf("metric", metrics.map(({ code }) => code)), choice.metric))),
      h("label", {}, "Sort by", h("select", { name: "order" }, options(ORDERS, choice.order)))),
    list];
}
