// Describes allowances, caps and subscriptions in words.
//
// `unit` is the name of the feature's unit, if it has one. `unitOf` returns that name for a feature's code.

import { dayInWords, endInWords, inUnit, many, number, wordsOf } from "../common/format.js";
import { isSwitch, titleOf } from "../common/names.js";

export const EVERY = [["month", "each month"], ["day", "each day"], ["year", "each year"], ["", "once"]];

/** Returns how much an allowance or a grant includes, and how often. */
export const amountOf = ({ amount, every, per_seat: isPerSeat }, unit) => (amount === null ? "no limit" : `${inUnit(amount, unit)}${isPerSeat ? " per seat" : ""} ${wordsOf(EVERY, every)}`);

/** Returns the limit and the rollover of an allowance or a grant; nothing if it is unlimited. */
export function conditionsOf({ amount, limit = "hard", max_overage: most, trial_overage: inTrial, rollover }, unit) {
  const carried = rollover && `, rolls over${rollover.max ? ` up to ${inUnit(rollover.max, unit)}` : ""}${rollover.months ? ` for ${many(rollover.months, "month")}` : ""}`;
  const ofTrial = inTrial && `, ${inTrial === "unlimited" ? inTrial : Number(inTrial) ? `up to ${inUnit(inTrial, unit)} of` : "no"} overage in a trial`;
  return amount === null ? "" : `${limit} limit${most ? ` with up to ${inUnit(most, unit)} of overage` : ""}${ofTrial || ""}${carried || ""}`;
}

/** Returns a cap's amount. */
export const limitInWords = (amount, unit) => (amount === null ? "no limit" : inUnit(amount, unit));

/** Returns the terms of a cap. Of its amounts for named values, only the first `namedMax` are listed. */
export function capInWords({ amount, every, from_first_use: isFromUse, per, amounts = {}, where = {}, if_missing: missing, counts, alert_at_percent: percents = [] }, unit, namedMax = 3) {
  const named = Object.entries(amounts).map(([value, one]) => `${value}: ${limitInWords(one, unit)}`);
  const listed = [...named.slice(0, namedMax), named.length > namedMax && `and ${number(named.length - namedMax)} more`].filter(Boolean).join(", ");
  return [
    limitInWords(amount, unit), counts === "overage" && " of overage", ` ${/^\d/.test(every) ? "every" : "each"} ${every}`, isFromUse && " from the first use", per && ` per ${per}`, listed && ` (${listed})`,
    ...Object.entries(where).map(([key, value]) => ` where ${key} = ${value}`), missing === "share" && ", events without the dimension use one common count", percents.length > 0 && `, alerts at ${percents.join(", ")} %`,
  ].filter(Boolean).join("");
}

/** Returns a line for each cap of a feature or of an allowance. */
export const capLines = ({ caps = [] }, unit) => caps.map((cap) => `cap ${cap.name || cap.code}: ${capInWords(cap, unit)}`);

/** Returns what a plan includes of a feature that no metric draws on: a switch is on, and seats are a number. */
const accessOf = ({ amount, per_seat: isPerSeat }, unit) =>
  (amount === null ? "on" : isPerSeat && Number(amount) === 1 ? "as many as the seats bought" : `${inUnit(amount, unit)}${isPerSeat ? " per seat" : ""}`);

/** Returns what a plan includes of a feature, and then its conditions and caps. */
export function allowanceLines(code, allowance, unit) {
  return isSwitch(code) ? [accessOf(allowance, unit)] : [amountOf(allowance, unit), conditionsOf(allowance, unit), ...capLines(allowance, unit)];
}

/** Returns a line for each cap whose terms or name differ; without `before`, for each cap. `of` names the feature. */
export function capChanges(before, after, unit, of = "") {
  return [...new Set([...after, ...before ?? []].map(({ code }) => code))].flatMap((code) => {
    const [old, fresh] = [before ?? [], after].map((caps) => caps.find((one) => one.code === code));
    const title = `${fresh?.name || old?.name || code}${of}`;
    const inWords = (cap) => new Map(cap && [[`Cap ${title}`, capInWords(cap, unit, Infinity)], ...(old && fresh ? [[`Name of the cap ${code}${of}`, cap.name || "none"]] : [])]);
    return differences(before && inWords(old), inWords(fresh));
  });
}

/** Returns all terms of an allowance or a grant, without its caps. */
export const termsOf = (allowance, unit) => (allowance ? [amountOf(allowance, unit), conditionsOf(allowance, unit)].filter(Boolean).join(", ") : "not included");

/**
 * Returns a line for each entry that differs.
 * @param {Map<string, string>|undefined} before the words by name; none: every entry is listed
 * @param {string} missing the words for an entry that one side lacks
 */
export function differences(before, after, missing = "none") {
  const names = [...new Set([...after.keys(), ...before?.keys() ?? []])].filter((name) => before?.get(name) !== after.get(name));
  return names.map((name) => `${name}: ${before ? `${before.get(name) ?? missing} → ` : ""}${after.get(name) ?? missing}`);
}

/** Returns a line for each feature whose allowance differs, and for each cap that does. */
export function allowanceChanges(before, after, unitOf) {
  return [...new Set([after, before ?? {}].flatMap(Object.keys))].flatMap((code) => {
    const [old, fresh] = [before ?? {}, after].map((allowances) => (Object.hasOwn(allowances, code) ? allowances[code] : undefined));
    const [title, unit] = [titleOf("feature", code), unitOf(code)];
    const inWords = (one) => new Map(one && [[title, (isSwitch(code) ? accessOf : termsOf)(one, unit)]]);
    return [...differences(before && inWords(old), inWords(fresh), termsOf(null)), ...capChanges(before && (old?.caps ?? []), fresh?.caps ?? [], unit, ` of ${title}`)];
  });
}

/** Returns the plan, the version and the quantity of a subscription or of a bill's line. */
export const planInWords = ({ plan, version, quantity }) => `${titleOf("plan", plan)}${quantity > 1 ? ` × ${number(quantity)}` : ""}, version ${version}`;

/** Returns the sentences about a subscription's start, its trial, its pause and its next change. `zone` is that of its days. */
export function scheduleOf({ plan, version, quantity, state, started_at: start, trial_ends_at: trialEnd, ends_at: end, next }, zone) {
  const timeOf = (instant) => dayInWords(instant, zone);
  const isChange = next?.plan && (next.plan !== plan || next.version !== version || next.quantity !== quantity);
  const isTrialOnly = end && end === trialEnd;
  return [
    state === "scheduled" && `Starts on ${timeOf(start)}.`,
    trialEnd && `${isTrialOnly ? "Ends with the trial" : "The trial ends"} on ${endInWords(trialEnd, zone)}.`,
    state === "paused" && (next?.plan ? `Resumes on ${timeOf(next.at)}.` : "Paused."),
    next && !next.plan && next.at !== end && `Pauses on ${timeOf(next.at)}.`,
    isChange && `Changes to ${planInWords(next)}, on ${timeOf(next.at)}.`,
    end && !isTrialOnly && !(isChange && next.at === end) && `Ends on ${endInWords(end, zone)}.`,
  ].filter(Boolean).join(" ");
}

export const TERMS = [["month", "a month"], ["year", "a year"]];

/** Returns the words for a paid term; nothing if it is the account's billing month. */
export const termInWords = ({ state, term, anchor, term_ends_at: end }, zone) => (end && state !== "trial" && (anchor || term === "year") ? `${term}ly term until ${endInWords(end, zone)}` : "");
