// The corrections of a metric, and the adjustments that they have made to sealed totals.

import { ask, metricPath } from "./api.js";
import { h, link, moment, table } from "./elements.js";
import { day, time } from "./format.js";
import { live, renewAll, sure } from "./parts.js";

const STATES = { in_force: "in force", reverted: "reverted", incomplete: "incomplete: the call was cut off" };

/** Returns a section that is hidden while `rows` finds none. */
function listed(title, columns, rows) {
  const section = live(title, async () => {
    const found = await rows().catch((error) => {
      section.hidden = false; // the section shows the error
      throw error;
    });
    section.hidden = !found.length;
    return [table(columns, found, "There are none.")];
  }, { class: "wide" });
  section.hidden = true;
  return section;
}

/** Returns the section with a metric's corrections, of one account or of all, and buttons to revert them. */
export function corrections(metric, account) {
  const zone = metric.time_zone;
  const of = account === undefined ? {} : { account };
  const revert = async (name) => {
    await ask(metricPath(metric.code, `corrections/${encodeURIComponent(name)}/revert`), of, { method: "POST" });
    document.activeElement?.blur();
    await renewAll(false);
  };
  const columns = [["correction", false], ["state", false], ["", false], ["events", true], ["timed from", false], ["reason", false], ["by", false], ["made", false]];
  return listed("Corrections", columns, async () => (await ask(metricPath(metric.code, "corrections"), of)).corrections.reverse().map((one) => [
    one.name, `${one.kind === "void" ? "voids" : "amends"}, ${STATES[one.state]}`,
    h("span", { class: "row" }, one.state !== "reverted" && (account !== undefined && one.of_all_accounts
      ? link(["metrics", metric.code], "of all accounts") : sure("Revert", () => revert(one.name)))),
    one.events, moment(one.period.start, time(one.period.start, zone)), one.reason, one.author, moment(one.created_at, time(one.created_at, zone)),
  ]));
}

/** Returns the section with the changes of a metric's sealed totals, of one account or of all. */
export function adjustments(metric, account) {
  const of = account === undefined ? {} : { account };
  const columns = [["account", false], ["period from", false], ["before", true], ["after", true], ["difference", true], ["correction", false], ["settled by", false]];
  return listed("Adjustments of sealed totals", columns, async () => (await ask(metricPath(metric.code, "adjustments"), { ...of, settled: "true" })).adjustments.reverse().map((one) => [
    link(["accounts", one.account, metric.code], one.account), day(one.period.start, metric.time_zone), one.before, one.after, one.difference,
    one.is_revert ? `end of ${one.correction}` : one.correction,
    one.settled_by ? `${one.settled_by.replace("_", " ")} ${one.reference}` : "open",
  ]));
}
