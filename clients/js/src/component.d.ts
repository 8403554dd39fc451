// The types of the tag `<tallymark-usage>`. Its script comes from the HTTP API. This file imports nothing, because a project may lack React.

export type UsageState = "loading" | "ready" | "stale" | "failed" | "expired";

/** The attributes and the events of `<tallymark-usage>`. */
export interface UsageAttributes {
  /** A customer token. */
  token?: string | undefined;
  /** Comma-separated codes. */
  features?: string | undefined;
  /** Comma-separated codes. */
  metrics?: string | undefined;
  "upgrade-url"?: string | undefined;
  lang?: string | undefined;
  /** Your own texts, as JSON. */
  labels?: string | undefined;
  /** Your own counts of seats and the like, as JSON. */
  counts?: string | undefined;
  theme?: "light" | "dark" | undefined;
  "refresh-seconds"?: number | string | undefined;
  /** The address of the HTTP API. Default: the script's. */
  server?: string | undefined;
  /** Follows each read. */
  "ontallymark-update"?: ((event: Event & { detail: { state: UsageState; view: unknown } }) => void) | undefined;
  /** Asks for a new token. */
  "ontallymark-expired"?: ((event: Event) => void) | undefined;
}

// @ts-ignore: this is an error only in a project that has React without its types
declare module "react" {
  namespace JSX {
    interface IntrinsicElements {
      "tallymark-usage": UsageAttributes & (IntrinsicElements extends { span: infer Common } ? Common : unknown);
    }
  }
}
