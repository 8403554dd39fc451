// Tracked events in a folder that several processes may share. The files are the queue, so memory stays bounded during an outage.
//
// A client appends to segment files of its own (`file_names`), and touches them each second. Another client of the same cluster
// takes a segment over, by renaming it, once the process is gone or the file has not been touched for ten seconds.
//
// Node has no file locks, so a paused process can be taken for dead. That loses nothing. A writer checks after each write that its file still
// has its name, and otherwise writes the event again to a new segment. It also sends its own segments through descriptors that it keeps
// open. Some events are then sent twice, and their ids make them count once.
//
// Files of kept entries and damaged files are spare: they count towards the folder's limit, and give way to new events.

import { newId } from "./documents.js";
import { isModelSettlement } from "./entries.js";
import { IngestError, invalid, OutboxFullError, TallymarkError } from "./errors.js";
import { addressLabel, causeIn, clusterLabel, DAMAGED, isSpare, nameOf, partsOf } from "./file_names.js";
import { HEADER_BYTES, RECORD_BYTES_MAX, Records } from "./records.js";
import { appendKept, appendRefused, keptLine } from "./refusal_files.js";
import { builtin, unlessMissing } from "./runtime.js";
import { ShareNotes } from "./share_notes.js";

const [OUTBOX_BYTES_MIN, OUTBOX_BYTES_MAX] = [2 ** 16, 2 ** 32];
const SEGMENTS = 64; // that fill the folder; also the most that a client has taken over at a time
const SILENT_MS = 10_000; // after which a segment's owner counts as dead
const RECOUNT_MS = 100; // the shortest interval at which a full folder is measured
const SHARES_SILENT_MS = 12_000; // after which the shares of an untouched file are no longer usable
const WRITE_ATTEMPTS = 3;

export class Outbox {
  isDurable = true;
  added = 0; // bytes of the records that this client has appended
  settled = 0; // those of `added` whose events are stored or refused
  notes; // of this client's shares
  #fs = builtin("fs");
  #process = builtin("process");
  #Buffer = builtin("buffer").Buffer;
  #records = new Records({ crc32: builtin("zlib").crc32, Buffer: this.#Buffer });
  #folder;
  #host; // equal for processes that see each other's pids
  #bytesMax;
  #onError;
  #writer = newId();
  #addresses; // their labels
  #label; // of this client's files
  #hasContact = false; // whether a server has told its cluster
  #hasModelCalls = false; // whether this client has queued the settlement of a model call
  #needsContact = false; // whether abandoned files wait for that
  #strangers = new Set(); // the labels of other clusters' files that are reported
  #createdMs = 0; // of this client's last file
  #spare = []; // each { path, name, size }, the oldest last
  #hasDamage = false; // whether a damaged header is reported, and the tracker doesn't know yet
  // A segment is { path, fd, sent, end, isOwn, isDamaged }. Its records in [sent, end) wait.
  #own = []; // the oldest first
  #adopted = [];
  #active; // the last of `#own`, while it takes records
  #bytes = 0; // of all segments in the folder, as last measured and with this client's changes since
  #measuredMs = 0;
  #addedAtTick = 0;
  #isAdoptedsTurn = false;

