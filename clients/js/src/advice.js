// What to tell a program whose address, key or certificate is set up wrongly.

import { invalid } from "./errors.js";

const THIS_MACHINE = /^((.+\.)?localhost\.?|127(\.\d+){3}|0\.0\.0\.0|\[::1?\])$/;
const UNKNOWN_AUTHORITY = /SELF_SIGNED_CERT|UNABLE_TO_VERIFY_LEAF_SIGNATURE|UNABLE_TO_GET_ISSUER_CERT/;
const NO_TLS = /ERR_SSL_(WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG)/;
let hasWarned = false; // in this process, because some programs make a client for each request

/**
 * Checks the option `tls`, and warns once if a key would leave this machine unencrypted.
 * @param {string[]} addresses
 * @param {{ key?: string, tls?: unknown }} options
 */
export function checkEncryption(addresses, { key, tls }) {
  const plain = addresses.map((address) => new URL(address)).filter((url) => url.protocol === "http:");
  if (tls !== undefined && tls !== false) throw invalid("the option tls can only be false: to encrypt, give an https:// URL");
  if (tls === false && !plain.length) throw invalid("an https:// URL is always encrypted: leave out tls: false");
  const remote = plain.find((url) => !THIS_MACHINE.test(url.hostname));
  if (!key || !remote || tls === false || hasWarned) return;
  hasWarned = true;
  console.warn(`tallymark: the key goes to ${remote.host} unencrypted: use an https:// URL, or pass the option tls: false if the network is your own`);
}

/**
 * Returns the message for a `fetch` that has failed.
 * @param {{ message: string, code?: unknown, cause?: { message?: string, code?: unknown } }} error
 */
export function failureMessage(error) {
  const message = error.cause?.message || error.message;
  const code = String(error.cause?.code ?? error.code);
  if (NO_TLS.test(code)) return "this port doesn't speak TLS: give the URL of the proxy that provides TLS, or use http:// on your own network";
  return UNKNOWN_AUTHORITY.test(code) ? `${message}: if a private authority signed the certificate, name the authority's file in the variable NODE_EXTRA_CA_CERTS` : message;
}

/**
 * Returns the message for an answer that isn't Tallymark's. A proxy with TLS answers plain HTTP with 400 or a redirect.
 * @param {string} address
 * @param {Response} answer
 */
export function foreignMessage(address, { status, type }) {
  const message = `the answer has the status ${status}, and is not Tallymark's`;
  const mayNeedTls = address.startsWith("http:") && (type === "opaqueredirect" || (status >= 300 && status <= 400));
  return mayNeedTls ? `${message}: if the server is behind a proxy with TLS, begin its address with https://` : message;
}
