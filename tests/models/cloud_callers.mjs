// Calls the stand-in for the clouds through each provider's package, for an account with the package's name. All credentials are made up, so
// that no package looks for any.

import assert from "node:assert/strict";

import { createGoogleGenerativeAI } from "@ai-sdk/google";
import { AnthropicBedrock } from "@anthropic-ai/bedrock-sdk";
import { AnthropicVertex } from "@anthropic-ai/vertex-sdk";
import { generateText, streamText } from "ai";
import { billedTo, Client, LimitReachedError } from "tallymark";

const { TALLYMARK_URL, CLOUDS_URL, CLAUDE, GEMINI, SECRET, ANSWER } = process.env;
const client = new Client(TALLYMARK_URL, { onError: assert.ifError });
const options = { baseURL: CLOUDS_URL, fetch: client.meteredFetch("ai", { timeoutMs: 30_000 }) };
const authClient = { getRequestHeaders: async () => new Headers({ authorization: `Bearer ${SECRET}` }) };
const bedrock = new AnthropicBedrock({ ...options, apiKey: null, awsRegion: "us-east-1", awsAccessKey: SECRET, awsSecretKey: SECRET });
const vertex = new AnthropicVertex({ ...options, projectId: "p", region: "global", authClient });
const messages = [{ role: "user", content: "Grüezi" }];

async function* claude(provider, stream) {
  const answer = await provider.messages.create({ model: CLAUDE, messages, max_tokens: 500, stream });
  if (stream) for await (const event of answer) yield event.delta?.text ?? "";
  else yield answer.content[0].text;
}

async function* google(stream) {
  const hangUp = new AbortController();
  const model = createGoogleGenerativeAI({ ...options, apiKey: SECRET })(GEMINI);
  const asked = { model, messages, maxOutputTokens: 500, abortSignal: hangUp.signal, onError() {} };
  if (!stream) return yield (await generateText(asked)).text;
  try {
    for await (const part of streamText(asked).fullStream) {
      if (part.type === "error") throw part.error;
      if (part.type === "text-delta") yield part.text;
    }
  } finally {
    hangUp.abort();
  }
}

const textOf = (account, pieces) => billedTo(account, async () => {
  let text = "";
  for await (const piece of pieces) text += piece;
  return text;
});

const scenes = {
  async whole(name, ask) {
    for (const stream of [false, true]) {
      assert.equal(await textOf(name, ask(stream)), ANSWER);
      await assert.rejects(textOf("broke", ask(stream)), LimitReachedError);
    }
  },
  hangUp: (name, ask) => billedTo(name, async () => {
    for await (const _ of ask(true)) break;
  }),
};

for (const [name, ask] of Object.entries({ google, bedrock: (stream) => claude(bedrock, stream), vertex: (stream) => claude(vertex, stream) })) await scenes[process.argv[2]](name, ask);
for (const provider of [bedrock, vertex]) assert.equal((await provider.messages.countTokens({ model: CLAUDE, messages })).input_tokens, 7); // without an account
assert.equal(await client.close({ callsTimeoutMs: Infinity }), true);
