// One share, and the arithmetic of its amounts, without I/O. Amounts are BigInts in 10^-12 units, the finest that a metric has.

export const PLACES_MAX = 12;
const UNIT = 10n ** BigInt(PLACES_MAX);
const DECIMAL = /^(\d+)(?:\.(\d{1,12}))?$/;
const RENEWED_AT = 0.8; // of the time for which a share is usable
const ROUNDING_MS = 2; // the server's time is rounded up to a millisecond

/** Returns a value's `amount` and its decimal `places`, or undefined for a value that only the server can judge. */
export function amountOf(value) {
  if (Number.isSafeInteger(value) && value >= 0) return { amount: BigInt(value) * UNIT, places: 0 };
  const [, whole, fraction = ""] = DECIMAL.exec(typeof value === "object" ? "" : String(value)) ?? [];
  return whole && { amount: BigInt(whole + fraction.padEnd(PLACES_MAX, "0")), places: fraction.length };
}

export function amountText(amount) {
  const fraction = amount % UNIT;
  return fraction ? `${amount / UNIT}.${String(fraction).padStart(PLACES_MAX, "0").replace(/0+$/, "")}` : String(amount / UNIT);
}

/**
 * Returns an amount, rounded up so that its last decimal place isn't 0. The server refuses it unless the metric has that many places,
 * so a share proves that it takes such values without rounding.
 */
export function wantedText(amount, places) {
  const step = 10n ** BigInt(PLACES_MAX - places);
  const steps = amount / step + 1n;
  return amountText((places && steps % 10n === 0n ? steps + 1n : steps) * step);
}

/** Times are in milliseconds on the monotonic clock. */
export class Share {
  sequence = 0; // in the tracker, of the last event that was taken from the share
  #answer;
  #granted;
  #remaining;
  #left; // besides the share; null: unlimited
  #serverOffsetMs;
  #renewalMs;

  constructor(answer, { id, places, sentMs, receivedMs }) {
    this.id = id;
    this.feature = answer.feature;
    this.rate = answer.rate;
    this.places = places; // that a value may have
    this.untilMs = sentMs + 1_000 * answer.usableSeconds - ROUNDING_MS; // exclusive
    this.#answer = answer;
    this.#granted = this.#remaining = amountOf(answer.granted).amount;
    this.#left = answer.left === null ? null : amountOf(answer.left).amount;
    this.#serverOffsetMs = Date.parse(answer.now) + 1 - receivedMs;
    this.#renewalMs = sentMs + RENEWED_AT * 1_000 * answer.usableSeconds;
  }

  /** Whether the server has reserved anything. */
  get isReserved() {
    return this.#granted > 0n;
  }

  /** Returns how much of the share an event takes. */
  costOf(amount) {
    return this.#answer.countOnly ? UNIT : amount;
  }

  covers(cost, places, nowMs) {
    return nowMs < this.untilMs && cost <= this.#remaining && places <= this.places;
  }

  needsRenewal(nowMs) {
    return nowMs >= this.#renewalMs || 2n * this.#remaining < this.#granted;
  }

  /** Returns the server's time, in Unix milliseconds. */
  serverMs(nowMs) {
    return Math.floor(this.#serverOffsetMs + nowMs);
  }

  /** Subtracts a cost that the share covers, and returns the result of the take. */
  take(cost) {
    this.#remaining -= cost;
    const left = this.#left === null ? null : amountText(this.#left + this.#remaining * BigInt(this.rate) / 10n ** BigInt(this.#answer.rateDecimals ?? 0));
    return { allowed: true, left, resetsAt: this.#answer.resetsAt, reason: null, over: this.#answer.over, cap: null, capLeft: null, message: "", retryAfter: null };
  }
}
