// The types of the API's documents are generated, in types.d.ts.

import type {
  Alert, Allowance, Backdating, BalanceHistory, Bill, Cap, CapState, ChangeKind, ChangeSubscriptionOptions, Closed, Correction, CorrectionEffect, Entitlement,
  Every, Feature, Limit, Metric, MigrateOptions, Migration, PaidCredits, Period, Plan, RechargeState, RechargeTerms, RollForward, Spend, SubscribeOptions, Subscription,
  Taken, Totals, Usage, Voided, WhatIf, WhatIfOptions,
} from "./types.js";

export * from "./component.js";
export * from "./types.js";

/** An account's name, such as "acme", or its number. */
export type Account = string | number | bigint;

/** An amount in the metric's units. A number is rounded to the metric's `decimals`; without `decimals`, it must be an integer apart from float noise. Strings and BigInts are exact, and must fit. */
export type Amount = number | string | bigint;

/** An amount in a response: a decimal string such as "45.5", never rounded. */
export type Exact = string;

/** A Date, or a string such as "2026-11-03T10:00:00Z". */
export type Instant = Date | string;

export type Properties = Record<string, string | number | boolean>;

export interface ClientOptions {
  /** A key or a customer token. */
  key?: string | undefined;
  /** `false` says that the network is your own, so the client doesn't warn when the key goes to another machine over plain HTTP. */
  tls?: false | undefined;
  /** The timeout of each call, including retries. Default: 30 seconds. */
  timeoutMs?: number | undefined;
  /** How long `record` keeps retrying an event. Default: 10 minutes. */
  recordTimeoutMs?: number | undefined;
  /** How long an event waits to be batched with other events. Default: 5 ms. */
  lingerMs?: number | undefined;
  /** The memory limit for queued events, and again for tracked events without an outbox. Default: 64 MiB, about 100,000 events. */
  pendingBytesMax?: number | undefined;
  /**
   * Called with each failure of `record`, and with failures in the background of `track`: a long outage, a key that the server doesn't take, a damaged
   * outbox, and events that `close` leaves. `events` has those that the client gives up. Default: `console.error`.
   */
  onError?: ((error: IngestError) => void) | undefined;
  /** A folder on a local disk, in which tracked events wait. Processes whose keys have the same rights may share it. Needs Node's file system. */
  outbox?: string | undefined;
  /** The size limit of the events in the outbox, from 64 KiB to 4 GiB. Default: 256 MiB, about 1.5 million events. */
  outboxBytes?: number | undefined;
  /** Called with each tracked event that the server refuses. Default: it goes to `onError`. */
  onRefused?: ((refusal: Refusal) => void) | undefined;
  /**
   * For a platform that ends a request's work with its response: `(promise) => context.waitUntil(promise)`, or `after` of Next.js. The platform then
   * waits for events, model calls and settlements, and the client needs no `close`. Such a client holds no shares: the server decides each take.
   */
  waitUntil?: ((promise: Promise<unknown>) => unknown) | undefined;
  /** Used instead of the global `fetch`. */
  fetch?: typeof fetch | undefined;
}

/** A usage event. */
export interface Event {
  account: Account;
  metric: string;
  /** Not needed for a count metric. For `count_unique`, the value to count. */
  value?: Amount | undefined;
  /** The event time. Default: the time of the call; for an event with an id, the time at which the server stores it. */
  time?: Instant | undefined;
  /** An idempotency key: within 35 days, an id counts once per account and metric. Without an id, only the client's own retries are deduplicated. */
  id?: string | undefined;
  properties?: Properties | undefined;
  /** For metrics that count distinct values. */
  operation?: "add" | "remove" | undefined;
}

/** A rejected event. Sending it again won't help. */
export interface Rejection {
  /** The event's position in the call, from 0. */
  index: number;
  /** Such as "unknown_metric", "period_sealed" or "conflict". */
  code: string;
  message: string;
  event: Event;
}

