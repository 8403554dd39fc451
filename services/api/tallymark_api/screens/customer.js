// The customer page: the usage component, and the forms for the customer's own caps. Another site may show it in a frame.
//
// The URL has the settings: /customer#token=…&metrics=tokens,storage_gb&features=plan&lang=de&theme=dark. The part after # is never sent to a server.

import { showOwnCaps } from "./owncaps.js";

const [main, usage, limits, noToken] = ["main", "tallymark-usage", "#limits", "#no-token"].map((selector) => document.querySelector(selector));

/** Returns the settings of the address. The token moves into the page's entry of the history, where nobody copies it with the address. */
function settingsAndToken() {
  const settings = new URLSearchParams(location.hash.slice(1));
  const token = settings.get("token")?.trim() ?? history.state?.token ?? "";
  settings.delete("token");
  history.replaceState({ token }, "", `#${settings}`);
  return [settings, token];
}

function show() {
  const [settings, token] = settingsAndToken();
  const theme = settings.get("theme");
  document.documentElement.style.colorScheme = theme === "dark" || theme === "light" ? theme : "";
  Object.assign(usage, { token, features: settings.get("features"), metrics: settings.get("metrics"), lang: settings.get("lang"), hidden: !token });
  noToken.hidden = Boolean(token);
  showOwnCaps(limits, usage, undefined);
  main.ariaBusy = token && usage.state !== "failed" && usage.state !== "expired" ? "true" : null;
  usage.refresh();
}

usage.addEventListener("tallymark-update", ({ detail: { view } }) => {
  showOwnCaps(limits, usage, view);
  main.ariaBusy = null;
});
addEventListener("hashchange", show);
show();
