// The section with an account's grants, and the forms that make, change and end them.

import { ask, ifForbidden, may, unitsOf } from "../common/api.js";
import { offer, opening } from "../common/dialogs.js";
import { limitFields } from "./editors.js";
import { amountCell, badge, h, table } from "../common/elements.js";
import { day, inCents, inUnit, instantInWords, lastDay, midnight, midnightInWords, sum } from "../common/format.js";
import { grantsOf, subscriptionsOf } from "./holdings.js";
import { choicesOf, named, titleOf } from "../common/names.js";
import { AMOUNT, asking, changing, input, live, sure } from "../common/parts.js";
import { EVERY, amountOf, conditionsOf, differences, termsOf } from "./terms.js";

const EXPIRES = ["expires", "Expires at the start of, if ever"];
const [GIFT_PRIORITY, DEFAULT_PRIORITY] = [10, 50];
const BADGES = { scheduled: "plain", ended: "plain" };

/** Returns the fields for a grant's label, and for whether it is paid. */
const markFields = ({ label, paid } = {}) => [input("label", "Label, which the customer sees", { value: label, placeholder: "Top-up" }), input("paid", "The customer has paid for it", { type: "checkbox", checked: paid })];

const priceFields = () => [
  input("price", "Price without tax, if known", { ...AMOUNT, required: false, title: "Money such as 10 or 9.90" }),
  input("currency", "Its currency", { placeholder: "USD", pattern: "[A-Za-z]{3}", title: "A code of three letters, such as USD" }),
];

const priorityField = () => input("priority", "Priority: of grants that expire together, the lowest is used first", {
  type: "number", min: 0, max: 100, placeholder: `${GIFT_PRIORITY} for a gift, otherwise ${DEFAULT_PRIORITY}`,
});

const priorityInWords = (priority) => priority !== DEFAULT_PRIORITY &&
  `It has priority ${priority}, so it is used ${priority < DEFAULT_PRIORITY ? "before" : "after"} credits that expire at the same time and have the usual ${DEFAULT_PRIORITY}, such as bought ones.`;

/** Ends a grant now, by the server's clock. */
async function end({ account, feature, id }) {
  await changing("PUT", "/v1/grants", { account, feature, id, expires_at: (await ask("/v1/entitlements", { account, feature })).as_of });
}

/** Returns the question about a new grant: what the account has, and whether the grant adds to that or replaces it. */
async function effectOf(account, feature, terms) {
  const [{ left }, grants, subscriptions] = await Promise.all([
    ask("/v1/entitlements", { account, feature: feature.code }), grantsOf(account, [feature]), subscriptionsOf(account).catch(ifForbidden([])),
  ]);
  const unit = feature.unit?.name;
  const active = grants.filter(({ state }) => state === "active");
  const including = subscriptions.filter((one) => one.state !== "scheduled" && Object.hasOwn(one.allowances, feature.code));
  const [plans, defaultPlan] = [including.filter(({ state }) => state !== "default"), including.find(({ state }) => state === "default")];
  const recurring = active.filter((one) => one.every);
  // The first recurring grant takes the place of the default allowance, unless a base plan has done so.
  const isReplacing = terms.every && (defaultPlan || feature.default) && !recurring.length && !plans.some(({ kind }) => kind === "base");
  const kept = isReplacing ? [...active.map((one) => one.left), ...plans.map(() => null)] : [left]; // null: unlimited or unknown
  const then = !kept.includes(null) && sum([...kept, terms.amount]);
  const instead = isReplacing ? `, instead of ${defaultPlan ? `the allowance of the default plan ${titleOf("plan", defaultPlan.plan)}` : "the feature's default"}` : "";
  return {
    says: `${account} gets ${termsOf(terms, unit)}, of ${titleOf("feature", feature.code)}${instead}. It has ${left === null ? "no limit" : `${inCents(left, unit, "down")} left`} now${then ? `, and up to ${inCents(then, unit, "down")} afterwards` : ""}.`,
    notes: !terms.every ? [] : [
      ...plans.map((one) => `This is not an upgrade: it adds to the ${amountOf(one.allowances[feature.code], unit)} of the plan ${titleOf("plan", one.plan)}. To replace that amount, change the subscription.`),
      ...recurring.map((one) => `This is not an upgrade: it adds to the grant of ${amountOf(one, unit)}. To replace that amount, change that grant.`),
    ],
  };
}

