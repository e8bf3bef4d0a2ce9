/** The server's status, and request rates and latencies derived from its counters. */

import { call } from "./api.js";
import { sum } from "./format.js";

/**
 * @typedef {object} Node
 * @property {number} id
 * @property {string[]} roles
 * @property {string} state
 * @property {boolean} leader
 * @property {string} address
 * @property {number} upS
 * @property {number} residentBytes
 * @property {{limitBytes: number, usedBytes: number, modelBytes?: number, consumers: Record<string, number>}} memory
 * @property {{freeBytes: number, totalBytes: number} | null} disk
 * @property {number} segments
 * @property {number} segmentBytes
 */
/**
 * @typedef {object} CollectionStatus
 * @property {string} database
 * @property {string} name
 * @property {string} state
 * @property {number} rows
 * @property {number} sealedSegments
 * @property {number} growingSegments
 * @property {number} growingBytes
 * @property {number} dataBytes
 * @property {number} indexBytes
 * @property {number} indexedRows
 * @property {number} unindexedRows
 */
/** @typedef {{nameContains: string, orderBy: string, descending?: boolean, offset?: number, limit: number}} Page */
/** @typedef {{count: number, errors: number, buckets: number[]}} Counter */
/**
 * @typedef {object} Job
 * @property {string} id Empty unless a client has asked for it.
 * @property {string} kind
 * @property {string} collection
 * @property {number} waiting
 * @property {number | null} progress
 * @property {string} detail
 * @property {string} error
 */

/**
 * @typedef {object} Status
 * @property {number} atMs
 * @property {string} mode
 * @property {string} health
 * @property {boolean} monitors Whether the user may see nodes, channels and requests.
 * @property {{severity: string, message: string, advice: string}[]} warnings
 * @property {{collections: number, rows: number, segments: number, diskBytes: number}} totals
 * @property {CollectionStatus[]} collections
 * @property {{count: number, sums: CollectionStatus}[]} unlisted
 * @property {Job[]} jobs
 * @property {{id: string, error: string, canCancel: boolean}[]} [managed] The jobs that the user may cancel.
 * @property {Node[]} nodes
 * @property {{name: string, owner: number, term: number, shards: number, walBytes: number}[]} channels
 * @property {{boundsS: number[], methods: Record<string, Counter>} | null} requests
 */
/**
 * The traffic between two polls. Rates are per second. Latencies are those of reads, and null if there were none.
 * @typedef {{atMs: number, reads: number, writes: number, errors: number, p50: number | null, p99: number | null}} Sample
 */

const READS = ["Search", "HybridSearch", "Query"];
const WRITES = ["Insert", "Upsert", "Delete"];
export const HISTORY_MS = 300_000;

/** @type {Sample[]} The samples of the last `HISTORY_MS`, which outlive the view. */
export const traffic = [];
/** @type {Status | undefined} */
let previous;

/**
 * Fetch the status, and add a sample to `traffic`.
 * @param {Page | null} page The collections to list, if any.
 * @param {AbortSignal} [signal]
 * @returns {Promise<Status>}
 */
export async function fetchStatus(page, signal) {
  const status = await call("elanus/status", page ?? { collections: false }, { signal });
  if (previous && status.atMs > previous.atMs) traffic.push(sampleBetween(previous, status));
  while (traffic.length && traffic[0].atMs < status.atMs - HISTORY_MS) traffic.shift();
  previous = status;
  return status;
}

/**
 * @param {Status} before
 * @param {Status} after
 * @returns {Sample}
 */
function sampleBetween(before, after) {
  /** @type {(methods: string[], read: (counter: Counter) => number) => number} A restart resets the counters. */
  const increase = (methods, read) => {
    const [earlier, later] = [before, after].map(({ requests }) =>
      sum(methods.map((method) => (requests?.methods[method] ? read(requests.methods[method]) : 0))),
    );
    return Math.max(0, later - earlier);
  };
  const seconds = (after.atMs - before.atMs) / 1000;
  const bounds = after.requests?.boundsS ?? [];
  const buckets = [...bounds, Infinity].map((_, index) => increase(READS, (one) => one.buckets[index]));
  return {
    atMs: after.atMs,
    reads: increase(READS, (one) => one.count) / seconds,
    writes: increase(WRITES, (one) => one.count) / seconds,
    errors: increase([...READS, ...WRITES], (one) => one.errors) / seconds,
    p50: quantileMs(bounds, buckets, 0.5),
    p99: quantileMs(bounds, buckets, 0.99),
  };
}

/**
 * Interpolate a quantile within its histogram bucket, as Prometheus does.
 * @param {number[]} boundsS
 * @param {number[]} buckets
 * @param {number} share
 */
function quantileMs(boundsS, buckets, share) {
  let rank = share * sum(buckets);
  for (const [index, size] of buckets.entries()) {
    const low = boundsS[index - 1] ?? 0;
    if (size && rank <= size) return 1000 * (low + ((boundsS[index] ?? low) - low) * (rank / size));
    rank -= size;
  }
  return null;
}
