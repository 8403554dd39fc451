// The file in which a client notes its shares, so that another client can release them after its death. It has the layout of a segment.
// A share is noted before it is asked for. The client touches the file each second, so an untouched file's shares are no longer usable.

import { HEADER_BYTES } from "./records.js";
import { builtin, unlessMissing } from "./runtime.js";

export class ShareNotes {
  #fs = builtin("fs");
  #records;
  #newPath;
  #texts = new Map(); // by the share's id
  #path;
  #isOutdated = false; // whether the file has released shares, or lacks a note

  /** `newPath` returns the path of another file of shares. */
  constructor(records, newPath) {
    this.#records = records;
    this.#newPath = newPath;
  }

  /** Notes a share. If the disk is full, `tick` tries again. */
  add(id, text) {
    this.#texts.set(id, text);
    try {
      if (this.#path && this.#fs.existsSync(this.#path)) this.#fs.appendFileSync(this.#path, this.#records.encode(text, Date.now()));
      else this.#rewrite();
    } catch {
      this.#isOutdated = true;
    }
  }

  /** Forgets a share that isn't reserved. Releasing it again would do no harm. */
  delete(id) {
    this.#texts.delete(id);
    this.#isOutdated = true;
    if (this.#texts.size) return;
    try {
      this.#rewrite(); // the process may end before the next tick
    } catch {
      // `tick` reports it
    }
  }

  /** Brings the file up to date. With `isRelabelled`, its name is outdated. */
  tick(isRelabelled = false) {
    const now = new Date();
    const isThere = this.#path && unlessMissing(() => this.#fs.utimesSync(this.#path, now, now) ?? true);
    if (this.#isOutdated || isRelabelled || (!isThere && this.#texts.size)) this.#rewrite();
  }

  #rewrite() {
    const path = this.#texts.size ? this.#newPath() : undefined;
    if (path) {
      const { Buffer } = builtin("buffer");
      const records = [...this.#texts.values()].map((text) => Buffer.from(this.#records.encode(text, Date.now())));
      try {
        this.#fs.writeFileSync(path, Buffer.concat([this.#records.header(HEADER_BYTES), ...records]), { mode: 0o600 });
      } catch (error) {
        this.#fs.rmSync(path, { force: true });
        throw error;
      }
    }
    if (this.#path) this.#fs.rmSync(this.#path, { force: true });
    [this.#path, this.#isOutdated] = [path, false];
  }
}
