// <tallymark-usage>: reads one account's usage with a customer token, keeps it current, and shows it in a shadow root.
//
// The server joins the modules of this folder into the one script /tallymark-usage.js, so their top-level names must differ.

import { featuresOf, plansOf } from "./allowances.js";
import { monthOf } from "./months.js";
import { facts, h, patch } from "./nodes.js";
import { SETTINGS, attributeOf, complain, settingOf } from "./settings.js";
import { STYLE } from "./style.js";
import { Wording } from "./wording.js";

const ANSWER_MS = 30_000;
const [RETRY_MS, RETRY_MS_MAX] = [2_000, 60_000]; // the wait doubles with each failure
const [POLL_MS, POLL_MS_MAX] = [60_000, 300_000]; // the wait doubles with each read that finds no new usage
const HALF_DAY_MS = 43_200_000;
const QUERY = ["token", "server", "features", "metrics"]; // the settings that choose the data
const PROPERTIES = Object.keys(SETTINGS);

const sheet = new CSSStyleSheet(); // unlike a style element, it needs no exception in a Content-Security-Policy
sheet.replaceSync(STYLE);

const usageIn = (view) => view && String([view.features.map(({ entitlement }) => entitlement.period_used), view.month.metrics.map(({ total }) => total)]);
const backoffMs = (failures) => Math.min(RETRY_MS * 2 ** (failures - 1), RETRY_MS_MAX);

class TallymarkUsage extends HTMLElement {
  static observedAttributes = PROPERTIES.map(attributeOf);

