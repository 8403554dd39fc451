// The files screen: uploads a usage file by drag and drop. Its events become a load, so they can be reverted.

import { ask, forget, metricOf, metricPath, upload } from "../common/api.js";
import { loadPath, repeatsOf } from "./corrections.js";
import { h, table } from "../common/elements.js";
import { many, number } from "../common/format.js";
import { metricLink, titleOf } from "../common/names.js";
import { sure } from "../common/parts.js";

const TEXT = /\.(csv|tsv|txt|jsonl|ndjson)$/i;
const NEWLINE = 10;
const [NAME_CHARACTERS, REASONS, LINES] = [64, 5, 5];

// By parameter that a refused row's reason names: its values, each with the text of its button.
const REMEDIES = {
  round: [["true", "Round the values"]],
  sums: [["leave-out", "They are sums: leave them out"], ["count", "They are usage: count them"]],
  duration_format: [["hh:mm", "They are hours and minutes"], ["mm:ss", "They are minutes and seconds"]],
  duration_unit: ["seconds", "minutes", "hours", "days"].map((unit) => [unit, `Count durations in ${unit}`]),
};

// By the API's reason for skipping rows: the words for one row, and for several rows.
const SKIPPED = {
  "rows with the sum of others": ["total row is skipped", "total rows are skipped"],
  "rows with another sum than the rows above have: the file may lack some": [
    "total row doesn't match the sum of the rows above it, so the file may be incomplete",
    "total rows don't match the sum of the rows above them, so the file may be incomplete"],
  "rows without usage": ["row without usage is skipped", "rows without usage are skipped"],
  "requests without a user": ["request without a user is skipped", "requests without a user are skipped"],
  "rows that the filter excludes": ["row is excluded by the filter", "rows are excluded by the filter"],
  "types that no metric counts": ["event is skipped because no metric counts its type", "events are skipped because no metric counts their types"],
};

/** Returns a sentence about the rows that are skipped for a reason. */
const skippedOf = ([reason, count]) => (SKIPPED[reason] ? `${number(count)} ${SKIPPED[reason][count === 1 ? 0 : 1]}.` : `Skipped ${reason}: ${number(count)}.`);

const sealedOf = (look) => look.metrics.flatMap((one) => one.months).reduce((sum, month) => sum + (month.sealed_events ?? 0), 0);
/** Returns the number of events that can be stored. */
const eventsOf = (look) => look.metrics.reduce((sum, one) => sum + one.events, 0) - sealedOf(look);
const linesOf = (lines, hasMore) => `${lines.length > 1 ? "lines" : "line"} ${lines.join(", ")}${hasMore ? ", …" : ""}`;

/** Returns why rows were refused, each reason with its first lines. */
function reasonsOf(refused) {
  return [...new Set(refused.map((one) => one.detail))].slice(0, REASONS).map((detail) => {
    const lines = [...new Set(refused.filter((one) => one.detail === detail).map((one) => one.index))];
    return `${linesOf(lines.slice(0, LINES), lines.length > LINES)}: ${detail}`;
  }).join("; ");
}

/** A file, with the answers and corrections that somebody has given. */
class Chosen {
  constructor(file) {
    this.content = file;
    this.name = file.name;
    this.answers = { name: file.name, where: [] };
    this.load = [...file.name].slice(0, NAME_CHARACTERS).join("");
  }

  /** Returns where a line begins and ends, and its text; nothing where the file is no text in UTF-8. */
  async line(wanted) {
    if (!TEXT.test(this.name)) return undefined;
    const bytes = new Uint8Array(await this.content.arrayBuffer());
    let start = 0;
    for (let line = 1; line < wanted; line++) if (!(start = bytes.indexOf(NEWLINE, start) + 1)) return undefined;
    const end = bytes.includes(NEWLINE, start) ? bytes.indexOf(NEWLINE, start) : bytes.length;
    try {
      const decoded = (some) => new TextDecoder("utf-8", { fatal: true }).decode(some);
      const text = decoded(bytes) && decoded(bytes.subarray(start, end));
      return text.includes("\0") ? undefined : { start, end: end - Number(text.endsWith("\r")), text: text.replace(/\r$/, "") };
    } catch {
      return undefined;
    }
  }

