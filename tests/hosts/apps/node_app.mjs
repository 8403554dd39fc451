// A service in Node's cluster. Its workers end after 60 requests. With EXPRESS, the path of that package, it is an Express application.

import cluster from "node:cluster";
import { appendFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";
import { Client, metering } from "../../../clients/js/src/index.js";

const note = (step, request) => appendFileSync("journal", `${step} ${request} ${process.pid}\n`);
const queryOf = (request) => Object.fromEntries(new URL(request.url, "http://host").searchParams);

function serve() {
  const client = new Client(process.env.API, { outbox: "outbox" });
  let count = 0;
  const account = (request) => {
    const query = queryOf(request);
    if (query.account) note("begun", query.id);
    if (++count === 60) process.send("retires");
    return query.account;
  };
  const middleware = metering(client, { account, take: "requests", track: "served", refundErrors: true });
  const call = (request, response) => {
    const { id, fails } = queryOf(request);
    note(fails === "1" ? "failed" : "served", id);
    if (fails === "1") throw new Error("our fault");
    response.end(`pid=${process.pid}`);
  };
  const stream = async (request, response) => {
    const { id } = queryOf(request);
    await client.reserve("reader", "credits", 1_000, async ({ use }) => {
      for (let token = 0; token < 400 && !response.destroyed; token++) {
        use({ tokens: 1 });
        note("token", id);
        response.write("token\n");
        await setTimeout(50);
      }
    });
    note("ended", id);
    response.end();
  };
  const plain = (request, response) => middleware(request, response, async (error) => {
    try {
      if (error) throw error;
      await { "/call": call, "/stream": stream }[request.url.split("?")[0]](request, response);
    } catch {
      response.writeHead(500).end();
    }
  });
  const express = process.env.EXPRESS && createRequire(import.meta.url)(process.env.EXPRESS);
  createServer(express ? express().use(middleware).get("/call", call).get("/stream", stream) : plain).listen(process.argv[2], "127.0.0.1");
}

if (cluster.isPrimary) {
  for (const _ of [1, 2, 3]) cluster.fork();
  cluster.on("message", (worker) => cluster.fork().once("listening", () => worker.isDead() || worker.disconnect()));
  cluster.on("exit", (worker) => worker.exitedAfterDisconnect || cluster.fork());
} else {
  serve();
}