  static {
    for (const name of PROPERTIES) {
      Object.defineProperty(this.prototype, name, {
        get() { return this.#given[name]; },
        set(value) { this.#set(name, value); },
      });
    }
  }

  #given = {}; // the settings as the page gave them
  #settings = Object.fromEntries(PROPERTIES.map((name) => [name, settingOf(name)]));
  #state = "loading"; // or ready, stale, failed, expired
  #view; // the last response for the present settings
  #readMs = 0; // when it arrived
  #at; // an instant in the chosen month; undefined: the present month
  #dueMs = 0; // when the next request is made
  #idleReads = 0; // in a row that found no new usage
  #failures = 0; // requests in a row without a response
  #refusedTokens = 0; // in a row
  #complaint = ""; // the last one, which isn't repeated
  #timer;
  #request; // the AbortController of the request in progress
  #connection; // the AbortController of the listeners on the document
  #root = h("div", {});

  constructor() {
    super();
    const shadow = this.attachShadow({ mode: "open" });
    shadow.adoptedStyleSheets = [sheet];
    shadow.append(this.#root);
    shadow.addEventListener("click", ({ target }) => {
      const at = target.closest("[data-month]")?.dataset.month;
      if (!at) return;
      this.#at = at;
      this.refresh();
    });
    // A page may have set properties before this script was loaded. They would hide the accessors.
    for (const name of PROPERTIES.filter((one) => Object.hasOwn(this, one))) {
      const value = this[name];
      delete this[name];
      this[name] = value;
    }
  }

  /** `loading`, `ready`, `stale`, `failed` or `expired`. */
  get state() {
    return this.#state;
  }

  connectedCallback() {
    this.#connection = new AbortController();
    const { signal } = this.#connection;
    document.addEventListener("visibilitychange", () => {
      this.#idleReads = 0;
      this.#schedule(this.#state === "ready" ? this.#readMs + this.#intervalMs() : this.#dueMs);
    }, { signal });
    addEventListener("online", () => this.#failures && this.#schedule(0), { signal });
    this.#render();
    this.#schedule();
  }

  disconnectedCallback() {
    this.#connection?.abort();
    this.#cancel();
  }

  attributeChangedCallback(attribute, _, value) {
    this.#set(PROPERTIES.find((name) => attributeOf(name) === attribute), value ?? undefined);
  }

  #set(name, value) {
    if (value === this.#given[name]) return;
    const [before, wasInvalid] = [this.#settings[name], this.#hasInvalidToken()];
    this.#given[name] = value;
    this.#settings[name] = settingOf(name, value);
    if (QUERY.includes(name) && (this.#settings[name] !== before || wasInvalid !== this.#hasInvalidToken())) this.#restart();
    else if (name === "refreshSeconds" && this.#state === "ready") this.#schedule(this.#readMs + this.#intervalMs());
    this.#render();
  }

  #hasInvalidToken() {
    return Boolean(this.#given.token) && !this.#settings.token;
  }

  /** Forgets all figures, which may be another account's. A page that answers each refusal with another bad token is slowed down. */
  #restart() {
    this.#cancel();
    if (this.#view) this.#root.style.minHeight = `${this.#root.offsetHeight}px`; // the page doesn't jump when a token is renewed
    [this.#view, this.#at, this.#failures] = [undefined, undefined, 0];
    this.#state = this.#hasInvalidToken() ? "failed" : "loading";
    this.#schedule(this.#refusedTokens > 1 ? Date.now() + backoffMs(this.#refusedTokens - 1) : 0);
  }

  #cancel() {
    clearTimeout(this.#timer);
    this.#request?.abort();
    this.#request = undefined;
  }

  #mayRead() {
    return this.isConnected && Boolean(this.#settings.token) && this.#state !== "expired";
  }

  /** Pages that were opened together don't stay in step. */
  #intervalMs() {
    const { refreshSeconds } = this.#settings;
    return (refreshSeconds ? refreshSeconds * 1_000 : Math.min(POLL_MS * 2 ** this.#idleReads, POLL_MS_MAX)) * (1 + Math.random() / 10);
  }

  #schedule(dueMs = this.#dueMs) {
    clearTimeout(this.#timer);
    this.#dueMs = dueMs;
    if (this.#mayRead() && !this.#request && !document.hidden) this.#timer = setTimeout(() => this.refresh(), Math.max(0, dueMs - Date.now()));
  }

  /** Reads the usage now, for example after the customer has used or bought something. */
  async refresh() {
    if (!this.#mayRead()) return;
    this.#cancel();
    const request = (this.#request = new AbortController());
    const { status, body, waitMs } = await this.#read(request);
    if (request !== this.#request) return;
    this.#request = undefined;
    if (status === 200) {
      this.#idleReads = usageIn(body) === usageIn(this.#view) ? this.#idleReads + 1 : 0;
      [this.#state, this.#view, this.#readMs, this.#failures, this.#refusedTokens] = ["ready", body, Date.now(), 0, 0];
      if (!body.month.later) this.#at = undefined;
      this.#complain(Object.entries(body.unanswered).map(([code, reason]) => `${code} can't be shown: ${reason}`).join("; "));
    } else if (status === 401) {
      [this.#state, this.#view] = ["expired", undefined];
      this.#refusedTokens += 1;
    } else {
      this.#state = this.#view ? "stale" : "failed";
      this.#failures += 1;
      this.#complain(this.#adviceOn(status, body));
    }
    this.#schedule(Date.now() + (this.#failures ? Math.max(waitMs, backoffMs(this.#failures)) : this.#intervalMs()));
    this.#root.style.minHeight = "";
    this.#render();
    this.#fire("tallymark-update", { state: this.#state, view: this.#view });
    if (this.#state === "expired") this.#fire("tallymark-expired", { reason: body.detail });
  }

  /** Returns the server's response. The status is 0 if there is none, or if it isn't Tallymark's. */
  async #read(request) {
    const { server, token, features, metrics } = this.#settings;
    const query = new URLSearchParams(Object.entries({ features, metrics, at: this.#at }).filter(([, value]) => value !== undefined));
    const timeout = setTimeout(() => request.abort(), ANSWER_MS);
    try {
      const response = await fetch(`${server}v1/customer-view?${query}`, { headers: { Authorization: `Bearer ${token}` }, signal: request.signal });
      const body = await response.json();
      if (response.ok ? body.month : body.detail) return { status: response.status, body, waitMs: 1_000 * Number(response.headers.get("Retry-After")) || 0 };
    } catch {
      // The browser doesn't tell a script why a request has failed.
    } finally {
      clearTimeout(timeout);
    }
    return { status: 0, body: {}, waitMs: 0 };
  }

  #adviceOn(status, { code, detail }) {
    if (code === "foreign_origin") return `the server refuses this site: add ${location.origin} to its setting api_origins`;
    return status ? detail : `${this.#settings.server} doesn't respond, or the page's Content-Security-Policy lacks it in connect-src`;
  }

  #complain(text) {
    if (text && text !== this.#complaint) complain(text);
    this.#complaint = text;
  }

  #fire(type, detail) {
    this.dispatchEvent(new CustomEvent(type, { detail, bubbles: true, composed: true }));
  }

  #render() {
    const { lang, labels, theme, counts, upgradeUrl } = this.#settings;
    const [state, view] = [this.#state, this.#view];
    const words = new Wording(lang, labels, view);
    const time = words.time(this.#readMs, Date.now() - this.#readMs > HALF_DAY_MS);
    const notice = state === "stale" ? words.say("stale", { time }) : view && Object.keys(view.unanswered).length > 0 && words.say("incomplete");
    const parts = view ? [plansOf(words, view, upgradeUrl), featuresOf(words, view, counts), monthOf(words, view)] : [];
    const message = view ? !parts.some(Boolean) && "empty" : state !== "loading" && state;
    // The default labels are English, whatever the locale of the numbers.
    const language = Object.keys(labels).length ? lang : "en";
    patch(this.#root, [h("div", { class: `usage ${theme}`, lang: language, role: "group", "aria-label": words.say("title") },
      h("div", { class: "status", role: "status" },
        notice && h("p", { class: "notice" }, notice),
        message && h("p", { class: "card message", part: "card" }, words.say(message)),
        state === "loading" && [h("p", { class: "unseen" }, words.say("loading")), h("div", { class: "card skeleton" })]),
      state === "loading" && h("div", { class: "card skeleton tall" }),
      parts,
      view && facts(words.say("updated", { time }), view.has_test_clock && words.say("testClock", { time: words.time(view.as_of, true) })))]);
  }
}

if (!customElements.get("tallymark-usage")) customElements.define("tallymark-usage", TallymarkUsage);
