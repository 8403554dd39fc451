// The account screen: usage, remaining allowances, caps, subscriptions, grants, and the events behind each total.

import { adjustments, correctionForm, corrections } from "../billing/adjustments.js";
import { latestAlerts } from "../alerting/alerts.js";
import { allowance, switches } from "../allowances/allowances.js";
import { allFeatures, allMetrics, ask, isSealing, isUnknown, key, may, metricOf, namesLike, nullIfDropped, unitsOf } from "../common/api.js";
import { capSection } from "../allowances/caps.js";
import { sparkline } from "../common/chart.js";
import { nowMs } from "../common/clock.js";
import { explanation, statement } from "./corrections.js";
import { accountLinks } from "./customers.js";
import { offer } from "../common/dialogs.js";
import { amountCell, h, link, table } from "../common/elements.js";
import { eventList } from "./events.js";
import { billingStart, change, day, difference, number } from "../common/format.js";
import { grantSection } from "../allowances/grants.js";
import { latestEvents } from "./log.js";
import { metricLink, named, titleOf } from "../common/names.js";
import { act, each, input, live } from "../common/parts.js";
import { rechargeSection } from "../allowances/recharges.js";
import { refusalSection } from "../allowances/refusals.js";
import { asked, before, chosen, days, daysLater, later, spanLinks, spanOf, thisMonth } from "../common/spans.js";
import { barsOf, spendOf } from "../spend/figures.js";
import { subscriptionSection } from "../allowances/subscriptions.js";
import { breakdowns, course, hasUsage, shownSpan, totals } from "./usage.js";

const [LINES, CURVE_DAYS, MONTHS_DAYS] = [8, 30, 366];

/** Returns an account's metrics in a range, beside the range before: as many days of it while the range goes on, and all of it. */
async function usage(account, settings, billingZone) {
  const span = chosen(settings, "UTC");
  const earlier = before(span, "UTC");
  const whole = span.period && spanOf(later(span.period, -1));
  const isPart = whole && earlier.to < whole.to;
  const rows = await each(await allMetrics(), async (metric) => {
    const own = chosen(settings, metric.time_zone, billingZone);
    const spans = [own, before(own, metric.time_zone), isPart && spanOf(later(own.period, -1))].filter(Boolean);
    const [now, then, all] = await Promise.all(spans.map((one) => ask("/v1/usage", { account, metric: metric.code, ...asked(one) })));
    if (!hasUsage(now) && !hasUsage(all ?? then)) return null;
    return [metricLink(metric.code, own.settings, ["accounts", account, metric.code]), now.total, ...(isPart ? [all.total] : []), then.total, difference(now.total, then.total), change(now.total, then.total), sparkline(await course(metric, account, own))];
  });
  const columns = [["metric", false], [span.name, "mixed"], ...(isPart ? [[whole.name, "mixed", false, true]] : []), [earlier.name, "mixed"], ["difference", "mixed", false, true], ["%", true, true], ["", false, true, true]];
  const found = rows.filter(Boolean);
  return [table(columns, found, `No usage in ${span.name} or the period before.`, `${account} ${span.name}`),
    !found.length && accountLinks("Similar names: ", (await namesLike(account.slice(0, 3))).filter((one) => one !== account))];
}

/** Returns a drawing of what an account has used of a feature on the last days, and links to the details. */
async function curve(account, feature) {
  const to = daysLater(day(nowMs(), feature.time_zone), 1);
  const scope = { feature, account, span: { from: daysLater(to, -CURVE_DAYS), to } };
  const found = await spendOf(scope, { by: "day" }).catch(nullIfDropped);
  return [found && [sparkline(barsOf(scope, found)), h("p", { class: "soft" }, `Usage on the last ${CURVE_DAYS} days`)],
    h("p", { class: "row" }, link(["balances"], "Balance and history", { feature: feature.code, account }), link(["spend"], "Its spend", { feature: feature.code, account }))];
}

/** Returns what an account has used of some features in its last months, the newest first. */
async function months(account, features, billing) {
  const [from, to] = [-MONTHS_DAYS, 40].map((count) => new Date(nowMs() + count * 86_400_000).toISOString());
  const rows = await each(features, async ({ code, time_zone: own, unit }) => {
    // A feature from a release that kept no months has none.
    const found = await ask("/v1/feature-usage", { account, feature: code, from, to }).catch((error) => (error.status === 400 ? { months: [] } : Promise.reject(error)));
    const zone = billing.time_zone ?? own;
    return found.months.filter((one) => Number(one.used)).reverse().map((one) => [named("feature", code), days(one.period, zone), ...[one.used, one.included, one.over].map((amount) => amountCell(amount, unit?.name))]);
  });
  return [table([["feature", false], ["month", false], ["used", true], ["of it included", true], ["of it overage", true]], rows.flat(), "No feature was used in the last year.", `${account} months`)];
}

/** Returns a section that makes a link to the customer's own page. Only a key can issue its token. */
function ownPage(name, features, mayCredit) {
  const setsCaps = input("sets_caps", "The customer may set their own caps, such as a budget for overage", { type: "checkbox" });
  const made = h("p", { role: "status" });
  return h("section", { class: "wide" }, h("h2", {}, "Customer page"),
    h("p", { class: "soft" }, "The link shows only this account's usage, and is valid for one day."),
    mayCredit && features.length > 0 && h("div", { class: "row" }, setsCaps),
    act("Create a link", async () => {
      const { token } = await ask("/v1/tokens", {}, { method: "POST", document: { account: name, expires_in: 86_400, sets_caps: setsCaps.control.checked } });
      made.replaceChildren(h("a", { href: `customer#${new URLSearchParams({ token })}` }, `Usage of ${name}`));
    }), made);
}

