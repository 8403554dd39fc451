// The customer page: one account's usage, for holders of a customer token. Another site may show it in a frame.
//
// The URL says what to show: /customer#token=…&metrics=tokens,storage_gb&features=plan&lang=de&theme=dark. The part after # is never sent to a server.

import { allowance } from "./allowances.js";
import { ask, ifForbidden, key, rights } from "./api.js";
import { capSection } from "./caps.js";
import { chart } from "./chart.js";
import { nowText } from "./clock.js";
import { badge, figure, h } from "./elements.js";
import { change, dateIn, day, number, speak, time } from "./format.js";
import { showFreshness } from "./freshness.js";
import { PLANS, linesOf, stateOf } from "./lines.js";
import { allLoaded, each, leave, live, renewAll } from "./parts.js";
import { asked, daysLater, later, monthOf, nameOf, spanOf } from "./spans.js";
import { scheduleOf } from "./terms.js";

const [LIVE_MS, BILL_MS] = [1_000, 30_000];

let month; // the chosen one; none: the present month of each metric
let own; // of an account with a billing day: the answer of /v1/billing for the chosen month
const laterOwn = []; // and for the months behind it, the next one last

const dateOf = (date) => dateIn(date, { dateStyle: "medium" });
const days = ({ start, end }, zone) => `${dateOf(day(start, zone))} – ${dateOf(day(Date.parse(end) - 1, zone))}`;
const barOf = (date, { total, count }) => ({ name: dateOf(date), mark: dateIn(date, { day: "numeric", month: "short" }), total, count });

function usage(metric) {
  return live(metric, async () => {
    const now = await ask("/v1/usage", month ? { metric, ...asked(spanOf(month)) } : { metric, period: "month" });
    const span = spanOf(month ?? monthOf(now.period));
    const [last, series] = await Promise.all([
      ask("/v1/usage", { metric, ...asked(spanOf(later(span.period, -1))) }), ask("/v1/usage", { metric, ...asked(span), by: "day" }),
    ]);
    const bars = series.rows.map((row, place) => barOf(daysLater(span.from, place), row));
    return [
      figure(now.total),
      h("p", { class: "soft" }, [`${number(last.total)} in ${nameOf(later(span.period, -1))}`, month && change(now.total, last.total)].filter(Boolean).join(" · ")),
      ...chart(bars, metric, "day", `${metric}-${span.period}`),
    ];
  }, { class: "wide" });
}

const ownBefore = ({ period }) => ask("/v1/billing", { at: new Date(Date.parse(period.start) - 1).toISOString() });

/** Returns a metric's usage in one of the account's billing months. */
function ownUsage(metric) {
  return live(metric, async () => {
    const [{ period, time_zone: zone }, earlier] = [own, await ownBefore(own)];
    const within = ({ start, end }) => ({ metric, from: start, to: end });
    const [now, last, series] = await Promise.all([
      ask("/v1/usage", within(period)), ask("/v1/usage", within(earlier.period)), ask("/v1/usage", { ...within(period), by: "day", time_zone: zone }),
    ]);
    const bars = series.rows.map((row) => barOf(day(row.period.start, zone), row));
    return [
      figure(now.total),
      h("p", { class: "soft" }, [`${number(last.total)} in ${days(earlier.period, zone)}`, laterOwn.length && change(now.total, last.total)].filter(Boolean).join(" · ")),
      ...chart(bars, metric, "day", `${metric}-${day(period.start, zone)}`),
    ];
  }, { class: "wide" });
}

/** Returns the section with the account's plans and their scheduled changes. It is hidden if the account has no plan. */
function plans() {
  const section = live("Plan", async () => {
    const { subscriptions } = await ask("/v1/subscriptions", { include_paused: true }).catch(ifForbidden({ subscriptions: [] }));
    section.hidden = !subscriptions.length;
    return subscriptions.map((one) => h("p", {}, h("strong", {}, one.plan), one.quantity > 1 && ` × ${number(one.quantity)}`, " ", one.kind === "add_on" && badge("add-on", "plain"), " ",
      scheduleOf(one, (instant) => dateOf(day(instant, own?.time_zone ?? "UTC")))));
  }, { class: "wide" });
  section.hidden = true;
  return section;
}

