/** An account's name, such as "acme", or its number. */
export type Account = string | number | bigint;

/** An amount in the metric's units. A number is rounded to the metric's `decimals`; without them it must be whole but for the noise of floats. Text and BigInts are exact, and must fit. */
export type Amount = number | string | bigint;

/** An amount in an answer: text such as "45.5", which is never rounded. */
export type Exact = string;

/** A Date, or text such as "2026-11-03T10:00:00Z". */
export type Instant = Date | string;

export type Properties = Record<string, string | number | boolean>;

export interface ClientOptions {
  /** A key, or a customer's token. */
  key?: string | undefined;
  /** For a call, with its repeats. Default: 30 seconds. */
  timeoutMs?: number | undefined;
  /** For how long `record` tries to store an event. Default: 10 minutes. */
  recordTimeoutMs?: number | undefined;
  /** For how long an event waits for others to share its request. Default: 5. */
  lingerMs?: number | undefined;
  /** The memory for waiting events. Default: 64 MiB, some 100,000 events. */
  pendingBytesMax?: number | undefined;
  /** Gets each failure of `record`. Default: `console.error`. */
  onError?: ((error: IngestError) => void) | undefined;
  /** In place of the global `fetch`. */
  fetch?: typeof fetch | undefined;
}

/** One fact of usage. */
export interface Event {
  account: Account;
  metric: string;
  /** A count needs none. For distinct values it is the value itself. */
  value?: Amount | undefined;
  /** Default: the time of the call; for an event with an id, the time of storing. */
  time?: Instant | undefined;
  /** An id counts once for an account and a metric, within 35 days. Without one, only the client's own repeats are recognised. */
  id?: string | undefined;
  properties?: Properties | undefined;
  /** For metrics that count distinct values. */
  operation?: "add" | "remove" | undefined;
}

/** An event that is not stored. Sending it again can't help. */
export interface Rejection {
  /** Its place among the call's events. */
  index: number;
  /** Such as "unknown_metric", "period_sealed" or "conflict". */
  code: string;
  message: string;
  event: Event;
}

export interface Receipt {
  /** Whether every event is on disk, from this call or an earlier one. A rejection throws nothing. */
  ok: boolean;
  nEvents: number;
  rejected: Rejection[];
}

/** From `start` to `end`, which is excluded; null: for ever. */
export interface Period {
  start: string;
  end: string | null;
}

export interface Range {
  /** The "current" (default) or "last" billing period, "month", "last-month", "all", or a month such as "2026-11". */
  period?: "current" | "last" | "month" | "last-month" | "all" | `${number}-${number}` | undefined;
  /** In place of a period: an instant, or a date in the metric's zone. */
  from?: Instant | undefined;
  /** The end, excluded. */
  to?: Instant | undefined;
  /** Only events with one of these values of each dimension. */
  filters?: Record<string, string | string[]> | undefined;
}

export type Unit = "minute" | "hour" | "day" | "month";

export interface Totals {
  /** Null without events, for max, min, latest and average. */
  total: Exact | null;
  /** Of events. */
  count: number;
  /** Of a metric over time: the amount at the end, or now. */
  amount?: Exact;
  average?: Exact;
}

export interface Usage extends Totals {
  metric: string;
  account?: string;
  period: Period;
  /** Of all accounts together: how many have usage. */
  accounts?: number;
  lastEventAt: string | null;
}

export interface BreakdownRow extends Totals {
  /** By dimension the value; null: the property is missing; `{other: true}`: values that the metric doesn't declare. */
  group: Record<string, string | null | { other: true }>;
  period?: Period;
}

export interface Taken {
  /** Whether the event is stored. */
  allowed: boolean;
  /** Null: as much as the account likes. */
  left: Exact | null;
  over: Exact;
  resetsAt: string | null;
  reason: "limit_reached" | "no_feature" | null;
}

export type Limit = "hard" | "soft";
export type Every = "day" | "month" | "year";

export interface Entitlement {
  account: string;
  feature: string;
  allowed: boolean;
  /** Null: as much as the account likes. */
  left: Exact | null;
  used: Exact;
  /** By reservations. */
  held: Exact;
  overage: Exact;
  resetsAt: string | null;
  asOf: string;
  limit: Limit;
  maxOverage: Exact | null;
}

export interface HoldOptions {
  /** Any process can settle the reservation by its id. */
  id?: string | undefined;
  /** After which the reservation ends by itself. Default: 600. */
  seconds?: number | undefined;
}