  constructor(folder, { bytesMax, addresses, onError }) {
    if (typeof folder !== "string" || !folder) throw invalid("outbox is the path of a folder");
    if (bytesMax < OUTBOX_BYTES_MIN || bytesMax > OUTBOX_BYTES_MAX) throw invalid(`outboxBytes must be from ${OUTBOX_BYTES_MIN} to ${OUTBOX_BYTES_MAX}`);
    this.#folder = builtin("path").resolve(folder);
    this.#bytesMax = bytesMax;
    this.#onError = onError;
    this.#addresses = addresses.map(addressLabel);
    [this.#label] = this.#addresses;
    this.notes = new ShareNotes(this.#records, () => this.#newPath("shares"));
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
    return this.#adopted.length > 0 || this.#needsContact;
  }

  get hasContact() {
    return this.#hasContact;
  }

  get needsContact() {
    return this.#needsContact;
  }

  /** Whether the process may end before the entries are sent. */
  isExpendable = true;

  /** Learns which cluster answers, before anything is sent to it. Segments that name another cluster stay for that one. */
  connected(cluster) {
    const [earlier, label] = [this.#label, cluster ? clusterLabel(cluster) : this.#label];
    [this.#hasContact, this.#needsContact] = [true, false];
    if (label !== earlier && !this.#addresses.includes(earlier)) {
      const bytes = this.#leaveSegments();
      this.settled = this.added;
      if (bytes) this.#report(`another cluster answers now: ${bytes} bytes of tracked events stay in ${this.#folder} for ${earlier}`, "other_cluster");
    }
    for (const segment of label === earlier ? [] : this.#own) {
      const path = segment.path.replace(`.${earlier}.node-outbox`, `.${label}.node-outbox`);
      if (unlessMissing(() => this.#fs.renameSync(segment.path, path) ?? true)) segment.path = path;
    }
    this.#label = label;
    this.notes.tick(label !== earlier);
    this.adopt();
  }

  /** Writes an event to a file. Throws OutboxFullError, or a TallymarkError if the folder can't be written. */
  append(text, nowMs) {
    const record = this.#records.encode(text, nowMs);
    try {
      if (!this.#hasModelCalls && isModelSettlement({ text })) {
        this.#seal();
        this.#hasModelCalls = true;
      }
      if (!this.#hasRoom(record.length, nowMs)) throw this.#full(`it has reached outboxBytes, ${this.#bytesMax}`, text);
      for (let attempt = 0; attempt < WRITE_ATTEMPTS; attempt++) if (this.#write(record)) return;
      throw new Error("its files vanish as they are written");
    } catch (cause) {
      if (cause instanceof TallymarkError) throw cause;
      if (this.#active) this.#fs.ftruncateSync(this.#active.fd, this.#active.end); // a part of the record would look like damage
      this.#seal();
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
    if (entries.length || !left) return { segment, entries, size };
    const rest = this.#read(segment.fd, segment.sent, left);
    const gap = this.#records.gap(rest);
    return { segment, entries, size: gap < rest.length ? gap : left, isDamaged: true };
  }

  /** Notes that the events of `next` are stored or refused. */
  settle({ segment, size, isDamaged }) {
    if (isDamaged) this.#reportDamage(segment, size);
    segment.sent += size;
    if (segment.isOwn) this.settled += size;
    if (segment.sent < segment.end || segment === this.#active) this.#fs.writeSync(segment.fd, this.#records.header(segment.sent), 0, HEADER_BYTES, 0);
    else this.#remove(segment);
    if (!segment.isOwn && !this.hasAdopted) this.adopt();
  }

  /** Returns whether damage was reported since the last call. */
  takeDamage() {
    const hasDamage = this.#hasDamage;
    this.#hasDamage = false;
    return hasDamage;
  }

  /** Keeps refused entries of a batch for `tallymark outbox resend`. */
  keep(cause, entries, { segment }) {
    appendKept(this.#folder, `.${cause.replace(/\W/g, "_")}.node.${this.#label}.jsonl`, entries.map(keptLine).join(""), this.#bytesMax / SEGMENTS);
    this.#measure();
    this.#dropSpare(-(segment?.end ?? 0)); // the entries are still in the segment, which is about to be deleted
  }

  /** Appends refusals to refused.jsonl. */
  log(refusals) {
    appendRefused(this.#folder, refusals);
  }

  /** Shows that this client lives, deletes its idle segment, and takes over what dead clients left. To be called each second. */
  tick() {
    if (this.added === this.#addedAtTick && this.added === this.settled) this.#seal();
    this.#addedAtTick = this.added;
    const now = new Date();
    for (const { fd } of [...this.#own, ...this.#adopted]) this.#fs.futimesSync(fd, now, now);
    this.adopt();
    this.notes.tick();
  }

  /** Takes over the files of dead clients, the oldest first. A writer's files go in order: a refund follows its take, and a release its share's events. */
  adopt() {
    const held = new Set([...this.#own, ...this.#adopted].map(({ path }) => path));
    const found = this.#measure();
    const [writing, busy] = [new Set(found.filter(({ kind }) => kind === "outbox").map(({ writer }) => writer)), new Set()];
    for (const file of found) {
      if (this.#adopted.length >= SEGMENTS) return;
      if (held.has(file.path) || (file.writer === this.#writer && file.kind === "shares")) continue;
      const silentMs = Math.abs(Date.now() - file.mtimeMs);
      if (file.kind === "shares") {
        if (silentMs > SHARES_SILENT_MS && !writing.has(file.writer)) this.#adoptIfOurs(file);
      } else if (busy.has(file.writer) || !(silentMs > SILENT_MS || (file.host === this.#host && !this.#lives(file.pid))) || !this.#adoptIfOurs(file)) {
        busy.add(file.writer);
      }
    }
  }

  /** Returns whether an abandoned file is for this client's cluster, and is taken over. */
  #adoptIfOurs(file) {
    const { label, size } = file;
    if (size <= HEADER_BYTES || label === undefined || label === this.#label || this.#addresses.includes(label)) return unlessMissing(() => this.#takeOver(file));
    if (!this.#hasContact) this.#needsContact = true;
    else if (!this.#strangers.has(label)) {
      this.#strangers.add(label);
      this.#report(`the outbox ${this.#folder} has events for ${label}, which this client of ${this.#label} doesn't send: see \`tallymark outbox show\``, "other_cluster");
    }
    return false;
  }

  /** Leaves the unsent events to the next client. Returns an error that says what is left, if anything is. */
  close(cause) {
    const bytes = this.#leaveSegments();
    this.#needsContact = false;
    const message = `${bytes} bytes of tracked events stay in the outbox ${this.#folder}: the next client with this outbox sends them`;
    return bytes ? new IngestError(message, { events: [], code: "events_left", cause }) : undefined;
  }

  /** Gives all segments up, and returns their unsent bytes. */
  #leaveSegments() {
    this.#seal();
    const segments = [...this.#own.splice(0), ...this.#adopted.splice(0)];
    for (const { fd } of segments) {
      this.#fs.futimesSync(fd, 0, 0); // abandoned at once, though this process may live on
      this.#fs.closeSync(fd);
    }
    return segments.reduce((all, { sent, end }) => all + end - sent, 0);
  }

  #hasRoom(size, nowMs) {
    if (this.#active && this.#active.end + size > this.#bytesMax / SEGMENTS) this.#seal();
    const fits = () => this.#bytes + HEADER_BYTES + size <= this.#bytesMax;
    // The files of other clients are measured before each new segment, so each client passes the limit by at most one segment.
    if (fits() ? !this.#active : this.#spare.length || Math.abs(nowMs - this.#measuredMs) >= RECOUNT_MS) this.#measure();
    if (!fits()) this.#dropSpare(HEADER_BYTES + size);
    return fits();
  }

  /** Deletes spare files, the oldest first, until some more bytes fit. */
  #dropSpare(needed) {
    while (this.#spare.length && this.#bytes + needed > this.#bytesMax) {
      const { path, name, size } = this.#spare.pop();
      this.#bytes -= size;
      unlessMissing(() => {
        const what = causeIn(name) ? `${this.#fs.readFileSync(path, "latin1").split("\n").length - 1} refused events (${causeIn(name)}) are` : `the damaged file ${name} is`;
        this.#fs.unlinkSync(path);
        queueMicrotask(() => this.#report(`${what} dropped from ${this.#folder}, to stay within outboxBytes`, "events_dropped")); // the callback may track
      });
    }
  }

  /** Appends a record. Returns false if another client has taken the segment over, and may have read it before the record was there. */
  #write(record) {
    const segment = this.#active ?? this.#begin();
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

  #begin() {
    const path = this.#newPath("outbox");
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
    unlessMissing(() => (segment.isDamaged ? this.#fs.renameSync(segment.path, segment.path + DAMAGED) : this.#fs.unlinkSync(segment.path)));
  }

  #takeOver(file) {
    const [now, path] = [new Date(), this.#pathOf(file)];
    this.#fs.utimesSync(file.path, now, now); // or a third client would take the renamed file
    this.#fs.renameSync(file.path, path);
    const fd = this.#fs.openSync(path, "r+");
    const [end, offset] = [this.#fs.fstatSync(fd).size, this.#records.offsetOf(this.#read(fd, 0, HEADER_BYTES))];
    const segment = { path, fd, sent: Math.min(end, offset ?? HEADER_BYTES), end, isOwn: false }; // ids make a second sending harmless
    this.#adopted.push(segment);
    if (end && offset === undefined) this.#reportDamage(segment, Math.min(end, HEADER_BYTES));
    return true;
  }

  #reportDamage(segment, size) {
    segment.isDamaged = this.#hasDamage = true;
    queueMicrotask(() => this.#report(`tracked events may be lost: ${size} bytes of ${segment.path} are damaged, and the file is kept as *${DAMAGED}`, "outbox_damaged"));
  }

  #read(fd, position, size) {
    const bytes = this.#Buffer.allocUnsafe(size);
    let done = 0;
    for (let count; done < size && (count = this.#fs.readSync(fd, bytes, done, size - done, position + done));) done += count;
    return bytes.subarray(0, done);
  }

  /** Returns the folder's segments and files of shares, and notes the size of the segments and spare files. */
  #measure() {
    const [found, spare] = [[], []];
    for (const name of (unlessMissing(() => this.#fs.readdirSync(this.#folder)) ?? []).sort()) {
      const [parts, path] = [partsOf(name), `${this.#folder}/${name}`];
      const stat = (parts || isSpare(name)) && this.#fs.statSync(path, { throwIfNoEntry: false });
      if (stat) (parts ? found : spare).push({ ...parts, name, path, size: stat.size, mtimeMs: stat.mtimeMs });
    }
    this.#spare = spare.sort((one, other) => one.mtimeMs - other.mtimeMs).reverse();
    this.#bytes = [...found, ...spare].reduce((all, { size, kind }) => all + (kind === "shares" ? 0 : size), 0);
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
  #pathOf = (parts) => `${this.#folder}/${nameOf({ ...parts, host: this.#host, pid: this.#process.pid }, newId())}`;

  #newPath(kind) {
    this.#createdMs = Math.max(this.#createdMs + 1, Date.now()); // so that the names sort in the order of the files
    return this.#pathOf({ created: this.#createdMs, writer: this.#writer, hasModelCalls: this.#hasModelCalls, label: this.#label, kind });
  }

  #report = (message, code) => this.#onError(new IngestError(message, { events: [], code }));
  #full = (why, text) => new OutboxFullError(`the outbox ${this.#folder} is full, and the event is not tracked: ${why}`, { events: [JSON.parse(text)], code: "outbox_full" });
  #failure = (cause) => new IngestError(`the outbox ${this.#folder} can't be used: ${cause.message}`, { events: [], code: "outbox_failed", cause });
}