/** Returns the section with the caps of some features. The other sections say what is wrong with a token. */
async function caps(features) {
  const found = await rights().catch(() => null);
  const timeOf = (instant, zone) => `${dateOf(day(instant, zone))}, ${time(instant, zone).slice(11, 16)}`;
  if (!found?.is_customer) return null;
  // A customer token doesn't list features, but each entitlement names its unit.
  const units = new Map(await each(features, async (feature) => [feature, (await ask("/v1/entitlements", { feature }).catch(() => ({}))).unit]));
  return capSection({ account: found.accounts[0], isCustomer: true, maySet: found.sets_caps, timeOf, unitOf: (code) => units.get(code), zoneOf: () => own?.time_zone ?? undefined }, features);
}

/** Returns the bill of the chosen month, with the lines that the address names. It is hidden until the bill is closed or has adjustments. */
function bill(metrics, features) {
  const section = live("Bill", async () => {
    const [found] = (await ask("/v1/bills", own?.day ? { from: own.period.start, to: own.period.end } : { period: month ?? "current" })).bills;
    const named = (lines) => lines.filter((one) => (one.feature ? features.includes(one.feature) : metrics.includes(one.metric)));
    const shown = found && { ...found, usage: named(found.usage), features: named(found.features),
      adjustments: found.adjustments.filter((one) => one.metric === PLANS || named([one]).length) };
    section.hidden = !shown || (shown.state !== "closed" && !shown.adjustments.length);
    // A customer token doesn't read the zones of metrics.
    const zone = ({ period }) => own?.time_zone ?? `Etc/GMT${offsetOf(period.end)}`;
    return section.hidden ? [] : [h("p", {}, stateOf(shown)), linesOf(shown, zone)];
  }, { class: "wide" }, BILL_MS);
  section.hidden = true;
  return section;
}

/** Returns the whole hours by which a zone is behind UTC, with a sign, given one of its midnights. */
function offsetOf(midnight) {
  const hours = new Date(midnight).getUTCHours();
  return hours < 11 ? `+${hours}` : `-${24 - hours}`;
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
  const present = nowText().slice(0, 7);
  const choose = (text, count) => h("button", { type: "button", click: () => {
    const wanted = later(month ?? present, count);
    month = wanted < present ? wanted : undefined;
    show();
  } }, text);
  return h("div", { class: "row wide" }, choose("← earlier", -1), h("strong", {}, month ? nameOf(month) : "This month"), month && choose("later →", 1));
}

/** Returns the settings of the address. The token moves into the page's entry of the history, where nobody copies it with the address. */
function settingsAndToken() {
  const settings = new URLSearchParams(location.hash.slice(1));
  const token = settings.get("token")?.trim() ?? history.state?.token ?? "";
  settings.delete("token");
  history.replaceState({ token }, "", `#${settings}`);
  return [settings, token];
}

async function show() {
  leave();
  const [settings, token] = settingsAndToken();
  key.borrow(token);
  speak(settings.get("lang"));
  const theme = settings.get("theme");
  document.documentElement.style.colorScheme = theme === "dark" || theme === "light" ? theme : "";
  // Without a token, a cluster that asks for no keys would answer for all accounts.
  const [metrics, features] = ["metrics", "features"].map((name) => (token ? (settings.get(name) ?? "").split(",").filter(Boolean) : []));
  const isNamed = metrics.length + features.length > 0;
  if (isNamed && !laterOwn.length) own = await ask("/v1/billing").catch(() => undefined); // the sections say what is wrong with a token
  const capped = features.length > 0 && await caps(features);
  const shown = () => [
    h("img", { class: "logo wide", alt: "" }),
    plans(),
    features.length > 0 && h("div", { class: "tiles wide" }, features.map((code) => allowance(undefined, code, (instant) => dateOf(day(instant, own?.time_zone ?? undefined))))),
    capped,
    metrics.length > 0 && (own?.day ? [ownMonths(), metrics.map(ownUsage)] : [months(), metrics.map(usage)]),
    bill(metrics, features),
  ];
  const main = h("main", { "aria-busy": "true" }, isNamed ? shown() : h("p", { class: "bad" }, `The address of this page names no ${token ? "metrics" : "token"}.`));
  document.body.replaceChildren(main);
  try {
    await allLoaded();
  } catch (error) {
    main.replaceChildren(h("p", { class: "bad", role: "alert" }, "This page has expired. Reload it."));
  }
  main.removeAttribute("aria-busy");
  showFreshness();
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
