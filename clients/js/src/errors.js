// The errors of the client. Programs decide by the class, or by `code`.

/** A request that the server has refused, or an argument that no server would take. */
export class TallymarkError extends Error {
  name = "TallymarkError";

  constructor(message, { code, status, problem, cause } = {}) {
    super(message, { cause });
    this.code = code;
    this.status = status;
    this.problem = problem;
  }
}

/** No server has answered in time. A write may have happened, so its repeat needs the error's `id` or `idempotencyKey`. */
export class UnavailableError extends TallymarkError {
  name = "UnavailableError";
}

/** Events whose outcome is not known. `events` has them with their ids, so that they can be sent again. */
export class IngestError extends TallymarkError {
  name = "IngestError";

  constructor(message, { events, rejected = [], ...details }) {
    super(message, details);
    this.events = events;
    this.rejected = rejected;
  }
}

/** Too many events wait in the client, which has taken none of `events`. */
export class BackpressureError extends IngestError {
  name = "BackpressureError";
}

/** The outbox, or without one the memory for tracked events, is full. `events` has the event that is not tracked. */
export class OutboxFullError extends BackpressureError {
  name = "OutboxFullError";
}

/** The account has too little left for a reservation, or a cap refuses it. */
export class LimitReachedError extends TallymarkError {
  name = "LimitReachedError";

  constructor(message, left, { cap = null, capLeft = null, retryAfter = null } = {}) {
    super(message, { code: "limit_reached" });
    this.left = left;
    this.cap = cap;
    this.capLeft = capLeft;
    this.retryAfter = retryAfter;
  }
}

/** Returns the error for a wrong argument. */
export const invalid = (message) => new TallymarkError(message, { code: "invalid_argument" });

/** Refuses options that a method doesn't have: a misspelt one would be ignored. */
export function checkNone(others) {
  const [name] = Object.keys(others);
  if (name !== undefined) throw invalid(`there is no option ${name}`);
}
