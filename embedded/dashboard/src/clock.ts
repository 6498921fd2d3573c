// The server's time. The browser's clock may be hours off, so no decision depends on it.

/** A `Date` header has whole seconds, and is a little old when it arrives. */
const TOLERANCE_MS = 2000;

let offsetMs = 0;

/** Returns the server's time, in milliseconds since 1970. */
export function serverNow(): number {
  return Date.now() + offsetMs;
}

/** Takes the server's time from the `Date` header of a response that has just arrived. */
export function followServerClock(date: string | null): void {
  const serverTime = Date.parse(date ?? "") + 500;
  if (Math.abs(serverTime - serverNow()) > TOLERANCE_MS) offsetMs = serverTime - Date.now();
}
