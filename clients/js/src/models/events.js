// Splits the bytes of a model's response into events, without I/O. The first byte decides the format, because servers name any content type:
//
//   "{" or "["    JSON objects: one by itself, an array of them, or one on each line
//   0 or 1        AWS's event stream: length of the message (4 bytes) | length of the headers (4) | CRC (4) | headers | payload | CRC (4)
//   any other     server-sent events
//
// Each byte is in exactly one event, so the caller can be given the response as it came.

import { isObject } from "../documents.js";

const EVENT_BYTES_MAX = 2 ** 28; // a longer event passes unread; a large batch of embeddings has half as many
const [LINE_FEED, RETURN, QUOTE, BACKSLASH, OPENING_BRACE, CLOSING_BRACE, OPENING_BRACKET] = [...'\n\r"\\{}['].map((one) => one.charCodeAt(0));
const LEADING = new Set([LINE_FEED, RETURN, 0x09, 0x20, 0x1e, 0xef, 0xbb, 0xbf]); // white space, the record separator, and the byte order mark
const [LENGTH_BYTES, PRELUDE_BYTES, CRC_BYTES] = [4, 12, 4];

/** @typedef {Record<string, any>} Document */
/** @typedef {{ bytes: Uint8Array, documents: Document[] }} ResponseEvent */

/** @param {Uint8Array} bytes */
const textOf = (bytes) => new TextDecoder().decode(bytes);

/**
 * Returns the object in a JSON text, or undefined.
 * @param {string} text
 * @returns {Document | undefined}
 */
export function documentIn(text) {
  try {
    const value = JSON.parse(text);
    return isObject(value) ? value : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Returns whether an event ends its stream. The providers' clients read no further.
 * @param {ResponseEvent} event
 */
export const isLastEvent = ({ bytes, documents }) => !documents.length && /^data: ?\[DONE\]/m.test(textOf(bytes));

/** @param {Uint8Array[]} pieces */
export function joined(pieces) {
  const bytes = new Uint8Array(pieces.reduce((size, piece) => size + piece.length, 0));
  let offset = 0;
  for (const piece of pieces) {
    bytes.set(piece, offset);
    offset += piece.length;
  }
  return bytes;
}

class ServerSentEvents {
  #last = 0;
  #secondLast = 0;

  /** @param {number} byte @returns {boolean} whether the byte ends an event */
  read(byte) {
    const isEnd = byte === LINE_FEED ? (this.#last === RETURN ? this.#secondLast : this.#last) === LINE_FEED : byte === RETURN && this.#last === RETURN;
    this.#secondLast = this.#last;
    this.#last = isEnd ? 0 : byte;
    return isEnd;
  }

  /** @param {Uint8Array} bytes */
  documentsIn(bytes) {
    const text = textOf(bytes).trimStart();
    const lines = text.split(/[\r\n]/).filter((line) => line.startsWith("data:")).map((line) => line.slice(5));
    const whole = documentIn(lines.length ? lines.join("\n") : text); // Gemini sends an error as bare JSON
    return whole ? [whole] : lines.map(documentIn); // some servers leave the empty lines out
  }
}

class JsonObjects {
  #depth = 0;
  #isInText = false;
  #isEscaped = false;

  /** @param {number} byte @returns {boolean} whether the byte ends an event */
  read(byte) {
    if (this.#isEscaped) this.#isEscaped = false;
    else if (byte === QUOTE) this.#isInText = !this.#isInText;
    else if (this.#isInText) this.#isEscaped = byte === BACKSLASH;
    else if (byte === OPENING_BRACE) this.#depth++;
    else if (byte === CLOSING_BRACE && this.#depth) return --this.#depth === 0;
    else return !this.#depth && byte === LINE_FEED; // a caller that reads lines must not wait for the next object
    return false;
  }

  /** @param {Uint8Array} bytes */
  documentsIn(bytes) {
    const start = bytes.indexOf(OPENING_BRACE);
    return start < 0 ? [] : [documentIn(textOf(bytes.subarray(start)))];
  }
}

/**
 * Returns a short text from the headers of an AWS message, or "". A header is: length (1 byte) | name | 7 for a text | length (2) | value.
 * @param {string} headers
 * @param {string} name
 */
function headerIn(headers, name) {
  const [, rest = ""] = headers.split(`${String.fromCharCode(name.length)}${name}\x07\0`, 2);
  return rest.slice(1, 1 + rest.charCodeAt(0));
}

class AwsMessages {
  #length = 0;
  #position = 0;

  /** @param {number} byte @returns {boolean} whether the byte ends an event */
  read(byte) {
    if (this.#position++ < LENGTH_BYTES) this.#length = 256 * this.#length + byte;
    if (this.#position < Math.max(this.#length, PRELUDE_BYTES + CRC_BYTES)) return false;
    this.#length = this.#position = 0;
    return true;
  }

  /** @param {Uint8Array} bytes */
  documentsIn(bytes) {
    if (bytes.length < PRELUDE_BYTES + CRC_BYTES) return [];
    const start = PRELUDE_BYTES + new DataView(bytes.buffer, bytes.byteOffset).getUint32(LENGTH_BYTES);
    const headers = textOf(bytes.subarray(PRELUDE_BYTES, start));
    if (["exception", "error"].includes(headerIn(headers, ":message-type"))) return [{ type: "error", error: { type: "exception" } }];
    const payload = documentIn(textOf(bytes.subarray(start, -CRC_BYTES)));
    const kind = headerIn(headers, ":event-type");
    if (!payload) return [];
    if (kind !== "chunk") return [{ [kind]: payload }]; // of the Converse API
    try {
      return [documentIn(textOf(Uint8Array.from(atob(payload.bytes), (one) => one.charCodeAt(0))))];
    } catch {
      return []; // it isn't Base64
    }
  }
}

/** @param {number} byte the first of a response */
function formatOf(byte) {
  if (LEADING.has(byte)) return undefined;
  if (byte === OPENING_BRACE || byte === OPENING_BRACKET) return new JsonObjects();
  return byte <= 1 ? new AwsMessages() : new ServerSentEvents();
}

export class EventSplitter {
  /** @type {ReturnType<typeof formatOf>} */
  #format;
  /** @type {Uint8Array[]} the beginning of an event */
  #pieces = [];
  #size = 0; // of the pieces

  /** Whether the response stays valid without one of its events. */
  get canOmit() {
    return this.#format instanceof ServerSentEvents;
  }

  /**
   * Returns the events that end in the next bytes of a response.
   * @param {Uint8Array} bytes
   * @param {boolean} isLast
   * @returns {ResponseEvent[]}
   */
  read(bytes, isLast) {
    const events = [];
    let start = 0;
    for (let position = 0; position < bytes.length; position++) {
      this.#format ??= formatOf(bytes[position]);
      if (!this.#format?.read(bytes[position])) continue;
      this.#pieces.push(bytes.subarray(start, position + 1));
      events.push(this.#endEvent());
      start = position + 1;
    }
    if (start < bytes.length) this.#pieces.push(bytes.subarray(start));
    this.#size += bytes.length - start;
    if (this.#size > (isLast ? 0 : EVENT_BYTES_MAX)) events.push(this.#endEvent());
    return events;
  }

  #endEvent() {
    const bytes = joined(this.#pieces.splice(0));
    this.#size = 0;
    const documents = bytes.length <= EVENT_BYTES_MAX ? this.#format?.documentsIn(bytes) : undefined;
    return { bytes, documents: (documents ?? []).filter((one) => one !== undefined) };
  }
}
