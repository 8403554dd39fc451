// Prints what the JavaScript client makes of cases.json.

import { readFileSync } from "node:fs";

import { fromDocument, toDocument } from "../../clients/js/src/documents.js";
import { Tally } from "../../clients/js/src/model_counts.js";
import { isMetered, readRequest } from "../../clients/js/src/model_requests.js";

const { requests, responses } = JSON.parse(readFileSync(new URL("cases.json", import.meta.url)));
const quote = fromDocument(JSON.parse(process.argv[2]));
const read = (path, body) => isMetered("POST", path) && readRequest(path, JSON.stringify(body), { unmeasuredTokens: 10_000, outputTokens: 4_096 });

function requestOf({ path, body }) {
  try {
    const { most, tier } = read(path, body);
    return toDocument({ most, tier });
  } catch (error) {
    return { error: error.message };
  }
}

function responseOf({ body, events }) {
  const tally = new Tally(read("/v1/responses", { model: "m" }));
  if (body) tally.read(Buffer.from(JSON.stringify(body)), true);
  for (const character of (events ?? []).map((event) => `data: ${JSON.stringify(event)}\r\n\r\n`).join("")) tally.read(Buffer.from(character), false);
  return tally.settled(quote);
}

console.log(JSON.stringify({ requests: requests.map(requestOf), responses: responses.map(responseOf) }));
