// Bar charts of totals by hour, day or month. A bar can link to its details, and the same numbers are available as a table.

import { amountCell, amountText, h, svg, table } from "./elements.js";
import { inCents, many, rounded, sum } from "./format.js";

const [WIDTH, HEIGHT] = [900, 200];
const LABELS_MAX = 6;
const SPARK_BARS = 12; // that a small drawing has space for, at least

const valuesOf = (bars) => bars.map((one) => Math.max(0, Number(one.total ?? 0)));

/** Returns a round number that no value exceeds, for the top of a scale. */
function topOf(values) {
  const largest = Math.max(0, ...values);
  if (!largest) return 1;
  const unit = 10 ** Math.floor(Math.log10(largest));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].find((factor) => factor * unit >= largest) * unit;
}

/**
 * Returns a chart.
 * @param {Array<{name: string, total: string, count: number, href: string, parts: string[], isAhead: boolean}>} bars `isAhead`: the bar only keeps the place of a future day
 * @param {string} label what the values are
 * @param {string} by what a bar stands for: hour, day or month
 * @param {string} file the name of a file with the same numbers
 * @param {{unit: string, series: string[]}} amounts of a feature: its unit, and the names of the `parts` that each bar is stacked from
 */
export function chart(bars, label, by, file, { unit, series } = {}) {
  const step = WIDTH / Math.max(1, bars.length);
  const peak = bars.reduce((best, one) => (Number(one.total ?? 0) > Number(best?.total ?? 0) ? one : best), null);
  const said = h("p", { class: "said soft", "aria-live": "polite" }, peak ? `The highest ${by} is ${peak.name} with ${inCents(peak.total, unit)}.` : "No usage.");
  const values = valuesOf(bars);
  const top = topOf(values);
  const drawn = bars.map((one, index) => {
    if (one.isAhead) return null;
    const details = series ? series.flatMap((name, place) => (Number(one.parts[place]) ? `${name} ${inCents(one.parts[place], unit)}` : [])) : label === "events" ? [] : [many(one.count, "event")];
    const text = [`${one.name}: ${inCents(one.total, unit)} ${label}`, ...details].join(", ");
    let y = HEIGHT;
    const stack = (series?.length ? one.parts : [one.total]).map((part, place) => {
      const height = (Math.max(0, Number(part ?? 0)) / top) * HEIGHT;
      y -= height;
      return svg("rect", { class: `bar series-${place}`, x: index * step + step * 0.1, y, width: step * 0.8, height, rx: series ? 0 : 1.5 });
    });
    const say = () => said.replaceChildren(text);
    return svg(one.href ? "a" : "g", { href: one.href, "aria-label": text, role: one.href ? undefined : "img", pointerenter: say, focus: one.href && say },
      svg("rect", { class: "slot", x: index * step, y: 0, width: step, height: HEIGHT }),
      stack);
  });
  const every = Math.ceil(bars.length / LABELS_MAX);
  const ticks = h("div", { class: "ticks", "aria-hidden": "true" });
  ticks.style.gridTemplateColumns = `repeat(${bars.length}, minmax(0, 1fr))`;
  for (let index = 0; index < bars.length && (index === 0 || bars.length - index >= every / 2); index += every) {
    const tick = h("span", {}, bars[index].name);
    tick.style.gridColumn = `${index + 1} / span ${Math.min(every, bars.length - index)}`;
    ticks.append(tick);
  }
  const more = series ?? (label === "events" ? [] : ["events"]);
  const rows = bars.filter((one) => !one.isAhead).map((one) => [one.href ? h("a", { href: one.href }, one.name) : one.name,
    ...[one.total, ...(one.parts ?? more.map(() => one.count))].map((amount) => amountCell(amount, unit))]);
  const lines = [0, HEIGHT / 2, HEIGHT].map((y) => svg("line", { x1: 0, x2: WIDTH, y1: y, y2: y }));
  return [
    h("div", { class: "plot" }, h("div", { class: "axis", "aria-hidden": "true" }, [top, top / 2, 0].map((value) => h("span", {}, rounded(value, top, unit)))),
    svg("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "group", "aria-label": `${label} by ${by}` },
      lines, drawn),
    ticks),
    series?.length > 0 && h("ul", { class: "legend" }, series.map((name, place) => h("li", { class: `series-${place}` }, `${name} `, h("strong", {}, amountText(sum(bars.map(({ parts }) => parts[place])), unit))))),
    said,
    h("details", {}, h("summary", {}, "Show as a table"), table([[by, false], ...[label, ...more].map((name) => [name, true])], rows, "No usage.", file, { isWide: Boolean(series) })),
  ];
}

/** Returns a small drawing of totals, one bar each, without words: what it shows must also stand beside it. */
export function sparkline(bars, slots = SPARK_BARS) {
  const step = 120 / Math.max(slots, bars.length);
  return svg("svg", { class: "spark", viewBox: "0 0 120 32", preserveAspectRatio: "none", "aria-hidden": "true" },
    valuesOf(bars).map((value, index, all) => {
      const height = 1 + 31 * (value / (Math.max(...all) || 1));
      return svg("rect", { class: "bar", x: index * step, y: 32 - height, width: step * 0.8, height });
    }));
}
