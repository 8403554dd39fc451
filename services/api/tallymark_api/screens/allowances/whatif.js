// Shows a replay of a plan's accounts under another plan: what has happened beside what would have happened.

import { allUnits, ask } from "../common/api.js";
import { amountCell, badge, empty, h, link, table } from "../common/elements.js";
import { inCents, many, number } from "../common/format.js";
import { titleOf } from "../common/names.js";

const LISTED = 200; // accounts of each feature
const EFFECTS = { worse: ["worse off", "bad"], better: ["better off", ""], same: ["no change", "plain"] };

export const MONTHS = [["1", "this month and the last"], ["3", "this month and the last 3"], ["6", "this month and the last 6"], ["12", "this month and the last 12"]];

const dayOf = (date, isExact = true) => (date ? h("data", { value: date }, `${isExact ? "" : "about "}${date}`) : "–");
const monthName = (ago) => (ago === 0 ? "this month" : ago === 1 ? "last month" : `${ago} months ago`);

function bar(kind, count, accounts) {
  const column = h("i");
  column.style.height = `${100 * count / accounts}%`;
  return h("div", { class: kind }, h("span", {}, number(count)), column);
}

/** Returns the picture of the accounts with overage in each month, under both plans. */
function picture({ actual, what_if: whatIf }) {
  const [before, after] = [actual, whatIf].map((one) => one.accounts_over_by_month);
  const top = Math.max(1, ...before, ...after);
  const months = after.map((count, at) => [monthName(after.length - 1 - at), before[at], count]);
  const label = months.map(([name, had, count]) => `${name}: ${had} actually, ${count} under this plan`).join("; ");
  return h("figure", {},
    h("figcaption", {}, h("strong", {}, "Accounts over, by month"), h("span", { class: "actual" }, "what happened"), h("span", { class: "tried" }, "under this plan")),
    h("div", { class: "months", role: "img", tabindex: months.length > 4 && "0", "aria-label": label },
      months.map(([name, had, count]) => h("div", {}, h("div", { class: "twins" }, bar("actual", had, top), bar("tried", count, top)), h("small", {}, name)))));
}

/** Returns whether a summary has usage that a limit would have refused, and whether it has overage that a soft limit allows. */
const kindsOf = (...totals) => ({ hasRefused: totals.some((one) => Number(one.beyond_limit) > 0), hasAllowed: totals.some((one) => one.over !== one.beyond_limit) });

function comparison({ actual, what_if: whatIf }, unit) {
  const [{ hasRefused, hasAllowed }, amount] = [kindsOf(actual, whatIf), (text) => inCents(text, unit)];
  const figures = [["Accounts over an allowance or a cap", "accounts_over", number], hasAllowed && ["Overage", "over", amount],
    hasRefused && [hasAllowed ? "Of it beyond the limit" : "Usage beyond the limit", "beyond_limit", amount]].filter(Boolean);
  return h("div", { class: "pairs" }, figures.map(([name, field, textOf]) => h("dl", {}, h("dt", {}, name),
    h("dd", {}, h("strong", {}, textOf(whatIf[field])), h("small", {}, `actually ${textOf(actual[field])}`)))));
}

/** Returns in how many months an account would have been over, and when last. */
function monthsOver({ months }) {
  const ago = months.map((one, at) => Number(one.over) > 0 && months.length - 1 - at).filter((one) => one !== false);
  return ago.length ? h("data", { value: ago.length }, `${ago.length} of ${months.length}`, h("small", {}, `up to ${monthName(ago.at(-1))}`)) : 0;
}

/** Returns why an account is worse off, where the columns don't say it. */
function remarks({ actual, what_if: whatIf, caps }, feature, unit) {
  return [
    ...caps.map((one) => `${titleOf("cap", one.cap, feature)} would have refused ${inCents(one.amount, unit)}, first on ${one.refused_from}.`),
    Number(whatIf.from_grants) > Number(actual.from_grants) && `It would have used ${inCents(whatIf.from_grants, unit)} of its credits, not ${inCents(actual.from_grants, unit)}.`,
    whatIf.over === actual.over && Number(whatIf.left ?? 1) === 0 && Number(actual.left ?? 1) > 0 && "Nothing would be left now.",
  ].filter(Boolean).map((text) => h("small", {}, text));
}

