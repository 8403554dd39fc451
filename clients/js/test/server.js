// What the tests of tracking and of local takes share. The server's address and key are in the environment.

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { Client } from "tallymark";

export const { TALLYMARK_URL: url, TALLYMARK_KEY: key } = process.env;
export const admin = new Client(url, { key });
let metrics = 0;

export const newMetric = async (more = {}) => (await admin.metrics.create({ code: `m${process.pid}_${metrics++}`, aggregation: "sum", ...more })).code;
export const totalOf = async (account, metric) => (await admin.query(account, metric, { period: "all" })).total;
export const unreachable = async () => Promise.reject(new TypeError("fetch failed"));

/** Returns a folder that is deleted after a test. */
export function newFolder(context) {
  const folder = mkdtempSync(join(tmpdir(), "outbox-"));
  context.after(() => rmSync(folder, { recursive: true }));
  return folder;
}

export async function waitUntil(condition) {
  for (const deadline = Date.now() + 30_000; !await condition(); await setTimeout(10)) if (Date.now() > deadline) throw new Error(`it never held: ${condition}`);
}
