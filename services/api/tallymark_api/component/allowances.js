// The upper part of the usage component: the account's plans, what it has used of each feature, and its caps.

import { sourcesOf } from "./balances.js";
import { badge, facts, h, percent } from "./nodes.js";
import { DOWN, EXACT, UP } from "./wording.js";

const NEARLY = 0.8; // the used fraction from which a bar warns

/** Returns a bar of amounts side by side. `isOpen`: usage may go on. Screen readers skip the bar, since the text has its figures. */
function meter({ used, over = 0, held = 0, left, isOpen = false }) {
  const parts = [used, over, held].map(Number);
  const whole = parts.reduce((sum, part) => sum + part, Number(left)) || 1;
  const taken = 1 - Number(left) / whole;
  let start = 0;
  const tone = taken < NEARLY || (isOpen && parts[1] > 0) ? "" : taken < 1 || isOpen ? "nearly" : "full";
  return h("svg", { class: `meter ${tone}`, "aria-hidden": "true" },
    ["used", "over", "held"].map((name, index) => {
      const x = start;
      start += parts[index] / whole;
      return h("rect", { class: name, x: percent(x), width: percent(start - x), height: "100%" });
    }));
}

function changeOf(words, { plan, kind, quantity, next }) {
  const values = { date: words.date(next.at), plan: words.name("plan", next.plan), count: next.quantity, seats: words.say("seats", { count: next.quantity }) };
  if (next.plan !== plan) return words.say(kind === "base" && next.quantity > 1 ? "changesWithSeats" : "changes", values);
  return next.quantity !== quantity && words.say(kind === "base" ? "changesSeats" : "changesQuantity", values);
}

/** Returns the seats of a subscription, and its next dates. */
function planFacts(words, subscription) {
  const { kind, state, quantity, term, started_at: start, trial_ends_at: trialEnd, term_ends_at: termEnd, ends_at: end, next } = subscription;
  const dated = (key, instant) => instant && words.say(key, { date: words.date(instant) });
  const ending = (key, instant) => instant && words.say(key, { date: words.lastDay(instant) });
  const change = next?.plan && changeOf(words, subscription);
  const pause = next && !next.plan && next.at !== end && next.at;
  return facts(
    quantity > 1 && words.say(kind === "base" ? "seats" : "quantity", { count: quantity }),
    term === "year" && words.say("yearly"),
    state === "scheduled" && dated("starts", start),
    state === "trial" && ending("trialEnds", trialEnd),
    state === "paused" && next?.plan && dated("resumes", next.at),
    state === "active" && !change && !pause && !end && dated("renews", termEnd),
    dated("pauses", pause),
    change,
    end !== trialEnd && !(change && next.at === end) && ending("ends", end));
}

/** Returns the card with the account's plans, and the link to upgrade. */
export function plansOf(words, { subscriptions }, upgradeUrl) {
  const link = upgradeUrl && h("a", { class: "button", part: "upgrade", href: upgradeUrl }, words.say("upgrade"));
  if (!subscriptions.length) return link && h("p", { class: "end" }, link);
  return h("section", { class: "card", part: "card" }, subscriptions.map((one, index) => h("div", { class: index ? "row plan" : "row plan first" },
    h("div", {},
      !index && h("h2", { class: "soft" }, words.say("plan")),
      h("p", { class: "title" }, h("strong", {}, words.name("plan", one.plan)),
        one.kind === "add_on" && badge(words.say("addOn")), ["trial", "paused"].includes(one.state) && badge(words.say(one.state), "warn")),
      planFacts(words, one)),
    !index && link)));
}

/** Returns one count of a cap: the account's, or that of a member. */
function capCount(words, unit, name, { amount, used, held, left, resets_at: reset }, details) {
  const values = { used: words.bare(used, unit), amount: amount !== null && words.bare(amount, unit) };
  return h("div", { class: "count" },
    h("div", { class: "split" }, name, h("span", { class: "soft" }, words.say(amount === null ? "used" : "countOf", values))),
    amount !== null && meter({ used, held, left }),
    facts(details, Number(held) > 0 && words.say("reserved", { amount: words.amount(held, unit) }),
      reset && (details || left !== null && !Number(left)) && words.say("resets", { date: words.moment(reset) })));
}

function capOf(words, unit, state) {
  const { cap, source, expires_at: end, values, value_count: count } = state;
  const [name, terms] = [words.replacement("cap", cap.code) ?? cap.name, words.cap(cap, unit)];
  const title = h("span", { class: "title" }, name || terms, source === "customer" && badge(words.say("capOwn")));
  const details = [name && terms, end && words.say("capUntil", { date: words.moment(end, words.lastDay(end)) })];
  if (!cap.per) return capCount(words, unit, title, state, details);
  const others = Number(state.used) + Number(state.held) > 0 && capCount(words, unit, h("em", {}, words.say("capOthers", { property: words.property(cap.per) })), state);
  return h("div", { class: "count" }, title, facts(details),
    (values.length > 0 || others) && h("div", { class: "members" }, values.map((one) => capCount(words, unit, h("span", {}, one.value), one)), others),
    count > values.length && facts(words.say("capMore", { count: count - values.length })));
}

/** Returns whether a limit stops the account. A hard limit may do so with a remainder that is too small to use. */
const isStopped = ({ allowed, limit, estimate }) => !allowed || (limit === "hard" && Boolean(estimate?.has_run_out));

