// Middleware that meters the requests of an Express application. It uses only what Node's own request and response have.

import { checkNone, invalid, UnavailableError } from "./errors.js";

/** Responds with a problem document (RFC 9457). */
function refuse(response, status, detail, retryAfter = null) {
  response.statusCode = status;
  response.setHeader("Content-Type", "application/problem+json");
  if (retryAfter !== null) response.setHeader("Retry-After", String(retryAfter));
  response.end(JSON.stringify({ status, detail }));
}

export function metering(client, { account: accountOf, take, track, timeoutMs = 250, otherwise = true, ...others } = {}) {
  checkNone(others);
  if (typeof accountOf !== "function") throw invalid("account is a function that returns the account of a request");
  if (take === track) throw invalid("name a metric as take or as track, not as both: a take also stores its event");
  if (typeof otherwise !== "boolean") throw invalid("otherwise is true or false");

  /** Returns whether a request may be served; if not, it has its response. */
  async function admit(account, response) {
    let taken;
    try {
      taken = await client.take(account, take, 1, { local: true, timeoutMs });
    } catch (error) {
      if (!(error instanceof UnavailableError)) throw error;
      if (otherwise) client.track({ account, metric: take, value: 1, id: error.id }); // the take may be stored: with its id, it counts once
      else refuse(response, 503, "the limit can't be checked at present");
      return otherwise;
    }
    if (taken.reason === "no_feature") throw invalid(`${take} draws on no feature: pass it as track, not as take`);
    if (!taken.allowed) refuse(response, 429, taken.message, taken.retryAfter);
    return taken.allowed;
  }

  return async (request, response, next) => {
    let account;
    try {
      account = await accountOf(request) ?? null;
    } catch (error) {
      next(error);
      return;
    }
    try {
      if (account !== null && take !== undefined && !await admit(account, response)) return;
      if (account !== null && track !== undefined) client.track({ account, metric: track, value: 1 });
    } catch (cause) {
      // Express would give the customer the error's `status`, such as the 401 of a missing Tallymark key.
      next(new Error(`the request can't be metered: ${cause.message}`, { cause }));
      return;
    }
    next();
  };
}