/** A tracked event that the server has refused, or with the code "too_old" one whose id the server may have forgotten. */
export type Refusal = Omit<Rejection, "index"> & {
  /** Whether the outbox keeps the event for `tallymark outbox resend`. */
  isKept: boolean;
};

export interface Receipt {
  /** Whether every event is durably stored, by this call or an earlier call. A rejection doesn't throw, so check this field. */
  ok: boolean;
  nEvents: number;
  rejected: Rejection[];
}

export interface Range {
  /** The "current" (default) or "last" billing period, "month", "last-month", "all", or a month such as "2026-11". */
  period?: "current" | "last" | "month" | "last-month" | "all" | `${number}-${number}` | undefined;
  /** The start of the range (inclusive), instead of `period`: an instant, or a date in the metric's time zone. */
  from?: Instant | undefined;
  /** The end of the range (exclusive). */
  to?: Instant | undefined;
  /** Count only events that have one of the given values for each dimension. */
  filters?: Record<string, string | string[]> | undefined;
}

export type Unit = "minute" | "hour" | "day" | "month";

export interface BreakdownRow extends Totals {
  /** The value of each dimension. Null means that the property is missing, and `{other: true}` stands for undeclared values. */
  group: Record<string, string | null | { other: true }>;
  period?: Period;
}

export interface SpendOptions extends Range {
  /** For a chart: only so many groups, the largest of the whole range, have their own rows. The others share one row for each day or month. */
  top?: number | undefined;
  /** Dimensions, "metric" and "account". */
  groupBy?: string | string[] | undefined;
  /** A row for each day or month. */
  unit?: "day" | "month" | undefined;
  /** Of these days or months. Default: the feature's. */
  timeZone?: string | undefined;
  /** The most rows. With `groupBy: "account"`, the result is a ranking. */
  limit?: number | undefined;
  /** Whether the period names bills, as in `bills`. */
  billed?: boolean | undefined;
}

export interface TakeOptions {
  id?: string | undefined;
  time?: Instant | undefined;
  properties?: Properties | undefined;
  /**
   * Answer from a share of what the account has left, without a round trip, and `track` the event. The client reserves and renews shares in the
   * background. The server still decides near the limit, under caps, for an account with few takes, and with an `id` or a `time`. A local answer's
   * `left` is an estimate.
   */
  local?: boolean | undefined;
  /**
   * The result if the server doesn't answer, in place of an error. With false, the client takes the event back if the server has stored it; that needs a
   * take without an `id`. With true, the event is tracked in an outage, which begins after a second without answers, and counts whatever is left. A server
   * that is only slow gets up to 4 seconds more than `timeoutMs`. Then true is as false, or throws if the take has an `id`.
   */
  otherwise?: boolean | undefined;
  /** For a request to the server, including retries. Default: the client's. */
  timeoutMs?: number | undefined;
}

export interface MeteringOptions<Request> {
  /** Returns the account of a request; null, undefined or "" if the request isn't metered. */
  account: (request: Request) => Account | null | undefined | Promise<Account | null | undefined>;
  /** The metric of which each request takes 1, with `local`. It must draw on a feature. */
  take?: string | undefined;
  /** The metric of which each request that is served tracks 1, without a limit. */
  track?: string | undefined;
  /** For a take that the server has to decide. Default: 250 ms, or 1,000 ms with `otherwise: false`. */
  timeoutMs?: number | undefined;
  /** Whether a request is served and counted, whatever is left, in an outage (the default). If not, and under overload, the status is 503, and the take doesn't count. */
  otherwise?: boolean | undefined;
  /** Whether a request costs nothing if its status is 500 or above. Default: false. */
  refundErrors?: boolean | undefined;
  /** Makes each handshake of a WebSocket a request. */
  websockets?: {
    /** The application's `http.Server`. */
    server: { emit(name: string, ...given: any[]): boolean; listening: boolean };
    /** Returns the account of a handshake. No middleware has seen its request, so the function authenticates it. */
    account: (request: { url?: string | undefined; headers: Record<string, string | string[] | undefined> }) => Account | null | undefined | Promise<Account | null | undefined>;
  } | false | undefined;
}