export interface Held {
  id: string;
  /** Beside the reservation. */
  left: Exact | null;
  expiresAt: string | null;
}

export interface Reservation extends Held {
  /** Reports usage by metric. Several reports add up. */
  use(used: Record<string, Amount>): void;
}

/** A total that has reached a threshold, or an account that has reached a mark of a feature. */
export interface Alert {
  id: string;
  account: string;
  metric: string;
  threshold: string;
  thresholdValue: Exact;
  value: Exact;
  period: Period;
  triggeredAt: string;
  feature?: string;
  used?: Exact;
  included?: Exact | null;
  left?: Exact | null;
}

export interface AlertChoice {
  account?: Account | undefined;
  metric?: string | undefined;
  /** Only alerts that were raised from then on. */
  from?: Instant | undefined;
  /** Where an earlier page or subscription has ended. Default: at the first alert. */
  cursor?: string | undefined;
  signal?: AbortSignal | undefined;
}

export interface CallOptions {
  /** For the call, with its repeats. Default: the client's. */
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

export interface WriteOptions extends CallOptions {
  /** Calls with the same key and content have the effect of one, for a day. Default: a new key, which an error tells. */
  idempotencyKey?: string | undefined;
}

/** An event as it was stored. */
export interface StoredEvent {
  account: string;
  metric: string;
  value: Exact;
  time: string;
  storedAt: string;
  id: string | null;
  properties: Record<string, string>;
  operation: string;
  /** Partition and offset, such as "3:17". */
  place: string;
  load?: string;
  voided?: boolean;
  /** The correction that has voided it. */
  correction?: string;
  /** It is a copy of an event of this metric. */
  copyOf?: string;
}

/** Names one event, by its `id` or its `place`. */
export interface VoidOptions extends WriteOptions {
  id?: string | undefined;
  place?: string | undefined;
  reason?: string | undefined;
}

/** What is left out stays as it was. */
export interface AmendOptions extends VoidOptions {
  value?: Amount | undefined;
  time?: Instant | undefined;
  /** Null takes a property away. */
  properties?: Record<string, string | number | boolean | null> | undefined;
}

export interface Voided {
  event: StoredEvent;
  reason: string;
  /** False: an earlier call had voided it. */
  isNew: boolean;
  /** Other metrics that still count their copy of the event. */
  keptBy?: string[];
}

/** Events of a `period`, which has no default, or of `from` and `to`. They are voided, unless `value`, `factor` or `properties` say how they are amended. */
export interface EventChoice extends Omit<Range, "filters"> {
  /** By property its value, or several values. */
  where?: Record<string, string | string[]> | undefined;
  idPrefix?: string | undefined;
  /** Only events of this load; "": of no load. */
  load?: string | undefined;
  /** Only events that equal an earlier one in all but their ids. */
  repeats?: boolean | undefined;
  value?: Amount | undefined;
  /** Such as "1000" or "1/1000". No value is rounded. */
  factor?: string | undefined;
  /** Null takes a property away. */
  properties?: Record<string, string | number | boolean | null> | undefined;
}

/** An account's total in a billing period, without and with a correction. */
export interface TotalChange {
  account: string;
  metric: string;
  period: Period;
  before: Exact | null;
  after: Exact | null;
  difference: Exact;
  /** By how many events the total grows. */
  events: number;
  /** True: the total stays, and the change is an adjustment. */
  isSealed: boolean;
}

/** A total for some dimension values. */
export interface GroupTotal {
  group: Record<string, string | null | { other: true }>;
  total: Exact | null;
}

/** An account's month of a feature: `included` and `over` add up to `used`. */
export interface FeatureShare {
  account: string;
  period: Period;
  used: Exact;
  included: Exact;
  over: Exact;
}

/** An account's quantities for one of its billing periods. `accounts` has what each of several joined accounts adds to a line. */
export interface Bill {
  account: string;
  /** In which the period ends, such as "2026-11". */
  month: string;
  period: Period;
  state: "running" | "ended" | "closed";
  closedAt: string | null;
  /** An operation or a recount is under way: read the bill again. */
  isChanging: boolean;
  usage: { metric: string; period: Period; total: Exact | null; count: number; groups: GroupTotal[] | null;
    accounts: { account: string; total: Exact | null; count: number }[] }[];
  features: (FeatureShare & { feature: string; overHardLimit: Exact; accounts: FeatureShare[] })[];
  /** Changes of earlier bills. For a feature, the difference is that of its overage. */
  adjustments: (TotalChange & { id: string; feature: string | null; included: Exact; overHardLimit: Exact; groups: GroupTotal[] | null;
    correction: string; isRevert: boolean })[];
}

/** What a closing has done. */
export interface Closed {
  closed: number;
  closedBefore: number;
  /** These stay open. */
  running: number;
  /** By account, why its bill can't be made and stays open. */
  unanswered: Record<string, string>;
}

/** What a correction would change, or has changed. */
export interface CorrectionEffect {
  events: number;
  /** Of these, the events that another correction has taken out. */
  outAlready: number;
  /** At most 1,000 of each partition; `changeCount` counts all. */
  changes: TotalChange[];
  changeCount: number;
  examples: StoredEvent[];
  /** For `repeats`: by example, the event that it repeats. */
  firsts: StoredEvent[];
  /** In which the chosen events are timed. */
  period: Period;
  /** By partition, the offset below which events are covered. */
  until: Record<string, number>;
  /** False: an earlier call had done all the work. */
  isNew: boolean;
}

/** What `apply` takes. It can be kept as JSON. */
export interface CorrectionPreview extends CorrectionEffect {
  metric: string;
  choice: EventChoice & { account: string | null };
}

export interface Correction {
  name: string;
  kind: "void" | "amend";
  /** "incomplete": it was cut off, and the same `apply` finishes it. */
  state: "in_force" | "reverted" | "incomplete";
  ofAllAccounts: boolean;
  events: number;
  period: Period;
  reason: string;
  author: string;
  createdAt: string | null;
  revertedAt: string | null;
}

export interface Metric {
  code: string;
  /** Default: "count". */
  aggregation?: "count" | "sum" | "max" | "min" | "latest" | "average" | "count_unique" | "time_sum" | "time_average" | undefined;
  decimals?: number | null | undefined;
  dimensions?: { key: string; values?: string[] | undefined }[] | undefined;
  thresholds?: { code: string; value: Amount; recurring?: boolean | undefined; retired?: boolean | undefined }[] | undefined;
  /** Default: "30-days". */
  period?: "30-days" | "calendar" | "day" | "year" | "lifetime" | undefined;
  billingCycleDay?: number | undefined;
  timeZone?: string | undefined;
  uniqueType?: "uint64" | "int64" | "string" | undefined;
  /** So long after its end a billing period is sealed. */
  graceSeconds?: number | null | undefined;
  retainRawDays?: number | null | undefined;
  description?: string | undefined;
  source?: {
    type?: string | undefined;
    value?: string | null | undefined;
    dimensions?: Record<string, string> | undefined;
    metric?: string | undefined;
    account?: string | undefined;
    where?: Record<string, string[]> | undefined;
  } | null | undefined;
  timeUnit?: "second" | "minute" | "hour" | "day" | "calendar_day" | "calendar_month" | undefined;
  endsWithPeriod?: boolean | undefined;
}

export interface Feature {
  code: string;
  /** The metrics whose events use the feature up. */
  draws?: { metric: string; rate?: number | undefined; by?: string | undefined; rates?: Record<string, number> | undefined; otherwise?: number | undefined }[] | undefined;
  /** The allowance of accounts without a grant. An amount of null has no limit. */
  default?: { amount: Amount | null; every?: Every | null | undefined; limit?: Limit | undefined; maxOverage?: Amount | null | undefined } | null | undefined;
  timeZone?: string | undefined;
  description?: string | undefined;
  alertAtPercent?: number[] | undefined;
  alertBelow?: Amount[] | undefined;
}

export interface Definitions<T> {
  /** The same definition again is no error. */
  create(definition: T): Promise<T>;
  get(code: string): Promise<T>;
  list(): Promise<T[]>;
  update(definition: T): Promise<T>;
  delete(code: string): Promise<void>;
}

/** One client serves a whole process. A failed request is repeated, at the next address if there are several, and counts once. */
export class Client {
  /** Takes the address of the HTTP API, such as "http://localhost:7080", or several. */
  constructor(addresses: string | string[], options?: ClientOptions);

