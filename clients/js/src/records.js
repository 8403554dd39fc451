// The bytes of an outbox's segment file, without I/O. The Go client has the same layout. Numbers are unsigned, little-endian, 4 bytes.
//
//   segment   "TMO1" | offset of the first unsent record | CRC-32 of the offset | record | record | ...
//   record    length of the payload | CRC-32 of the payload | payload
//   payload   when the event was queued, in Unix seconds | the entry as JSON

export const HEADER_BYTES = 12;
export const EVENT_BYTES_MAX = 1_000_000;
const [FRAME_BYTES, TIME_BYTES] = [8, 4];
const TEXT_START = FRAME_BYTES + TIME_BYTES;
export const RECORD_BYTES_MAX = TEXT_START + EVENT_BYTES_MAX;
const MAGIC = "TMO1";
const OPENING_BRACE = 0x7b;

export class Records {
  #crc32;
  #Buffer;
  #scratch; // reused for each record, so that tracking allocates little

  constructor({ crc32, Buffer }) {
    this.#crc32 = crc32;
    this.#Buffer = Buffer;
    this.#scratch = Buffer.allocUnsafe(RECORD_BYTES_MAX);
  }

  header(offset) {
    const bytes = this.#Buffer.alloc(HEADER_BYTES, MAGIC);
    bytes.writeUInt32LE(offset, 4);
    bytes.writeUInt32LE(this.#crc32(bytes.subarray(4, 8)), 8);
    return bytes;
  }

  /** Returns the offset of the first unsent record; undefined if the header is damaged. */
  offsetOf(header) {
    const offset = header.length === HEADER_BYTES ? header.readUInt32LE(4) : 0;
    return offset >= HEADER_BYTES && this.header(offset).equals(header) ? offset : undefined;
  }

  /** Returns an event's record, which is valid until the next call. */
  encode(text, nowMs) {
    const bytes = this.#scratch;
    const end = TEXT_START + bytes.write(text, TEXT_START);
    bytes.writeUInt32LE(Math.floor(nowMs / 1_000), FRAME_BYTES);
    bytes.writeUInt32LE(end - FRAME_BYTES, 0);
    bytes.writeUInt32LE(this.#crc32(bytes.subarray(FRAME_BYTES, end)), 4);
    return bytes.subarray(0, end);
  }

  /** Returns up to `most` events from the start of some bytes, and the `size` of their records. Stops at an incomplete or damaged record. */
  decode(bytes, most) {
    const entries = [];
    let size = 0;
    for (let end; entries.length < most && (end = this.#endOf(bytes, size)); size = end) {
      entries.push({ text: bytes.toString("utf8", size + TEXT_START, end), queuedMs: 1_000 * bytes.readUInt32LE(size + FRAME_BYTES) });
    }
    return { entries, size };
  }

  /** Returns the size of the unreadable bytes that begin the rest of a segment. */
  gap(rest) {
    for (let size = 1; size + TEXT_START < rest.length; size++) if (this.#endOf(rest, size)) return size;
    return rest.length;
  }

  /** Returns where the record at `start` ends, or 0 if no intact record starts there. */
  #endOf(bytes, start) {
    if (bytes[start + TEXT_START] !== OPENING_BRACE) return 0;
    const end = start + FRAME_BYTES + bytes.readUInt32LE(start);
    if (end <= start + TEXT_START || end > Math.min(bytes.length, start + RECORD_BYTES_MAX)) return 0;
    return this.#crc32(bytes.subarray(start + FRAME_BYTES, end)) === bytes.readUInt32LE(start + 4) ? end : 0;
  }
}