  /** Replaces the text of a line. */
  async mend(wanted, text) {
    const { start, end } = await this.line(wanted);
    this.content = new Blob([this.content.slice(0, start), text, this.content.slice(end)]);
  }
}

/** Returns the refused rows, each with a field to correct it. */
async function refusedRows(chosen, look, again) {
  const remedies = Object.entries(REMEDIES).filter(([parameter]) => look.rejections.some(({ detail }) => detail.includes(`(${parameter})`)));
  const remedy = (parameter, value) => () => {
    chosen.answers[parameter] = value;
    again();
  };
  const mend = async (event) => {
    event.preventDefault();
    for (const [line, text] of new FormData(event.target)) await chosen.mend(Number(line), text);
    again();
  };
  const rows = [];
  for (const { line, detail } of look.rejections) rows.push([`line ${line}: ${detail}`, line, await chosen.line(line)]);
  return h("form", { class: "mend question", submit: mend },
    h("p", {}, h("strong", {}, `${many(look.rejected, "row")} can't be stored.`)),
    rows.map(([said, line, found]) => h("p", {}, found ? h("label", {}, said, h("input", { name: line, value: found.text })) : said)),
    h("div", { class: "row" }, rows.some(([, , found]) => found) && h("button", {}, "Check the corrected rows"),
      remedies.flatMap(([parameter, values]) => values.map(([value, text]) => h("button", { type: "button", click: remedy(parameter, value) }, text)))));
}

const monthName = ({ month, events, sealed_events: sealed }) => `${month || "now"}${sealed ? ` (${sealed < events ? "partly " : ""}sealed)` : ""}`;

/** Returns what the file would count, as the command shows it. */
function preview(look) {
  const columns = [["account", look.account], ["time", look.time], ["id", look.id], ["dimensions", Object.keys(look.properties).join(", ")]].filter(([, column]) => column);
  const rows = look.metrics.flatMap((one) => one.months.map((month) => [`${titleOf("metric", one.metric)}${one.is_new ? " (new)" : ""}`, one.column ?? "each row counts 1", monthName(month), month.total, month.events]));
  return [
    h("p", {}, `${many(look.rows, "row")} of ${many(look.accounts, "account")}${look.preset ? `, an export of ${look.preset}` : ""}.`),
    h("p", { class: "soft" }, columns.map(([meaning, column]) => `${meaning}: ${column}`).join(" · ")),
    Object.keys(look.left_out).length > 0 && h("p", { class: "soft" }, Object.entries(look.left_out).map(skippedOf).join(" ")),
    table([["metric", false], ["values from", false, false, true], ["month", false], ["sum of values", "mixed"], ["events", true]], rows, "No usage."),
    look.sealed > 0 && h("p", { class: "warn" }, `${many(look.sealed, "row")} can't be stored, because the billing period is sealed: ${linesOf(look.sealed_lines, look.sealed > look.sealed_lines.length)}.`),
    look.equal > 0 && h("p", { class: "warn" },
      `${many(look.equal, "event")} ${look.equal > 1 ? "are" : "is"} identical to an earlier event of the `
      + "file. Each counts separately. If such rows repeat other usage, exclude them with a condition."),
    ...look.warnings.map((text) => h("p", { class: "warn" }, `${text[0].toUpperCase()}${text.slice(1)}.`)),
  ];
}

const loadOf = async (code, name) => (await ask(metricPath(code, "loads"))).loads.find((load) => load.name === name);

/** Returns sentences about all that would differ from the preview, or be lost, if the stored file were applied. */
async function surprises(name, look, stored) {
  const found = [];
  const lacking = eventsOf(look) - stored.stored - (stored.duplicates ?? 0);
  if (stored.events && lacking > 0) {
    const previewed = new Set([...look.rejections.map((row) => row.line), ...look.sealed_lines]);
    found.push(`${many(lacking, "further event")} could not be stored: ${reasonsOf(stored.events.filter((one) => !previewed.has(one.index)))}.`);
  }
  for (const [code, version] of Object.entries(stored.versions)) {
    const load = await loadOf(code, name);
    if (load?.state === "applied" && load.applied_code !== version) {
      const [old, fresh] = await Promise.all([load.applied_code, version].map((metric) => ask("/v1/usage", { metric, period: "all", limit: "0" })));
      found.push(`In ${code}, this file's ${many(fresh.count, "event")} (${number(fresh.total)}) will permanently replace ${many(old.count, "event")} (${number(old.total)}) in the load ${name}. Use another name to keep both.`);
    }
    found.push(...await repeatsOf(code, name, version));
  }
  return [...found, ...(stored.other_loads ?? []).map((code) => `The load ${name} of ${code} stays as it is: the file has no rows for that metric.`)];
}

