// The choice of a feature and of an account, on the screens that add up accounts.

import { allFeatures, ifForbidden, rights } from "../common/api.js";
import { h, link } from "../common/elements.js";
import { isCurrency } from "../common/format.js";
import { named } from "../common/names.js";

/** @import {Feature} from "./figures.js" */

/** Returns the features that metrics draw on, those in a currency first. */
export async function drawnFeatures() {
  /** @type {Feature[]} */
  const features = await allFeatures().catch(ifForbidden([]));
  return features.filter(({ draws }) => draws.length).sort((one, other) => isCurrency(other.unit?.name) - isCurrency(one.unit?.name));
}

/**
 * Returns links of which one is the current choice; nothing if there is no other choice.
 * @param {string} label
 * @param {string[]} values
 * @param {string|undefined} current
 * @param {(value: string) => [string[], Element|string, object]} target returns the arguments of `link`
 */
export const chips = (label, values, current, target) => values.length > 1 && h("nav", { class: "row chips wide", "aria-label": label },
  values.map((value) => link(...target(value), { class: "chip", "aria-current": value === current && "true" })));

/**
 * Returns the feature and the account of an address, and `links` to the other choices. A key that is restricted to accounts sees one at a time.
 * @param {string} screen
 * @param {URLSearchParams} settings
 */
export async function choiceOf(screen, settings) {
  const [features, { accounts }] = await Promise.all([drawnFeatures(), rights()]);
  const code = settings.get("feature");
  const feature = code ? features.find((one) => one.code === code) : features.at(0);
  if (code && !feature) throw new Error(`no metric draws on a feature ${code}, or the key doesn't cover it`);
  /** @type {string|undefined} */
  const account = settings.get("account") || accounts?.[0];
  const kept = { feature: code, account, period: settings.get("period"), from: settings.get("from"), to: settings.get("to") };
  const links = [
    chips("Feature", features.map((one) => one.code), feature?.code, (one) => [[screen], named("feature", one), { ...kept, feature: one }]),
    chips("Account", accounts ?? [], account, (one) => [[screen], one, { ...kept, account: one }]),
  ];
  return { feature, account, links, mayReadAll: !accounts };
}

/**
 * Returns a screen for which there is no feature.
 * @param {string} title
 */
export const withoutFeatures = (title) => [title, h("h1", {}, title, h("small", {}, "This screen needs a ", link(["plans"], "feature"), " that metrics draw on, and a key that covers it."))];