function estimateOf(words, entitlement, zone) {
  const { estimate, unit } = entitlement;
  if (!estimate || isStopped(entitlement)) return null;
  const { runs_out_at: runsOut, month_total: total, month_ends_at: monthEnd } = estimate;
  const text = runsOut
    ? words.say("runsOut", { date: words.date(runsOut, zone) })
    : words.say("monthTotal", { amount: words.roughly(total, unit), date: words.lastDay(monthEnd, zone) });
  return h("p", { class: "estimate" }, badge(words.say("estimate"), runsOut ? "warn" : ""), " ", text);
}

/** Returns the rule for recharges as a sentence, and whether it is paused or a payment is under way. */
function rechargeOf(words, { rule, open }, unit) {
  const terms = rule && words.say(Number(rule.below) ? "recharge" : "rechargeAtZero", {
    below: words.amount(rule.below, unit, EXACT), credits: words.amount(rule.credits, unit, EXACT), price: words.money(rule.price, rule.currency), max: words.money(rule.monthly_max, rule.currency),
  });
  const paused = rule?.paused_by && words.say(rule.paused_by === "failures" ? "rechargeFailed" : "rechargePaused");
  const paying = open?.posted_at && words.say("rechargeOpen", { price: words.money(open.price, open.currency) });
  const spent = Number(rule?.spent) > 0 && words.say("rechargeSpent", { spent: words.money(rule.spent, rule.currency) });
  return [facts(terms, terms && words.say("rechargeMultiple"), spent), [paused, paying].map((text) => text && h("p", { class: "estimate" }, h("strong", {}, text)))];
}

/** Returns the row of a feature that usage draws on. */
function allowanceOf(words, { entitlement, caps, sources, recharge, time_zone: zone }) {
  const { feature, unit, allowed, amount, period_amount: whole, period_used: total, period_overage: overage, left, held, limit, max_overage: most, rolled_over: rolled, resets_at: reset } = entitlement;
  const some = (key, value, rounding) => Number(value) > 0 && words.say(key, { amount: words.amount(value, unit, rounding) });
  const isLimited = Number(amount) > 0;
  const isMissing = amount !== null && !isLimited && !allowed;
  const isOver = Number(overage) > 0 && left !== null && !Number(left); // an upgrade doesn't repay overage
  const figure = Number(whole) > 0
    ? words.say("usedOf", { used: words.bare(total, unit), amount: words.amount(whole, unit) })
    : words.say("used", { used: words.amount(total, unit) });
  const rest = amount === null ? words.say("unlimited") : isMissing ? words.say("notIncluded") : isLimited && words.say("left", { amount: words.bare(left, unit, DOWN) });
  return h("div", { class: "row allowance" },
    h("div", {},
      h("h2", { class: "title" }, words.name("feature", feature), isStopped(entitlement) && !isMissing && badge(words.say("limitReached"), "bad")),
      facts(reset && words.say("resets", { date: words.moment(reset, words.date(reset, zone)) }))),
    h("div", {},
      h("p", { class: "split" }, h("strong", { title: words.tooltip(total, unit) }, figure),
        isOver ? badge(some("over", overage), "warn") : h("span", { class: "soft", title: words.tooltip(left, unit) }, rest)),
      isLimited && meter({ used: total - overage, over: overage, held, left, isOpen: allowed }),
      facts(!isOver && some("overEarlier", overage), some("rolledOver", rolled, DOWN), some("reserved", held), amount !== null && limit === "soft" && (most === null ? words.say("overageAllowed") : some("overageUpTo", most))),
      facts(amount !== null && limit === "soft" && (most !== null || caps.some(({ cap }) => cap.counts === "overage")) && words.say("overagePayable")),
      facts(some("debt", entitlement.debt, UP)),
      estimateOf(words, entitlement, zone),
      recharge && rechargeOf(words, recharge, unit),
      sourcesOf(words, sources, unit, zone),
      caps.length > 0 && h("div", { class: "caps" }, caps.map((state) => capOf(words, unit, state)))));
}

/** Returns the row of a feature without draws: a switch, or a number such as seats. Only the application knows how many are taken. */
function fixedOf(words, { entitlement: { feature, unit, allowed, amount }, kind }, count) {
  const title = h("h2", { class: "title" }, words.name("feature", feature));
  if (kind === "switch" && count === null) return h("div", { class: "row allowance short" }, title, h("p", {}, badge(words.say(allowed ? "on" : "off"), allowed ? "good" : "off")));
  const whole = amount !== null && (kind === "seats" ? words.say("seats", { count: amount }) : words.amount(amount, unit));
  const isCounted = count !== null && Number(amount) > 0;
  let figure = kind === "seats" ? whole : words.say("upTo", { amount: whole });
  if (isCounted) figure = words.say("countOf", { used: words.bare(count, unit), amount: whole });
  else if (!Number(amount)) figure = words.say(amount === null ? "unlimited" : "notIncluded");
  return h("div", { class: count === null ? "row allowance short" : "row allowance" }, title, h("div", {},
    h("p", { class: "split" }, h("strong", {}, figure), !isCounted && count !== null && h("span", { class: "soft" }, words.say("used", { used: words.amount(count, unit) }))),
    isCounted && meter({ used: count, left: Math.max(0, amount - count) })));
}

/** Returns the card with the features. `counts` has the page's own counts, by the feature's code. */
export function featuresOf(words, { features }, counts) {
  const countOf = ({ entitlement: { feature }, count }) => (Object.hasOwn(counts, feature) ? String(counts[feature]) : count);
  return features.length > 0 && h("section", { class: "card", part: "card" },
    features.map((one) => (one.kind === "usage" ? allowanceOf(words, one) : fixedOf(words, one, countOf(one)))));
}
