// Finds out whether the cluster answers. A watch cannot tell, because it is also silent at rest.
import { Store } from "@/store";
import { request, sleep, toApiError } from "./client";

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 5000;

/** False while the server refuses connections, hangs, or is not ready. */
export const isReachable = new Store(true);

async function answers(): Promise<boolean> {
  try {
    // A master with a full disk is not ready, but its answers are up to date.
    const options = { query: { exclude: "disk" }, signal: AbortSignal.timeout(TIMEOUT_MS) };
    await (await request("/readyz", options)).text();
    return true;
  } catch (thrown) {
    const { code } = toApiError(thrown);
    return code >= 400 && code < 500;
  }
}

/** Keeps `isReachable` up to date while the tab is visible, until `signal` is aborted. */
export async function followConnection(signal: AbortSignal): Promise<void> {
  isReachable.set(true);
  while (!signal.aborted) {
    const result = await answers();
    if (!signal.aborted) isReachable.set(result);

    await sleep(INTERVAL_MS, signal);
    while (document.hidden && !signal.aborted) await sleep(1000, signal);
  }
}
