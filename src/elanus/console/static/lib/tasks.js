/** Repeated and superseded requests. */

/**
 * Run `step` every `intervalMs` until the signal is aborted. Steps never overlap, and a hidden tab runs none.
 * @param {AbortSignal} signal
 * @param {number} intervalMs
 * @param {() => Promise<void>} step
 * @param {(error: unknown) => void} onError
 */
export async function poll(signal, intervalMs, step, onError) {
  while (true) {
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
    if (signal.aborted) return;
    if (!document.hidden) await step().catch((error) => signal.aborted || onError(error));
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