/**
 * Returns Express middleware that counts each request before the application gets it, and responds with 429 and `Retry-After` if the account has too
 * little left. Errors, such as OutboxFullError, go to `next`, so no request is served without being counted. A browser's preflight costs nothing,
 * and its response has no body.
 */
export function metering<Request = any>(client: Client, options: MeteringOptions<Request>):
  (request: Request, response: { statusCode: number; setHeader(name: string, value: string): unknown; end(body: string): unknown }, next: (error?: unknown) => void) => Promise<void>;

/** Runs a function, and names the account that pays for the model calls which it makes or starts. An inner call replaces the account and all properties. */
export function billedTo<T>(account: Account, work: () => T): T;
/** The same with properties of the usage, such as `{ member: "ann" }`, by which caps count it. */
export function billedTo<T>(account: Account, properties: Record<string, string | number | boolean | undefined>, work: () => T): T;

export interface MeteredFetchOptions {
  /** Sends the requests. Default: the global `fetch`. */
  fetch?: typeof fetch | undefined;
  /** False lets a call without an account through, unmetered. Default: true. */
  requireAccount?: boolean | undefined;
  /** What is reserved for each image, file, stored conversation or search. Default: 10,000. */
  unmeasuredTokens?: number | undefined;
  /** What is reserved for a call without a maximum of output. Default: 4,096. */
  outputTokens?: number | undefined;
  /** After which the reservation of a call expires, if its process has died. Default: 900. */
  seconds?: number | undefined;
  /** For each of the two requests to Tallymark that precede a call. Default: 5,000. */
  timeoutMs?: number | undefined;
}

export interface CapOptions extends WriteOptions {
  /** The customer's own cap, which holds besides all other caps and can't be higher than them. With a customer token, this is always so. */
  byCustomer?: boolean | undefined;
}

/** The caps of single accounts. Caps for many accounts belong in a feature, or in a plan's allowance. */
export interface Caps {
  /** Returns an account's caps, of one feature or of all. `value` selects one member; `limit` is the most values of each cap, by default 100. */
  list(account: Account | null, feature?: string | null, options?: { value?: string | undefined; limit?: number | undefined }): Promise<CapState[]>;
  /** Gives an account a cap until `expiresAt`, in place of the feature's or the plan's cap with the same code. Returns its caps of the feature. */
  set(account: Account, feature: string, cap: Cap, options?: CapOptions & { expiresAt?: Instant | undefined }): Promise<CapState[]>;
  /** Removes a cap that `set` has given an account. With `temporary`, only a cap with `expiresAt` ends. Returns its caps of the feature. */
  remove(account: Account, feature: string, code: string, options?: CapOptions & { temporary?: boolean | undefined }): Promise<CapState[]>;
}

/** Automatic recharges. The server posts each one that is due to your webhooks, and your application charges the card. */
export interface Recharges {
  /** Gives an account a rule for a feature, in place of its earlier rule. A paused rule resumes. */
  set(account: Account, feature: string, terms: RechargeTerms, options?: WriteOptions): Promise<void>;
  /** Removes an account's rule, and returns whether it had one. The payment of an open recharge is still granted. */
  remove(account: Account, feature: string, options?: WriteOptions): Promise<boolean>;
  /** Returns the rules, each with its open recharge. A null account selects all accounts, or a token's. `stuck` selects paused rules and overdue recharges. */
  list(account: Account | null, feature?: string | null, options?: { stuck?: boolean | undefined }): Promise<RechargeState[]>;
  /** Grants a recharge's credits under your provider's id of the payment. Returns false if the payment has its credits already. */
  paid(id: string, paymentId: string, options?: WriteOptions & { paidAt?: Instant | undefined }): Promise<boolean>;
  /** Closes a recharge whose payment has failed, and returns whether it was still open. */
  failed(id: string, options?: WriteOptions): Promise<boolean>;
}

/** One version of a plan, as the server returns it. */
export type PlanVersion = { [K in Exclude<keyof Plan, "features" | "pricePercent">]-?: Exclude<Plan[K], undefined> } & { features: Record<string, Allowance<Exact>>; pricePercent?: Record<string, number> };

