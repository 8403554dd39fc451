// The cluster screen: which stores are up, and where the replicas are.

import { ask } from "../common/api.js";
import { sparkline } from "../common/chart.js";
import { h, link, table } from "../common/elements.js";
import { bytes, many, number, sum } from "../common/format.js";
import { live } from "../common/parts.js";

const [FIRST_MS, CURVE_MS, READINGS] = [1_000, 2_000, 90];
const [LITTLE_ROOM, LONG_QUEUE, SLOW_SYNC_MS, FAR_BEHIND] = [2e9, 96e6, 100, 1e6]; // bytes, bytes, milliseconds, events

let last; // the reading before, by which a rate is known

/** Returns how long a store's syncs have taken on average since an earlier reading; without new syncs, since its start. */
function syncMsOf(store, earlier) {
  const { syncs = 0, sync_ns: ns = 0 } = earlier?.syncs < store.syncs ? earlier : {};
  return store.syncs ? (store.sync_ns - ns) / (store.syncs - syncs) / 1e6 : 0;
}

async function read() {
  const began = performance.now();
  const found = await ask("/v1/cluster");
  const at = performance.now();
  const rate = last && at > last.at ? Math.max(0, Math.round((1_000 * (found.events - last.events)) / (at - last.at))) : null;
  const stores = found.stores.map((store) => ({ ...store, syncMs: syncMsOf(store, last?.stores.find(({ id }) => id === store.id)) }));
  if (!last || at - last.at >= FIRST_MS / 2) last = { ...found, at };
  return { ...found, stores, rate, tookMs: Math.round(at - began) };
}

/** Returns whether an error says that the cluster can't be reached. The last reading may then be far from the truth. */
const isSilence = ({ status }) => status === 0 || status >= 500;

/** Returns a cluster's troubles in words. */
function troubles({ stores, partitions, backup, warnings = [] }) {
  return [
    ...(backup?.warning ? [backup.warning] : []),
    ...warnings,
    ...stores.filter((store) => !store.is_up).map((store) => `store ${store.id} is down: start it, or run tallymark cluster replace ${store.id}`),
    ...stores.filter((store) => store.is_full).map((store) => `the disk of store ${store.id} is full: free up space, or add a store`),
    ...stores.filter((store) => !store.is_full && store.free_bytes !== null && store.free_bytes < LITTLE_ROOM).map((store) => `the disk of store ${store.id} has only ${bytes(store.free_bytes)} left: free up space`),
    ...stores.flatMap((store) => Object.values(store.capacity?.warnings ?? {}).map((warning) => `store ${store.id}: ${warning}`)),
    ...stores.filter((store) => store.queued_bytes > LONG_QUEUE).map((store) => `${bytes(store.queued_bytes)} of events are queued in store ${store.id}: if the queue doesn't shrink, add a store`),
    ...stores.filter((store) => store.syncMs > SLOW_SYNC_MS).map((store) => `the disk of store ${store.id} takes ${Math.round(store.syncMs)} ms for a write, and each call waits for one`),
    ...partitions.flatMap((one) => Object.entries(one.behind).filter(([, count]) => count > FAR_BEHIND).map(([id, count]) => `the replica of partition ${one.partition} on store ${id} is ${number(count)} events behind`)),
    ...partitions.filter((one) => !one.leader).map((one) => `partition ${one.partition} has no leader: a majority of its replicas must be up`),
    ...partitions.filter((one) => one.error).map((one) => `partition ${one.partition}: ${one.error}`),
  ];
}

async function line(section) {
  const found = await read();
  if (found.rate === null) setTimeout(() => section.renew().catch(() => {}), FIRST_MS); // two readings make a rate
  const wrong = troubles(found);
  return [h("p", { class: "row" },
    h("span", {}, h("strong", {}, number(found.rate)), ` ${found.rate === 1 ? "event" : "events"} per second`),
    wrong.length ? link(["cluster"], wrong.join("; "), {}, { class: "bad" }) : link(["cluster"], `The cluster is healthy: ${many(found.stores.length, "store")} up`))];
}

