// The names that a team has given to its metrics, features, plans and caps. A definition without a name is shown by its code.

import { h } from "./elements.js";

const names = new Map();

const keyOf = (kind, code, feature) => JSON.stringify([kind, code, feature]);

/** Keeps the names of definitions, and returns the definitions. `kind` is metric, feature, plan or cap; a cap belongs to a `feature`. */
export function learn(kind, definitions, feature) {
  for (const one of definitions) {
    names.set(keyOf(kind, one.code, feature), one.name);
    if (kind === "feature") learn("cap", one.caps ?? [], one.code);
    if (kind === "plan") for (const [code, { caps = [] }] of Object.entries(one.features)) learn("cap", caps, code);
  }
  return definitions;
}

/** Returns the name of a definition as text. */
export const titleOf = (kind, code, feature) => names.get(keyOf(kind, code, feature)) || code;

/** Returns the name of a definition as an element. Its tooltip and saved files have the code. */
export const named = (kind, code, feature) => h("span", { "data-code": code, title: code }, titleOf(kind, code, feature));

/** Returns the code of a definition in small type, for a place that shows its name; nothing if it has no name. */
export const codeOf = ({ code, name }) => Boolean(name) && h("small", { class: "id" }, code);

/** Returns definitions as the options of a choice. */
export const choicesOf = (kind, codes) => codes.map((code) => [code, titleOf(kind, code) === code ? code : `${titleOf(kind, code)} (${code})`]);
