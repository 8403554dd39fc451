// The customer page's forms, with which a customer sets, changes and removes their own caps.

import { Wording, h, patch, settingOf } from "../tallymark-usage.js";

const BUDGET = "overage_budget"; // the code of a budget that the page creates
const PAYABLE = "Work that is under way, or is reported later, can exceed the budget, and is still charged.";
const WINDOWS = [["day", "A day"], ["hour", "An hour"], ["week", "A week"], ["month", "A month"]];

const field = (label, control) => h("label", {}, h("span", {}, label), control);
const choice = (name, options) => h("select", { name }, options.map(([value, text]) => h("option", { value }, text)));
const amountField = (label, name, value) => field(label, h("input", { name, value, required: true, type: "number", min: 0, step: "any" }));
const alertsField = (cap) => field("Alerts at percent used", h("input", { name: "percents", value: cap?.alert_at_percent?.join(", "), placeholder: "none", pattern: "[\\d,% ]*", title: "Such as 75, 100" }));
const alertsOf = (percents) => (percents === undefined ? {} : { alert_at_percent: (percents.match(/\d+/g) ?? []).map(Number) });
const button = (value, text) => h("button", { value, formnovalidate: value !== "save" }, text);
const inUnit = (label, { unit }) => (unit ? `${label}, in ${unit}` : label);
const ownCaps = ({ caps }) => caps.filter(({ source }) => source === "customer");
const codeOf = (every, per) => (per ? `${every}.${per.replace(/[^\w.:-]/g, "_")}`.slice(0, 40) : every);
const isBudget = ({ cap }) => cap.counts === "overage";

/** Returns the forms for a feature. Each has a `key`, and `capOf`, which returns the cap that its fields describe. */
function formsOf(words, feature) {
  const { entitlement } = feature;
  const [name, own] = [words.name("feature", entitlement.feature), ownCaps(feature)];
  const forms = own.map((state) => ({
    key: `own ${state.cap.code}`,
    title: isBudget(state) ? `Budget for ${name}` : `Limit on ${name}`,
    text: isBudget(state) ? `${words.cap(state.cap, entitlement.unit)}. ${PAYABLE}` : words.cap(state.cap, entitlement.unit),
    fields: [
      amountField(inUnit("Amount", entitlement), isBudget(state) ? "budget" : "amount", state.cap.amount),
      isBudget(state) && alertsField(state.cap),
      state.cap.per && field(`Only for one ${words.property(state.cap.per)}`, h("input", { name: "value", placeholder: "all" })),
      button("save", "Save"), button("remove", "Remove"),
    ],
    state,
    capOf: ({ budget, amount = budget, value, percents }) => (value ? { ...state.cap, amounts: { ...state.cap.amounts, [value]: amount } } : { ...state.cap, amount, ...alertsOf(percents) }),
  }));
  if (entitlement.limit === "soft" && !own.some(isBudget)) {
    forms.push({
      key: "budget",
      title: `Budget for ${name}`,
      text: `The most to use each month beyond what is included. ${PAYABLE}`,
      fields: [amountField(inUnit("Amount", entitlement), "budget"), alertsField(), button("save", "Set the budget")],
      capOf: ({ budget, percents }) => ({ code: BUDGET, amount: budget, every: "month", counts: "overage", ...alertsOf(percents) }),
    });
  }
  const properties = [...new Set(feature.caps.map(({ cap }) => cap.per).filter(Boolean))];
  forms.push({
    key: "new",
    title: `New limit on ${name}`,
    fields: [
      amountField(inUnit("At most", entitlement), "most"), field("Within", choice("every", WINDOWS)),
      properties.length > 0 && field("For", choice("per", [["", "The whole account"], ...properties.map((key) => [key, `Each ${words.property(key)}`])])),
      button("save", "Add the limit"),
    ],
    // A second limit of the same kind replaces the first. Events without the property use a common count, so none is refused for lacking it.
    capOf: ({ most: amount, every, per }) => ({ code: codeOf(every, per), amount, every, ...(per && { per, if_missing: "share" }) }),
  });
  return forms.map((form) => ({ ...form, feature: entitlement.feature }));
}

/** Returns why the server has refused a change; "" if it has made it. */
async function send(token, method, path, body) {
  try {
    const response = await fetch(path, { method, headers: { Authorization: `Bearer ${token}` }, body: JSON.stringify(body) });
    return response.ok ? "" : `Not saved: ${(await response.json()).detail}.`;
  } catch {
    return "The server doesn’t respond. Try again.";
  }
}

async function submit(event, usage, account, { feature, state, capOf }, said) {
  event.preventDefault();
  const form = event.target;
  const outcome = form.querySelector("[role]");
  outcome.textContent = said.textContent = "";
  const isRemoved = event.submitter?.value === "remove";
  const refusal = isRemoved
    ? await send(usage.token, "POST", "v1/caps/remove", { account, feature, code: state.cap.code, temporary: Boolean(state.expires_at) })
    : await send(usage.token, "PUT", "v1/caps", { account, feature, cap: capOf(Object.fromEntries(new FormData(form))), expires_at: state?.expires_at });
  if (refusal) {
    outcome.textContent = refusal;
    return;
  }
  await usage.refresh();
  form.reset();
  said.textContent = isRemoved ? "The limit is removed." : "The limit is saved.";
  if (!form.isConnected) said.focus();
}

/** Fills a section with the forms that a view's token may use. A form that stays keeps what is typed into it. */
export function showOwnCaps(section, usage, view) {
  const words = new Wording(settingOf("lang", usage.lang), {}, view);
  const forms = (view?.sets_caps ? view.features : []).filter(({ kind }) => kind === "usage").flatMap((feature) => formsOf(words, feature));
  section.hidden = !forms.length;
  if (section.hidden) return section.replaceChildren();
  if (!section.firstChild) {
    section.append(h("h2", {}, "Your limits"), h("p", { class: "soft" }, "New requests beyond a limit are refused. Your limits hold besides those of your plan."),
      h("div", { class: "card" }), h("p", { class: "said", role: "status", tabindex: -1 }));
  }
  const [card, said] = [section.querySelector(".card"), section.querySelector(".said")];
  const keyOf = ({ feature, key }) => `${feature} ${key}`;
  const known = new Map([...card.children].map((element) => [element.dataset.key, element]));
  for (const [key, element] of known) if (!forms.some((form) => keyOf(form) === key)) element.remove();
  forms.forEach((form, index) => {
    const element = known.get(keyOf(form)) ?? h("form", { "data-key": keyOf(form), "aria-label": form.title });
    const outcome = element.querySelector("[role]")?.textContent;
    patch(element, [h("div", {}, h("strong", {}, form.title), h("span", { class: "soft" }, form.text)), form.fields, h("p", { role: "alert" }, outcome)]);
    element.onsubmit = (event) => submit(event, usage, view.account, form, said);
    if (card.children[index] !== element) card.insertBefore(element, card.children[index] ?? null);
  });
}
