// The model calls that a client has begun and not yet settled, for which `close` waits.

import { invalid } from "../errors.js";
import { pause } from "../requests.js";

/** One attempt of a provider's client, from before its reservation until its settlement. */
export class OpenCall {
  #aborting = new AbortController();
  #finish = () => {};
  /** @type {(() => Promise<unknown>) | undefined} Queues the settlement before it returns, and never fails. Undefined until the call is reserved. */
  settle;
  #hasEnded = false;
  /** @type {Promise<void>} */
  ended = new Promise((done) => {
    this.#finish = done;
  });

  /** @param {AbortSignal | null | undefined} signal the caller's */
  constructor(signal) {
    const abort = () => this.abort(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    this.ended.then(() => signal?.removeEventListener("abort", abort));
  }

  /** For the request to the provider. */
  get signal() {
    return this.#aborting.signal;
  }

  /**
   * Hangs up on the provider, and settles what is known. A call that is still being reserved ends when the server has answered.
   * @param {unknown} reason
   */
  abort(reason) {
    this.#aborting.abort(reason);
    if (this.settle) this.end();
  }

  /** Settles the call once. */
  end() {
    if (!this.#hasEnded) Promise.resolve(this.settle?.()).then(this.#finish);
    this.#hasEnded = true;
    return this.ended;
  }
}

export class OpenCalls {
  /** @type {Set<OpenCall>} */
  #calls = new Set();
  #isClosed = false;

  /**
   * Returns a new call, which the caller must end.
   * @param {AbortSignal | null | undefined} signal
   */
  begin(signal) {
    if (this.#isClosed) throw invalid("the client is closed");
    const call = new OpenCall(signal);
    this.#calls.add(call);
    call.ended.then(() => this.#calls.delete(call));
    return call;
  }

  /**
   * Refuses new calls, and waits for the open calls. Then it aborts those that are left, or the rest of their answers would be free.
   * @param {number} callsTimeoutMs
   */
  async close(callsTimeoutMs) {
    this.#isClosed = true;
    await this.waitEnded(callsTimeoutMs);
    for (const call of this.#calls) call.abort(invalid(`the client is closed, and this model call hasn't ended within callsTimeoutMs, ${callsTimeoutMs}`));
  }

  /** @param {number} timeoutMs */
  async waitEnded(timeoutMs) {
    if (!this.#calls.size) return;
    const waiting = new AbortController();
    await Promise.race([Promise.all([...this.#calls].map((call) => call.ended)), pause(timeoutMs, waiting.signal)]);
    waiting.abort();
  }
}
