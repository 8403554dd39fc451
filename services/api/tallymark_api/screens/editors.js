// The fields for allowances, which the forms of plans, features, subscriptions and grants share.

import { AMOUNT, group, input, shownIf } from "./parts.js";
import { EVERY } from "./terms.js";

const LIMITS = [["hard", "refuse further usage"], ["soft", "allow overage"]];
const OPTIONAL = { ...AMOUNT, required: false };

/** Returns the fields for a limit. Their names begin with `prefix`. */
export const limitFields = (prefix, known) => [
  input(`${prefix}limit`, "When nothing is left", { options: LIMITS, value: known?.limit }),
  shownIf((valueOf) => valueOf(`${prefix}limit`) === "soft", input(`${prefix}max_overage`, "Maximum overage", { ...OPTIONAL, value: known?.max_overage, placeholder: "none" })),
];

const planFields = (prefix, known) => [
  input(`${prefix}per_seat`, "The amount is per seat", { type: "checkbox", checked: known?.per_seat }),
  input(`${prefix}rollover`, "What is left rolls over", { type: "checkbox", checked: Boolean(known?.rollover) }),
  shownIf((valueOf) => valueOf(`${prefix}rollover`),
    input(`${prefix}rollover_max`, "Cap on all that is carried", { ...OPTIONAL, value: known?.rollover?.max, placeholder: "none" }),
    input(`${prefix}rollover_months`, "Months until it expires", { type: "number", min: 1, value: known?.rollover?.months, placeholder: "never" })),
];

/**
 * Returns the `fields` of an optional allowance, and `read`, which returns the allowance in a form's values, or null.
 * @param {object|undefined} known the present allowance
 * @param {object} choices `none` names the lack of an allowance; `isOfPlan` adds seats and rollover. In a form whose `kind` is a pack, only an amount is asked for.
 */
export function allowanceEditor(title, prefix, known, { none, isOfPlan = false }) {
  const choices = [["", none], ["amount", "an amount"], ["unlimited", "access without a limit"]];
  const fields = group(title,
    input(`${prefix}includes`, "Includes", { options: choices, value: known && (known.amount === null ? "unlimited" : "amount") }),
    shownIf((valueOf) => valueOf(`${prefix}includes`) === "amount",
      input(`${prefix}amount`, "Amount", { ...AMOUNT, value: known?.amount }),
      shownIf((valueOf) => valueOf("kind") !== "pack",
        input(`${prefix}every`, "Given", { options: EVERY, value: known && (known.every ?? "") }), limitFields(prefix, known), isOfPlan && planFields(prefix, known))));
  const read = (values) => {
    const get = (name) => values[prefix + name] || undefined;
    if (get("includes") === "unlimited") return known?.amount === null ? known : { amount: null };
    if (!get("includes")) return null;
    const rollover = get("rollover") && { max: get("rollover_max"), months: get("rollover_months") && Number(get("rollover_months")) };
    return { amount: get("amount"), every: get("every") ?? null, limit: get("limit"), max_overage: get("max_overage"), per_seat: get("per_seat") && true, rollover };
  };
  return { fields, read };
}

/** Returns the `fields` of the allowances of all features, and `read`, which returns the chosen allowances by feature. */
export function allowancesEditor(features, allowances, none) {
  const known = new Map(Object.entries(allowances));
  const editors = [...new Set([...known.keys(), ...features.map(({ code }) => code)])].map((code) => [code, allowanceEditor(code, `${code} `, known.get(code), { none, isOfPlan: true })]);
  return {
    fields: editors.map(([, { fields }]) => fields),
    read: (values) => Object.fromEntries(editors.map(([code, { read }]) => [code, read(values)]).filter(([, allowance]) => allowance)),
  };
}
