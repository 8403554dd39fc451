export { Client } from "./client.js";
export { BackpressureError, IngestError, LimitReachedError, TallymarkError, UnavailableError } from "./errors.js";