/** When a change takes effect. An instant may be in the past or the future. */
export type When = "now" | "term_end" | "month_end" | Date | (string & {});

export interface HoldOptions {
  /** The reservation's id, with which any process can settle it. Without an `attempt`, `reserve` takes the id over from dead work, within 15 seconds. */
  id?: string | undefined;
  /** A text that all retries of one piece of work share. Another attempt with the same `id` is refused. Default: `reserve` makes one, `hold` has none. */
  attempt?: string | undefined;
  /** How many seconds until the reservation expires. Default: 600. */
  seconds?: number | undefined;
  /** The properties of the usage, such as its member. Caps count the reservation by them, and `reserve` stores the usage with them. */
  properties?: Properties | undefined;
}

export interface Held {
  id: string;
  /** The amount left besides this reservation; null if unlimited. */
  left: Exact | null;
  expiresAt: string | null;
}

export interface Reservation extends Held {
  /** Reports usage by metric. Several reports add up. */
  use(used: Record<string, Amount>): void;
}

export interface AlertChoice {
  account?: Account | undefined;
  metric?: string | undefined;
  /** Only alerts raised at or after this time. */
  from?: Instant | undefined;
  /** The cursor of an earlier page or alert to resume from. Default: start at the first alert. */
  cursor?: string | undefined;
  signal?: AbortSignal | undefined;
}

export interface CallOptions {
  /** The timeout of this call, including retries. Default: the client's `timeoutMs`. */
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

export interface WriteOptions extends CallOptions {
  /** For one day, calls with the same key and content take effect only once. Default: a new key, which errors expose as `idempotencyKey`. */
  idempotencyKey?: string | undefined;
}

/** Selects one event, by its `id` or its `place`. */
export interface VoidOptions extends WriteOptions {
  id?: string | undefined;
  place?: string | undefined;
  reason?: string | undefined;
}

/** Omitted fields keep the original event's values. */
export interface AmendOptions extends VoidOptions {
  value?: Amount | undefined;
  time?: Instant | undefined;
  /** New property values. Null removes a property. */
  properties?: Record<string, string | number | boolean | null> | undefined;
}

/** Selects events by `period` (no default), or by `from` and `to`. They are voided, unless `value`, `factor` or `properties` is given to amend them. */
export interface EventChoice extends Omit<Range, "filters"> {
  /** Only events whose properties have these values; one value or several per key. */
  where?: Record<string, string | string[]> | undefined;
  idPrefix?: string | undefined;
  /** Only events of this load; "" selects events outside any load. */
  load?: string | undefined;
  /** Only events that are identical to an earlier event apart from their id. */
  repeats?: boolean | undefined;
  value?: Amount | undefined;
  /** An exact multiplier for each value, such as "1000" or "1/1000". Values are never rounded. */
  factor?: string | undefined;
  /** New property values. Null removes a property. */
  properties?: Record<string, string | number | boolean | null> | undefined;
}

/** The argument of `corrections.apply`. It can be stored as JSON. */
export interface CorrectionPreview extends CorrectionEffect {
  metric: string;
  choice: EventChoice & { account: string | null };
}

export interface Definitions<T, Stored = T> {
  /** Creates the definition. Creating an identical definition again is not an error. */
  create(definition: T): Promise<Stored>;
  get(code: string): Promise<Stored>;
  list(): Promise<Stored[]>;
  update(definition: T): Promise<Stored>;
  delete(code: string): Promise<void>;
}

export interface Features extends Definitions<Feature> {
  /** Replaces the definition. With `since`, lower rates apply from that time on, as in `backdate`. */
  update(feature: Feature, options?: { since?: Date | string; only?: string[] }): Promise<Feature>;
  /** Replaces the definition, and dates its lower rates back, or `only` those of some values. Closed bills get adjustments. This can't be undone, and a retry is safe. */
  backdate(feature: Feature, since: Date | string, options?: WriteOptions & { only?: string[]; preview?: boolean }): Promise<Backdating>;
}

/** An `update` stores a new version, and subscribers keep their version until you `migrate` them. A plan with subscribers can't be deleted. */
export interface Plans extends Definitions<Plan, PlanVersion> {
  /** Checks a new or changed plan, and returns it with the version that it would get. Stores nothing. */
  preview(plan: Plan): Promise<PlanVersion>;
  /** Replays the last months of a plan's accounts under a changed or a new plan. Stores nothing. */
  whatIf(plan: Plan, options?: WhatIfOptions): Promise<WhatIf>;
  /** Returns all versions of a plan, the oldest first. */
  versions(code: string): Promise<PlanVersion[]>;
  /** Returns, by plan and version, the number of accounts that are subscribed or scheduled to be. */
  subscriberCounts(): Promise<Record<string, Record<string, number>>>;
  /** Iterates over the current and scheduled subscriptions to a plan, or to all plans. */
  subscribers(code?: string | null): AsyncGenerator<Subscription>;
  /** Moves a plan's subscribers to another version. If the call times out, the server continues in the background, and a retry is safe. */
  migrate(code: string, options?: MigrateOptions): Promise<Migration>;
}

/** A client for the HTTP API; one per process is enough. A failed request is retried, at the next address if there are several, and counts only once. */
export class Client {
  /** Takes the address of the HTTP API, such as "http://localhost:7080", or several. */
  constructor(addresses: string | string[], options?: ClientOptions);

