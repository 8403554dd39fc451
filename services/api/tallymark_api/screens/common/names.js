// The names that a team has given to its metrics, features and plans. A definition without a name is shown by its code.

import { h, link } from "./elements.js";

const known = { metric: new Map(), feature: new Map(), plan: new Map() };

/** Keeps all definitions of a kind, which is metric, feature or plan, and returns them. */
export function learn(kind, definitions) {
  known[kind] = new Map(definitions.map((one) => [one.code, one]));
  return definitions;
}

/** Forgets all definitions: the next key may cover fewer. */
export const forgetNames = () => Object.values(known).forEach((definitions) => definitions.clear());

/** Returns whether no metric draws on a feature, as with a switch or with seats. */
export const isSwitch = (code) => known.feature.get(code)?.draws.length === 0;

/** Returns the name of a definition as text. */
export const titleOf = (kind, code) => known[kind].get(code)?.name || code;

/** Returns the name of a definition as an element. Its tooltip and saved files have the code. */
export const named = (kind, code) => h("span", { "data-code": code, title: code }, titleOf(kind, code));

/** Returns the name of a metric as a link to a screen, by default to the metric's own. */
export const metricLink = (code, settings = {}, parts = ["metrics", code]) => link(parts, named("metric", code), settings);

/** Returns the code of a definition in small type, for a place that shows its name; nothing if it has no name. */
export const codeOf = ({ code, name }) => Boolean(name) && h("small", { class: "id" }, code);

/** Returns a name with its code, which tells equal names apart. */
export const fullTitleOf = (kind, code) => (titleOf(kind, code) === code ? code : `${titleOf(kind, code)} (${code})`);

/** Returns definitions as the options of a choice. */
export const choicesOf = (kind, codes) => codes.map((code) => [code, fullTitleOf(kind, code)]);
