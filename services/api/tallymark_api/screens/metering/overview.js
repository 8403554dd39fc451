// The overview screen: a month's spend on features, then the metrics' totals, anomalies and largest changes.

import { latestAlerts } from "../alerting/alerts.js";
import { allMetrics, ask, rights } from "../common/api.js";
import { sparkline } from "../common/chart.js";
import { clusterLine } from "../admin/cluster.js";
import { accountLinks, compared } from "./customers.js";
import { badge, figure, h, link } from "../common/elements.js";
import { change, many, number } from "../common/format.js";
import { invoices } from "../billing/invoices.js";
import { latestEvents } from "./log.js";
import { metricLink, named, titleOf } from "../common/names.js";
import { live } from "../common/parts.js";
import { revenueCard } from "../billing/revenue.js";
import { testEvent } from "./sending.js";
import { asked, before, spanLinks } from "../common/spans.js";
import { chips, drawnFeatures } from "../spend/choices.js";
import { keysOf } from "../spend/figures.js";
import { featureTile, spendLink, summary } from "../spend/summary.js";
import { course, hasUsage, ranking, shownSpan, unitOf } from "./usage.js";

const [ROWS, TILES] = [8, 12];
const [USUAL_DAYS, PEAK] = [7, 3]; // so many days with usage say what is usual, and a day with so many times the median is unusual
const SHOWN_DRAWS = 3; // a feature with more metrics, such as the kinds of tokens, stands for them
const STEADY = 0.85; // where this part of the days has usage, a day without usage is unusual

/** Returns a line about the day that stands out most: a peak, or a gap in steady usage. */
function unusual(bars) {
  const used = bars.filter((one) => Number(one.total) > 0).sort((one, other) => one.total - other.total);
  if (used.length < USUAL_DAYS) return null;
  const times = used.at(-1).total / used[used.length >> 1].total;
  const begun = bars.slice(bars.findIndex((one) => one.count), -1); // the last day may go on
  const gaps = begun.filter((one) => !one.count && !Number(one.total));
  const line = (bar, words) => h("p", { class: "soft warn" }, h("a", { href: bar.href }, bar.name), `: ${words}`);
  if (times >= PEAK) return line(used.at(-1), `${number(Math.round(times))} times a usual day`);
  return gaps.length > 0 && gaps.length <= (1 - STEADY) * begun.length && line(gaps[0], `no usage${gaps.length > 1 ? ` on this day and ${many(gaps.length - 1, "other day")}` : ""}`);
}

/** Returns the content of a metric's tile: its total beside the time before, and its course. Null if the metric is unused in both ranges. */
async function metricTile(metric, span) {
  const earlier = before(span, metric.time_zone);
  const [now, then] = await Promise.all([span, earlier].map((one) => ask("/v1/usage", { metric: metric.code, ...asked(one), limit: "0" })));
  if (!hasUsage(now) && !hasUsage(then)) return null;
  const bars = await course(metric, undefined, span, ["metrics", metric.code]);
  return [
    figure(now.total),
    h("p", { class: "soft", title: earlier.name }, hasUsage(then) ? [badge(change(now.total, then.total), "plain"), ` from ${number(then.total)}`] : "no usage before"),
    h("p", { class: "soft" }, `${unitOf(metric, true)} of ${many(now.accounts, "account")}`),
    span.by === "day" && unusual(bars),
    sparkline(bars),
  ];
}

/** Returns the tiles of features or of metrics. Where `contentOf` returns null, the tile folds away into a list of links. */
function tiles(kind, definitions, linkOf, contentOf) {
  const [first, others] = [definitions.slice(0, TILES), definitions.slice(TILES)];
  const links = first.map((one) => Object.assign(linkOf(one), { hidden: true }));
  const [grid, title] = [h("div", { class: "tiles wide", hidden: true }), h("summary")];
  const fold = h("details", { class: "wide", hidden: true }, title, h("p", { class: "row" }, links));
  grid.append(...first.map((one, index) => live(linkOf(one), async () => {
    let content;
    try {
      content = await contentOf(one);
      return content;
    } finally { // a tile that has failed shows its error
      grid.children[index].hidden = content === null;
      links[index].hidden = content !== null;
      const unused = links.filter(({ hidden }) => !hidden).length;
      title.textContent = `${many(unused, kind)} without usage`;
      fold.hidden = !unused;
      grid.hidden = [...grid.children].every(({ hidden }) => hidden);
    }
  }, { hidden: true })));
  return [grid, fold, others.length > 0 && h("p", { class: "row" }, `More ${kind}s:`, others.map(linkOf))];
}

