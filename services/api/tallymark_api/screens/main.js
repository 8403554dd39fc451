// The frame around all screens: the URL selects the screen, and the header links to the others.

import { allFeatures, allMetrics, allPlans, forget, isUnknown, key, namesLike } from "./common/api.js";
import { address, h } from "./common/elements.js";
import { showFreshness } from "./common/freshness.js";
import { forgetNames } from "./common/names.js";
import { allLoaded, leave, renewAll } from "./common/parts.js";

const NAMES = [
  [["overview", "Overview"], ["spend", "Spend"], ["customers", "Customers"], ["bills", "Bills"], ["balances", "Balances"], ["log", "Events"], ["alerts", "Alerts"]],
  [["plans", "Plans"], ["files", "Files"], ["senders", "Senders"], ["webhooks", "Webhooks"]],
  [["operations", "Operations"], ["keys", "Keys"], ["cluster", "Cluster"]],
];
const UNDER = { accounts: "customers", events: "log", metrics: "overview" }; // screens without a name of their own in the header
const LIVE_MS = 1_000;

/** The screens: the parts of the address, where null stands for any text; the module; its function. The frame needs none of the modules. */
const SCREENS = [
  [["overview"], "metering/overview", "overview"],
  [["spend"], "spend/spend", "spend"],
  [["metrics", null], "metering/metrics", "metric"],
  [["accounts", null], "metering/accounts", "account"],
  [["accounts", null, null], "metering/accounts", "accountMetric"],
  [["bills"], "billing/bills", "bills"],
  [["bills", null], "billing/bills", "bill"],
  [["balances"], "billing/balances", "balances"],
  [["alerts"], "alerting/alerts", "alerts"],
  [["webhooks"], "alerting/webhooks", "webhooks"],
  [["webhooks", null], "alerting/webhooks", "webhook"],
  [["senders"], "billing/senders", "senders"],
  [["senders", null], "billing/senders", "sender"],
  [["operations"], "admin/operations", "operations"],
  [["keys"], "admin/keys", "keys"],
  [["events"], "metering/events", "events"],
  [["log"], "metering/log", "log"],
  [["customers"], "metering/customers", "customers"],
  [["plans"], "allowances/plans", "plans"],
  [["plans", null], "allowances/plans", "plan"],
  [["files"], "metering/files", "files"],
  [["cluster"], "admin/cluster", "cluster"],
];

let shown = 0; // grows with each screen, so that a late answer doesn't replace a newer one

function currentAddress() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const settings = new URLSearchParams(query);
  try {
    return [path ? path.split("/").map(decodeURIComponent) : ["overview"], settings];
  } catch {
    return [["no such screen"], settings]; // a lone % in an address that somebody has typed
  }
}

/** Returns the address of the account with a name, or of the only one with such a name; otherwise that of the search. */
async function addressOfName(name) {
  if (!await isUnknown(name)) return address(["accounts", name]);
  const found = await namesLike(name.trim());
  return found.length === 1 ? address(["accounts", found[0]]) : address(["customers"], { search: name.trim() });
}

function header(screen) {
  const current = UNDER[screen] ?? screen;
  const names = h("datalist", { id: "names" });
  const suggest = async ({ target }) => {
    const typed = target.value;
    const found = typed.trim() ? await namesLike(typed) : [];
    if (target.value === typed) names.replaceChildren(...found.map((value) => h("option", { value })));
  };
  const find = h("form", { role: "search", submit: async (event) => {
    event.preventDefault();
    const name = event.target.elements.account.value;
    if (name.trim()) location.hash = await addressOfName(name);
  } },
  h("input", { name: "account", type: "search", placeholder: "Open an account", "aria-label": "Open an account by its name or number", autocomplete: "off", list: "names", input: suggest }),
  names);
  return h("header", {},
    h("button", { type: "button", class: "skip", click: () => document.querySelector("main").focus() }, "Skip to the figures"),
    h("a", { class: "name", href: "#/overview" }, h("img", { src: "screens/icon.svg", alt: "" }), "Tallymark"),
    find,
    h("button", { type: "button", class: "menu", "aria-expanded": "false", click: ({ target }) => target.setAttribute("aria-expanded", target.ariaExpanded !== "true") }, "Menu"),
    h("nav", { "aria-label": "Screens" }, NAMES.map((group, number) => group.map(([name, text], index) =>
      h("a", { href: `#/${name}`, class: number > 0 && index === 0 && "apart", "aria-current": name === current && "page" }, text)))),
    key.get() && h("button", { class: "leave", click: () => signOut() }, "Sign out"));
}

function signOut() {
  key.set("");
  show();
}

function signIn(reason) {
  return h("main", { class: "sign-in" }, h("section", {},
    h("img", { src: "screens/icon.svg", alt: "" }),
    h("h1", {}, "Sign in"),
    h("p", { class: key.get() ? "bad" : "soft" }, key.get() ? reason : "This cluster requires a key. Use its admin key, or create a key with tallymark keys create."),
    h("form", { submit: (event) => {
      event.preventDefault();
      key.set(event.target.elements.key.value.trim());
      show();
    } },
    h("input", { name: "key", type: "password", required: true, autofocus: true, autocomplete: "off", "aria-label": "Key" }),
    h("button", { class: "first" }, "Sign in"))));
}

/** Shows the screen of the present address. */
async function show() {
  const number = ++shown;
  const [parts, settings] = currentAddress();
  const found = SCREENS.find(([wanted]) => wanted.length === parts.length && wanted.every((part, n) => part === null || part === parts[n]));
  const heading = NAMES.flat().find(([name]) => name === parts[0])?.[1] ?? parts[1] ?? "Events";
  const main = h("main", { "aria-busy": "true", tabindex: "-1" }, found && h("h1", {}, heading, h("small", {}, "…")));
  leave();
  forget();
  forgetNames();
  const names = Promise.allSettled([allMetrics(), allFeatures(), allPlans()]); // a screen that needs a definition asks again after a failure
  document.body.replaceChildren(header(parts[0]), main);
  if (number > 1) main.focus({ preventScroll: true }); // keyboard focus moves to the new screen
  try {
    if (!found) throw new Error("there is no such screen");
    const screen = (await import(`./${found[1]}.js`))[found[2]];
    await names;
    if (number !== shown) return;
    const [title, ...content] = await screen(parts.slice(1), settings);
    if (number !== shown) return;
    document.title = `${title} – Tallymark`;
    main.replaceChildren(...content.flat().filter(Boolean));
    await allLoaded();
    if (number !== shown) return;
  } catch (error) {
    if (number !== shown) return;
    document.title = "Tallymark";
    if (error.status === 401) document.body.replaceChildren(signIn(error.message));
    else main.replaceChildren(h("section", { class: "wide", role: "alert" }, h("p", { class: "bad" }, error.message)));
  }
  main.removeAttribute("aria-busy");
  showFreshness();
}

addEventListener("hashchange", show);

/** Keeps the figures up to date, one pass after the other. */
async function keepUp() {
  const before = shown;
  if (!await renewAll() && before === shown) show(); // the key has ended, and nobody has signed out or moved on meanwhile
  setTimeout(keepUp, LIVE_MS);
}

show();
keepUp();