function accounts({ feature, rows, accounts: count, worse, better, actual, what_if: whatIf }, unit, plan) {
  const [changed, { hasRefused, hasAllowed }] = [rows.filter((one) => one.effect !== "same"), kindsOf(whatIf)];
  const hasEffects = better > 0 || changed.some((one) => remarks(one, feature, unit).length);
  const columns = [
    ["account", false, (one) => link(["accounts", one.account], one.account)],
    hasEffects && ["effect", false, (one) => h("div", {}, badge(...EFFECTS[one.effect]), " ", remarks(one, feature, unit))],
    Number(actual.over) > 0 && ["actual overage", true, (one) => amountCell(one.actual.over, unit)],
    hasAllowed && ["would be over by", true, (one) => amountCell(one.what_if.over, unit)],
    hasAllowed && ["over from", false, (one) => dayOf(one.what_if.over_from, one.what_if.are_days_exact)],
    hasRefused && ["would be refused", true, (one) => amountCell(one.what_if.beyond_limit, unit)],
    hasRefused && ["refused from", false, (one) => dayOf(one.what_if.refused_from, one.what_if.are_days_exact)],
    hasRefused !== hasAllowed && ["months over", true, (one) => monthsOver(one.what_if)],
  ].filter(Boolean);
  const nothing = `Nothing would have changed for ${count === 1 ? "this account" : "these accounts"}.`;
  return [table(columns.map((one) => one.slice(0, 2)), changed.map((one) => columns.map(([, , cellOf]) => cellOf(one))), nothing, `what if ${plan} ${feature}`),
    worse + better > changed.length && h("p", { class: "soft" }, `The first ${number(changed.length)} of ${number(worse + better)} are listed.`)];
}

function featurePart(found, summary, unit) {
  const { feature, accounts: count, worse, better, what_if: whatIf } = summary;
  const verdict = `${worse ? number(worse) : "None"} of ${many(count, "account")} would have been worse off${better ? `, and ${number(better)} better off` : ""}`;
  return [h("h3", {}, `${titleOf("feature", feature)}: ${verdict}`),
    h("p", { class: "soft" }, `In this month${found.months ? ` and the last ${found.months}` : ""}.${kindsOf(whatIf).hasRefused ? " Calls beyond the limit would have been refused." : ""}`),
    comparison(summary, unit), picture(summary), accounts(summary, unit, found.plan)];
}

async function replay(request) {
  const [found, unitOf] = await Promise.all([ask("/v1/what-if", {}, { method: "POST", document: { ...request, limit: LISTED } }), allUnits()]);
  if (!found.features.length && !found.unknown.length) return [empty("No account would get another amount of a metered feature, so there is nothing to replay.")];
  return [...found.features.map((one) => featurePart(found, one, unitOf(one.feature))),
    h("h3", {}, "What the replay can't know"),
    h("ul", { class: "notes" }, found.unknown.map((one) => h("li", {}, `${titleOf("feature", one.feature)}: ${one.message}`)))];
}

/** Returns a panel that fills with the replay; its promise `filled` says when. `request` is the body of `POST /v1/what-if`. */
export function whatIf(request) {
  const panel = h("div", { class: "what-if", "aria-busy": "true" }, h("p", { class: "soft" }, "Replaying the accounts' last months…"));
  panel.filled = replay(request).catch((error) => [h("p", { class: "soft" }, `The accounts' last months can't be replayed: ${error.message}`)]).then((parts) => {
    panel.replaceChildren(h("div", {}, parts.flat()));
    panel.removeAttribute("aria-busy");
  });
  return panel;
}
