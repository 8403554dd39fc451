// Meters an Express application: each answered call counts, and a search needs room in the account's plan.
import express from "express";
import { Client } from "tallymark";

const client = new Client(process.env.TALLYMARK_URL ?? "http://localhost:7080", { key: process.env.TALLYMARK_KEY });
const accountOf = (request) => request.get("X-Account"); // here your application knows who has signed in

/** Counts a call once its answer has gone out, without holding the answer up. */
function metered(request, response, next) {
  const account = accountOf(request);
  if (!account) return response.sendStatus(401);
  response.on("finish", () => {
    if (response.statusCode < 400) client.record({ account, metric: "api_calls", properties: { route: request.route?.path ?? "" } });
  });
  return next();
}

/** Lets a call through only if the account has enough left. */
const limited = (metric) => async (request, response, next) => {
  const { allowed, resetsAt, retryAfter } = await client.take(accountOf(request), metric);
  if (allowed) return next();
  if (retryAfter !== null) response.set("Retry-After", String(retryAfter));
  return response.status(429).json({ error: "Your plan is used up.", resetsAt });
};

const app = express().use(metered);
app.get("/status", (request, response) => response.json({ ok: true }));
app.get("/search", limited("searches"), (request, response) => response.json({ results: [] }));

const server = app.listen(process.env.PORT ?? 3000, "127.0.0.1", () => console.log(`listening on ${server.address().port}`));
process.on("SIGTERM", () => server.close(async () => process.exit(await client.close() ? 0 : 1)));
