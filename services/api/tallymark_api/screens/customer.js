// A customer's own page: the usage of one account, for people who have a customer token. Another site may show it in a frame.
//
// Its address says what to show: /customer#token=…&metrics=tokens,storage_gb&theme=dark. What stands behind # is never sent to a server.

import { ask, key } from "./api.js";
import { chart } from "./chart.js";
import { h } from "./elements.js";
import { change, day, number } from "./format.js";
import { allLoaded, leave, live, renewAll } from "./parts.js";
import { asked, days, daysLater, later, nameOf, spanOf } from "./spans.js";

const [LATEST_ZONE_MS, LIVE_MS] = [15 * 3_600_000, 1_000];

let month; // the chosen one; none: the present month of each metric
let own; // of an account with a billing day: the answer of /v1/billing for the chosen month
const laterOwn = []; // and for the months behind it, the next one last

/** Returns the month in which a period begins, whatever its time zone: no zone is more than 14 hours ahead. */
const monthOf = (period) => new Date(Date.parse(period.start) + LATEST_ZONE_MS).toISOString().slice(0, 7);

function usage(metric) {
  return live(metric, async () => {
    const now = await ask("/v1/usage", month ? { metric, ...asked(spanOf(month)) } : { metric, period: "month" });
    const span = spanOf(month ?? monthOf(now.period));
    const [last, series] = await Promise.all([
      ask("/v1/usage", { metric, ...asked(spanOf(later(span.period, -1))) }), ask("/v1/usage", { metric, ...asked(span), by: "day" }),
    ]);
    const bars = series.rows.map((row, place) => ({ name: daysLater(span.from, place), total: row.total, count: row.count }));
    return [
      h("p", { class: "figure" }, number(now.total)),
      h("p", { class: "soft" }, [`${number(last.total)} in ${nameOf(later(span.period, -1))}`, month && change(now.total, last.total)].filter(Boolean).join(" · ")),
      ...chart(bars, metric, "day", `${metric}-${span.period}`),
    ];
  }, { class: "wide" });
}

const ownBefore = ({ period }) => ask("/v1/billing", { at: new Date(Date.parse(period.start) - 1).toISOString() });

/** Returns a metric's usage in a month of the account's own. */
function ownUsage(metric) {
  return live(metric, async () => {
    const [{ period, time_zone: zone }, earlier] = [own, await ownBefore(own)];
    const within = ({ start, end }) => ({ metric, from: start, to: end });
    const [now, last, series] = await Promise.all([
      ask("/v1/usage", within(period)), ask("/v1/usage", within(earlier.period)), ask("/v1/usage", { ...within(period), by: "day", time_zone: zone }),
    ]);
    const bars = series.rows.map((row) => ({ name: day(row.period.start, zone), total: row.total, count: row.count }));
    return [
      h("p", { class: "figure" }, number(now.total)),
      h("p", { class: "soft" }, [`${number(last.total)} from ${days(earlier.period, zone)}`, laterOwn.length && change(now.total, last.total)].filter(Boolean).join(" · ")),
      ...chart(bars, metric, "day", `${metric}-${day(period.start, zone)}`),
    ];
  }, { class: "wide" });
}

function ownMonths() {
  const choose = (text, chosen) => h("button", { type: "button", click: async () => {
    own = await chosen();
    show();
  } }, text);
  const earlier = async () => {
    const [present, found] = [own, await ownBefore(own)];
    if (own === present) laterOwn.push(present);
    return found;
  };
  return h("div", { class: "row wide" }, choose("← earlier", earlier), h("strong", {}, days(own.period, own.time_zone)), laterOwn.length > 0 && choose("later →", () => laterOwn.pop()));
}

function months() {
  const present = new Date().toISOString().slice(0, 7);
  const choose = (text, count) => h("button", { type: "button", click: () => {
    const wanted = later(month ?? present, count);
    month = wanted < present ? wanted : undefined;
    show();
  } }, text);
  return h("div", { class: "row wide" }, choose("← earlier", -1), h("strong", {}, month ? nameOf(month) : "This month"), month && choose("later →", 1));
}

async function show() {
  leave();
  const settings = new URLSearchParams(location.hash.slice(1));
  const token = (settings.get("token") ?? "").trim();
  key.borrow(token);
  const theme = settings.get("theme");
  document.documentElement.style.colorScheme = theme === "dark" || theme === "light" ? theme : "";
  // Without a token, a cluster that asks for no keys would answer for all accounts.
  const metrics = token ? (settings.get("metrics") ?? "").split(",").filter(Boolean) : [];
  if (metrics.length && !laterOwn.length) own = await ask("/v1/billing").catch(() => undefined); // the usage says what is wrong with a token
  const shown = () => (own?.day ? [ownMonths(), metrics.map(ownUsage)] : [months(), metrics.map(usage)]);
  const main = h("main", { "aria-busy": "true" }, metrics.length ? shown() : h("p", { class: "bad" }, `The address of this page names no ${token ? "metrics" : "token"}.`));
  document.body.replaceChildren(main);
  try {
    await allLoaded();
  } catch (error) {
    main.replaceChildren(h("p", { class: "bad", role: "alert" }, "This page has expired. Load it again."));
  }
  main.removeAttribute("aria-busy");
}

async function keepUp() {
  if (!await renewAll()) show();
  setTimeout(keepUp, LIVE_MS);
}

addEventListener("hashchange", () => {
  laterOwn.length = 0;
  show();
});
show();
keepUp();