  /** How many takes this client has allowed by `otherwise: true`, without the server's answer. */
  readonly uncheckedTakes: number;

  /** Stores events, and resolves once they are on disk. Throws IngestError if that isn't confirmed within the timeout. */
  ingest(events: Event | Iterable<Event>, options?: { timeoutMs?: number | undefined }): Promise<Receipt>;
  /** Stores events in the background. Never throws: failures go to `onError`. */
  record(events: Event | Iterable<Event>): void;
  /**
   * Queues an event, in the outbox if there is one, and returns its id. The event gets an id and the time of the call unless it has them, and is retried
   * through any outage. Throws OutboxFullError if there is no room, and a TallymarkError for a malformed event.
   */
  track(event: Event): string;
  /**
   * Waits for the queued events, and returns whether they and all events recorded or tracked since the last flush are stored. After `timeoutMs`,
   * recorded events are abandoned, and tracked events stay queued.
   */
  flush(options?: { timeoutMs?: number | undefined }): Promise<boolean>;
  /**
   * Accepts no further events or model calls. Waits for open model calls for up to `callsTimeoutMs`, and aborts those that are left. Then flushes for
   * up to `timeoutMs`, and gives shares back. `onError` is told what is left. Defaults: 10 minutes and 10 seconds; `timeoutMs` alone sets both.
   */
  close(options?: { timeoutMs?: number | undefined; callsTimeoutMs?: number | undefined }): Promise<boolean>;
  /**
   * Stores the queued events, moves the server's test clock forward by a duration or to a time, and returns its time once everything that was due
   * has happened. `months` are calendar months in UTC, and a date in `to` stands for its start in UTC. Needs the `admin` right.
   */
  advanceClock(options?: WriteOptions & { [part in "months" | "days" | "hours" | "minutes" | "seconds"]?: number | undefined } & { to?: Date | string | undefined }): Promise<Date>;

  /** Returns an account's total. Null selects all accounts, or the account of a customer token. */
  query(account: Account | null, metric: string, range?: Range): Promise<Usage>;
  /** Returns the total of the current billing period. */
  queryRealtime(account: Account | null, metric: string): Promise<Usage>;
  /** Returns a time series with one row per day (or other `unit`), including empty rows. */
  series(account: Account | null, metric: string, options?: Range & { unit?: Unit | undefined; timeZone?: string | undefined }): Promise<(Totals & { period: Period })[]>;
  /** Returns one row for each combination of values of the `groupBy` dimensions. */
  breakdown(account: Account | null, metric: string, options: Range & { groupBy: string | string[]; unit?: Unit | undefined; timeZone?: string | undefined }): Promise<BreakdownRow[]>;
  /** Returns the accounts with the largest totals, the largest first. */
  topAccounts(metric: string, options?: Range & { limit?: number | undefined }): Promise<(Totals & { account: string })[]>;
  /** Returns a feature's usage in its unit, such as dollars, with each event at the rate of its time. */
  spend(account: Account | null, feature: string, options?: SpendOptions): Promise<Spend>;