/** The way of one file through the section `section`. */
class Loading {
  constructor(section, file) {
    this.section = section;
    this.chosen = new Chosen(file);
  }

  show(...content) {
    this.section.hidden = false;
    this.section.replaceChildren(h("h2", {}, this.chosen.name), h("div", {}, content));
  }

  /** Sends the file to a route, and shows the progress. */
  send(path, words, more = {}) {
    const bar = h("progress", { max: 1, "aria-label": words });
    this.show(h("p", { class: "soft" }, `${words}…`), bar);
    return upload(path, { ...this.chosen.answers, ...more }, this.chosen.content, (part) => (part < 1 ? bar.setAttribute("value", part) : bar.removeAttribute("value")));
  }

  /** Returns a form for a file that is the usage of one account. */
  oneAccount() {
    const submit = (event) => {
      event.preventDefault();
      delete this.chosen.answers.account;
      this.chosen.answers.one_account = event.target.elements.one_account.value;
      this.look();
    };
    return h("form", { class: "row tools", submit }, h("label", {}, "The whole file is the usage of the account", h("input", { name: "one_account", required: true })), h("button", {}, "Use this account"));
  }

  /** Returns a form that adds a condition to the filter on rows, with a button to remove each condition. */
  filter() {
    const { where } = this.chosen.answers;
    const use = (conditions) => {
      this.chosen.answers.where = conditions;
      this.look();
    };
    const submit = (event) => {
      event.preventDefault();
      use([...where, event.target.elements.where.value]);
    };
    return h("form", { class: "row tools", submit },
      h("label", {}, "Only rows where",
        h("input", { name: "where", required: true, placeholder: "status=ok or JobID!=*.*" })),
      h("button", {}, "Add the condition"),
      where.map((one) => h("button",
        { type: "button", click: () => use(where.filter((other) => other !== one)) }, `Remove ${one}`)));
  }

  /** Does a step. An error that leaves a question open gets a button for each answer. */
  async step(work) {
    try {
      await work();
    } catch (error) {
      const { parameter, choices = [] } = error.document ?? {};
      const { answers } = this.chosen;
      const answer = (value) => {
        answers[parameter] = parameter === "where" ? [...answers.where, value] : value;
        this.look();
      };
      const typed = (event) => {
        event.preventDefault();
        answer(event.target.elements.answer.value);
      };
      this.show(h("p", { class: parameter ? undefined : "bad", role: "alert" }, error.message),
        h("div", { class: "row" }, choices.map(({ value, meaning }) => h("button", { type: "button", click: () => answer(value) }, parameter === "account" ? meaning : meaning && meaning !== value ? [value.trim(), meaning].filter(Boolean).join(": ") : value))),
        parameter === "account" && this.oneAccount(),
        answers.where.length > 0 && this.filter(),
        parameter && parameter !== "account" && !choices.length && h("form", { class: "row", submit: typed }, h("label", {}, parameter, h("input", { name: "answer", required: true })), h("button", {}, "Continue")));
    }
  }

  look() {
    return this.step(async () => {
      const look = await this.send("/v1/files/preview", "Reading");
      const distinct = (await Promise.all(look.metrics.map((one) => metricOf(one.metric)))).filter((metric) => metric.aggregation === "count_unique");
      const isDistinct = distinct.length > 0;
      // Stored beside a load of an earlier version of the file, the other rows would count twice.
      if (isDistinct && distinct.length < look.metrics.length) throw new Error(`${distinct[0].code} counts distinct values, which can't be a load: put its rows into a file of their own`);
      const store = (event) => {
        event.preventDefault();
        if (isDistinct) return this.storeForGood();
        this.chosen.load = event.target.elements.load.value;
        return this.store(look);
      };
      const without = look.rejected + look.sealed;
      this.show(preview(look), this.filter(),
        look.accounts === 0 && look.rejections.some(({ detail }) => detail.startsWith(`${look.account} is empty`)) && this.oneAccount(),
        look.rejected > 0 && await refusedRows(this.chosen, look, () => this.look()),
        eventsOf(look) > 0 && h("form", { class: "row tools", submit: store },
          isDistinct ? h("p", { class: "warn" }, "Distinct values can't be a load, so this file can't be reverted.")
            : h("label", {}, "Name of the load", h("input", { name: "load", required: true, value: this.chosen.load })),
          h("button", { class: "first" }, `Count ${many(eventsOf(look), "event")}${without ? `, without ${many(without, "row")}` : ""}`)));
    });
  }