  /** Stores events, and resolves once they are on disk. Throws IngestError where that is not known in time. */
  ingest(events: Event | Iterable<Event>, options?: { timeoutMs?: number | undefined }): Promise<Receipt>;
  /** Stores events in the background. It never throws: `onError` gets the failures. */
  record(events: Event | Iterable<Event>): void;
  /** Waits for the events that are waiting now, and tells whether they, and all that were recorded since the last flush, are stored. After `timeoutMs` it gives them up. */
  flush(options?: { timeoutMs?: number | undefined }): Promise<boolean>;
  /** Flushes, by default within 10 seconds, and takes no further events. */
  close(options?: { timeoutMs?: number | undefined }): Promise<boolean>;

  /** Returns the total of an account. Null stands for all accounts, or for the account of a customer's token. */
  query(account: Account | null, metric: string, range?: Range): Promise<Usage>;
  /** Returns the total of the present billing period. */
  queryRealtime(account: Account | null, metric: string): Promise<Usage>;
  /** Returns a row for each day, or other unit, empty ones included. */
  series(account: Account | null, metric: string, options?: Range & { unit?: Unit | undefined; timeZone?: string | undefined }): Promise<(Totals & { period: Period })[]>;
  /** Returns a row for each value of some dimensions. */
  breakdown(account: Account | null, metric: string, options: Range & { groupBy: string | string[]; unit?: Unit | undefined; timeZone?: string | undefined }): Promise<BreakdownRow[]>;
  /** Returns the accounts with the largest totals, the largest first. */
  topAccounts(metric: string, options?: Range & { limit?: number | undefined }): Promise<(Totals & { account: string })[]>;

