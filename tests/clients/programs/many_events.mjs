// Records 200,000 events while a tenth of the answers get lost, and ends without a flush. Says when the first events are stored.
import { Client } from "tallymark";

const [EVENTS, ACCOUNTS] = [200_000, 100];
let seed = 1;
const isLost = () => (seed = (seed * 48_271) % 2_147_483_647) % 10 === 0;
const losing = async (...request) => {
  const answer = await fetch(...request);
  if (isLost()) throw new TypeError(`lost ${await answer.text()}`);
  return answer;
};
const client = new Client(process.env.TALLYMARK_URL, { fetch: losing, onError: (error) => { throw error; } });
await client.metrics.create({ code: "tokens", aggregation: "sum" });
const began = performance.now();
process.on("exit", () => console.log(`${((performance.now() - began) / 1_000).toFixed(1)} s`));
for (let value = 1; value <= EVENTS; value++) {
  client.record({ account: `account ${value % ACCOUNTS}`, metric: "tokens", value });
  if (value % 500 === 0) await new Promise((done) => setTimeout(done));
  if (value % 50_000 === 0 && value < EVENTS) console.log(await client.flush());
}
