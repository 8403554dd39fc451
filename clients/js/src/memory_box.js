// Tracked events in memory, for a client without an outbox. The tracker uses it as it uses an `Outbox`.

import { IngestError, OutboxFullError } from "./errors.js";
import { bytesOf, nextRequest } from "./queue.js";

export class MemoryBox {
  isDurable = false;
  hasAdopted = false;
  added = 0; // events
  settled = 0; // those of `added` that are stored or refused
  #entries = []; // the oldest first
  #bytes = 0;
  #bytesMax;

  constructor(bytesMax) {
    this.#bytesMax = bytesMax;
  }

  get isEmpty() {
    return !this.#entries.length;
  }

  append(text, nowMs) {
    const entry = { text, queuedMs: nowMs };
    if (this.#bytes + bytesOf(entry) > this.#bytesMax) {
      const message = `${this.#entries.length} tracked events wait, and pendingBytesMax leaves no room for another: raise it, or use an outbox`;
      throw new OutboxFullError(message, { events: [JSON.parse(text)], code: "outbox_full" });
    }
    this.#entries.push(entry);
    this.#bytes += bytesOf(entry);
    this.added++;
  }

  next(most) {
    return { entries: nextRequest(this.#entries, most) };
  }

  settle({ entries }) {
    for (const entry of this.#entries.splice(0, entries.length)) this.#bytes -= bytesOf(entry);
    this.settled += entries.length;
  }

  /** Gives the unsent events up. Returns an error that has them, if there are any. */
  close(cause) {
    const events = this.#entries.splice(0).map(({ text }) => JSON.parse(text));
    return events.length ? new IngestError(`${events.length} tracked events may not be stored: send them again`, { events, code: "events_left", cause }) : undefined;
  }
}
