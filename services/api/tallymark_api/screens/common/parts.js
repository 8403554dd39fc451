// Shared components: self-refreshing sections that load independently, buttons, and forms with confirmation.

import { ask, forget } from "./api.js";
import { openerOf } from "./dialogs.js";
import { h, options } from "./elements.js";

const AT_ONCE = 6;
const SECTIONS_AT_ONCE = 2;
const RENEWED_MS = 10_000;
const PAUSE_FACTOR = 20; // a section that took long to read is read again after so many times as long

/** The attributes of a field for an amount in units. */
export const AMOUNT = { required: true, inputmode: "decimal", pattern: "\\d+(\\.\\d+)?", title: "A number such as 1000 or 2.5" };

const loading = new Set();
const waiting = []; // the first readings of sections, from the top down
let busy = 0;

/** Does a piece of work once few others are in progress. */
async function inTurn(work) {
  await null; // until the section has its name
  if (busy >= SECTIONS_AT_ONCE) await new Promise((go) => waiting.push(go));
  busy++;
  try {
    return await work();
  } finally {
    busy--;
    waiting.shift()?.();
  }
}

/** Drops the waiting requests of an earlier screen's sections. */
export function leave() {
  waiting.length = 0;
  loading.clear();
}

/** Waits until the sections made so far have their first figures. Raises the error of a section for which nobody has signed in. */
export async function allLoaded() {
  while (loading.size) {
    const [first] = loading;
    loading.delete(first);
    await first;
  }
}

/**
 * Returns a section, which fills once its figures are there. `content` reads them, and is called again while the screen is open.
 * The section has `readAt` of the figures that it shows, `askedAt` of a request in flight, and the `failure` of its last reading.
 * @param {string} title
 * @param {() => Promise<Array>} content
 * @param {object} attributes of the section
 * @param {number} everyMs between two readings, at least
 */
export function live(title, content, attributes = {}, everyMs = RENEWED_MS) {
  const body = h("div", { class: "waiting" }, h("p", { class: "soft" }, "…"));
  const section = h("section", { ...attributes, "data-live": true }, title && h("h2", {}, title), body);
  let last = "";
  let due = Infinity; // no refresh repeats the requests of the first reading while that waits or runs
  let [readings, shown, questions] = [0, 0, 0]; // so that a late answer doesn't replace a newer one
  section.renew = async (isDue = false) => {
    if (isDue && performance.now() < due) return;
    const [began, reading] = [performance.now(), ++readings];
    const askedAt = Date.now();
    section.askedAt ??= askedAt;
    let fresh;
    try {
      fresh = h("div", {}, await content());
      section.failure = "";
    } catch (error) {
      section.failure = error.message;
      due = 0;
      throw error;
    } finally {
      section.askedAt = undefined;
    }
    due = performance.now() + Math.max(everyMs, PAUSE_FACTOR * (performance.now() - began));
    if (fresh.outerHTML === last) section.readAt = askedAt;
    const focused = body.contains(document.activeElement) ? document.activeElement : undefined;
    const opens = focused?.dataset.opens; // a closed dialog leaves the focus on its button, which must not hold the figures back
    if (reading < shown || fresh.outerHTML === last || (last && focused && !opens)) return;
    section.readAt = askedAt;
    shown = reading;
    last = fresh.outerHTML;
    keepOpen(body, fresh);
    body.className = "";
    const scrolled = body.querySelector(".sideways")?.scrollLeft;
    body.replaceChildren(...fresh.childNodes);
    body.querySelector(".sideways")?.scrollTo(scrolled, 0);
    if (opens) openerOf(opens)?.focus({ preventScroll: true });
  };
  /** Reads the figures for a new question: an error replaces the figures of the earlier question. */
  section.refill = async () => {
    const question = ++questions;
    section.setAttribute("aria-busy", "true");
    try {
      await section.renew();
    } catch (error) {
      if (error.status === 401) throw error;
      last = "";
      section.readAt = undefined;
      body.replaceChildren(h("p", { class: "bad" }, error.message));
    } finally {
      if (question === questions) section.removeAttribute("aria-busy");
    }
  };
  const first = inTurn(section.refill);
  first.catch(() => {}); // `allLoaded` raises it
  loading.add(first);
  return section;
}

/** Gives new figures the open details and the sort order of the old figures. */
function keepOpen(old, fresh) {
  for (const [selector, attribute] of [["details:not([data-key])", "open"], ["table", "data-all"]]) {
    const found = fresh.querySelectorAll(selector);
    old.querySelectorAll(selector).forEach((one, index) => found[index]?.toggleAttribute(attribute, one.hasAttribute(attribute)));
  }
  const opened = new Set([...old.querySelectorAll("[data-key][open]")].map((one) => one.dataset.key));
  fresh.querySelectorAll("[data-key]").forEach((one) => one.toggleAttribute("open", opened.has(one.dataset.key)));
  const heads = fresh.querySelectorAll("th");
  old.querySelectorAll("th").forEach((one, index) => {
    const way = one.getAttribute("aria-sort");
    for (let turn = 0; way && turn < 2 && heads[index]?.getAttribute("aria-sort") !== way; turn++) heads[index]?.querySelector("button")?.click();
  });
}

/** Reads the figures of all sections again, or of those that are due, while somebody looks at them. Returns false if the key has ended. */
export async function renewAll(isDue = true) {
  if (document.hidden) return true;
  for (const section of document.querySelectorAll("[data-live]")) {
    try {
      await section.renew(isDue);
    } catch (error) {
      if (error.status === 401) return false;
      // The figures stay until the server answers again, and `freshness.js` says how old they are.
    }
  }
  return true;
}

