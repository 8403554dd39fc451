// The lower part of the usage component: a month's balances, its usage by day, and its bill once that is closed or has adjustments.

import { historyOf } from "./balances.js";
import { badge, facts, h, percent } from "./nodes.js";

const PLANS_METRIC = "tallymark.plans"; // of the adjustments of plans and seats
const ARROWS = { earlier: "M10 3 5 8l5 5", later: "m6 3 5 5-5 5" };

/** Returns a round number that no value exceeds. */
function scaleOf(values) {
  const largest = Math.max(0, ...values);
  if (!largest) return 0;
  const power = 10 ** Math.floor(Math.log10(largest));
  return Number(([1, 2, 3, 4, 5, 6, 8, 10].find((factor) => factor * power >= largest) * power).toPrecision(1));
}

function tableOf(headings, rows) {
  return h("table", {},
    h("thead", {}, h("tr", {}, headings.map((text) => h("th", { scope: "col" }, text)))),
    h("tbody", {}, rows.map(([name, ...cells]) => h("tr", {}, h("th", { scope: "row" }, name),
      headings.slice(1).map((heading, index) => h("td", { "data-heading": cells[index] && heading }, cells[index]))))));
}

function chartOf(words, name, days) {
  const values = days.map(({ total }) => Math.max(0, Number(total)));
  const [scale, step] = [scaleOf(values), 1 / days.length];
  const bars = days.map(({ date, total }, index) => {
    const height = values[index] && Math.max(0.01, values[index] / scale);
    return h("g", {},
      h("rect", { class: "day", x: percent(index * step), width: percent(step), height: "100%" }),
      h("rect", { class: "bar", x: percent((index + 0.15) * step), y: percent(1 - height), width: percent(0.7 * step), height: percent(height), rx: 2 }),
      h("text", { class: "pointed", x: "100%", y: -7 }, words.say("dayTotal", { date, amount: words.total(total) })));
  });
  return [
    h("svg", { class: "chart", role: "img", "aria-label": words.say("chart", { name }) },
      ["0%", "50%", "100%"].map((y) => h("line", { x2: "100%", y1: y, y2: y })),
      scale > 0 && h("text", { y: -7 }, words.number(scale, { notation: "compact" })),
      bars),
    h("p", { class: "axis", "aria-hidden": "true" }, [0, days.length >> 1, days.length - 1].map((index) => h("span", {}, days[index].date))),
  ];
}

function metricOf(words, { metric, total, total_before: before, time_zone: zone, days }, now) {
  const name = words.name("metric", metric);
  const dated = days.map(({ period, total: amount }) => ({ date: words.date(period.start, zone), total: amount, isPast: Date.parse(period.start) <= now }));
  return h("section", { class: "card metric", part: "card" },
    h("h3", {}, name),
    h("p", { class: "figure" }, words.total(total)),
    facts(before !== null && words.say("monthBefore", { amount: words.total(before) })),
    days.length > 0 && chartOf(words, name, dated),
    days.length > 0 && h("details", {}, h("summary", {}, words.say("table")),
      tableOf([words.say("day"), name], dated.filter(({ isPast }) => isPast).map(({ date, total: amount }) => [date, words.total(amount)]))));
}

/** Returns the rows of plans. An adjustment has the change of the quantity in a cell. */
function planLines(words, lines, signed) {
  return lines.map(({ plan, period, quantity, is_trial: isTrial }) => [
    [words.name("plan", plan), facts(words.days(period), !signed && quantity > 1 && words.say("quantity", { count: quantity }), isTrial && words.say("trial"))],
    signed && words.number(quantity, signed)]);
}

/** Returns the line for the debt that credits have paid, if any. */
function debtLines(words, { feature, unit, debt_paid: paid }, dates, signed) {
  const name = words.say("billDebt", { name: words.name("feature", feature) });
  return Number(paid) ? [[[name, facts(dates)], null, signed ? words.bare(paid, unit, signed) : words.amount(paid, unit), null]] : [];
}

