// Tracked events in memory, for a client without an outbox. The tracker uses it as it uses an `Outbox`.

import { requestOf } from "./entries.js";
import { IngestError, OutboxFullError } from "./errors.js";
import { bytesOf, nextRequest } from "./queue.js";

export class MemoryBox {
  isDurable = false;
  hasAdopted = false;
  needsContact = false;
  added = 0; // events
  settled = 0; // those of `added` that are stored or refused
  #entries = []; // the oldest first
  #bytes = 0;
  #bytesMax;
  #untold = 0; // entries whose callers haven't got an error

  constructor(bytesMax) {
    this.#bytesMax = bytesMax;
  }

  get isEmpty() {
    return !this.#entries.length;
  }

  /** Whether the process may end before the entries are sent. */
  get isExpendable() {
    return !this.#untold;
  }

  /** `isAttempted`: the entry's caller makes an attempt of its own, and learns if that fails. */
  append(text, nowMs, isAttempted) {
    const entry = { text, queuedMs: nowMs, isAttempted };
    if (this.#bytes + bytesOf(entry) > this.#bytesMax) {
      const message = `${this.#entries.length} tracked events wait, and pendingBytesMax leaves no room for another: raise it, or use an outbox`;
      throw new OutboxFullError(message, { events: [JSON.parse(text)], code: "outbox_full" });
    }
    this.#entries.push(entry);
    this.#bytes += bytesOf(entry);
    this.added++;
    if (!isAttempted) this.#untold++;
  }

  next(most) {
    return { entries: nextRequest(this.#entries, most) };
  }

  settle({ entries }) {
    for (const entry of this.#entries.splice(0, entries.length)) {
      this.#bytes -= bytesOf(entry);
      if (!entry.isAttempted) this.#untold--;
    }
    this.settled += entries.length;
  }

  /** Gives the unsent events up. Returns an error that has them, if there are any. */
  close(cause) {
    const entries = this.#entries.splice(0).map(({ text }) => requestOf(text, true));
    const [events, errands] = [entries.filter(({ type }) => !type), entries.filter(({ type }) => type)];
    const message = `${events.length} tracked events${errands.length ? ` and ${errands.length} settlements or refunds` : ""} may not be stored: send them again`;
    return entries.length ? Object.assign(new IngestError(message, { events, code: "events_left", cause }), errands.length && { errands }) : undefined;
  }
}