  /** Stores an event only if the account has enough left. A refusal doesn't throw: check `allowed`. */
  take(account: Account, metric: string, value?: Amount, options?: TakeOptions): Promise<Taken>;
  /** Returns whether an account may use a feature now, and how much is left. Null selects the account of a customer token. */
  entitlement(account: Account | null, feature: string): Promise<Entitlement>;
  /** Returns an account's entitlement for every feature that the key covers, by the feature's code. */
  entitlements(account: Account | null): Promise<Record<string, Entitlement>>;
  /**
   * Grants an account an amount, either once or recurring `every` day, month or year. A null amount is unlimited. `paid` marks bought credits, and customers see the `label`.
   * A one-time grant can have its payment: `price`, such as "9.90", with `currency`, `paidAt`, and the PaymentIntent's `stripeId`.
   * Of grants that expire together, the one with the lowest `priority` is used first: 0 to 100, by default 50.
   */
  grant(account: Account, feature: string, amount: Amount | null,
    options?: { id?: string | undefined; every?: Every | undefined; startsAt?: Instant | undefined; expiresAt?: Instant | undefined; limit?: Limit | undefined; maxOverage?: Amount | undefined;
      priority?: number | undefined; paid?: boolean | undefined; label?: string | undefined; price?: Amount | undefined; currency?: string | undefined; paidAt?: Instant | undefined; stripeId?: string | undefined }): Promise<void>;
  /** Reserves an amount while `work` runs, then stores the usage that `work` reported, even if it throws. Throws LimitReachedError if too little is left. */
  reserve<T>(account: Account, feature: string, amount: Amount, work: (reservation: Reservation) => T | Promise<T>,
    options?: HoldOptions): Promise<T>;
  /**
   * Returns a `fetch` for the clients of OpenAI and Anthropic, and for their and Google's providers of Vercel's AI SDK. Each call reserves what it can cost
   * for the account of `billedTo`, and then settles the provider's count. If too little is left, the call throws LimitReachedError before the model is called.
   */
  meteredFetch(feature: string, options?: MeteredFetchOptions): typeof fetch;
  /** Reserves an amount until `settle`, `release` or expiry. Throws LimitReachedError if too little is left. */
  hold(account: Account, feature: string, amount: Amount, options?: HoldOptions): Promise<Held>;
  /** Stores a reservation's actual usage, by metric, and ends the reservation. The call is idempotent. After an outage's error, the client keeps trying. */
  settle(account: Account, feature: string, id: string, used: Record<string, Amount>, options?: { properties?: Properties | undefined; time?: Instant | undefined }): Promise<void>;
  release(account: Account, feature: string, id: string): Promise<void>;

  /** Puts an account on a plan, in place of any other plan of its group. If a downgrade has to wait, the result has the current plan, with the change in `next`. */
  subscribe(account: Account, plan: string, options?: SubscribeOptions): Promise<Subscription>;
  /** Changes seats or overrides, and leaves a trial and all else that is scheduled. Null: a dated change has arrived before its subscription. */
  changeSubscription(account: Account, plan: string, options: ChangeSubscriptionOptions): Promise<Subscription | null>;
  /** Pauses the subscription to a plan, or all subscriptions, by default now. Returns the account's subscriptions, paused ones last. */
  pause(account: Account, plan?: string | null, options?: WriteOptions & { when?: When | undefined }): Promise<Subscription[]>;
  /** Ends a pause, by default now. Otherwise the same as `pause`. */
  resume(account: Account, plan?: string | null, options?: WriteOptions & { when?: When | undefined }): Promise<Subscription[]>;
  /** Ends the subscription to a plan, or without a plan all subscriptions, by default at the end of the term or trial. Returns the account's subscriptions. */
  cancel(account: Account, plan?: string | null, options?: WriteOptions & { when?: When | undefined }): Promise<Subscription[]>;
  /** Withdraws what is scheduled for one plan or for all, by default every kind but "end". Returns the account's subscriptions. */
  withdrawChange(account: Account, plan?: string | null, options?: WriteOptions & { kind?: ChangeKind | undefined }): Promise<Subscription[]>;
  /** Returns an account's current and scheduled subscriptions, base plans first, including the default plan if it holds. */
  subscriptions(account: Account | null, options?: { includePaused?: boolean | undefined }): Promise<Subscription[]>;