const metricTiles = (metrics, span) => tiles("metric", metrics, ({ code }) => metricLink(code, span.settings), (one) => metricTile(one, span));

/** Returns tiles of metrics that are read when somebody unfolds them. */
function foldedTiles(title, metrics, span) {
  const fold = h("details", { class: "wide" }, h("summary", {}, title));
  fold.addEventListener("toggle", () => fold.append(...metricTiles(metrics, span).filter(Boolean)), { once: true });
  return fold;
}

/** Returns the sections with a metric's accounts, and the links to those of other metrics. */
const accountsOf = (metric, choices, span) => [
  chips("The metric of the accounts below", choices.slice(0, TILES).map(({ code }) => code), metric.code, (code) => [["overview"], named("metric", code), { ...span.settings, metric: code }]),
  live(`Largest changes of ${titleOf("metric", metric.code)}`, () => compared(metric, span, { order: "change", limit: ROWS })),
  live(`Largest accounts of ${titleOf("metric", metric.code)}`, async () => [await ranking(metric, span, ROWS), h("p", { class: "row tools soft" }, link(["customers"], "All customers", { ...span.settings, metric: metric.code }))]),
];

/** Returns the screen of a server without usage. */
const firstSteps = (metrics) => ["Overview",
  h("h1", {}, "Overview", h("small", {}, "No usage has arrived yet. Send an event, or ", link(["files"], "load a file"), ".")),
  h("section", { class: "wide" }, h("h2", {}, "Send the first event"), testEvent(metrics)),
  latestEvents("Latest events", {}),
  clusterLine()];

/** Every feature and metric in a month, the accounts behind the changes, and what is still open. */
export async function overview(_, settings) {
  const [metrics, features, { accounts, metrics: covered }] = await Promise.all([allMetrics(), drawnFeatures(), rights()]);
  if (accounts) return ["Overview", h("h1", {}, "Overview", h("small", {}, "The key is bound to some accounts, so there are no totals of all accounts.")), accountLinks("Its accounts:", accounts)];
  const drawing = features.flatMap(({ draws }) => draws.flatMap((draw) => metrics.filter(({ code }) => code === draw.metric)));
  const { span, note, isEmpty, used } = await shownSpan(settings, [...new Set([...drawing, ...metrics])]);
  if (isEmpty && !covered) return firstSteps(metrics);
  const leading = features.find(({ draws }) => draws.some((draw) => draw.metric === used?.code));
  const choices = metrics.filter(({ code }) => !leading?.draws.some((draw) => draw.metric === code)); // the feature has its own rankings
  const metric = metrics.find(({ code }) => code === settings.get("metric")) ?? (leading ? choices[0] : used);
  const own = metrics.filter((one) => !choices.includes(one));
  const zone = (leading ?? metric)?.time_zone ?? "UTC";
  return ["Overview",
    h("h1", {}, "Overview", h("small", {}, `Usage in ${note} Compared with ${before(span, zone).name}. These are calendar dates: bills follow each account's billing month.`)),
    spanLinks(span, zone, ["overview"], { metric: settings.get("metric") }),
    leading && summary({ feature: leading, span }, keysOf(leading, metrics)[0]),
    tiles("feature", features.filter((one) => one !== leading).map((feature) => ({ feature, span })), spendLink, featureTile),
    features.length > 0 && metrics.length > 0 && h("h2", { class: "wide" }, "Metrics"),
    metricTiles(own.length > SHOWN_DRAWS ? choices : metrics, span),
    own.length > SHOWN_DRAWS && foldedTiles(`${many(own.length, "metric")} of ${titleOf("feature", leading.code)}`, own, span),
    metric && accountsOf(metric, choices, span),
    await revenueCard(),
    invoices(metrics, span),
    !covered && live("Latest alerts", () => latestAlerts({ limit: ROWS }), { class: "wide" }),
    clusterLine()];
}
