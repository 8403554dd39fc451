// Reads what an account holds: its subscriptions, its grants and its caps.

import { ask, versionsOf } from "../common/api.js";
import { each } from "../common/parts.js";

/** Returns an account's subscriptions, each with its plan's `group`, and with the `allowances` of its version and its exceptions. */
export async function subscriptionsOf(account, { withPaused } = {}) {
  return each((await ask("/v1/subscriptions", { account, include_paused: withPaused })).subscriptions, async (one) => {
    const plan = (await versionsOf(one.plan)).find(({ version }) => version === one.version);
    return { ...one, group: plan.group, allowances: { ...plan.features, ...one.overrides } };
  });
}

/** Returns an account's grants of some features, each with its `feature` and its `state`: active, scheduled or ended. */
export async function grantsOf(account, features) {
  const found = await each(features, async ({ code: feature }) => {
    const { grants } = await ask("/v1/grants", { account, feature });
    const now = grants.length && Date.parse((await ask("/v1/entitlements", { account, feature })).as_of); // the server's clock decides
    return grants.map((one) => ({ ...one, feature, state: Date.parse(one.expires_at) <= now ? "ended" : Date.parse(one.starts_at) > now ? "scheduled" : "active" }));
  });
  return found.flat();
}

/** Returns the caps that hold for an account. `choice` has further parameters of /v1/caps. */
export const capsOf = async (account, choice) => (await ask("/v1/caps", { account, limit: 0, ...choice })).caps;

/** Returns the terms of the cap with a code, among those of `capsOf`. */
export const capWith = (caps, feature, code) => caps.find((one) => one.feature === feature && one.cap.code === code)?.cap;