  /** Removes an event from every total and frees its id. After an UnavailableError, retry with the error's `idempotencyKey`; otherwise the retry could void newer usage with that id. */
  void(account: Account, metric: string, event: VoidOptions): Promise<Voided>;
  /** Voids an event, and stores a corrected event in its place. After an UnavailableError, retry as for `void`. */
  amend(account: Account, metric: string, event: AmendOptions): Promise<Voided>;
  /** Returns an account's bill for "current", "last", or the billing period that ends in a month such as "2026-11". Throws if no period ends in that month, or two do and neither is the only one with usage or a subscription. */
  bill(account: Account, period?: string, options?: { groupBy?: string | string[] | undefined }): Promise<Bill>;
  /** Iterates over the bills of a period. A null account selects all accounts; `limit` is the page size. */
  bills(account: Account | null, period?: string, options?: { groupBy?: string | string[] | undefined; limit?: number | undefined }): AsyncGenerator<Bill>;
  /** Returns how an account's balance of a feature has changed in a billing month. The period is as for `bill`. */
  balanceHistory(account: Account, feature: string, period?: string): Promise<BalanceHistory>;
  /** Returns what all accounts have left of paid grants: now, or at the end of a calendar month such as "2026-11". */
  paidCredits(feature: string, month?: string): Promise<PaidCredits>;
  /** Returns how the paid credits have changed in a calendar month such as "2026-11", in money. With `byAccount`, each account has its own lines. */
  rollForward(month: string, options?: { feature?: string | undefined; byAccount?: boolean | undefined }): Promise<RollForward>;
  /** Closes a month's bills whose periods have ended. A null account selects all accounts. A closed bill never changes. */
  closeBills(account: Account | null, month: string, options?: WriteOptions): Promise<Closed>;

  /** Named corrections of many events. A null account selects all accounts. */
  readonly corrections: {
    /** Returns the events that a correction would cover and the totals that it would change, without changing anything. Raise `timeoutMs` for many events. */
    preview(account: Account | null, metric: string, choice: EventChoice & CallOptions): Promise<CorrectionPreview>;
    /**
     * Applies a correction to the events that were stored at the time of its preview. `withLoad` names a staged load that replaces them.
     * If the call times out, the server continues in the background. Retry with the error's `idempotencyKey` to wait for the result.
     */
    apply(preview: CorrectionPreview, name: string,
      options?: WriteOptions & { reason?: string | undefined; author?: string | undefined; withLoad?: string | undefined }): Promise<CorrectionEffect>;
    /** Permanently reverts a correction: its events count again, unless other corrections cover them. If the call times out, repeat it to finish. */
    revert(account: Account | null, metric: string, name: string, options?: WriteOptions): Promise<CorrectionEffect>;
    /** Returns the corrections of a metric, the oldest first. */
    list(account: Account | null, metric: string): Promise<Correction[]>;
  };

  /** Returns a page of alerts, the oldest first. */
  listAlerts(choice?: AlertChoice & { to?: Instant | undefined; limit?: number | undefined }): Promise<{ alerts: Alert[]; cursor: string; more: boolean }>;
  readonly alerts: {
    /** Yields each alert until the signal is aborted. Resuming from a handled alert's `cursor` misses no alert, but may redeliver some. */
    subscribe(choice?: AlertChoice): AsyncIterable<Alert & { cursor: string | undefined }>;
  };

