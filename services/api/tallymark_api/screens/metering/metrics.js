// The metric screen: one metric across all accounts.

import { adjustments, corrections } from "../billing/adjustments.js";
import { metricOf } from "../common/api.js";
import { loads } from "./corrections.js";
import { h } from "../common/elements.js";
import { number } from "../common/format.js";
import { titleOf } from "../common/names.js";
import { spanLinks } from "../common/spans.js";
import { breakdowns, largest, shownSpan, totals, unitOf } from "./usage.js";

/** One metric: its total over some days, by dimension and by account. */
export async function metric([code], settings) {
  const found = await metricOf(code);
  const { span } = await shownSpan(settings, [found]);
  const screen = ["metrics", code];
  const thresholds = found.thresholds.filter((one) => !one.retired).map((one) => `${one.code} at ${number(one.value)}`);
  const facts = [found.name && code, found.description, `${unitOf(found, true)}, days in ${found.time_zone}`, thresholds.length ? `alerts: ${thresholds.join(", ")}` : ""];
  return [titleOf("metric", code),
    h("h1", {}, titleOf("metric", code), h("small", {}, facts.filter(Boolean).join(" · "))),
    spanLinks(span, found.time_zone, screen),
    totals(found, undefined, span, screen),
    breakdowns(found, undefined, span, screen),
    largest(found, span),
    loads(found),
    corrections(found),
    adjustments(found)];
}
