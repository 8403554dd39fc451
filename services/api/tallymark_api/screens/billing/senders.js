// The sender screens: usage that is reported to billing systems, and what hasn't been reported yet.

import { ask } from "../common/api.js";
import { codesOf, some } from "../allowances/definitions.js";
import { offer, opening, primary } from "../common/dialogs.js";
import { h, link, moment, table } from "../common/elements.js";
import { many, number, time } from "../common/format.js";
import { choicesOf, titleOf } from "../common/names.js";
import { act, asking, changing, live, sure } from "../common/parts.js";

/** The kinds of unreported usage, and what people can do about each. The first kind includes the next three. */
const BACKLOGS = [
  ["behind", "to be reported", "Nothing: each hour is reported soon after its end."],
  ["without_customer", "of it without a customer", "Map these accounts to customers: tallymark senders customers."],
  ["refused", "of it refused", "Correct the customers of these accounts. Then pause and resume the sender to retry."],
  ["shared_customer", "of it with a shared customer", "Give each of these accounts its own customer, or join them."],
  ["too_old", "too late to be reported", "Invoice it by hand."],
  ["uninvoiced", "reported, but on no invoice", "Invoice it by hand: tallymark senders show names the metric with the amounts. For the reason unsure, look at the invoice first."],
  ["waiting_credit", "of credit waiting", "Nothing: it is subtracted from the customer's next usage."],
  ["withheld", "withheld", "Nothing: nobody agreed to pay for overage under a hard limit or in a trial."],
];

const LATE = [["next_invoice", "Put it on the next invoice"], ["list", "List it, to invoice it by hand"]];

const state = (sender) => sender.paused || sender.last_error || "running";
const has = (backlog) => backlog.accounts > 0;

function lacking(sender) {
  const kinds = BACKLOGS.filter(([name]) => has(sender[name])).map(([name, text]) => `${number(sender[name].amount)} ${text}`);
  return [...kinds, sender.unclear_count && many(sender.unclear_count, "unclear report")].filter(Boolean).join(", ") || "nothing";
}

/** Returns what holds a sender up, in words; nothing while it works and only the last hours wait. */
export function troublesOf(sender) {
  const isLacking = sender.unclear_count || BACKLOGS.slice(1, -2).some(([name]) => has(sender[name]));
  return [sender.paused || sender.last_error, isLacking && lacking(sender)].filter(Boolean).join("; ");
}

const newSender = (codes) => asking([
  ["metric", "Metric", { options: choicesOf("metric", codes) }],
  ["kind", "Format", { options: [["stripe", "Stripe's meter events"], ["cloudevents", "CloudEvents"]] }],
  ["url", "URL", { required: true, type: "url" }],
  ["secret", "Stripe's secret key, or a bearer token", { type: "password" }],
  ["event_name", "Name of the events", { placeholder: "the metric's code" }],
  ["late", "Usage that misses its invoice at Stripe", { options: LATE }],
], "Create the sender", async ({ late, ...fields }) => {
  const sender = fields.kind === "stripe" ? { ...fields, late } : fields;
  const { accounts } = await ask("/v1/usage", { metric: sender.metric, limit: "0" });
  return {
    says: `From now on the usage of ${sender.metric} is reported to ${sender.url}, hour by hour. This billing period has usage from ${many(accounts, "account")}. A report can't be withdrawn.`,
    work: () => changing("POST", "/v1/senders", sender),
    undo: ({ id }) => changing("DELETE", `/v1/senders/${encodeURIComponent(id)}`),
  };
});

/** All senders, and how far each of them is. */
export async function senders() {
  const list = async () => {
    const found = await ask("/v1/senders");
    return [table([["metric", false], ["reports to", false], ["state", false], ["not reported", false]], found.senders.map((sender) => [
      link(["senders", sender.id], [titleOf("metric", sender.metric), sender.name].filter(Boolean).join(", ")), sender.url, state(sender), lacking(sender),
    ]), "No senders yet. A sender reports usage to Stripe or to another URL.")];
  };
  const section = live("Usage for billing systems", list, { class: "wide" });
  offer(section, primary(opening("New sender", async () => newSender(some(await codesOf(["count", "sum", "time_sum"]), "a count, a sum or a time_sum")))));
  return ["Senders", h("h1", {}, "Senders"), section];
}

/** One sender, and what it hasn't reported. */
export async function sender([id]) {
  const path = `/v1/senders/${encodeURIComponent(id)}`;
  const { metric, url } = await ask(path);
  const section = live("Unreported usage", async () => {
    const found = await ask(path);
    const change = async (action, document) => {
      await ask(path + action, {}, { method: "POST", document });
      section.querySelector("button:focus")?.blur();
      await section.renew();
    };
    const settle = (one, taken) => change("/settle", { identifier: one.identifier, taken });
    const rows = BACKLOGS.filter(([name]) => has(found[name])).map(([name, text, advice]) => [text, found[name].amount, found[name].accounts, found[name].examples.join(", "), advice]);
    return [
      h("p", { class: "row" }, h("span", { class: found.paused ? "bad" : undefined }, state(found)),
        found.paused ? act("Resume", () => change("/resume", {})) : act("Pause", () => change("/pause")),
        found.checked_at && h("span", { class: "soft" }, "as of ", moment(found.checked_at, time(found.checked_at, "UTC")))),
      found.kind === "stripe" && h("p", { class: "row" }, found.late === "next_invoice"
        ? ["Late usage goes on the next invoice.", sure("Only list it", () => change("/update", { late: "list" }))]
        : ["Late usage is only listed.", sure("Put it on the next invoice", () => change("/update", { late: "next_invoice" }))]),
      table([["usage", false], ["amount", true], ["accounts", true], ["such as", false], ["what to do", false]], rows, "Everything is reported."),
      found.notes.map((note) => h("p", { class: "soft" }, note)),
      found.unclear_count > 0 && [h("h2", {}, "Unclear reports"),
        h("p", { class: "soft" }, "The responses to these reports were lost. Check whether the billing system has each identifier."),
        table([["identifier", false], ["account", false], ["hour (UTC)", false], ["amount", true], ["", false]], found.unclear.map((one) => [
          one.identifier, one.account, moment(one.start, time(one.start, "UTC")), one.amount,
          h("span", { class: "row" }, sure("It is there", () => settle(one, true)), sure("It is missing", () => settle(one, false))),
        ]), "")],
    ];
  }, { class: "wide" });
  return [`Sender of ${titleOf("metric", metric)}`, h("h1", {}, `Sender of ${titleOf("metric", metric)}`, h("small", {}, url)), section];
}
