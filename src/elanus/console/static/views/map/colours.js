/** Groups the map's points by the values of a field. */

/** @import {Collection, Field, Key, Row} from "../../lib/schema.js" */
import { COLOUR_COUNT, colour } from "../../components/charts.js";
import { plainText } from "../../components/values.js";
import { call } from "../../lib/api.js";
import { compact, sum } from "../../lib/format.js";
import { isNumber } from "../../lib/schema.js";

/** @typedef {{name: string, colour: string, members: number[]}} Category */

const KEYS_PER_REQUEST = 10_000;
const RANGE_COUNT = 6;
const PROBED_ROWS = 500;
/** A field scores the entropy of its colours times the share of points that get one. Below this, ranges are better. */
const RANGES_SCORE = 0.1;
const REST = "var(--series-rest)";

/**
 * Fetch a field's value for each key. A row that was deleted since has none.
 * @param {Collection} collection
 * @param {Key[]} keys
 * @param {string} name
 * @param {AbortSignal} signal
 */
export async function valuesOf({ target, key }, keys, name, signal) {
  const byKey = new Map();
  for (let start = 0; start < keys.length; start += KEYS_PER_REQUEST) {
    const body = { ...target, id: keys.slice(start, start + KEYS_PER_REQUEST), outputFields: [name] };
    /** @type {Row[]} */
    const rows = await call("entities/get", body, { signal });
    for (const row of rows) byKey.set(row[key.name], row[name]);
  }
  return keys.map((one) => byKey.get(one) ?? null);
}

/**
 * Return the field whose colours tell the most about the points: one with few values, each of them frequent.
 * Failing that, return a numeric field, which is coloured by ranges, or else "".
 * @param {Collection} collection
 * @param {Key[]} keys
 * @param {Field[]} fields
 * @param {AbortSignal} signal
 */
export async function bestColourField({ target }, keys, fields, signal) {
  if (!fields.length) return "";
  const step = Math.ceil(keys.length / PROBED_ROWS);
  const id = keys.filter((_, index) => index % step === 0);
  /** @type {Row[]} */
  const rows = await call("entities/get", { ...target, id, outputFields: fields.map(({ name }) => name) }, { signal });
  const scored = fields.map((field) => {
    /** @type {Map<unknown, number>} */
    const counts = new Map();
    for (const { [field.name]: value } of rows) if (value !== null) counts.set(value, (counts.get(value) ?? 0) + 1);
    if (counts.size < 2) return { field, score: 0 };
    if (isNumber(field) && counts.size > COLOUR_COUNT) return { field, score: RANGES_SCORE };
    const shares = [...counts.values()].filter((count) => count > 1).map((count) => count / rows.length);
    const coloured = shares.sort((a, b) => b - a).slice(0, COLOUR_COUNT);
    return { field, score: sum(coloured) * sum(coloured.map((share) => -share * Math.log(share))) };
  });
  const [best] = scored.sort((a, b) => b.score - a.score);
  return best.score >= RANGES_SCORE ? best.field.name : "";
}

/**
 * Give the most frequent values a colour each or, if there are many different numbers, each range of equal count.
 * @param {unknown[]} values
 * @returns {Category[]}
 */
export function categories(values) {
  /** @type {Map<unknown, number[]>} */
  const byValue = new Map();
  for (const [point, value] of values.entries()) {
    if (!byValue.has(value)) byValue.set(value, []);
    byValue.get(value)?.push(point);
  }
  const missing = { name: "null", colour: REST, members: byValue.get(null) ?? [] };
  byValue.delete(null);
  const isScale =
    byValue.size > COLOUR_COUNT && [...byValue.keys()].every((value) => ["number", "bigint"].includes(typeof value));
  const found = isScale ? ranges([...byValue], values.length - missing.members.length) : mostFrequent([...byValue]);
  return [...found, missing].filter((category) => category.members.length);
}

/** @param {[unknown, number[]][]} groups */
function mostFrequent(groups) {
  groups.sort((a, b) => b[1].length - a[1].length);
  const named = groups
    .slice(0, COLOUR_COUNT)
    .map(([value, members], index) => ({ name: plainText(value) || "empty", colour: colour(index), members }));
  return [
    ...named,
    { name: "All others", colour: REST, members: groups.slice(COLOUR_COUNT).flatMap(([, members]) => members) },
  ];
}

/**
 * @param {[unknown, number[]][]} groups
 * @param {number} total
 */
function ranges(groups, total) {
  /** @type {{low: number, high: number, parts: number[][]}[]} */
  const found = [];
  let seen = 0;
  for (const [value, members] of groups.sort((a, b) => Number(a[0]) - Number(b[0]))) {
    if (seen >= (found.length * total) / RANGE_COUNT) found.push({ low: Number(value), high: 0, parts: [] });
    const range = found[found.length - 1];
    range.high = Number(value);
    range.parts.push(members);
    seen += members.length;
  }
  /** @param {number} value Years and other small integers stay exact. */
  const short = (value) => (Number.isInteger(value) && Math.abs(value) < 1e5 ? String(value) : compact(value));
  return found.map(({ low, high, parts }, index) => ({
    name: low === high ? short(low) : `${short(low)} to ${short(high)}`,
    colour: `var(--scale-${index})`,
    members: parts.flat(),
  }));
}
