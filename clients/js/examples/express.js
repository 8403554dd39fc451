// Meters an Express application: each call counts, and a search needs room in the account's plan. No request waits for Tallymark, except near a limit.
import express from "express";
import { Client, metering } from "tallymark";

const client = new Client(process.env.TALLYMARK_URL ?? "http://localhost:7080", { key: process.env.TALLYMARK_KEY, outbox: "outbox" });
const account = (request) => request.get("X-Account"); // here your application knows who has signed in

const app = express().use((request, response, next) => (account(request) ? next() : response.sendStatus(401)));
app.get("/status", metering(client, { account, track: "api_calls" }), (request, response) => response.json({ ok: true }));
app.get("/search", metering(client, { account, track: "api_calls", take: "searches", timeoutMs: 2_000 }), (request, response) => response.json({ results: [] }));

const server = app.listen(process.env.PORT ?? 3000, "127.0.0.1", () => console.log(`listening on ${server.address().port}`));
process.on("SIGTERM", () => server.close(async () => process.exit(await client.close() ? 0 : 1)));
