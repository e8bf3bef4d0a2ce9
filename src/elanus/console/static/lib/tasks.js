/** Repeated, superseded and overdue requests. */

const POLL_TIMEOUT_MS = 15_000;

/**
 * Return a signal that is aborted with its parent, or with a TimeoutError after this time.
 * @param {number} timeoutMs
 * @param {AbortSignal} [parent]
 */
export function withTimeout(timeoutMs, parent) {
  return AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(parent ? [parent] : [])]);
}

/**
 * Run `step` every `intervalMs` until the signal is aborted. Steps never overlap, and a hidden tab runs none.
 * @param {AbortSignal} signal
 * @param {number} intervalMs
 * @param {(signal: AbortSignal) => Promise<void>} step Its calls take this signal, which also has a timeout.
 * @param {(error: unknown) => void} onError
 */
export async function poll(signal, intervalMs, step, onError) {
  while (true) {
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
    if (signal.aborted) return;
    if (document.hidden) continue;
    await step(withTimeout(POLL_TIMEOUT_MS, signal)).catch((error) => signal.aborted || onError(error));
  }
}

/**
 * Return a function that hands out abort signals. Each new one aborts the previous, so only the latest request counts.
 * @param {AbortSignal} parent
 */
export function latest(parent) {
  let controller = new AbortController();
  return () => {
    controller.abort();
    controller = new AbortController();
    return AbortSignal.any([parent, controller.signal]);
  };
}
