// One account: what it uses, what is left, and which events made a total.

import { adjustments, corrections } from "./adjustments.js";
import { latestAlerts } from "./alerts.js";
import { allMetrics, ask, key, metricOf } from "./api.js";
import { explanation, statement } from "./corrections.js";
import { h, link, moment, table } from "./elements.js";
import { eventList } from "./events.js";
import { change, difference, number, time } from "./format.js";
import { act, each, live } from "./parts.js";
import { asked, before, chosen, days, later, spanLinks, spanOf } from "./spans.js";
import { breakdowns, totals } from "./usage.js";

const [NAMES, MONTHS_DAYS] = [20, 366];

/** Returns an account's metrics in a range, beside the range before: as many days of it while the range goes on, and all of it. */
async function usage(account, settings) {
  const span = chosen(settings, "UTC");
  const earlier = before(span, "UTC");
  const whole = span.period && spanOf(later(span.period, -1));
  const isPart = whole && earlier.to < whole.to;
  const rows = await each(await allMetrics(), async (metric) => {
    const own = chosen(settings, metric.time_zone);
    const spans = [own, before(own, metric.time_zone), isPart && spanOf(later(own.period, -1))].filter(Boolean);
    const [now, then, all] = await Promise.all(spans.map((one) => ask("/v1/usage", { account, metric: metric.code, ...asked(one) })));
    if (!now.count && !(all ?? then).count) return null;
    return [link(["accounts", account, metric.code], metric.code, own.settings), now.total, ...(isPart ? [all.total] : []), then.total, difference(now.total, then.total), change(now.total, then.total)];
  });
  const columns = [["metric", false], [span.name, "mixed"], ...(isPart ? [[whole.name, "mixed", false, true]] : []), [earlier.name, "mixed"], ["difference", "mixed", false, true], ["%", true, true]];
  const found = rows.filter(Boolean);
  return [table(columns, found, `No usage in ${span.name}, nor before.`, `${account} ${span.name}`), !found.length && await similar(account)];
}

/** Returns links to accounts with a name like this one, in any case. */
async function similar(name) {
  const start = name.slice(0, 3);
  const starts = new Set([start, start.toLowerCase(), start.toUpperCase(), start.slice(0, 1).toUpperCase() + start.slice(1).toLowerCase()]);
  const pages = await each([...starts], (prefix) => ask("/v1/accounts", { prefix, limit: NAMES }).catch(() => ({ accounts: [] })));
  const names = pages.flatMap((page) => page.accounts.map((one) => one.account)).filter((one) => one !== name && one.toLowerCase().startsWith(start.toLowerCase()));
  return names.length > 0 && h("p", { class: "row" }, "Similar names: ", names.slice(0, NAMES).map((one) => link(["accounts", one], one)));
}

const limitOf = ({ limit, max_overage: most }) => (limit === "hard" ? "hard" : `soft${most === null ? "" : `, up to ${number(most)} over`}`);

/** Returns what an account may still use of some features, with its billing day if it has one. */
async function allowances(account, features, billing) {
  const rows = await each(features, async ({ code, time_zone: zone }) => {
    const found = await ask("/v1/entitlements", { account, feature: code });
    return [code, found.left ?? "as much as it likes", found.used, found.overage, limitOf(found), found.resets_at ? time(found.resets_at, billing.time_zone ?? zone) : "never"];
  });
  const columns = [["feature", false], ["left", true], ["used of it", true], ["over", true], ["limit", false], ["anew at", false]];
  const isChanged = billing.next_day !== billing.day || billing.next_time_zone !== billing.time_zone;
  return [table(columns, rows, "No feature limits what accounts may use."),
    billing.day && h("p", { class: "soft" }, `Times are those of its own zone. Its months begin on day ${billing.day}, ${billing.time_zone}${isChanged ? `; after this month on day ${billing.next_day}, ${billing.next_time_zone}` : ""}.`)];
}

/** Returns what an account has used of some features in its last months, the newest first. */
async function months(account, features, billing) {
  const [from, to] = [-MONTHS_DAYS, 40].map((count) => new Date(Date.now() + count * 86_400_000).toISOString());
  const rows = await each(features, async ({ code, time_zone: own }) => {
    // A feature from a release that kept no months has none.
    const found = await ask("/v1/feature-usage", { account, feature: code, from, to }).catch((error) => (error.status === 400 ? { months: [] } : Promise.reject(error)));
    const zone = billing.time_zone ?? own;
    return found.months.filter((one) => Number(one.used)).reverse().map((one) => [code, days(one.period, zone), one.used, one.included, one.over]);
  });
  return [table([["feature", false], ["month", false], ["used", true], ["included", true], ["over", true]], rows.flat(), "Nothing was used of a feature in the last year.", `${account} months`)];
}

