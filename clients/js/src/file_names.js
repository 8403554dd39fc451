// The names of an outbox's files, without I/O. The Python and Go clients make the same labels, and the same names of kept files.
//
//   CREATED-WRITER_RANDOM.HOST-PID.LABEL.node-outbox   a segment
//   CREATED-WRITER_RANDOM.HOST-PID.LABEL.node-shares   the shares that a client has asked for
//   refused-TIME-RANDOM.CAUSE.node.LABEL.jsonl         kept entries
//
// A label says whom a file is for: `cluster-ID`, or before a client's first contact `at-ADDRESS`. A segment without one is for any cluster.
// `+models` after RANDOM hides a file from clients of 0.1.0, which would drop the settlements of model calls in it.

const SEGMENT_NAME = /^(\d+)-([^._]+)(?:_[\w-]+(\+models)?)?\.([0-9a-f]+)-(\d+)(?:\.([\w-]+))?\.node-(outbox|shares)$/;
const KEPT_NAME = /^refused-[\w-]+\.(\w+)\.node\.[\w-]+\.jsonl$/;
const LABEL_CHARACTERS_MAX = 120;
export const DAMAGED = ".damaged";

const labelOf = (text) => text.replace(/[^a-z0-9-]/g, "_").slice(0, LABEL_CHARACTERS_MAX);
export const clusterLabel = (id) => labelOf(`cluster-${id}`);
export const addressLabel = (address) => labelOf(`at-${address.toLowerCase().replace(/^\w+:\/\//, "").replace(/^localhost:/, "127.0.0.1:")}`);

/** Returns the parts of a segment's name, or of the name of a file of shares; undefined for another name. */
export function partsOf(name) {
  const [, created, writer, mark, host, pid, label, kind] = SEGMENT_NAME.exec(name) ?? [];
  return created && { created, writer, hasModelCalls: Boolean(mark), host, pid: Number(pid), label, kind };
}

export const nameOf = ({ created, writer, hasModelCalls, host, pid, label, kind }, unique) =>
  `${created}-${writer}_${unique}${hasModelCalls ? "+models" : ""}.${host}-${pid}${label ? `.${label}` : ""}.node-${kind}`;

/** Returns why a kept file's entries were refused; undefined for another name. */
export const causeIn = (name) => KEPT_NAME.exec(name)?.[1];

/** Returns whether a file gives way to new events: it has kept entries, or damage. */
export const isSpare = (name) => KEPT_NAME.test(name) || (name.endsWith(DAMAGED) && name.includes(".node-"));
