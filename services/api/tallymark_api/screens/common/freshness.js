// Shows when a screen's figures were read, and warns while they can't be refreshed. Shows the time of a test clock, and warns of an open server.

import { isOpen } from "./api.js";
import { hasTestClock, nowText } from "./clock.js";
import { h } from "./elements.js";

const [CHECK_MS, PATIENCE_MS] = [1_000, 10_000]; // a request that takes longer counts as unanswered until its answer comes

const clock = (ms) => new Date(ms).toLocaleString("sv", Date.now() - ms < 43_200_000 ? { timeStyle: "medium" } : {});

/** Returns why a section's figures are out of date; "" if they aren't. */
const troubleOf = ({ readAt, askedAt, failure }) => (readAt && (failure || (Date.now() - askedAt > PATIENCE_MS && "the server is slow to answer"))) || "";

function showTestClock(main) {
  const shown = main.querySelector(":scope > .test-clock") ?? h("p", { class: "test-clock question wide" });
  const text = `Test clock: ${nowText().slice(0, 16).replace("T", " ")} UTC. This server is for tests.`;
  if (shown.textContent !== text) shown.textContent = text;
  if (!shown.isConnected) main.prepend(shown);
}

function showOpenness(main) {
  const shown = main.querySelector(":scope > .open-server");
  if (!isOpen()) shown?.remove();
  else if (!shown) {
    main.prepend(h("p", { class: "open-server question wide" },
      "Everybody who can reach this server may read and write all usage, without a key. An admin key alone doesn't close it. For production, run ",
      h("code", {}, "tallymark serve"), ", or in a cluster ", h("code", {}, "tallymark keys require"), "."));
  }
}

/** Says at the end of the screen how old its oldest figures are, and at its top if they are out of date. */
export function showFreshness() {
  const main = document.querySelector("main:not([aria-busy], .sign-in)");
  if (!main) return;
  if (hasTestClock) showTestClock(main);
  showOpenness(main);
  main.openedAt ??= Date.now();
  const sections = [...main.querySelectorAll("[data-live]")];
  const troubles = sections.map(troubleOf);
  sections.forEach((section, index) => section.classList.toggle("stale", Boolean(troubles[index])));
  const times = sections.map(({ readAt }) => readAt).filter(Boolean);
  const since = clock(times.length ? Math.min(...times) : main.openedAt);
  const trouble = troubles.find(Boolean);
  const [kind, text] = trouble ? ["outdated", `These figures are from ${since}, and may be out of date: ${trouble}.`] : ["freshness", `Figures from ${since}.`];
  const shown = main.querySelector(":scope > .freshness, :scope > .outdated");
  if (shown?.classList.contains(kind)) {
    if (shown.textContent !== text) shown.textContent = text;
    return;
  }
  shown?.remove();
  if (trouble) main.prepend(h("p", { class: "outdated question", role: "alert" }, text));
  else main.append(h("p", { class: "freshness soft" }, text));
}

setInterval(showFreshness, CHECK_MS);
