// Wrong addresses, keys and certificates. tests/clients/test_javascript.py starts the server, and makes the certificate.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { test } from "node:test";
import { Client } from "tallymark";

const { TALLYMARK_URL: url, CERTIFICATES: folder } = process.env;
const key = "tm_wrong";

/** Returns the message of a call's first failure. */
async function failureAt(address, options) {
  const client = new Client(address, { timeoutMs: 1, fetch: (path, request) => fetch(path, { ...request, signal: null }), ...options });
  return (await client.query("acme", "calls").catch((error) => error)).message;
}

async function listening(server) {
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${server.address().port}`;
}

test("a key that would leave the machine unencrypted earns one warning", (context) => {
  const { mock } = context.mock.method(console, "warn", () => {});
  const warningsAfter = (address, options) => {
    new Client(address, { fetch: assert.fail, ...options });
    return mock.calls.length;
  };
  assert.equal(warningsAfter(["localhost:7080", "http://127.0.0.2", "[::1]:7080", "https://usage.test"], { key }), 0);
  assert.equal(warningsAfter("http://usage.test"), 0);
  assert.equal(warningsAfter("http://usage.test", { key, tls: false }), 0);
  assert.equal(warningsAfter(["localhost", "localhost.usage.test"], { key }), 1);
  assert.equal(warningsAfter("http://usage.test", { key }), 1);
  assert.match(mock.calls[0].arguments[0], /localhost.usage.test unencrypted.*tls: false/);
  assert.throws(() => warningsAfter("usage.test", { tls: true }), /https:/);
  assert.throws(() => warningsAfter("https://usage.test", { tls: false }), /always encrypted/);
});

test("a client without a key names the option", async () => {
  assert.match(await failureAt(url), /the option `key`/);
  assert.doesNotMatch(await failureAt(url, { key }), /the option/);
});

test("plain HTTP at a proxy with TLS", async () => {
  for (const status of [301, 308, 400, 404]) {
    const address = await listening(http.createServer((_, response) => response.writeHead(status, { Connection: "close" }).end()));
    assert.equal((await failureAt(address)).includes("https://"), status !== 404);
  }
});

test("TLS at a plain port, and a private authority", async () => {
  const secure = await listening(https.createServer({ cert: readFileSync(`${folder}/127.0.0.1.pem`), key: readFileSync(`${folder}/127.0.0.1-key.pem`) }));
  for (const [address, advice] of [[url.replace("http:", "https:"), /doesn't speak TLS/], [`https://${secure}`, /NODE_EXTRA_CA_CERTS/]]) {
    const failure = await fetch(address).catch((error) => error); // first, so that the client's timeout can't win
    assert.match(await failureAt(address, { fetch: () => Promise.reject(failure) }), advice);
  }
});
