// Middleware that meters the requests of an Express application. It uses only what Node's own request, response and server have.

import { checkNone, IngestError, invalid } from "./errors.js";
import { newRefundable, REFUND, REFUNDABLE, REPORT } from "./refunds.js";

const SERVER_ERROR = 500; // the lowest status that `refundErrors` refunds
const BODY_HEADERS = ["content-length", "content-encoding", "transfer-encoding"]; // which a preflight's response loses

/** Returns the response to a refused take: a problem document (RFC 9457). */
function refusalOf({ reason, message, retryAfter }) {
  const [status, detail, seconds] = reason === null ? [503, "the limit can't be checked at present", 1] : [429, message, retryAfter];
  return { status, headers: { "Content-Type": "application/problem+json", ...(seconds !== null && { "Retry-After": String(seconds) }) }, body: JSON.stringify({ status, detail }) };
}

/** Returns a request's account, or null. Frameworks give an anonymous user an empty name. */
async function meteredAccount(accountOf, request) {
  const account = await accountOf(request) ?? "";
  return account === "" ? null : account;
}

const isPreflight = ({ method, headers }) => method === "OPTIONS" && headers.origin !== undefined && headers["access-control-request-method"] !== undefined;

/** Lets the application answer without a body: anybody can make a request look like a preflight. */
function preflight({ headers }, response, next) {
  if ((headers["content-length"] ?? "0") !== "0" || headers["transfer-encoding"] !== undefined) {
    response.statusCode = 400; // no browser sends a body, and the application would work on it for nothing
    response.end();
    return;
  }
  const { writeHead, end } = response;
  response.writeHead = (status, ...more) => {
    const given = more.find((one) => one && typeof one === "object") ?? {};
    const flat = Array.isArray(given) ? given.flat() : Object.entries(given).flat();
    for (let at = 0; at < flat.length; at += 2) response.setHeader(flat[at], flat[at + 1]);
    for (const name of BODY_HEADERS) response.removeHeader(name);
    if (status !== 204) response.setHeader("Content-Length", "0");
    return writeHead.call(response, status);
  };
  response.write = (...given) => {
    if (typeof given.at(-1) === "function") queueMicrotask(given.at(-1));
    return true;
  };
  response.end = (...given) => end.call(response, ...given.filter((one) => typeof one === "function"));
  next();
}

/** Returns a function that calls `conclude` with its first status. If the reader hangs up before, that status is 200. */
function concluding(connection, conclude, onError) {
  let isOpen = true;
  const once = (status) => {
    const wasOpen = isOpen;
    isOpen = false;
    if (wasOpen) conclude(status);
  };
  const hangUp = () => {
    try {
      once(200);
    } catch (error) {
      onError(error);
    }
  };
  if (connection.destroyed) hangUp();
  else connection.once("close", hangUp);
  return once;
}

/** Passes a response's status to `conclude` before it is sent. */
function onStatus(response, conclude, onError) {
  const [once, { writeHead }] = [concluding(response, conclude, onError), response];
  response.writeHead = (status, ...more) => {
    once(status);
    return writeHead.call(response, status, ...more);
  };
}

/** Does the same for a handshake, whose status line the application writes to the socket itself. */
function onHandshakeStatus(socket, conclude, onError) {
  const once = concluding(socket, conclude, onError);
  for (const name of ["write", "end"]) {
    const original = socket[name];
    socket[name] = (...given) => {
      for (const wrapped of ["write", "end"]) delete socket[wrapped];
      once(Number(/^HTTP\/1\.\d (\d{3})/.exec(String(given[0]))?.[1] ?? 101));
      return original.apply(socket, given);
    };
  }
}

export function metering(client, { account: accountOf, take, track, otherwise = true, timeoutMs = otherwise ? 250 : 1_000, refundErrors = false, websockets = false, ...others } = {}) {
  checkNone(others);
  if (typeof accountOf !== "function") throw invalid("account is a function that returns the account of a request");
  if (take === track) throw invalid("name a metric as take or as track, not as both: a take also stores its event");
  for (const [name, value] of Object.entries({ otherwise, refundErrors })) if (typeof value !== "boolean") throw invalid(`${name} is true or false`);
  const { server, account: accountOfHandshake, ...unknown } = websockets || {};
  if (websockets !== false && (typeof server !== "object" || typeof server?.listen !== "function" || typeof accountOfHandshake !== "function")) {
    throw invalid("websockets is { server, account }: Node passes no handshake to Express and its middleware, so give your http.Server, and a function that finds a handshake's account from its headers");
  }
  checkNone(unknown);

  /** Takes for a request. Returns its `refusal`, or else the function that learns its status and counts it. */
  async function admit(account) {
    const refundable = refundErrors && take !== undefined ? await newRefundable() : undefined;
    if (take !== undefined) {
      const taken = await client.take(account, take, 1, { local: true, timeoutMs, otherwise, [REFUNDABLE]: refundable });
      if (taken.reason === "no_feature") throw invalid(`${take} draws on no feature: pass it as track, not as take`);
      if (!taken.allowed) return { refusal: refusalOf(taken) };
    }
    const conclude = (status) => {
      if (status < SERVER_ERROR) {
        if (track !== undefined) client.track({ account, metric: track, value: 1 });
        return;
      }
      try {
        if (refundable) client[REFUND](account, take, refundable);
      } catch (cause) { // the application's own error says more
        client[REPORT](new IngestError(`a failed request of ${account} isn't refunded: ${cause.message}`, { events: [], code: cause.code, cause }));
      }
    };
    return { conclude };
  }

  if (websockets) {
    const { emit } = server;
    const handshake = async (request, socket, head) => {
      socket.on("error", () => socket.destroy()); // Node has given the socket up
      const refuse = ({ status, headers, body }) => socket.end(`HTTP/1.1 ${status} \r\n${Object.entries(headers).map((pair) => `${pair.join(": ")}\r\n`).join("")}Connection: close\r\n\r\n${body}`, () => socket.destroy());
      try {
        const account = await meteredAccount(accountOfHandshake, request);
        const { refusal, conclude } = account === null ? {} : await admit(account);
        if (refusal) return refuse(refusal);
        if (conclude && refundErrors) onHandshakeStatus(socket, conclude, (error) => client[REPORT](error));
        else conclude?.(101);
      } catch (error) {
        client[REPORT](error);
        return refuse({ status: SERVER_ERROR, headers: {}, body: "" });
      }
      return emit.call(server, "upgrade", request, socket, head);
    };
    server.emit = (name, ...given) => (name === "upgrade" ? Boolean(handshake(...given)) : emit.call(server, name, ...given));
  }

  return async (request, response, next) => {
    if (isPreflight(request)) return preflight(request, response, next);
    let account;
    try {
      account = await meteredAccount(accountOf, request);
    } catch (error) {
      return next(error);
    }
    if (account === null) return next();
    try {
      const { refusal, conclude } = await admit(account);
      if (refusal) {
        response.statusCode = refusal.status;
        for (const [name, value] of Object.entries(refusal.headers)) response.setHeader(name, value);
        return void response.end(refusal.body);
      }
      if (refundErrors) onStatus(response, conclude, (error) => client[REPORT](error));
      else conclude(200);
    } catch (cause) {
      // Express would give the customer the error's `status`, such as the 401 of a missing Tallymark key.
      return next(new Error(`the request can't be metered: ${cause.message}`, { cause }));
    }
    return next();
  };
}