  /** Stores an event only if the account has enough left for it. */
  take(account: Account, metric: string, value?: Amount, options?: { id?: string | undefined; time?: Instant | undefined; properties?: Properties | undefined }): Promise<Taken>;
  /** Returns what an account may use of a feature now. Null stands for the account of a customer's token. */
  entitlement(account: Account | null, feature: string): Promise<Entitlement>;
  /** Gives an account an amount, once or again in each day, month or year. An amount of null has no limit. */
  grant(account: Account, feature: string, amount: Amount | null,
    options?: { id?: string | undefined; every?: Every | undefined; startsAt?: Instant | undefined; expiresAt?: Instant | undefined; limit?: Limit | undefined; maxOverage?: Amount | undefined }): Promise<void>;
  /** Reserves an amount while `work` runs, and stores the usage that `work` has reported, also if it throws. Throws LimitReachedError. */
  reserve<T>(account: Account, feature: string, amount: Amount, work: (reservation: Reservation) => T | Promise<T>,
    options?: HoldOptions & { properties?: Properties | undefined }): Promise<T>;
  /** Reserves an amount until `settle` or `release`. Throws LimitReachedError. */
  hold(account: Account, feature: string, amount: Amount, options?: HoldOptions): Promise<Held>;
  /** Stores the usage under a reservation, by metric, and ends the reservation. A repeat stores nothing again. */
  settle(account: Account, feature: string, id: string, used: Record<string, Amount>, options?: { properties?: Properties | undefined }): Promise<void>;
  release(account: Account, feature: string, id: string): Promise<void>;

  /** Takes an event out of every total. Its id is free again, so after an UnavailableError repeat the call with the error's `idempotencyKey`: without it, newer usage with that id would be voided. */
  void(account: Account, metric: string, event: VoidOptions): Promise<Voided>;
  /** Voids an event, and stores another one in its place. After an UnavailableError, repeat the call as for `void`. */
  amend(account: Account, metric: string, event: AmendOptions): Promise<Voided>;
  /** Returns an account's bill: of "current", "last", or the period that ends in a month such as "2026-11". It throws where none or two end in it. */
  bill(account: Account, period?: string, options?: { groupBy?: string | string[] | undefined }): Promise<Bill>;
  /** Iterates over the bills of a period. An account of null stands for all accounts; `limit` is the size of a page. */
  bills(account: Account | null, period?: string, options?: { groupBy?: string | string[] | undefined; limit?: number | undefined }): AsyncGenerator<Bill>;
  /** Closes the bills of a month that have ended. An account of null stands for all accounts. A closed bill never changes. */
  closeBills(account: Account | null, month: string, options?: WriteOptions): Promise<Closed>;