/** Returns why an account was told no. */
async function refusals(account, features, billing) {
  const found = await each(features, ({ code }) => ask("/v1/refusals", { account, feature: code }));
  const zone = billing.time_zone ?? "UTC";
  const rows = found.flatMap(({ feature, last }) => last.map((one) => [moment(one.at, time(one.at, zone)), feature, one.is_reservation ? "reservation" : "take", one.amount, one.left, one.over]));
  const since = found.map((one) => one.since).sort().at(-1);
  return [table([["time", false], ["feature", false], ["call", false], ["asked for", true], ["left", true], ["over", true]], rows, `Nothing was refused since ${time(since, zone)}.`),
    found.filter((one) => one.count).map((one) => h("p", { class: "soft" }, `${one.feature}: ${number(String(one.count))} in all since ${time(one.since, zone)}.`))];
}

/** Returns a section that makes a link to the customer's own page. Only a key can issue its token. */
function ownPage(name) {
  const made = h("p", { role: "status" });
  return h("section", {}, h("h2", {}, "The customer's own page"),
    h("p", { class: "soft" }, "A link shows this account's usage, and nothing else, for a day."),
    act("Make a link", async () => {
      const [{ token }, metrics] = await Promise.all([ask("/v1/tokens", {}, { method: "POST", document: { account: name, expires_in: 86_400 } }), allMetrics()]);
      made.replaceChildren(h("a", { href: `/customer#${new URLSearchParams({ token, metrics: metrics.map((metric) => metric.code).join(",") })}` }, `Usage of ${name}`));
    }), made);
}

/** Returns what says that an account is joined into another one, or that others are joined into the account. */
async function joins(name) {
  const found = (await ask("/v1/joins").catch(() => ({ joins: [] }))).joins.filter((one) => one.is_joined);
  const note = (text, names) => names.length > 0 && h("p", { class: "soft" }, text, names.map((one, place) => [place > 0 && ", ", link(["accounts", one], one)]), ".");
  return [note("Its usage counts for ", found.filter((one) => one.account === name).map((one) => one.into)),
    note("Its totals have the usage of ", found.filter((one) => one.into === name).map((one) => one.account))];
}

/** An account with all its metrics. */
export async function account([name], settings) {
  const features = async () => (await ask("/v1/features")).features;
  const drawn = async () => (await features()).filter((one) => one.draws.length);
  const billing = () => ask("/v1/billing", { account: name });
  const hasDrawn = (await drawn().catch(() => [])).length > 0;
  return [name,
    h("h1", {}, name, h("small", {}, "Account — ", link(["events"], "its events", { account: name }))),
    ...await joins(name),
    spanLinks(chosen(settings, "UTC"), "UTC", ["accounts", name]),
    live("Usage", () => usage(name, settings), { class: "wide" }),
    live("What it may still use", async () => allowances(name, await features(), await billing())),
    hasDrawn && live("Its months", async () => months(name, await drawn(), await billing())),
    hasDrawn && live("Refusals", async () => refusals(name, await drawn(), await billing())),
    live("Alerts", () => latestAlerts({ account: name })),
    key.get() && ownPage(name)];
}

/** One metric of an account: its total over some days, what that is made of, and its events. */
export async function accountMetric([name, code], settings) {
  const metric = await metricOf(code);
  const span = chosen(settings, metric.time_zone);
  const screen = ["accounts", name, code];
  return [`${name}, ${code}`,
    h("h1", {}, link(["accounts", name], name), h("small", {}, link(["metrics", code], code), ` — days of ${metric.time_zone}`)),
    spanLinks(span, metric.time_zone, screen),
    totals(metric, name, span, screen),
    breakdowns(metric, name, span, screen),
    !Object.keys(span.filters).length && explanation(metric, name, span),
    corrections(metric, name),
    typeof metric.grace_seconds === "number" && adjustments(metric, name),
    typeof metric.grace_seconds === "number" && statement(metric, name, span),
    h("section", { class: "wide" }, h("h2", {}, `Events of ${span.name}`), eventList(name, code, span))];
}