/** Returns the exact sum of decimal texts. */
function sum(...texts) {
  const parts = texts.map((text) => text.split("."));
  const places = Math.max(...parts.map(([, fraction = ""]) => fraction.length));
  const total = parts.reduce((all, [whole, fraction = ""]) => all + BigInt(whole + fraction.padEnd(places, "0")), 0n);
  const digits = String(total < 0 ? -total : total).padStart(places + 1, "0");
  return (total < 0 ? "-" : "") + (places ? `${digits.slice(0, -places)}.${digits.slice(-places)}` : digits);
}

function adjustmentLines(words, line) {
  const { metric, feature, unit, period, difference, included, plans } = line;
  const signed = { signDisplay: "exceptZero" };
  if (metric === PLANS_METRIC) return planLines(words, plans, signed);
  const dates = facts(words.days(period));
  if (!feature) return [[[words.name("metric", metric), dates], words.total(difference, signed)]];
  return [[[words.name("feature", feature), dates], words.bare(sum(included, difference), unit, signed), words.bare(included, unit, signed), words.bare(difference, unit, signed)],
    ...debtLines(words, line, words.days(period), signed)];
}

function billOf(words, { state, period, plans, usage, features, adjustments }) {
  const contribution = (name, { account }) => words.say("billShare", { name, account });
  const lines = [
    ...planLines(words, plans),
    ...features.flatMap((line) => {
      const name = words.name("feature", line.feature);
      const cells = (one) => [one.used, one.included, one.over].map((amount) => words.amount(amount, line.unit));
      const note = Number(line.over_hard_limit) > 0 && words.say("billHardLimit", { amount: words.amount(line.over_hard_limit, line.unit) });
      return [[[name, facts(note)], ...cells(line)], ...line.accounts.map((one) => [contribution(name, one), ...cells(one)]), ...debtLines(words, line)];
    }),
    ...usage.flatMap((line) => {
      const name = words.name("metric", line.metric);
      const dates = (line.period.start !== period.start || line.period.end !== period.end) && words.days(line.period);
      return [[[name, facts(dates)], words.total(line.total)], ...line.accounts.map((one) => [contribution(name, one), words.total(one.total)])];
    }),
  ];
  const headings = ["billItem", "billUsed", ...(features.length || adjustments.some((one) => one.feature) ? ["billIncluded", "billOver"] : [])].map((key) => words.say(key));
  return h("section", { class: "card bill", part: "card" },
    state === "closed" && [h("h3", { class: "title" }, words.say("bill"), badge(words.say("billClosed"), "good")), tableOf(headings, lines)],
    adjustments.length > 0 && [h("h3", {}, words.say("adjustments")), tableOf(headings, adjustments.flatMap((one) => adjustmentLines(words, one)))]);
}

/** Returns the month's heading with its two buttons, a card for each balance and each metric, and the bill. */
export function monthOf(words, { month, features, as_of: now, unanswered }) {
  const { period, time_zone: zone, is_calendar: isCalendar, metrics, balances, bill, later } = month;
  if (!metrics.length && !balances.length && !bill && !later) return null;
  const arrow = (key) => h("button", { type: "button", "data-month": month[key], "aria-label": words.say(key), "aria-disabled": !month[key] && "true" },
    h("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: ARROWS[key] })));
  return [
    h("div", { class: "month" }, h("h2", { "aria-live": "polite" }, isCalendar ? words.month(period, zone) : words.days(period)), arrow("earlier"), arrow("later")),
    balances.map((one) => historyOf(words, one, features.find(({ entitlement }) => entitlement.feature === one.feature))),
    metrics.length > 0 && h("div", { class: "metrics" }, metrics.map((one) => metricOf(words, one, Date.parse(now)))),
    bill && billOf(words, bill),
    !metrics.length && !bill && !balances.some(({ entries }) => entries.some(({ kind }) => kind === "used")) && h("p", { class: "card message" }, words.say(Object.keys(unanswered).length ? "incomplete" : "noUsage")),
  ];
}
