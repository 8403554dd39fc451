// The fields for allowances and caps, which the forms of plans, features, subscriptions and accounts share.

import { h } from "../common/elements.js";
import { listOf } from "../common/format.js";
import { isSwitch, titleOf } from "../common/names.js";
import { AMOUNT, group, input, shownIf } from "../common/parts.js";
import { EVERY } from "./terms.js";

const LIMITS = [["hard", "refuse further usage"], ["soft", "allow overage"]];
const OPTIONAL = { ...AMOUNT, required: false };
const MISSING = [["refuse", "are refused"], ["share", "use one common count"]];
const COUNTS = [["usage", "all usage"], ["overage", "only overage: a monthly budget"]];

/** The attributes of a field for alert thresholds in percent. */
export const PERCENTS = { placeholder: "80, 100", pattern: "[\\d, ]*", title: "Whole numbers such as 80, 100" };

/** Returns the field for the name that people see in place of a definition's code. */
export const nameField = (prefix, known, example) => input(`${prefix}name`, "Name for display", { value: known?.name, maxlength: 100, placeholder: `such as ${example}` });

/**
 * Returns the `fields` for values of a dimension that each have a number, and `read`, which returns the rows that aren't empty.
 * @param {object} known the present numbers, by value
 * @param {[string, string, object]} field the arguments of `input` for a number
 */
export function pairsEditor(prefix, known, [name, label, attributes]) {
  let count = 0;
  const pair = ([value, figure] = []) => h("div", { class: "whole pair" }, input(`${prefix}value ${++count}`, "Value", { value }), input(`${prefix}${name} ${count}`, label, { ...attributes, value: figure }));
  const add = h("button", { type: "button", class: "whole", click: () => add.before(pair()) }, "Add a value");
  const read = (values) => Array.from({ length: count }, (_, index) => ["value", name].map((part) => values[`${prefix}${part} ${index + 1}`])).filter(([value, figure]) => value || figure);
  return { fields: [...[...Object.entries(known ?? {}), []].map(pair), add], read };
}

const payableNote = () => h("p", { class: "soft whole" }, "Takes and reservations stop at this limit. Usage that is ingested or settled beyond it is still payable.");

/** Returns the `fields` of a cap, and `read`, which returns the cap in a form's values. `known` is the present cap. */
export function capEditor(prefix, known) {
  const field = (name, label, attributes) => input(prefix + name, label, attributes);
  const given = (...names) => (valueOf) => names.some((name) => valueOf(prefix + name));
  const [key, value] = Object.entries(known?.where ?? {})[0] ?? [];
  const named = pairsEditor(prefix, known?.amounts, ["amount", "Its own amount", { ...OPTIONAL, placeholder: "no limit" }]);
  const fields = [
    field("code", "Code", { required: true, value: known?.code, placeholder: "daily" }),
    nameField(prefix, known, "Daily limit"),
    field("amount", "Amount", { ...OPTIONAL, value: known?.amount, placeholder: "no limit" }),
    field("counts", "Counts", { options: COUNTS, value: known?.counts }),
    field("percents", "Alerts at percent used", { ...PERCENTS, value: known?.alert_at_percent?.join(", ") }),
    shownIf((valueOf) => valueOf(`${prefix}counts`) === "overage", payableNote()),
    shownIf((valueOf) => valueOf(`${prefix}counts`) === "usage",
      field("every", "Window, such as 5 hours, day or week", { required: true, value: known?.every ?? "day" }),
      field("from_first_use", "The first use opens a window", { type: "checkbox", checked: known?.from_first_use }),
      field("per", "Per dimension, such as member", { value: known?.per, placeholder: "the whole account" }),
      field("where", "Only by a dimension, such as model", { value: key, placeholder: "all events" }),
      shownIf(given("where"), field("is", "With the value", { required: true, value })),
      shownIf(given("per", "where"), field("if_missing", "Calls that lack the dimension", { options: MISSING, value: known?.if_missing })),
      shownIf(given("per"), named.fields)),
  ];
  const read = (values) => {
    const get = (name) => values[prefix + name] || undefined;
    const pairs = named.read(values);
    if (pairs.some(([one]) => !one) || new Set(pairs.map(([one]) => one)).size < pairs.length) throw new Error(`each amount of the cap ${get("code")} needs its own value: fill in the value, or empty the row`);
    return {
      code: get("code"), name: get("name") ?? "", amount: get("amount") ?? null, counts: get("counts"), every: get("every") ?? "month", from_first_use: get("from_first_use") && true, per: get("per"), if_missing: get("if_missing"),
      amounts: Object.fromEntries(pairs.map(([one, amount]) => [one, amount || null])), where: get("where") && { [get("where")]: get("is") }, alert_at_percent: listOf(get("percents") ?? "").map(Number),
    };
  };
  return { fields, read };
}

