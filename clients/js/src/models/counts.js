// Collects the outline of a response, with the provider's counts, while its bytes pass to the caller. Without I/O.

import { EventSplitter, isLastEvent, joined } from "./events.js";
import { Outliner } from "./outlines.js";

const WITHHELD_EVENTS_MAX = 100;

/** The part of one call's response that has come. */
export class Tally {
  isBilled = false; // whether the provider may have worked on the request
  isWhole = false; // whether the response has come to its end
  choices = 1; // the number of answers of a completion
  hidesCount = false; // whether the caller hasn't asked for the chunk with a completion's count
  #splitter = new EventSplitter();
  #outliner = new Outliner({ isResponse: true });
  #finished = 0; // choices
  #awaitsCount = false;
  /** @type {Uint8Array[]} events that wait for the count */
  #withheld = [];

  outline() {
    return this.#outliner.outline();
  }

  /**
   * Reads the next bytes of a response, and returns those for the caller. They lack a count that the caller hasn't asked for.
   * The last piece of a completion waits for the count, because many callers stop there.
   * @param {Uint8Array} bytes
   * @param {boolean} isLast
   */
  read(bytes, isLast) {
    for (const event of this.#splitter.read(bytes, isLast)) {
      for (const document of event.documents) this.#readDocument(document);
      const isOnlyCount = event.documents.length === 1 && event.documents[0].usage && !event.documents[0].choices?.length;
      if (!(this.hidesCount && isOnlyCount && this.#splitter.canOmit)) this.#withheld.push(event.bytes);
      this.isWhole ||= isLastEvent(event);
    }
    this.isWhole ||= isLast;
    const isWaiting = this.#awaitsCount && !this.isWhole && this.#withheld.length <= WITHHELD_EVENTS_MAX;
    return joined(isWaiting ? [] : this.#withheld.splice(0));
  }

  /** @param {Record<string, any>} document */
  #readDocument(document) {
    this.#outliner.add(document);
    for (const choice of Array.isArray(document.choices) ? document.choices : []) {
      if (choice?.finish_reason) this.#awaitsCount = ++this.#finished >= this.choices;
    }
    if (document.usage) this.#awaitsCount = false;
  }
}
