// Builds and updates DOM nodes. Strings only ever become text nodes or attribute values, and no attribute `style` is set.

const SVG_TAGS = new Set(["svg", "g", "rect", "line", "path", "text"]);

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

/** Returns an element. Children and attributes that are false, null or undefined are left out. */
export function h(tag, attributes, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

/** Makes a node's children equal to new ones. Existing nodes are kept, so focus, selection and open tables survive a refresh. */
export function patch(parent, children) {
  const wanted = present(children);
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old.nodeType === Node.TEXT_NODE) {
      if (old.data !== node.data) old.data = node.data;
    } else {
      for (const name of old.getAttributeNames()) if (name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      patch(old, [...node.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

export const percent = (fraction) => `${(100 * fraction).toFixed(2)}%`;

export const badge = (text, tone = "") => h("span", { class: `badge ${tone}` }, text);

/** Returns a line of short facts; nothing if there are none. */
export function facts(...texts) {
  const shown = present(texts);
  return shown.length > 0 && h("ul", { class: "facts" }, shown.map((text) => h("li", {}, text)));
}