/** Returns the `fields` of a list of caps, and `read`, which returns the caps in a form's values. */
export function capsEditor(prefix, known = []) {
  const editors = [];
  const changed = () => add.dispatchEvent(new Event("input", { bubbles: true })); // the form then shows the fields that apply
  const fieldsOf = (cap) => {
    const own = `${prefix}cap ${editors.length + 1} `;
    const { fields, read } = capEditor(own, cap);
    editors.push((values) => Object.hasOwn(values, `${own}code`) && read(values));
    const made = group(cap ? `Cap ${cap.name || cap.code}` : "New cap", fields, h("button", { type: "button", class: "whole", click: () => {
      made.remove();
      changed();
    } }, "Remove this cap"));
    made.classList.add("whole");
    return made;
  };
  const add = h("button", { type: "button", class: "whole", click: () => {
    const made = fieldsOf();
    add.before(made);
    changed();
    made.querySelector("input").focus();
  } }, "Add a cap");
  return { fields: [...known.map(fieldsOf), add], read: (values) => editors.map((read) => read(values)).filter(Boolean) };
}

/** Returns the fields for a limit. Their names begin with `prefix`. */
export const limitFields = (prefix, known) => [
  input(`${prefix}limit`, "When nothing is left", { options: LIMITS, value: known?.limit }),
  shownIf((valueOf) => valueOf(`${prefix}limit`) === "soft", input(`${prefix}max_overage`, "Maximum overage", { ...OPTIONAL, value: known?.max_overage, placeholder: "none" }), payableNote()),
];

const planFields = (prefix, known) => [
  shownIf((valueOf) => valueOf(`${prefix}limit`) === "soft",
    input(`${prefix}trial_overage`, "Most overage in a trial, or unlimited", { value: known?.limit === "soft" ? known.trial_overage : "0", placeholder: "not stated" })),
  input(`${prefix}per_seat`, "The amount is per seat", { type: "checkbox", checked: known?.per_seat }),
  input(`${prefix}rollover`, "What is left rolls over", { type: "checkbox", checked: Boolean(known?.rollover) }),
  shownIf((valueOf) => valueOf(`${prefix}rollover`),
    input(`${prefix}rollover_max`, "Cap on all that is carried", { ...OPTIONAL, value: known?.rollover?.max, placeholder: "none" }),
    input(`${prefix}rollover_months`, "Months until it expires", { type: "number", min: 1, value: known?.rollover?.months, placeholder: "never; if yearly: 12, 24, …" })),
];

/**
 * Returns the `fields` of an optional allowance, and `read`, which returns the allowance in a form's values, or null.
 * @param {object|undefined} known the present allowance
 * @param {object} choices `none` names the lack of an allowance; `isOfPlan` adds seats, rollover and caps; `isAccess`: no metric draws on the feature.
 *   In a form whose `kind` is a pack, only an amount is asked for.
 */
export function allowanceEditor(title, prefix, known, { none, isOfPlan = false, isAccess = false }) {
  const choices = [["", none], ["amount", isAccess ? "a number, such as seats" : "an amount"], ["unlimited", isAccess ? "access: it is on" : "access without a limit"]];
  const caps = isOfPlan && capsEditor(prefix, known?.caps);
  const fields = group(title,
    input(`${prefix}includes`, "Includes", { options: choices, value: known && (known.amount === null ? "unlimited" : "amount") }),
    shownIf((valueOf) => valueOf(`${prefix}includes`) === "amount",
      input(`${prefix}amount`, "Amount", { ...AMOUNT, value: known?.amount }),
      shownIf((valueOf) => valueOf("kind") !== "pack",
        input(`${prefix}every`, "Given", { options: EVERY, value: known && (known.every ?? "") }), limitFields(prefix, known), isOfPlan && planFields(prefix, known))),
    caps && shownIf((valueOf) => valueOf(`${prefix}includes`) && valueOf("kind") !== "pack", caps.fields));
  const read = (values) => {
    const get = (name) => values[prefix + name] || undefined;
    if (!get("includes")) return null;
    const capped = caps && { caps: caps.read(values) };
    if (get("includes") === "unlimited") return { ...(known?.amount === null ? known : { amount: null }), ...capped };
    const rollover = get("rollover") && { max: get("rollover_max"), months: get("rollover_months") && Number(get("rollover_months")) };
    const inTrial = isOfPlan && get("limit") === "soft" && { trial_overage: get("trial_overage") ?? null };
    return { amount: get("amount"), every: get("every") ?? null, limit: get("limit"), max_overage: get("max_overage"), per_seat: get("per_seat") && true, rollover, ...inTrial, ...capped };
  };
  return { fields, read };
}

/** Returns the `fields` of the allowances of all features, and `read`, which returns the chosen allowances by feature. */
export function allowancesEditor(features, allowances, none) {
  const known = new Map(Object.entries(allowances));
  const editors = [...new Set([...known.keys(), ...features.map(({ code }) => code)])].map((code) => [code, allowanceEditor(titleOf("feature", code), `${code} `, known.get(code), { none, isOfPlan: true, isAccess: isSwitch(code) })]);
  return {
    fields: editors.map(([, { fields }]) => fields),
    read: (values) => Object.fromEntries(editors.map(([code, { read }]) => [code, read(values)]).filter(([, allowance]) => allowance)),
  };
}