/** Returns what says that an account is joined into another one, or that others are joined into the account. */
async function joins(name) {
  const found = (await ask("/v1/joins").catch(() => ({ joins: [] }))).joins.filter((one) => one.is_joined);
  const note = (text, names) => names.length > 0 && h("p", { class: "soft" }, text, names.map((one, index) => [index > 0 && ", ", link(["accounts", one], one)]), ".");
  return [note("Its usage counts for ", found.filter((one) => one.account === name).map((one) => one.into)),
    note("Its totals include the usage of ", found.filter((one) => one.into === name).map((one) => one.account))];
}

/** Returns the section of an account without usage. While no account has the name, it hides the tiles: a default allowance would make one up. */
const withoutUsage = (name, tiles) => live("", async () => {
  const isMissing = await isUnknown(name);
  if (tiles) tiles.hidden = isMissing;
  return [
    h("p", { class: "question" }, isMissing ? "No account has this name. " : "No usage of this account has arrived. ", link(["customers"], "Search for similar names", { search: name }), "."),
    isMissing && accountLinks("Similar names: ", await namesLike(name)),
  ];
}, { class: "wide line" });

/** An account: what it has left, what it has used, why it was refused, and what it has sent. */
export async function account([name], settings) {
  const unless = (nothing) => (error) => (error.status === 401 ? Promise.reject(error) : nothing);
  const [metrics, hasAllMetrics] = await Promise.all([allMetrics(), may("read", { account: name, isOfPlans: true })]);
  const [mayCredit, features, billing, joined, { span, note, isEmpty }] = await Promise.all([
    may("credit", { account: name }), allFeatures().catch(unless([])), ask("/v1/billing", { account: name }).catch(unless({})), joins(name), shownSpan(settings, metrics, name),
  ]);
  const drawn = features.filter((one) => one.draws.length);
  const zoneOf = (code) => billing.time_zone ?? drawn.find((one) => one.code === code).time_zone;
  const others = features.filter((one) => !one.draws.length);
  const hasOwnMonths = billing.day && billingStart(billing.day, billing.time_of_day, billing.time_zone) !== "day 1, UTC";
  const hasNone = isEmpty && !joined.some(Boolean);
  const tiles = features.length > 0 && h("div", { class: "tiles large wide", hidden: hasNone },
    drawn.map((one) => allowance(name, one.code, zoneOf(one.code), () => curve(name, one))), others.length > 0 && switches(name, others));
  const refused = drawn.length > 0 && refusalSection(name, drawn, billing.time_zone ?? "UTC");
  const capped = drawn.length > 0 && capSection({ account: name, maySet: mayCredit, unitOf: unitsOf(features), zoneOf }, drawn.map(({ code }) => code));
  const [subscribed, granted] = await Promise.all([subscriptionSection(name, features), features.length > 0 && grantSection(name, features, billing)]);
  return [name,
    h("h1", {}, name, h("small", {}, `Usage in ${note} `, hasOwnMonths && "Its bills follow its billing day, not these calendar months. ", link(["bills", name], "Its bill", span.period?.length === 7 && span.period !== thisMonth("UTC") ? { period: span.period } : {}), " · ", link(["events"], "All its events", { account: name, ...span.settings }))),
    hasNone && withoutUsage(name, tiles),
    ...joined,
    tiles,
    refused,
    drawn.length > 0 && rechargeSection(name, unitsOf(features), zoneOf, drawn.map(({ code }) => code)),
    subscribed,
    capped,
    spanLinks(span, "UTC", ["accounts", name]),
    live("Usage by the calendar", async () => [await usage(name, new URLSearchParams(span.settings), span.zone), hasOwnMonths && h("p", { class: "soft" },
      `The account's billing month is ${days(billing.period, billing.time_zone)}, so the tiles above and `, link(["bills", name], "its bill"), " have other totals.")], { class: "wide" }),
    hasAllMetrics && live("Alerts", () => latestAlerts({ account: name, limit: LINES }), { class: "wide" }),
    hasAllMetrics && latestEvents("Latest events", { account: name, limit: LINES }),
    drawn.length > 0 && live("Billing months", () => months(name, drawn, billing), { class: "wide" }),
    granted,
    key.get() && ownPage(name, features, mayCredit)];
}

/** One metric of an account: its total over some days, what that is made of, and its events. */
export async function accountMetric([name, code], settings) {
  const metric = await metricOf(code);
  const { span } = await shownSpan(settings, [metric], name);
  const screen = ["accounts", name, code];
  const billing = await ask("/v1/billing", { account: name }).catch(() => ({}));
  const list = h("div", {}, eventList(name, code, span));
  const events = h("section", { class: "wide" }, h("h2", {}, `Events of ${span.name}`), list);
  offer(events, correctionForm(metric, name, span, () => list.replaceChildren(...eventList(name, code, span))));
  return [`${name}, ${titleOf("metric", code)}`,
    h("h1", {}, link(["accounts", name], name), ` › ${titleOf("metric", code)}`, h("small", {}, link(["metrics", code], "All accounts"), ` · Days are in ${metric.time_zone}`,
      billing.day && [`. The account's billing months start on ${billingStart(billing.day, billing.time_of_day, billing.time_zone)}, so `, link(["bills", name], "its bills"), " may have different totals"], ".")),
    spanLinks(span, metric.time_zone, screen),
    totals(metric, name, span, screen),
    breakdowns(metric, name, span, screen),
    !Object.keys(span.filters).length && explanation(metric, name, span),
    corrections(metric, name),
    adjustments(metric, name),
    isSealing(metric) && statement(metric, name, span),
    events];
}
