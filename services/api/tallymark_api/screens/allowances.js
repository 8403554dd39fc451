// The tile that shows how much of a feature an account has left, for support staff and for the customer.

import { ask } from "./api.js";
import { badge, figure, h, meter } from "./elements.js";
import { inUnit, sum } from "./format.js";
import { live } from "./parts.js";

const NEARLY = 0.8; // of what is included

const limitOf = ({ limit, max_overage: most, unit }) => (limit === "hard" ? "Hard limit." : `Soft limit${most === null ? "" : `, up to ${inUnit(most, unit)} over`}.`);

/**
 * Returns the tile of a feature.
 * @param {string|undefined} account none: that of the customer's token
 * @param {(instant: string) => string} timeOf says an instant
 * @param {() => Promise<Array>} more returns the end of the tile
 */
export const allowance = (account, feature, timeOf, more = () => null) => live(feature, async () => {
  const [found, end] = await Promise.all([ask("/v1/entitlements", { account, feature }), more()]);
  const shown = (amount) => inUnit(amount, found.unit);
  if (found.left === null) return [h("p", { class: "figure" }, "no limit"), h("p", { class: "soft" }, `${shown(found.used)} used`), end];
  const included = sum([found.used, found.left, found.held]);
  if (!Number(included)) {
    const over = Number(found.overage) > 0 && h("p", {}, badge(`${shown(found.overage)} over`, "warn"));
    return [h("p", { class: "figure" }, "none"), h("p", { class: "soft" }, "No plan or credits include it now."), over, end];
  }
  const part = 1 - Number(found.left) / Number(included);
  const kind = !found.allowed ? "bad" : part >= NEARLY ? "warn" : "";
  return [
    figure(found.left, " left", found.unit),
    meter(part, kind),
    h("p", {}, `${shown(found.used)} of ${shown(included)} used `, Number(found.overage) > 0 && badge(`${shown(found.overage)} over`, "warn"), " ", !found.allowed && badge("refused now", "bad")),
    h("p", { class: "soft" }, [Number(found.rolled_over) > 0 && `Includes ${shown(found.rolled_over)} rolled over.`, Number(found.held) > 0 && `${shown(found.held)} reserved.`, limitOf(found), found.resets_at && `Resets on ${timeOf(found.resets_at)}.`].filter(Boolean).join(" ")),
    end,
  ];
});