/** Each curve has a name, the value of a reading, and perhaps the words for a value. */
const CURVES = [
  ["Events per second", ({ rate }) => rate],
  ["Slowest disk write", ({ stores: all }) => Math.max(0, ...all.map((store) => store.syncMs)), (ms) => `${ms.toFixed(1)} ms`],
  ["Response time", ({ tookMs }) => tookMs, (ms) => `${ms} ms`],
  ["Queued data", ({ stores: all }) => Number(sum(all.map((store) => store.queued_bytes))), bytes],
  ["Replica lag in events", ({ partitions: all }) => sum(all.flatMap(({ behind }) => Object.values(behind)))],
  ["Free on the fullest disk", ({ stores: all }) => all.map((store) => store.free_bytes).filter((count) => count !== null).sort((one, other) => one - other)[0] ?? null, (count) => count && bytes(count)],
];

/** Returns the section that says whether anything needs doing, with curves of the readings since the screen was opened. */
function health() {
  const readings = [];
  return live("", async () => {
    try {
      readings.push(await read());
    } catch (error) {
      if (!isSilence(error)) throw error;
      return [h("h2", { class: "bad" }, "The cluster's state is unknown"), h("p", {}, `It can't be read: ${error.message}.`)];
    }
    readings.splice(0, readings.length - READINGS);
    const wrong = troubles(readings.at(-1));
    const { backup } = readings.at(-1);
    return [
      h("h2", { class: wrong.length > 0 && "bad" }, wrong.length ? "The cluster needs attention" : "The cluster is healthy"),
      wrong.length ? h("ul", { class: "notes" }, wrong.map((text) => h("li", {}, text))) : h("p", { class: "soft" }, "All stores are up and have free disk space, and all partitions have a leader."),
      ...(backup ? [h("p", { class: "soft" }, `Backup: ${backup.summary}.`)] : []),
      h("div", { class: "tiles curves" }, CURVES.map(([name, valueOf, said = number]) =>
        h("div", {}, h("p", { class: "soft" }, name), h("p", { class: "figure" }, said(valueOf(readings.at(-1))) ?? "–"), sparkline(readings.map((one) => ({ total: valueOf(one) })), READINGS / 3)))),
    ];
  }, { class: "wide" }, CURVE_MS);
}

/** Returns how full a store's memory or disk is, and when it will be full. */
function fullness(use) {
  if (!use?.limit_bytes) return "–";
  const forecast = use.days_left === null ? "" : `, full in ${many(use.days_left, "day")}`;
  return `${Math.round((100 * use.used_bytes) / use.limit_bytes)}%${forecast}`;
}

async function stores() {
  const found = await ask("/v1/cluster");
  return [
    table([["store", false], ["address", false, false, true], ["zone", false, false, true], ["state", false], ["replicas", true], ["leads", true], ["log", true, true], ["free", true, true], ["memory", true, true], ["disk", true, true]], found.stores.map((store) => [
      store.id, store.address, store.zone, store.error || (store.is_up ? (store.is_draining ? "draining" : "up") : "down"), store.copies, store.leads, bytes(store.log_bytes), store.free_bytes === null ? "–" : bytes(store.free_bytes),
      fullness(store.capacity?.memory), fullness(store.capacity?.disk),
    ]), "No stores."),
  ];
}

async function partitions() {
  const found = await ask("/v1/cluster");
  return [table([["partition", false], ["leader", false], ["replicas", false], ["events", true], ["replica lag", false]], found.partitions.map((one) => [
    one.partition, one.leader || one.error || "none", one.members.join(", "), one.events,
    Object.entries(one.behind).map(([id, count]) => `${id}: ${number(count)}`).join(", ") || "–",
  ]), "No partitions.")];
}

/** Returns the state in one line. A key that may not know the state sees nothing. */
export function clusterLine() {
  const section = live("", async () => {
    try {
      return await line(section);
    } catch (error) {
      if (isSilence(error)) return [h("p", { class: "bad" }, `The cluster's state is unknown: ${error.message}.`)];
      if (error.status === 403) section.remove();
      throw error;
    }
  }, { class: "wide line" });
  return section;
}

/** All stores and partitions. */
export const cluster = async () => ["Cluster", h("h1", {}, "Cluster", h("small", {}, "The stores, and the partitions that they hold.")), health(), live("Stores", stores, { class: "wide" }), live("Partitions", partitions, { class: "wide" })];