/** Makes a request that changes something, shows the result in all sections, and returns the answer. */
export async function changing(method, path, document) {
  const answer = await ask(path, {}, { method, document });
  forget();
  await renewAll(false);
  return answer;
}

/** The warning for an answer with `lacks_backup`. */
export const NOT_BACKED_UP = "The backup lacks this change so far, and a lost disk would undo it.";

/** Calls a function for each item, a few at once; returns the answers in order. */
export async function each(items, ask) {
  const answers = new Array(items.length);
  let next = 0;
  const work = async () => {
    while (next < items.length) {
      const index = next++;
      answers[index] = await ask(items[index]);
    }
  };
  await Promise.all(Array.from({ length: Math.min(AT_ONCE, items.length) }, work));
  return answers;
}

/** Returns a button that does something, and says that it is done or what went wrong; `name` is what was to be done. */
export function act(text, work, name = text) {
  const button = h("button", { type: "button", click: async () => {
    button.disabled = true;
    try {
      await work();
      button.replaceChildren(`${name}: done`);
    } catch (error) {
      button.replaceChildren(`${name}: ${error.message}`);
    }
    button.disabled = false;
  } }, text);
  return button;
}

/** Returns a button that does something which changes bills, or can't be taken back: only a second click does it. */
export function sure(text, work) {
  const first = h("button", { type: "button", click: () => {
    const second = act(`Yes, ${text.toLowerCase()}`, work, text);
    second.classList.add("danger");
    second.addEventListener("click", (event) => event.detail > 1 && event.stopImmediatePropagation(), { capture: true }); // a double click confirms nothing
    first.replaceWith(second);
    second.focus();
  } }, text);
  return first;
}

/** Returns a field with its label. With the attribute `options` the field is a choice, and `value` is the chosen option. */
export function input(name, label, { options: choices, ...attributes } = {}) {
  if (attributes.type === "checkbox") return h("label", { class: "check" }, h("input", { name, ...attributes }), label);
  return h("label", {}, label, choices ? h("select", { name, ...attributes, value: undefined }, options(choices, attributes.value)) : h("input", { name, autocomplete: "off", ...attributes }));
}

/** Returns fields that stand side by side under a title. */
export const group = (title, ...fields) => h("fieldset", { class: "group" }, h("legend", {}, title), fields);

/**
 * Returns fields that a form shows and submits only while a test passes.
 * @param {(valueOf: (name: string) => string|boolean) => boolean} test gets a function that reads the form's other fields
 */
export const shownIf = (test, ...fields) => Object.assign(h("fieldset", { class: "part" }, fields), { test });

function showParts({ elements }) {
  const valueOf = (name) => elements.namedItem(name)?.[elements.namedItem(name).type === "checkbox" ? "checked" : "value"];
  for (const part of elements) if (part.test) part.hidden = part.disabled = !part.test(valueOf);
}

/**
 * Returns a form.
 * @param {Array<[string, string, object]>} fields the arguments of `input`
 * @param {string} text of the button
 * @param {(values: object) => Promise<void>} work gets the values by name
 */
export function form(fields, text, work, ...more) {
  const said = h("p", { class: "bad", role: "alert" });
  const made = h("form", { class: "fields", input: () => showParts(made), submit: async (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    try {
      await work(values);
      said.replaceChildren();
    } catch (error) {
      said.replaceChildren(error.message);
      said.scrollIntoView({ block: "nearest" });
    }
  } },
  fields.map((one) => input(...one)), more, h("button", {}, text), said);
  showParts(made);
  return made;
}

/**
 * Returns a form that says what it will do, asks once, and can take it back.
 * @param {(values: object) => Promise<{says: string, notes: Array, detail: Element, work: Function, done: Function, undo: Function, isFinal: boolean}>} plan
 *   `notes` are listed under the question, and `detail` follows its button. `done` returns the words for the result of `work`. `isFinal` says that the change is for
 *   good, which is the default without `undo`.
 */
export function asking(fields, text, plan, ...more) {
  const outcome = h("div", { role: "status" });
  const made = form(fields, text, async (values) => {
    outcome.replaceChildren();
    const { says, notes = [], detail, work, done = () => "It is done. ", undo, isFinal = !undo } = await plan(values);
    const yes = act(`Yes, ${text.toLowerCase()}`, async () => {
      const result = await work();
      const dialog = made.closest("dialog");
      const finish = (words, back) => {
        const close = dialog && h("button", { type: "button", class: "first", click: () => dialog.close() }, "Done");
        outcome.replaceChildren(h("div", { class: "result" }, h("p", {}, words), h("div", { class: "row" }, close, back)));
        outcome.querySelector("button")?.focus();
      };
      finish(done(result), undo && sure("Undo it", async () => {
        await undo(result);
        finish("It is undone.");
      }));
    }, text);
    yes.classList.add("first");
    const listed = notes.filter(Boolean).map((one) => h("li", {}, one));
    outcome.replaceChildren(h("div", { class: "question" }, h("p", {}, says, isFinal && " This can't be undone."), listed.length > 0 && h("ul", { class: "notes" }, listed), yes, detail));
    yes.focus({ preventScroll: true });
    outcome.scrollIntoView({ block: detail ? "start" : "nearest" });
  }, more, h("p", { class: "soft" }, "You will see what changes before you confirm."));
  made.addEventListener("input", () => outcome.querySelector(".question")?.remove()); // the question was about other values
  made.append(outcome);
  return made;
}