  /** Stores the file, and returns the answer, also where some rows were refused. */
  async sendToStore(parameters) {
    const stored = await this.send("/v1/files", "Storing", parameters)
      .catch((error) => (error.status === 422 && error.document.stored !== undefined ? error.document : Promise.reject(error)));
    forget();
    return stored;
  }

  storeForGood() {
    return this.step(async () => {
      const { stored, duplicates, events = [] } = await this.sendToStore({});
      this.show(h("p", { role: "status" }, `The file counts: ${many(stored, "event")} stored${duplicates ? `, ${number(duplicates)} already stored` : ""}.`),
        events.length > 0 && h("p", { class: "bad" }, `Refused: ${reasonsOf(events)}.`));
    });
  }

  store(look) {
    return this.step(async () => {
      const stored = await this.sendToStore({ load: this.chosen.load, replace: "true" });
      const found = await surprises(this.chosen.load, look, stored);
      if (!found.length) return this.apply(stored.versions);
      return this.show(h("div", { class: "question", role: "alert" }, h("p", {}, "The file is stored, and doesn't count yet."), h("ul", { class: "notes" }, found.map((text) => h("li", {}, text)))),
        h("p", { class: "row tools" }, h("button", { type: "button", click: () => this.apply(stored.versions) }, "Count it anyway"), h("button", { type: "button", click: () => this.look() }, "Back to the preview")));
    });
  }

  async apply(versions) {
    const [name, codes] = [this.chosen.load, Object.keys(versions)];
    const revert = async () => {
      for (const code of codes) if ((await loadOf(code, name))?.applied_code !== versions[code]) throw new Error(`another file has replaced the load of ${code}`);
      for (const code of codes) await ask(`${loadPath(code, name)}/revert`, {}, { method: "POST" });
      this.show(h("p", { role: "status" }, "The load is reverted, and doesn't count in open billing periods."));
    };
    try {
      if (codes.length) await ask("/v1/loads/apply", {}, { method: "POST", document: { name, versions } });
      this.show(h("p", { class: "row", role: "status" }, `The file counts, as the load ${name} of`, codes.map((code) => metricLink(code))), h("p", { class: "row tools" }, sure("Revert the load", revert)));
    } catch (error) {
      this.show(h("p", { class: "bad", role: "alert" }, `The file may not count yet: ${error.message}`), h("button", { type: "button", click: () => this.apply(versions) }, "Try again"));
    }
  }
}

/** The drop zone, and what becomes of the file. */
export async function files() {
  const begin = (file) => {
    if (!file) return;
    const fresh = h("section", { class: "wide" });
    section.replaceWith((section = fresh)); // an earlier file's late answer goes to a section that nobody sees
    new Loading(fresh, file).look();
  };
  let section = h("section", { hidden: true });
  const over = (isOver) => (event) => {
    event.preventDefault();
    zone.classList.toggle("over", isOver);
    if (event.type === "drop") begin(event.dataTransfer.files[0]);
  };
  const zone = h("section", { class: "wide drop", dragover: over(true), dragleave: over(false), drop: over(false) },
    h("strong", {}, "Drop a usage file here"),
    h("span", { class: "soft" }, "CSV, JSON lines, Parquet or a workbook, optionally compressed. Nothing counts before you have seen the preview."),
    h("input", { type: "file", "aria-label": "Choose a file", change: (event) => begin(event.target.files[0]) }));
  return ["Files", h("h1", {}, "Files", h("small", {}, "An export becomes a load, which can be replaced or reverted.")), zone, section];
}
