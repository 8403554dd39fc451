// Prints what the JavaScript client makes of the paths, requests and responses in each line of its input. Responses are lists of pieces in Base64.

import { createInterface } from "node:readline";

import { Tally } from "../../clients/js/src/models/counts.js";
import { isMetered, readRequest } from "../../clients/js/src/models/requests.js";

function responseOf(pieces) {
  const tally = new Tally();
  const passed = pieces.map((piece, index) => tally.read(Buffer.from(piece, "base64"), index === pieces.length - 1));
  return { outline: tally.outline(), passed: Buffer.concat(passed).toString("base64") };
}

for await (const line of createInterface({ input: process.stdin })) {
  const { paths = [], requests = [], responses = [] } = JSON.parse(line);
  console.log(JSON.stringify({ paths: paths.map((path) => isMetered("POST", path)), requests: requests.map((one) => readRequest(one).outline), responses: responses.map(responseOf) }));
}
