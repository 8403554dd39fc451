// The servers that refuse `stream_options`. All clients share this list, because a worker has a client for each request.

const SERVERS_MAX = 1_000;
const REMEMBERED_MS = 3_600_000; // so that a refusal for a passing reason doesn't switch the counts off for good

/** @type {Map<string, number>} when each server is forgotten, the earliest first */
const expiries = new Map();

/** @param {string} server */
export const isStrict = (server) => Date.now() < (expiries.get(server) ?? 0);

/** @param {string} server */
export function noteStrict(server) {
  expiries.delete(server);
  expiries.set(server, Date.now() + REMEMBERED_MS);
  const [oldest] = expiries.keys();
  if (expiries.size > SERVERS_MAX) expiries.delete(oldest);
}
