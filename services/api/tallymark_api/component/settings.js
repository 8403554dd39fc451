// Reads the usage component's attributes and properties. An invalid value is reported on the console, and the default holds.

import { LABELS } from "./labels.js";

const TOKEN = /^tmc_[\x21-\x7e]+$/;
const SCHEMES = new Set(["https:", "http:", "mailto:"]);
const UNUSED_LABELS = ["usedInMonth"]; // that pages written for an earlier release may replace
const NAME_LABEL = /^(plan|feature|metric|cap|unit|property)\../;
const [REFRESH_SECONDS_MIN, REFRESH_SECONDS_MAX] = [5, 86_400];

export const complain = (text) => console.error(`<tallymark-usage>: ${text}`);

function refuse(text) {
  throw new Error(text);
}

/** Returns the entries of an object, or of its JSON, that pass a check. `faultOf` returns what is wrong with an entry. */
function entriesOf(given, faultOf) {
  const object = typeof given === "string" ? JSON.parse(given) : given;
  if (typeof object !== "object" || !object || Array.isArray(object)) refuse("it must be an object, or its JSON");
  return Object.fromEntries(Object.entries(object).filter(([key, value]) => {
    if (value === undefined || value === null) return false;
    const fault = faultOf(key, value);
    if (fault) complain(fault);
    return !fault;
  }));
}

function labelFault(key, label) {
  if (!Object.hasOwn(LABELS, key) && !UNUSED_LABELS.includes(key) && !NAME_LABEL.test(key)) return `there is no label "${key}"`;
  const isText = typeof label === "string" || (typeof label.other === "string" && Object.values(label).every((text) => typeof text === "string"));
  return !isText && `the label "${key}" must be a text, or an object of plural forms with "other"`;
}

const codesOf = (given) => String(given).split(",").map((code) => code.trim()).filter(Boolean).join(",");

// By property: the default, and the function that checks a given value. The attribute has the same name, with hyphens.
export const SETTINGS = {
  token: ["", (given) => (TOKEN.test(String(given).trim()) ? String(given).trim() : refuse("it must be a customer token, which begins with tmc_. Never put a key into a browser"))],
  server: [new URL(".", import.meta.url).href, (given) => new URL(String(given).replace(/\/?$/, "/"), document.baseURI).href],
  features: [undefined, codesOf],
  metrics: [undefined, codesOf],
  lang: [undefined, (given) => Intl.getCanonicalLocales(given)[0]],
  theme: ["", (given) => (given === "light" || given === "dark" ? given : refuse("it must be light or dark"))],
  labels: [{}, (given) => entriesOf(given, labelFault)],
  counts: [{}, (given) => entriesOf(given, (code, count) => !/^\d+(\.\d+)?$/.test(count) && `the count of "${code}" must be a number`)],
  upgradeUrl: ["", (given) => {
    const url = new URL(given, document.baseURI);
    return SCHEMES.has(url.protocol) ? url.href : refuse("it must be an https, http or mailto address");
  }],
  refreshSeconds: [undefined, (given) => (given >= REFRESH_SECONDS_MIN && given <= REFRESH_SECONDS_MAX
    ? Number(given) : refuse(`it must be from ${REFRESH_SECONDS_MIN} to ${REFRESH_SECONDS_MAX}`))],
};

export const attributeOf = (property) => property.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);

/** Returns the value of a setting as the component uses it. */
export function settingOf(property, given) {
  const [fallback, check] = SETTINGS[property];
  if (given === undefined || given === null || given === "") return fallback;
  try {
    return check(given);
  } catch (error) {
    complain(`${attributeOf(property)} is invalid: ${error.message}`);
    return fallback;
  }
}
