export { Client } from "./client.js";
export { BackpressureError, IngestError, LimitReachedError, OutboxFullError, TallymarkError, UnavailableError } from "./errors.js";
export { metering } from "./express.js";
export { billedTo } from "./models/payers.js";
