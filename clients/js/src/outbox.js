// Tracked events in a folder that several processes may share. The files are the queue, so memory stays bounded during an outage.
//
// A client appends to segment files of its own, named `<created>-<random>.<host>-<pid>.node-outbox`, and touches them each second. Another
// client takes a segment over, by renaming it, once the process is gone or the file has not been touched for ten seconds.
//
// Node has no file locks, so a paused process can be taken for dead. That loses nothing. A writer checks after each write that its file still
// has its name, and otherwise writes the event again to a new segment. It also sends its own segments through descriptors that it keeps
// open. Some events are then sent twice, and their ids make them count once.

import { newId } from "./documents.js";
import { IngestError, invalid, OutboxFullError, TallymarkError } from "./errors.js";
import { HEADER_BYTES, RECORD_BYTES_MAX, Records } from "./records.js";

const [OUTBOX_BYTES_MIN, OUTBOX_BYTES_MAX] = [2 ** 16, 2 ** 32];
const SEGMENTS = 64; // that fill the folder; also the most that a client has taken over at a time
const SILENT_MS = 10_000; // after which a segment's owner counts as dead
const RECOUNT_MS = 100; // the shortest interval at which a full folder is measured
const REFUSED_BYTES_MAX = 8 * 2 ** 20; // of refused.jsonl, and of the one before it
const DAMAGE_BYTES_MAX = 2 ** 16; // that are kept of one damaged place
const WRITE_ATTEMPTS = 3;
const SEGMENT_NAME = /^(\d+)-[\w-]+\.([0-9a-f]+)-(\d+)\.node-outbox$/;

/** Returns a module of Node. An `import` would keep the client from loading in browsers and edge workers. */
function builtin(name) {
  const found = globalThis.process?.getBuiltinModule?.(`node:${name}`);
  if (!found) throw invalid("an outbox needs a file system, and Node 20.16, 22.3 or newer: leave the option outbox out to queue events in memory");
  return found;
}

/** Returns what `work` returns, or undefined if another process has renamed or deleted its file. */
function unlessMissing(work) {
  try {
    return work();
  } catch (error) {
    if (error.code === "ENOENT") return undefined;
    throw error;
  }
}

export class Outbox {
  isDurable = true;
  added = 0; // bytes of the records that this client has appended
  settled = 0; // those of `added` whose events are stored or refused
  #fs = builtin("fs");
  #process = builtin("process");
  #Buffer = builtin("buffer").Buffer;
  #records = new Records({ crc32: builtin("zlib").crc32, Buffer: this.#Buffer });
  #folder;
  #host; // equal for processes that see each other's pids
  #bytesMax;
  #onError;
  // A segment is { path, fd, sent, end, isOwn }. Its records in [sent, end) wait.
  #own = []; // the oldest first
  #adopted = [];
  #active; // the last of `#own`, while it takes records
  #bytes = 0; // of all segments in the folder, as last measured and with this client's changes since
  #measuredMs = 0;
  #addedAtTick = 0;
  #isAdoptedsTurn = false;

  constructor(folder, { bytesMax, onError }) {
    if (typeof folder !== "string" || !folder) throw invalid("outbox is the path of a folder");
    if (bytesMax < OUTBOX_BYTES_MIN || bytesMax > OUTBOX_BYTES_MAX) throw invalid(`outboxBytes must be from ${OUTBOX_BYTES_MIN} to ${OUTBOX_BYTES_MAX}`);
    this.#folder = builtin("path").resolve(folder);
    this.#bytesMax = bytesMax;
    this.#onError = onError;
    const namespace = this.#fs.existsSync("/proc/self/ns/pid") ? this.#fs.readlinkSync("/proc/self/ns/pid") : "";
    this.#host = builtin("zlib").crc32(builtin("os").hostname() + namespace).toString(16);
    try {
      this.#fs.mkdirSync(this.#folder, { recursive: true, mode: 0o700 });
      this.#fs.accessSync(this.#folder, this.#fs.constants.R_OK | this.#fs.constants.W_OK);
    } catch (cause) {
      throw this.#failure(cause);
    }
  }

  get isEmpty() {
    return this.settled === this.added && !this.hasAdopted;
  }

  get hasAdopted() {
    return this.#adopted.length > 0;
  }

