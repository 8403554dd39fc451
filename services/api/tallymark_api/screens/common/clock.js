// The present time of the screens: the browser's, or that of the server's test clock.

export const hasTestClock = document.querySelector('meta[name="test-clock"]') !== null;

let aheadMs = 0;

/** Returns the present time in Unix milliseconds. */
export const nowMs = () => Date.now() + aheadMs;

/** Returns the present time in RFC 3339. */
export const nowText = () => new Date(nowMs()).toISOString();

/** Takes the time of a test clock from a response. */
export function followClock(response) {
  const time = response.headers.get("Tallymark-Test-Clock");
  if (time) aheadMs = Date.parse(time) - Date.now();
}

if (hasTestClock) await fetch(location.pathname, { method: "HEAD", cache: "no-store" }).then(followClock, () => {});
