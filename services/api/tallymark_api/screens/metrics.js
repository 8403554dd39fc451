// The overview, and one metric over all accounts.

import { adjustments, corrections } from "./adjustments.js";
import { latestAlerts } from "./alerts.js";
import { allMetrics, ask, metricOf } from "./api.js";
import { sparkline } from "./chart.js";
import { cluster } from "./cluster.js";
import { loads } from "./corrections.js";
import { h, link } from "./elements.js";
import { day, many, number } from "./format.js";
import { live } from "./parts.js";
import { asked, chosen, daysLater, spanLinks, spanOf, thisMonth } from "./spans.js";
import { breakdowns, course, largest, ranking, totals, unitOf } from "./usage.js";

const [LEADERS, CARDS, DAYS] = [5, 24, 30];

/** Returns the section of a metric: its total in this month, its last days, and its largest accounts. */
function card(metric) {
  return live(link(["metrics", metric.code], metric.code), async () => {
    const zone = metric.time_zone;
    const today = day(Date.now(), zone);
    const month = spanOf(thisMonth(zone));
    const days = { from: daysLater(today, 1 - DAYS), to: daysLater(today, 1), by: "day" };
    const [found, bars] = await Promise.all([ask("/v1/usage", { metric: metric.code, ...asked(month), limit: LEADERS }), course(metric, undefined, days)]);
    return [
      h("div", { class: "glance" },
        h("div", {},
          h("p", { class: "figure" }, number(found.total)),
          h("p", { class: "soft" }, `${unitOf(metric, true)} in ${month.name} · ${many(found.accounts, "account")} · today ${number(bars.at(-1)?.total)}`)),
        h("div", {}, sparkline(bars), h("p", { class: "soft" }, `last ${DAYS} days`))),
      await ranking(metric, month, LEADERS, found),
    ];
  });
}

/** Everything at a glance: the cluster, each metric, and the latest alerts. */
export async function overview() {
  const metrics = await allMetrics();
  const others = metrics.slice(CARDS);
  return ["Overview", h("h1", {}, "Overview"),
    cluster.line(),
    metrics.slice(0, CARDS).map(card),
    others.length > 0 && h("section", { class: "wide" }, h("h2", {}, "More metrics"), h("p", { class: "row" }, others.map(({ code }) => link(["metrics", code], code)))),
    !metrics.length && h("section", { class: "wide" }, h("h2", {}, "No metrics yet"), h("p", {}, "Load a file of usage to see it here: ", h("code", {}, "tallymark ingest usage.csv"))),
    live("Latest alerts", () => latestAlerts({ limit: 20 }), { class: "wide" })];
}

/** One metric: its total over some days, by dimension and by account. */
export async function metric([code], settings) {
  const found = await metricOf(code);
  const span = chosen(settings, found.time_zone);
  const screen = ["metrics", code];
  const thresholds = found.thresholds.filter((one) => !one.retired).map((one) => `${one.code} at ${number(one.value)}`);
  const facts = [found.description, `${unitOf(found, true)}, days of ${found.time_zone}`, thresholds.length ? `alerts: ${thresholds.join(", ")}` : ""];
  return [code,
    h("h1", {}, code, h("small", {}, facts.filter(Boolean).join(" — "))),
    spanLinks(span, found.time_zone, screen),
    totals(found, undefined, span, screen),
    breakdowns(found, undefined, span, screen),
    largest(found, span),
    loads(found),
    corrections(found),
    typeof found.grace_seconds === "number" && adjustments(found)];
}