  readonly metrics: Definitions<Metric>;
  readonly features: Features;
  readonly plans: Plans;
  readonly caps: Caps;
  readonly recharges: Recharges;
  readonly keys: {
    /** Returns a customer token, with which a customer's browser can read one account. `expiresIn` is in seconds; the default is one hour. With `setsCaps`, the customer may set their own caps. */
    token(account: Account, options?: { expiresIn?: number | undefined; setsCaps?: boolean | undefined }): Promise<string>;
  };

  /** Makes any other HTTP API request. Documents use JavaScript's camelCase names, and `query` uses the API's names. Writes with the same `idempotencyKey` and content take effect only once. */
  request<T = unknown>(method: "GET" | "POST" | "PUT" | "DELETE", path: string,
    options?: { query?: Record<string, unknown> | undefined; document?: object | undefined; timeoutMs?: number | undefined; signal?: AbortSignal | undefined;
      idempotencyKey?: string | undefined }): Promise<T>;
}

/** An event that the server rejected. */
export interface RefusedEvent {
  /** The event's position in the request, from 0. */
  index: number;
  code: string;
  detail: string;
  /** Is set if the event can be stored once the cause is gone. */
  curable?: true;
  /** The metric that rejected the event; null if the rejection applies to every metric. */
  metric: string | null;
  /** `account` and `id` are present if the server could read them from the event. */
  account?: string;
  id?: string;
}

/** The body of an error response (RFC 9457). */
export interface Problem {
  title: string;
  status: number;
  code: string;
  detail: string;
  events?: RefusedEvent[];
  /** How many events of the request are stored. */
  stored?: number;
  /** The query parameter that an ambiguous request must specify. `choices` lists its possible values. */
  parameter?: string;
  choices?: { value: string; meaning: string }[];
  /** By metric, the version of the load that contains the stored events. */
  versions?: Record<string, string>;
  /** True if the cause of a status 429 is no load, but an outage, such as a full disk. */
  outage?: boolean;
}

/** The server refused a request, or an argument is invalid. */
export class TallymarkError extends Error {
  /** Such as "unknown_metric", "not_allowed" or "invalid_argument". */
  readonly code: string;
  /** The HTTP status, if a server responded. */
  readonly status?: number | undefined;
  /** The error document, if a Tallymark server responded. */
  readonly problem?: Problem | undefined;
  /** The id that `take`, `grant`, `hold` or the start of `reserve` used. A retry with this id counts only once. */
  readonly id?: string;
  /** The idempotency key that a write used. A retry with this key, by `request` or by a correction method, counts only once. */
  readonly idempotencyKey?: string;
  /** If `reserve` failed to settle: the arguments to pass to `settle`. */
  readonly reservation?: { id: string; used: Record<string, Amount> };
  /** Is set if a settlement isn't stored yet, and the client keeps trying. */
  readonly isQueued?: true;
  /** If `close` gives up settlements or refunds: the documents of their requests, each with its `type`. */
  readonly errands?: Record<string, unknown>[];
}

/** No server responded in time. A write may have succeeded, so retry it with the error's `id` or `idempotencyKey`. */
export class UnavailableError extends TallymarkError {}

/** Some events were not confirmed as stored. */
export class IngestError extends TallymarkError {
  /** The unconfirmed events, with their ids, so that each counts only once if sent again. */
  readonly events: Event[];
  /** The call's events that were rejected. */
  readonly rejected: Rejection[];
}

/** The client's queue is full, and it accepted none of `events`. */
export class BackpressureError extends IngestError {}

/** The outbox, or without one the memory for tracked events, is full. `events` has the event that is not tracked. */
export class OutboxFullError extends BackpressureError {}

/** The account has too little left for a reservation, or a cap refuses it. */
export class LimitReachedError extends TallymarkError {
  /** What is left of the grants. */
  readonly left: Exact;
  /** As in `Taken`. */
  readonly cap: string | null;
  readonly capLeft: Exact | null;
  readonly retryAfter: number | null;
}
