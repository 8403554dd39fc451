// Sends a test event to this server: by a click, or as a snippet for a shell or a program.

import { SERVER, key } from "../common/api.js";
import { h, link } from "../common/elements.js";
import { choicesOf } from "../common/names.js";
import { asking, changing } from "../common/parts.js";

const ACCOUNT = "test-customer";
const FIRST = { code: "api_calls", aggregation: "count", period: "calendar" };

/** Returns the requests that make an event, each a path and a document. The first one creates a metric where there is none. */
const requestsOf = (code) => [...(code ? [] : [["/v1/metrics", FIRST]]), ["/v1/events", { account: ACCOUNT, metric: code || FIRST.code, value: 1 }]];

const spaced = (body) => JSON.stringify(body, null, 1).replace(/\n */g, " ").replace("{ ", "{").replace(" }", "}");

// The documents have codes of metrics and no other text of users, and a code has no quotes. The key itself is never shown.
const LANGUAGES = {
  curl: (requests, hasKey) => requests.map(([path, body]) => `curl ${SERVER}${path}${hasKey ? ' -H "Authorization: Bearer $TALLYMARK_KEY"' : ""} -d '${spaced(body)}'`),
  Python: (requests, hasKey) => [`import json${hasKey ? ", os" : ""}`, "from urllib.request import Request, urlopen", "",
    ...requests.map(([path, body]) => `urlopen(Request("${SERVER}${path}", json.dumps(${spaced(body)}).encode()${hasKey ? ', {"Authorization": "Bearer " + os.environ["TALLYMARK_KEY"]}' : ""}))`)],
  JavaScript: (requests, hasKey) => requests.map(([path, body]) =>
    `await fetch("${SERVER}${path}", {method: "POST", ${hasKey ? 'headers: {Authorization: "Bearer " + process.env.TALLYMARK_KEY}, ' : ""}body: JSON.stringify(${spaced(body)})});`),
};

/** Returns the question whether to send the event. */
function planOf(code) {
  const [id, metric] = [`test ${Date.now()}`, code || FIRST.code];
  return {
    says: `${code ? "One" : `The metric ${metric} is created, and one`} event of ${metric} with the value 1 counts for the account ${ACCOUNT}.`,
    work: async () => {
      for (const [path, body] of requestsOf(code)) await changing("POST", path, body.metric ? { ...body, id } : body);
    },
    done: () => ["The event is stored: ", link(["accounts", ACCOUNT], "see its total"), ". "],
    undo: () => changing("POST", "/v1/events/void", { account: ACCOUNT, metric, id, reason: "a test" }),
  };
}

/** Returns the snippets and the form that send an event. */
export function testEvent(metrics) {
  const codes = metrics.filter((one) => !one.source?.metric && one.unique_type !== "string").map(({ code }) => code);
  const text = h("code");
  let language = "curl";
  const choices = Object.keys(LANGUAGES).map((name) => h("button", { type: "button", class: "chip", click: () => write(name) }, name));
  const send = asking(codes.length ? [["code", "Metric", { options: choicesOf("metric", codes), input: () => write(language) }]] : [], "Send it from here", ({ code }) => planOf(code));
  function write(name) {
    language = name;
    choices.forEach((one) => one.setAttribute("aria-pressed", one.textContent === name));
    text.replaceChildren(LANGUAGES[name](requestsOf(send.elements.code?.value), Boolean(key.get())).join("\n"));
  }
  write(language);
  return [h("div", { class: "row chips" }, choices), h("pre", {}, text), send];
}