const grantForm = (account, features, zoneOf) => asking([
  ["feature", "Feature", { options: choicesOf("feature", features.map(({ code }) => code)) }], ["amount", "Amount", AMOUNT], ["every", "Given", { options: EVERY, value: "" }], [...EXPIRES, { type: "date" }],
], "Grant the amount", async ({ feature, amount, every, limit, max_overage: most, expires, label, paid, price, currency, priority }) => {
  if (Boolean(price) !== Boolean(currency)) throw new Error("give the price together with its currency");
  const grant = { account, feature, id: `screens ${new Date().toISOString()}` };
  const terms = { amount, every: every || null, limit, max_overage: most || null, expires_at: expires ? midnight(expires, zoneOf(feature)) : null, label, paid: Boolean(paid || price), ...(price && { price, currency }) };
  terms.priority = Number(priority || (terms.paid || every ? DEFAULT_PRIORITY : GIFT_PRIORITY));
  const { says, notes } = await effectOf(account, features.find(({ code }) => code === feature), terms);
  const marks = [terms.paid && `It counts as paid credits${price ? `, bought for ${inUnit(price, currency.toUpperCase())}` : ""}.`, label && `The customer sees it as “${label}”.`];
  return { says, notes: [...notes, ...marks, priorityInWords(terms.priority), expires && `The grant expires on ${midnightInWords(expires, zoneOf(feature))}.`], work: () => changing("POST", "/v1/grants", { ...grant, ...terms }), undo: () => end(grant) };
}, ...markFields(), ...priceFields(), priorityField(), limitFields(""));

function changeForm(account, { feature, id, ...opened }, zone, unit) {
  const dayOf = ({ expires_at: instant }) => (instant ? day(instant, zone) : "");
  const inWords = (grant) => new Map([["Terms", termsOf(grant, unit)], ["Expires", grant.expires_at ? instantInWords(grant.expires_at, zone) : "never"], ["Label", grant.label || "none"], ["Paid", grant.paid ? "yes" : "no"]]);
  const put = ({ amount, limit, max_overage, expires_at, label, paid }) => changing("PUT", "/v1/grants", { account, feature, id, amount, limit, max_overage, expires_at, label, paid });
  return asking([
    ["amount", "Amount", { ...AMOUNT, value: opened.amount, ...(opened.amount === null && { required: false, placeholder: "no limit" }) }],
    [...EXPIRES, { type: "date", value: dayOf(opened) }],
  ], "Change the grant", async ({ amount, limit, max_overage: most, expires, label, paid }) => {
    const known = (await ask("/v1/grants", { account, feature })).grants.find((one) => one.id === id);
    const expiry = expires === dayOf(known) ? known.expires_at : expires ? midnight(expires, zone) : null;
    const wanted = { ...known, amount: amount || null, limit, max_overage: most || null, expires_at: expiry, label, paid: Boolean(paid) };
    const notes = differences(inWords(known), inWords(wanted));
    if (!notes.length) throw new Error("the form has no changes");
    if (known.paid && wanted.paid && amount && Number(amount) < Number(known.amount)) notes.push("Lowering paid credits is booked as a refund. It pays no money back.");
    return { says: `The grant of ${titleOf("feature", feature)} changes now. The ${inCents(known.used, unit)} that it has covered stay covered.`, notes, work: () => put(wanted), undo: () => put(known) };
  }, ...markFields(opened), limitFields("", opened));
}

/** Returns the section with an account's grants, and the forms that the key may use. */
export async function grantSection(account, features, billing) {
  const mayChange = await may("credit", { account });
  const zoneOf = (feature) => billing.time_zone ?? features.find(({ code }) => code === feature).time_zone;
  const unitOf = unitsOf(features);
  const actions = (one) => mayChange && one.id !== null && one.state !== "ended" && h("span", { class: "row" },
    opening("Change", () => changeForm(account, one, zoneOf(one.feature), unitOf(one.feature)), `Change the grant ${one.id}`), sure("End", () => end({ account, ...one })));
  const section = live("Grants", async () => {
    const grants = (await grantsOf(account, features)).reverse().sort((one, other) => (one.state === "ended") - (other.state === "ended"));
    const rows = grants.map((one) => [h("span", {}, named("feature", one.feature), one.label && `: ${one.label}`, one.paid && [" ", badge(one.price === null ? "paid" : `paid ${inUnit(one.price, one.currency)}`)],
      one.priority !== DEFAULT_PRIORITY && [" ", badge(`priority ${one.priority}`, "plain")], h("small", { class: "id" }, one.id)), h("span", {}, amountOf(one, unitOf(one.feature)), h("small", {}, conditionsOf(one, unitOf(one.feature)))),
      h("span", {}, badge(one.state, BADGES[one.state]), h("small", {}, `from ${day(one.starts_at, zoneOf(one.feature))}`, one.expires_at && ` to ${lastDay(one.expires_at, zoneOf(one.feature))}`)),
      amountCell(one.used, unitOf(one.feature)), amountCell(one.left, unitOf(one.feature), "down") ?? "no limit", actions(one)]);
    return table([["grant", false], ["amount", false], ["state", false], ["used", "mixed"], ["left", "mixed"], ["", false]], rows, "No grants. A grant gives credits or an allowance apart from a plan.");
  }, { class: "wide" });
  if (mayChange) offer(section, opening("New grant", () => grantForm(account, features, zoneOf)));
  return section;
}
