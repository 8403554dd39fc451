// The ids of takes that the client makes itself. A refundable take's id is the hash of a secret, which only its client knows.

import { optionalBuiltin } from "./runtime.js";

/** Begins these ids. If a take's answer is lost and it is tracked instead, a conflict means that the take is stored. */
export const TAKE_ID_PREFIX = "tallymark.take.";
/** The key of an option of `take`, by which the middleware passes what `newRefundable` has returned. */
export const REFUNDABLE = Symbol("refundable");
/** The keys of the methods by which the middleware queues a refund, and reports a failure. */
export const REFUND = Symbol("refund");
export const REPORT = Symbol("report");

/** A browser has no `crypto.subtle` on a page without HTTPS. */
export const canRefund = () => globalThis.crypto?.subtle !== undefined;

/** Returns a `secret`, and the `id` of the take that it refunds. */
export async function newRefundable() {
  const secret = crypto.randomUUID();
  const hex = optionalBuiltin("crypto")?.createHash("sha256").update(secret).digest("hex")
    ?? Array.from(new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(secret))), (byte) => byte.toString(16).padStart(2, "0")).join("");
  return { secret, id: TAKE_ID_PREFIX + hex.slice(0, 32) };
}