  /** Writes an event to a file. Throws OutboxFullError, or a TallymarkError if the folder can't be written. */
  append(text, nowMs) {
    const record = this.#records.encode(text, nowMs);
    try {
      if (!this.#hasRoom(record.length, nowMs)) throw this.#full(`it has reached outboxBytes, ${this.#bytesMax}`, text);
      for (let attempt = 0; attempt < WRITE_ATTEMPTS; attempt++) if (this.#write(record, nowMs)) return;
      throw new Error("its files vanish as they are written");
    } catch (cause) {
      if (cause instanceof TallymarkError) throw cause;
      this.#seal(); // a part of the record may be in the file, where it stays a torn tail
      throw ["ENOSPC", "EDQUOT"].includes(cause.code) ? this.#full("its disk has no space left", text) : this.#failure(cause);
    }
  }

  /** Returns the next events, to be passed to `settle`. Own and adopted segments take turns. */
  next(most) {
    const own = this.#own.find(({ sent, end }) => sent < end);
    this.#isAdoptedsTurn = !this.#isAdoptedsTurn;
    const segment = this.#isAdoptedsTurn ? this.#adopted[0] ?? own : own ?? this.#adopted[0];
    const left = segment.end - segment.sent;
    const { entries, size } = this.#records.decode(this.#read(segment.fd, segment.sent, Math.min(left, RECORD_BYTES_MAX)), most);
    return entries.length || !left ? { segment, entries, size } : { segment, entries, ...this.#skip(segment) };
  }

  /** Notes that the events of `next` are stored or refused. */
  settle({ segment, size }) {
    segment.sent += size;
    if (segment.isOwn) this.settled += size;
    if (segment.sent < segment.end || segment === this.#active) this.#fs.writeSync(segment.fd, this.#records.header(segment.sent), 0, HEADER_BYTES, 0);
    else this.#remove(segment);
    if (!segment.isOwn && !this.hasAdopted) this.adopt();
  }

  /** Appends refusals to refused.jsonl. */
  keep(refusals) {
    const path = `${this.#folder}/refused.jsonl`;
    const lines = refusals.map((one) => `${JSON.stringify({ at: new Date(), ...one })}\n`).join("");
    const size = this.#fs.statSync(path, { throwIfNoEntry: false })?.size ?? 0;
    if (size + this.#Buffer.byteLength(lines) > REFUSED_BYTES_MAX) unlessMissing(() => this.#fs.renameSync(path, `${this.#folder}/refused.old.jsonl`));
    this.#fs.appendFileSync(path, lines, { mode: 0o600 });
  }

  /** Shows that this client lives, deletes its idle segment, and takes over what dead clients left. To be called each second. */
  tick() {
    if (this.added === this.#addedAtTick && this.added === this.settled) this.#seal();
    this.#addedAtTick = this.added;
    const now = new Date();
    for (const { fd } of [...this.#own, ...this.#adopted]) this.#fs.futimesSync(fd, now, now);
    this.adopt();
  }

  /** Takes over the segments of dead clients, the oldest first. */
  adopt() {
    const held = new Set([...this.#own, ...this.#adopted].map(({ path }) => path));
    for (const { path, created, host, pid, mtimeMs } of this.#measure()) {
      if (this.#adopted.length >= SEGMENTS) return;
      const isAbandoned = () => Math.abs(Date.now() - mtimeMs) > SILENT_MS || (host === this.#host && !this.#lives(pid));
      if (!held.has(path) && isAbandoned()) unlessMissing(() => this.#takeOver(path, this.#pathOf(created)));
    }
  }

  /** Leaves the unsent events to the next client. Returns an error that says what is left, if anything is. */
  close(cause) {
    this.#seal();
    const segments = [...this.#own.splice(0), ...this.#adopted.splice(0)];
    const bytes = segments.reduce((all, { sent, end }) => all + end - sent, 0);
    for (const { fd } of segments) {
      this.#fs.futimesSync(fd, 0, 0); // abandoned at once, though this process may live on
      this.#fs.closeSync(fd);
    }
    const message = `${bytes} bytes of tracked events stay in the outbox ${this.#folder}: the next client with this outbox sends them`;
    return bytes ? new IngestError(message, { events: [], code: "events_left", cause }) : undefined;
  }

  #hasRoom(size, nowMs) {
    if (this.#active && this.#active.end + size > this.#bytesMax / SEGMENTS) this.#seal();
    const fits = () => this.#bytes + HEADER_BYTES + size <= this.#bytesMax;
    // The files of other clients are measured before each new segment, so each client passes the limit by at most one segment.
    if (fits() ? !this.#active : Math.abs(nowMs - this.#measuredMs) >= RECOUNT_MS) this.#measure();
    return fits();
  }

  /** Appends a record. Returns false if another client has taken the segment over, and may have read it before the record was there. */
  #write(record, nowMs) {
    const segment = this.#active ?? this.#begin(nowMs);
    this.#writeAll(segment.fd, record, segment.end);
    if (!this.#fs.existsSync(segment.path)) {
      this.#seal();
      return false;
    }
    segment.end += record.length;
    this.added += record.length;
    this.#bytes += record.length;
    return true;
  }

  #writeAll(fd, bytes, position) {
    for (let done = 0; done < bytes.length;) done += this.#fs.writeSync(fd, bytes, done, bytes.length - done, position + done);
  }

  #begin(nowMs) {
    const path = this.#pathOf(nowMs);
    this.#fs.mkdirSync(this.#folder, { recursive: true, mode: 0o700 });
    const segment = { path, fd: this.#fs.openSync(path, "wx+", 0o600), sent: HEADER_BYTES, end: HEADER_BYTES, isOwn: true };
    this.#own.push(this.#active = segment);
    this.#bytes += HEADER_BYTES;
    this.#writeAll(segment.fd, this.#records.header(HEADER_BYTES), 0);
    return segment;
  }

  /** Ends the active segment. */
  #seal() {
    const segment = this.#active;
    this.#active = undefined;
    if (segment && segment.sent === segment.end) this.#remove(segment);
  }

  #remove(segment) {
    const segments = segment.isOwn ? this.#own : this.#adopted;
    segments.splice(segments.indexOf(segment), 1);
    this.#bytes -= segment.end;
    this.#fs.closeSync(segment.fd);
    unlessMissing(() => this.#fs.unlinkSync(segment.path));
  }

  #takeOver(from, path) {
    const now = new Date();
    this.#fs.utimesSync(from, now, now); // or a third client would take the renamed file
    this.#fs.renameSync(from, path);
    const fd = this.#fs.openSync(path, "r+");
    const end = this.#fs.fstatSync(fd).size;
    this.#adopted.push({ path, fd, sent: Math.min(end, this.#records.offsetOf(this.#read(fd, 0, HEADER_BYTES))), end, isOwn: false });
  }

  /** Returns the `size` of the unreadable bytes at a segment's first unsent record. Unless they are a torn tail, they are reported, and `isDamaged`. */
  #skip(segment) {
    const rest = this.#read(segment.fd, segment.sent, segment.end - segment.sent);
    const gap = this.#records.gap(rest);
    if (gap.isTorn && !segment.isOwn) return { size: segment.end - segment.sent };
    const size = gap.size < rest.length ? gap.size : segment.end - segment.sent;
    const message = `${size} bytes at offset ${segment.sent} of ${segment.path} are damaged, and their events are lost: refused.jsonl has what is readable`;
    this.#onError(new IngestError(message, { events: [], code: "outbox_damaged" }));
    try {
      this.keep([{ code: "outbox_damaged", message, text: rest.toString("utf8", 0, Math.min(size, DAMAGE_BYTES_MAX)) }]);
    } catch (cause) {
      this.#onError(this.#failure(cause));
    }
    return { size, isDamaged: true };
  }

  #read(fd, position, size) {
    const bytes = this.#Buffer.allocUnsafe(size);
    let done = 0;
    for (let count; done < size && (count = this.#fs.readSync(fd, bytes, done, size - done, position + done));) done += count;
    return bytes.subarray(0, done);
  }

  /** Returns the folder's segments, and notes their size. */
  #measure() {
    const found = (unlessMissing(() => this.#fs.readdirSync(this.#folder)) ?? []).sort().flatMap((name) => {
      const [, created, host, pid] = SEGMENT_NAME.exec(name) ?? [];
      const path = `${this.#folder}/${name}`;
      const stat = created && this.#fs.statSync(path, { throwIfNoEntry: false });
      return stat ? { path, created, host, pid: Number(pid), size: stat.size, mtimeMs: stat.mtimeMs } : [];
    });
    this.#bytes = found.reduce((all, { size }) => all + size, 0);
    this.#measuredMs = Date.now();
    return found;
  }

  #lives(pid) {
    try {
      return this.#process.kill(pid, 0); // signal 0 only asks
    } catch (error) {
      return error.code !== "ESRCH";
    }
  }

  /** Returns a path that no other client uses, not even one in this process. */
  #pathOf = (created) => `${this.#folder}/${created}-${newId()}.${this.#host}-${this.#process.pid}.node-outbox`;

  #full = (why, text) => new OutboxFullError(`the outbox ${this.#folder} is full, and the event is not tracked: ${why}`, { events: [JSON.parse(text)], code: "outbox_full" });
  #failure = (cause) => new IngestError(`the outbox ${this.#folder} can't be used: ${cause.message}`, { events: [], code: "outbox_failed", cause });
}
