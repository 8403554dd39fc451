// The alerts screen: totals and features that reached an alert threshold.

import { ask, metricOf, unitsOf } from "./api.js";
import { nowMs } from "./clock.js";
import { amountCell, h, link, moment, table } from "./elements.js";
import { inUnit, time } from "./format.js";
import { live } from "./parts.js";
import { days } from "./spans.js";

const [DAYS, READ_MAX] = [30, 10_000];

/** Returns the cells that say what an alert is about, from its metric or feature on. */
function cells(alert, zone, unit) {
  const period = alert.period.end ? days(alert.period, zone) : "its lifetime";
  if (!alert.feature) return [link(["accounts", alert.account, alert.metric], alert.metric), alert.threshold, alert.threshold_value, alert.value, period];
  const left = alert.left === null ? "" : `, ${inUnit(alert.left, unit)} left`;
  const cap = alert.cap ? ` of the cap ${alert.cap}${alert.cap_value ? ` for ${alert.cap_value}` : ""}` : "";
  const window = alert.cap && `until ${time(alert.period.end, zone).slice(0, -3)}`; // a cap's window may be shorter than a day
  return [link(["accounts", alert.account], alert.feature), `${alert.threshold}${cap}${left}`, amountCell(alert.threshold_value, unit), amountCell(alert.used, unit), window || period];
}

/** Returns the zone of an alert's days, and its unit. A feature's alert is about the account's billing month, if it has one. `known` keeps answers. */
async function zoneAndUnit({ account, feature, metric }, known) {
  if (!feature) return [(await metricOf(metric)).time_zone];
  const once = (path, parameters) => (known[JSON.stringify([path, parameters])] ??= ask(path, parameters));
  const [billing, { features }] = await Promise.all([once("/v1/billing", { account }), once("/v1/features")]);
  return [billing.time_zone ?? features.find((one) => one.code === feature)?.time_zone ?? "UTC", unitsOf(features)(feature)];
}

/** Returns an account's alerts of the last days, the newest first. */
async function alertsOf(account) {
  const from = new Date(nowMs() - DAYS * 86_400_000).toISOString();
  const found = [];
  let cursor = "";
  do {
    const page = await ask("/v1/alerts", { account, from, cursor });
    found.push(...page.alerts);
    cursor = page.more ? page.cursor : "";
  } while (cursor && found.length < READ_MAX);
  return found.sort((one, other) => (one.triggered_at < other.triggered_at ? 1 : -1));
}

/** Returns a table of the newest alerts, of one account or of all. */
export async function latestAlerts({ account, limit = 200 } = {}) {
  const found = account ? await alertsOf(account) : (await ask("/v1/alerts/latest", { limit })).alerts;
  const known = {};
  const rows = await Promise.all(found.slice(0, limit).map(async (alert) => {
    const [zone, unit] = await zoneAndUnit(alert, known);
    return [moment(alert.triggered_at, time(alert.triggered_at, zone)), ...(account ? [] : [link(["accounts", alert.account], alert.account)]), ...cells(alert, zone, unit)];
  }));
  return [table([["time", false], ...(account ? [] : [["account", false]]), ["metric", false], ["threshold", false], ["at", true], ["total then", true], ["in", false, false, true]], rows, account ? `No alerts in the last ${DAYS} days.` : "No alerts yet.", "alerts")];
}

/** The alerts of all accounts. */
export async function alerts() {
  return ["Alerts", h("h1", {}, "Alerts"), live("Newest first", () => latestAlerts(), { class: "wide" })];
}
