// Tracks 10 events, one of each value up to 10, for each line of its input, and then prints "tracked". At the end of its input it closes.
import { createInterface } from "node:readline";
import { Client } from "tallymark";

const client = new Client(process.env.TALLYMARK_URL, { outbox: "outbox", onError: () => {} });
for await (const account of createInterface({ input: process.stdin })) {
  for (let value = 1; value <= 10; value++) client.track({ account, metric: "tokens", value });
  console.log("tracked");
}
console.log(await client.close({ timeoutMs: 120_000 }));
