// Takes that the server decides, and what becomes of them if it doesn't answer.

import { newId } from "./documents.js";
import { errandText, eventText } from "./entries.js";
import { IngestError, invalid, UnavailableError } from "./errors.js";
import { canRefund, newRefundable, TAKE_ID_PREFIX } from "./refunds.js";

const UNCHECKED = "tallymark.unchecked"; // a property of events that `otherwise` has allowed
const REPORT_MS = 1_000; // between two reports of such takes

const unanswered = (allowed) => ({ allowed, left: null, resetsAt: null, reason: null, over: "0", cap: null, capLeft: null, message: "", retryAfter: null, isUnanswered: true });

export class Takes {
  unchecked = 0; // takes that `otherwise` has allowed
  #localTakes;
  #tracker;
  #post;
  #onError;
  #unreported = new Map(); // such takes since the last report, by metric
  #timer; // holds the next report back
  #lastRefund = 0; // its sequence number in the queue

  constructor(localTakes, tracker, post, onError) {
    this.#localTakes = localTakes;
    this.#tracker = tracker;
    this.#post = post;
    this.#onError = onError;
  }

  /** Has the server decide a take. `refundable` has the take's id and its secret, if the caller wants to be able to refund it. */
  async ask(event, { local, otherwise, refundable, timeoutMs }) {
    const { account, metric } = event;
    const hasOwnId = event.id === undefined;
    if (otherwise === false && !hasOwnId) throw invalid("otherwise: false can't take back a take with your id: leave otherwise out, and repeat the take after an error");
    if (otherwise !== undefined && hasOwnId && canRefund()) refundable ??= await newRefundable();
    const document = { ...event, id: event.id ?? refundable?.id ?? (local || otherwise ? TAKE_ID_PREFIX : "") + newId() };
    let refusal; // the first answer, if the client asks again after its shares or its refunds are back
    const post = async () => (refusal = await this.#post(document, timeoutMs));
    const hadRefunds = !this.#tracker.isSettled(this.#lastRefund);
    try {
      const taken = await this.#localTakes.askBesideShares(account, metric, post, timeoutMs);
      return hadRefunds && taken.reason === "limit_reached" && await this.#tracker.waitSettled(this.#lastRefund, timeoutMs) ? await post() : taken;
    } catch (error) {
      if (otherwise === undefined || !(error instanceof UnavailableError)) throw error;
      const withdraw = () => refundable && !error.isUnsent && this.#tracker.leave(errandText("refund", { account, metric, secret: refundable.secret }));
      if (refusal || !otherwise) {
        withdraw();
        return refusal ?? unanswered(false);
      }
      try {
        // An event with the caller's id stays as it is, because the caller may send it again.
        this.#tracker.add(hasOwnId ? eventText({ ...document, properties: { ...event.properties, [UNCHECKED]: "true" } }, document.id) : eventText(document, document.id, false));
      } catch (cause) {
        withdraw();
        throw cause;
      }
      this.unchecked++;
      this.#unreported.set(metric, (this.#unreported.get(metric) ?? 0) + 1);
      if (!this.#timer) this.#report();
      return unanswered(true);
    }
  }

  /** Queues the refund of a take. */
  refund(account, metric, secret) {
    this.#lastRefund = this.#tracker.add(errandText("refund", { account, metric, secret }));
  }

  close() {
    clearTimeout(this.#timer);
    this.#report();
  }

  /** Reports the unchecked takes. Later ones are summed up each second. */
  #report() {
    const counts = this.#unreported;
    [this.#unreported, this.#timer] = [new Map(), counts.size ? setTimeout(() => this.#report(), REPORT_MS) : undefined];
    for (const [metric, count] of counts) {
      this.#onError(new IngestError(`${count} takes of ${metric} were allowed unchecked, because the server didn't answer in time: they count`, { events: [], code: "unchecked" }));
    }
  }
}
