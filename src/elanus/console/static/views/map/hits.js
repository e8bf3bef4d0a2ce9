/** Finds where a search's hits lie on the map. */

/** @import {Collection, Key, Row} from "../../lib/schema.js" */
/** @import {Search, Searchable} from "../search/request.js" */
import { call, envelope } from "../../lib/api.js";
import { runSearch } from "../search/request.js";

/**
 * Run a search, and return its hits and their pins. A hit outside the sample is pinned to its nearest sampled row.
 * @param {Searchable} source
 * @param {Search} search
 * @param {{field: string, ids: Key[]}} map
 * @param {AbortSignal} signal
 */
export async function locateHits(source, search, { field, ids }, signal) {
  const { collection } = source;
  const { results: hits, request } = await runSearch(source, search, search.settings[0], signal);
  const keys = hits.map((hit) => hit[collection.key.name]);
  const points = new Map(ids.map((id, point) => [id, point]));
  const outside = keys.filter((key) => !points.has(key));
  const nearest = await nearestSampled(collection, field, outside, ids, signal);
  const pins = keys.flatMap((key, rank) => {
    const point = points.get(nearest.get(key) ?? key);
    return point === undefined ? [] : [{ point, label: String(rank + 1) }];
  });
  return { hits, body: request.body, pins, outsideCount: outside.length, isWordsOnly: request.isWordsOnly };
}

/**
 * @param {Collection} collection
 * @param {string} field
 * @param {Key[]} keys
 * @param {Key[]} sample
 * @param {AbortSignal} signal
 * @returns {Promise<Map<Key, Key>>}
 */
async function nearestSampled({ target, key, fields }, field, keys, sample, signal) {
  if (!keys.length) return new Map();
  const source = fields.find((one) => one.name === field)?.source;
  const stored = source?.kind === "BM25" ? source.input : field;
  /** @type {Row[]} */
  const found = await call("entities/get", { ...target, id: keys, outputFields: [stored] }, { signal });
  const rows = found.filter((row) => row[stored]);
  if (!rows.length) return new Map();
  const within = { filter: `${key.name} in {sample}`, exprParams: { sample } };
  const body = { ...target, ...within, annsField: field, data: rows.map((row) => row[stored]), limit: 1 };
  const { data, topks = [] } = await envelope("entities/search", body, { signal });
  return new Map(rows.filter((_, index) => topks[index]).map((row, index) => [row[key.name], data[index][key.name]]));
}
