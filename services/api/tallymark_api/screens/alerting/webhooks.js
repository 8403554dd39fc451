// The webhook screens: the receivers of alerts, and their dead letters.

import { ask } from "../common/api.js";
import { offer, opening, primary } from "../common/dialogs.js";
import { h, link, moment, table } from "../common/elements.js";
import { number, time } from "../common/format.js";
import { named } from "../common/names.js";
import { act, asking, changing, live, sure } from "../common/parts.js";

const state = (hook) => (hook.paused ? `paused: ${hook.paused}` : hook.pending ? `${number(hook.pending)} to be retried` : "up to date");

async function list() {
  const { webhooks } = await ask("/v1/webhooks");
  return [table([["URL", false], ["for", false], ["state", false], ["dead letters", true]], webhooks.map((hook) => [
    link(["webhooks", hook.id], hook.url), [...hook.accounts, ...hook.metrics].join(", ") || "all alerts", state(hook), hook.dead,
  ]), "No webhooks yet. A webhook posts each alert to a URL of yours.")];
}

const pathOf = (id) => `/v1/webhooks/${encodeURIComponent(id)}`;

const newWebhook = () => asking([
  ["url", "URL", { type: "url", required: true, placeholder: "https://" }],
  ["metric", "Only for the metric", { placeholder: "all metrics" }],
  ["account", "Only for the account", { placeholder: "all accounts" }],
], "Create the webhook", ({ url, metric, account }) => ({
  says: `From now on each alert of ${metric || "any metric"} and ${account || "any account"} is posted to ${url}.`,
  work: () => changing("POST", "/v1/webhooks", { url, metrics: metric ? [metric] : [], accounts: account ? [account] : [] }),
  done: ({ secret }) => ["The receiver verifies alerts with this secret. It is shown only now: ", h("code", {}, secret), " "],
  undo: ({ id }) => changing("DELETE", pathOf(id)),
}));

/** All webhooks, and a form for a new one. */
export async function webhooks() {
  const section = live("Receivers of alerts", list, { class: "wide" });
  offer(section, primary(opening("New webhook", newWebhook)));
  return ["Webhooks", h("h1", {}, "Webhooks"), section];
}

/** One webhook with its dead letters. */
export async function webhook([id]) {
  const path = pathOf(id);
  const hook = await ask(path);
  const letters = async () => {
    const found = await ask(`${path}/dead-letters`);
    return [table([["alert", false], ["account", false], ["about", false], ["attempts", true], ["last error", false]], found.dead_letters.map(({ alert, attempts, error }) => [
      moment(alert.triggered_at, time(alert.triggered_at, "UTC")), link(["accounts", alert.account], alert.account), alert.feature ? named("feature", alert.feature) : named("metric", alert.metric), attempts, error,
    ]), "Every alert was delivered or will be retried.")];
  };
  const said = h("small", {}, [state(hook), hook.last_error].filter(Boolean).join(" — "));
  const resume = opening("Resume", () => asking([], "Resume the webhook", () => ({
    says: `Alerts are posted to ${hook.url}. A separate copy posts only those that it raises from now on.`,
    work: async () => {
      said.textContent = state(await changing("POST", `${path}/resume`));
      resume.remove();
    },
  })));
  return [hook.url,
    h("h1", {}, hook.url, said),
    h("div", { class: "row wide" },
      hook.paused && resume,
      act("Retry dead letters", () => ask(`${path}/redeliver`, {}, { method: "POST" })),
      sure("Delete this webhook", async () => {
        await ask(path, {}, { method: "DELETE" });
        location.hash = "#/webhooks";
      })),
    live("Dead letters", letters, { class: "wide" })];
}
