// The files in which an outbox records refusals. Kept files have the entries whose cause can pass, for `tallymark outbox resend`; the Python
// SDK's `kept_files` describes their lines. refused.jsonl has the others.

import { newId } from "./documents.js";
import { builtin, unlessMissing } from "./runtime.js";

const REFUSED_BYTES_MAX = 8 * 2 ** 20; // of refused.jsonl, and of the one before it
const NEWLINE = 10;

/** Returns the line that keeps an entry. */
export function keptLine({ text, queuedMs }) {
  const entry = JSON.parse(text);
  const queued = Math.floor(queuedMs / 1_000);
  const { account, metric, value, id, time, properties = {}, operation } = entry;
  return `${JSON.stringify(entry.type ? { ...entry, queued } : [account, metric, value, id, time, properties, operation, queued])}\n`;
}

/** Appends lines to the newest file with a suffix, or to a new one if that has `fileBytes`. So short-lived workers don't leave a file each. */
export function appendKept(folder, suffix, lines, fileBytes) {
  const fs = builtin("fs");
  const newest = fs.readdirSync(folder).filter((name) => name.startsWith("refused-") && name.endsWith(suffix)).sort().at(-1);
  const fd = newest && unlessMissing(() => fs.openSync(`${folder}/${newest}`, fs.constants.O_RDWR | fs.constants.O_APPEND));
  if (fd !== undefined) {
    try {
      const [{ size }, last] = [fs.fstatSync(fd), new Uint8Array(1)];
      if (size > 0 && size < fileBytes && fs.readSync(fd, last, 0, 1, size - 1) && last[0] === NEWLINE) {
        fs.appendFileSync(fd, lines);
        if (fs.existsSync(`${folder}/${newest}`)) return; // the command renames a file before it reads it, and may have missed the lines
      }
    } finally {
      fs.closeSync(fd);
    }
  }
  fs.appendFileSync(`${folder}/refused-${Date.now()}-${newId()}${suffix}`, lines, { mode: 0o600 });
}

/** Appends refusals to refused.jsonl. */
export function appendRefused(folder, refusals) {
  const [fs, path] = [builtin("fs"), `${folder}/refused.jsonl`];
  const lines = refusals.map((one) => `${JSON.stringify({ at: new Date(), ...one })}\n`).join("");
  const size = fs.statSync(path, { throwIfNoEntry: false })?.size ?? 0;
  if (size + builtin("buffer").Buffer.byteLength(lines) > REFUSED_BYTES_MAX) unlessMissing(() => fs.renameSync(path, `${folder}/refused.old.jsonl`));
  fs.appendFileSync(path, lines, { mode: 0o600 });
}
