// Buttons that open a form in a modal panel. The browser keeps the focus inside the panel, and Escape closes it.

import { h } from "./elements.js";

/** Returns the button that opens the dialog with an id. A refresh of the figures may have replaced an earlier button. */
export const openerOf = (id) => [...document.querySelectorAll("[data-opens]")].find((one) => one.dataset.opens === id);

async function open(button, title, make) {
  const main = document.querySelector("main");
  main.querySelector("dialog")?.remove();
  const body = h("div", { "aria-busy": "true" }, h("p", { class: "soft" }, "…"));
  const closed = () => {
    dialog.remove();
    (button.isConnected ? button : openerOf(button.dataset.opens) ?? main).focus({ preventScroll: true });
  };
  const dialog = h("dialog", { "aria-labelledby": "dialog-title", close: closed },
    h("div", { class: "head" }, h("h2", { id: "dialog-title" }, title), h("button", { type: "button", click: () => dialog.close() }, "Close")), body);
  main.append(dialog);
  dialog.showModal();
  const content = await Promise.resolve().then(make).catch((error) => h("p", { role: "alert" }, error.message));
  body.replaceChildren(...[content].flat());
  body.removeAttribute("aria-busy");
  body.querySelector(":is(input, select, button):enabled")?.focus();
}

/**
 * Returns a button that opens a dialog.
 * @param {() => Element|Array|Promise} make returns the content at each click, from the present definitions; it may raise why there is none
 * @param {string} title of the dialog
 * @param {string} id finds the button again after a change that alters the title
 */
export function opening(text, make, title = text, id = title) {
  const button = h("button", { type: "button", "aria-haspopup": "dialog", "data-opens": id, click: () => open(button, title, make) }, text);
  return button;
}

/** Marks a button as the main action of its screen, and returns it. */
export function primary(button) {
  button.classList.add("first");
  return button;
}

/** Puts buttons beside the title of a section, where a refresh of its figures leaves them. */
export const offer = (section, ...buttons) => section.querySelector("h2").after(h("div", { class: "actions" }, buttons));
