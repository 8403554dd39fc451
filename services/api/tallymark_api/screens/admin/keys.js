// The keys screen: lists, creates and revokes keys.

import { ask } from "../common/api.js";
import { offer, opening, primary } from "../common/dialogs.js";
import { h, table } from "../common/elements.js";
import { day } from "../common/format.js";
import { asking, changing, live, NOT_BACKED_UP, sure } from "../common/parts.js";

const RIGHTS = {/* RIGHTS */}; // the server fills in each right with its description

async function revoke(name) {
  const title = document.querySelector("main h1");
  const answer = await changing("DELETE", `/v1/keys/${encodeURIComponent(name)}`);
  if (answer?.lacks_backup) title.after(h("section", { class: "wide bad", role: "alert" }, `The key ${name} is revoked. ${NOT_BACKED_UP}`));
}

async function list() {
  const { keys, required } = await ask("/v1/keys");
  return [
    h("p", { class: "soft" }, required ? "Every request needs a key." : ["Requests need no key: ", h("code", {}, "tallymark keys require"), " changes that."]),
    table([["name", false], ["rights", false], ["scope", false], ["created", false], ["expires", false], ["", false]], keys.map((one) => [
      one.name, one.allow.join(", "), [...one.accounts, ...one.metrics].join(", ") || "everything", day(one.created_at, "UTC"),
      one.expires_at ? day(one.expires_at, "UTC") : "–",
      sure("Revoke", () => revoke(one.name)),
    ]), "No keys yet. A key gives an application or a person some rights."),
  ];
}

const newKey = () => asking([["name", "Name", { required: true }], ["account", "Only for the account", { placeholder: "all accounts" }]], "Create the key", ({ name, account, ...chosen }) => {
  const allow = Object.keys(RIGHTS).filter((right) => chosen[right]);
  return {
    says: `The key ${name} may: ${allow.join(", ") || "nothing"}, for ${account ? `the account ${account}` : "all accounts"}.`,
    work: () => changing("POST", "/v1/keys", { name, allow, accounts: account ? [account] : [] }),
    done: ({ secret }) => ["Copy this secret. It is shown only now: ", h("code", {}, secret), " "],
    undo: () => revoke(name),
  };
}, h("fieldset", {}, h("legend", {}, "Rights"), Object.entries(RIGHTS).map(([right, title]) => h("label", { title }, h("input", { type: "checkbox", name: right, checked: right === "read" }), ` ${right}`))));

/** All keys, and a form for a new one. */
export async function keys() {
  const section = live("API keys", list, { class: "wide" });
  offer(section, primary(opening("New key", newKey)));
  return ["Keys", h("h1", {}, "Keys", h("small", {}, "Who may make which requests.")), section];
}