  /** Corrections of many events. An account of null stands for all accounts. */
  readonly corrections: {
    /** Says which events a correction would cover, and which totals would change. Nothing changes. Many events need a longer `timeoutMs`. */
    preview(account: Account | null, metric: string, choice: EventChoice & CallOptions): Promise<CorrectionPreview>;
    /**
     * Puts a correction in force, for the events that were stored up to its preview. `withLoad` names a staged load that takes their place.
     * It may take longer than `timeoutMs`: the server then goes on by itself, and the same call again, with the error's `idempotencyKey`, waits for it.
     */
    apply(preview: CorrectionPreview, name: string,
      options?: WriteOptions & { reason?: string | undefined; author?: string | undefined; withLoad?: string | undefined }): Promise<CorrectionEffect>;
    /** Ends a correction for good: its events count again, unless other corrections cover them. It may take longer than `timeoutMs`: the same call again finishes it. */
    revert(account: Account | null, metric: string, name: string, options?: WriteOptions): Promise<CorrectionEffect>;
    /** Returns the corrections of a metric, the oldest first. */
    list(account: Account | null, metric: string): Promise<Correction[]>;
  };

  /** Returns a page of alerts, the oldest first. */
  listAlerts(choice?: AlertChoice & { to?: Instant | undefined; limit?: number | undefined }): Promise<{ alerts: Alert[]; cursor: string; more: boolean }>;
  readonly alerts: {
    /** Yields each alert, until the signal is aborted. A subscription from the `cursor` of a handled alert misses none, and may repeat some. */
    subscribe(choice?: AlertChoice): AsyncIterable<Alert & { cursor: string | undefined }>;
  };

  readonly metrics: Definitions<Metric>;
  readonly features: Definitions<Feature>;
  readonly keys: {
    /** Returns a token with which a customer's browser reads one account, by default for an hour. `expiresIn` is in seconds. */
    token(account: Account, options?: { expiresIn?: number | undefined }): Promise<string>;
  };

  /** Makes any other request of the HTTP API. Documents have the names of JavaScript, and `query` those of the API. Writes with the same `idempotencyKey` and content have the effect of one. */
  request<T = unknown>(method: "GET" | "POST" | "PUT" | "DELETE", path: string,
    options?: { query?: Record<string, unknown> | undefined; document?: object | undefined; timeoutMs?: number | undefined; signal?: AbortSignal | undefined;
      idempotencyKey?: string | undefined }): Promise<T>;
}

/** An event of a request that is not stored. */
export interface RefusedEvent {
  /** Its place in the request, from 0. */
  index: number;
  code: string;
  detail: string;
  /** The metric that it doesn't count for; null: any. */
  metric: string | null;
  /** Where the server could read them from the event. */
  account?: string;
  id?: string;
}

/** The document with which the server answers an error (RFC 9457). */
export interface Problem {
  title: string;
  status: number;
  code: string;
  detail: string;
  events?: RefusedEvent[];
  /** How many events of the request are stored. */
  stored?: number;
  /** The query parameter that decides an open question, and the values that it may have. */
  parameter?: string;
  choices?: { value: string; meaning: string }[];
  /** Of the loads that have the stored events, by metric. */
  versions?: Record<string, string>;
}

/** A request that the server has refused, or an argument that no server would take. */
export class TallymarkError extends Error {
  /** Such as "unknown_metric", "not_allowed" or "invalid_argument". */
  readonly code: string;
  /** Of HTTP, where a server has answered. */
  readonly status?: number | undefined;
  /** Where Tallymark's server has answered. */
  readonly problem?: Problem | undefined;
  /** The id that `take`, `grant`, `hold` or the start of `reserve` has used. A repeat with it counts once. */
  readonly id?: string;
  /** The key that a write has used. A repeat with it, by `request` or by a method that corrects, counts once. */
  readonly idempotencyKey?: string;
  /** Where the settlement of `reserve` has failed: the arguments for `settle`. */
  readonly reservation?: { id: string; used: Record<string, Amount> };
}

/** No server has answered in time. A write may have happened, so its repeat needs the error's `id` or `idempotencyKey`. */
export class UnavailableError extends TallymarkError {}

/** Events that are not known to be stored. */
export class IngestError extends TallymarkError {
  /** With their ids: sent again, each counts once. */
  readonly events: Event[];
  /** The call's events that can't be stored. */
  readonly rejected: Rejection[];
}

/** Too many events wait in the client, which has taken none of `events`. */
export class BackpressureError extends IngestError {}

/** The account has too little left for a reservation. */
export class LimitReachedError extends TallymarkError {
  readonly left: Exact;
}
