// Recharges and the prices of grants and packs, against a server. tests/clients/test_javascript.py starts it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { admin, newMetric } from "./server.js";

const TERMS = { below: 200, credits: 1000, price: 9.9, currency: "USD", monthlyMax: "50" };

async function newFeature(code) {
  const metric = await newMetric();
  await admin.features.create({ code, draws: [{ metric }] });
  return metric;
}

test("a recharge is paid or fails, and its rule is removed", async () => {
  const metric = await newFeature("credits");
  for (const account of ["acme", "globex"]) {
    await admin.recharges.set(account, "credits", TERMS);
    assert.equal((await admin.take(account, metric, 1500)).allowed, false);
  }
  const { acme, globex } = Object.fromEntries((await admin.recharges.list(null, "credits")).map((one) => [one.account, one]));
  assert.deepEqual([acme.rule.monthlyMax, acme.open.credits, acme.open.price, acme.open.isOverdue], ["50.00", "2000", "19.80", false]);
  assert.deepEqual([await admin.recharges.paid(acme.open.id, "p1", { paidAt: new Date(Date.now() - 60_000) }), await admin.recharges.paid(acme.open.id, "p1")], [true, false]);
  assert.deepEqual([await admin.recharges.failed(globex.open.id), await admin.recharges.failed(globex.open.id)], [true, false]);
  assert.deepEqual(await admin.recharges.list(null, null, { stuck: true }), []);
  assert.deepEqual([await admin.recharges.remove("acme", "credits"), await admin.recharges.list("acme")], [true, []]);
  await assert.rejects(admin.recharges.set("acme", "credits", { ...TERMS, price: 0.1 + 0.2 }), /price is no amount of USD/);
  await assert.rejects(admin.recharges.set("acme", "credits", { ...TERMS, montlyMax: 5 }), /montly/);
});

test("a grant has its priority, which can't be changed", async () => {
  await newFeature("gifts");
  const query = { account: "wayne", feature: "gifts" };
  await admin.grant("wayne", "gifts", 10, { id: "sorry", priority: 0 });
  await assert.rejects(admin.request("PUT", "/v1/grants", { document: { ...query, id: "sorry", priority: 5 } }), /priority/);
  assert.equal((await admin.request("GET", "/v1/grants", { query })).grants[0].priority, 0);
});

test("a grant has its payment, and a pack's percentages keep their features' spelling", async () => {
  await Promise.all(["aiTokens", "big_images"].map(newFeature));
  await admin.grant("wayne", "aiTokens", 10, { price: "9.90", currency: "EUR", paidAt: new Date("2026-01-05"), stripeId: "pi_1" });
  const { grants: [{ price, paidAt, stripeId }] } = await admin.request("GET", "/v1/grants", { query: { account: "wayne", feature: "aiTokens" } });
  assert.deepEqual([price, paidAt, stripeId], ["9.90", "2026-01-05T00:00:00Z", "pi_1"]);
  const [once, pricePercent] = [{ amount: 5, every: null }, { aiTokens: 70, big_images: 30 }];
  const pack = await admin.plans.create({ code: "pack", kind: "pack", features: { aiTokens: once, big_images: once }, pricePercent });
  assert.deepEqual(pack.pricePercent, pricePercent);
});
