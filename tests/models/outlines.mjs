// Prints what the JavaScript client makes of the paths, requests and responses on its input. Responses are lists of pieces in Base64.

import { text } from "node:stream/consumers";

import { Tally } from "../../clients/js/src/model_counts.js";
import { isMetered, readRequest } from "../../clients/js/src/model_requests.js";

function responseOf(pieces) {
  const tally = new Tally();
  const passed = pieces.map((piece, index) => tally.read(Buffer.from(piece, "base64"), index === pieces.length - 1));
  return { outline: tally.outline(), passed: Buffer.concat(passed).toString("base64") };
}

const { paths = [], requests = [], responses = [] } = JSON.parse(await text(process.stdin));
console.log(JSON.stringify({ paths: paths.map((path) => isMetered("POST", path)), requests: requests.map((one) => readRequest(one).outline), responses: responses.map(responseOf) }));
